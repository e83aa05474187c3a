//! A snapshot of the host's addresses and routes.

use std::{
    io,
    iter::successors,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use if_addrs::IfAddr;
use ipnet::{IpNet, Ipv4Net};
use waxseal_net::{addresses::Stability, source_address};

use super::{
    AddressError,
    interfaces::{self, Link},
    text::{DEFAULT_PORT, with_default_port},
};

/// The range for carrier-grade NAT (RFC 6598).
const SHARED_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);

/// Everything about the host that the choice of addresses depends on.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub(super) addresses: Vec<LocalAddress>,
    /// The daemon's `--swarm-default-advertise-addr`.
    pub(super) default_advertise: Option<String>,
    /// True if a Docker Engine is attached. Only an engine uses the data path address.
    pub(super) has_engine: bool,
    /// The local address that routes to the other managers.
    pub(super) toward_managers: Option<IpAddr>,
    /// Returns the local address that routes to an address.
    pub(super) route: fn(IpAddr) -> Option<IpAddr>,
}

/// A local address and its interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LocalAddress {
    /// Interface name, such as `eth0`.
    pub(super) interface: String,
    pub(super) address: IpAddr,
    pub(super) subnet: IpNet,
    pub(super) link: Link,
    pub(super) stability: Stability,
}

impl LocalAddress {
    pub(super) fn is_temporary(&self) -> bool {
        self.stability == Stability::Temporary
    }
}

impl Host {
    /// Reads this host's addresses. `managers` has the addresses of the other managers.
    ///
    /// # Errors
    /// Returns [`AddressError::Interfaces`] if the addresses can't be listed.
    pub(crate) fn read(
        default_advertise: Option<&str>,
        has_engine: bool,
        managers: &[String],
    ) -> Result<Host, AddressError> {
        Ok(Host {
            addresses: local_addresses().map_err(|error| AddressError::Interfaces {
                reason: error.to_string(),
            })?,
            default_advertise: default_advertise.map(str::to_owned),
            has_engine,
            toward_managers: source_toward(managers),
            route: |address| source_address(SocketAddr::new(address, DEFAULT_PORT)),
        })
    }

    pub(crate) fn toward_managers(&self) -> Option<IpAddr> {
        self.toward_managers
    }

    /// Uses a placeholder route to the managers, so that a request can be validated before the
    /// real route is known.
    pub(crate) fn with_unknown_route(mut self) -> Host {
        self.toward_managers
            .get_or_insert(Ipv4Addr::LOCALHOST.into());
        self
    }

    /// Returns a host without interfaces.
    pub(crate) fn empty() -> Host {
        Host {
            addresses: Vec::new(),
            default_advertise: None,
            has_engine: false,
            toward_managers: None,
            route: |_| None,
        }
    }

    /// Returns the entry for one of this host's addresses. The loopback interface lists only one
    /// IPv4 address, but it has the whole range.
    pub(super) fn find(&self, address: IpAddr) -> Option<&LocalAddress> {
        let find = |address| self.addresses.iter().find(|entry| entry.address == address);
        let is_in_range = address.is_ipv4() && address.is_loopback();
        find(address).or_else(|| find(Ipv4Addr::LOCALHOST.into()).filter(|_| is_in_range))
    }

    /// Returns the address to choose instead of `address`. For a temporary address, that is its
    /// interface's stable address in the closest subnet, if there is one.
    pub(super) fn stable(&self, address: IpAddr) -> IpAddr {
        let Some(temporary) = self.find(address).filter(|it| it.is_temporary()) else {
            return address;
        };
        let mut stable = self.on_interface(&temporary.interface, address);
        stable.retain(|other| {
            self.find(*other)
                .is_some_and(|it| it.stability == Stability::Stable)
        });
        let mut subnets = successors(Some(temporary.subnet), IpNet::supernet);
        let closest = subnets.find_map(|subnet| stable.iter().find(|it| subnet.contains(*it)));
        closest.copied().unwrap_or(address)
    }

    /// Returns the entries that a node may choose from.
    fn candidates(&self) -> impl Iterator<Item = &LocalAddress> {
        let entries = self.addresses.iter();
        entries.filter(|it| !it.is_temporary() || self.stable(it.address) == it.address)
    }

    /// Returns an interface's addresses in the same family as `like`, if other hosts could reach
    /// them.
    pub(super) fn on_interface(&self, interface: &str, like: IpAddr) -> Vec<IpAddr> {
        let entries = self.addresses.iter().filter(|it| it.interface == interface);
        let mut addresses: Vec<_> = entries.map(|entry| entry.address).collect();
        addresses.retain(|address| address.is_ipv4() == like.is_ipv4() && is_reachable(address));
        addresses.sort_unstable();
        addresses
    }

    /// Returns the interface whose subnet contains `address`, unless there are several.
    pub(super) fn interface_for_subnet(&self, address: IpAddr) -> Option<&str> {
        let mut matches = self.addresses.iter().filter(|entry| {
            entry.link != Link::Engine
                && is_reachable(&entry.address)
                && entry.subnet.contains(&address)
        });
        let interface = &matches.next()?.interface;
        (matches.all(|entry| entry.interface == *interface)).then_some(interface)
    }

    /// Resolves an IP address or an interface name. For an interface, returns its only address,
    /// preferring IPv4, or `None` if it has none.
    pub(super) fn resolve(&self, name: &str) -> Result<Option<IpAddr>, AddressError> {
        if let Ok(address) = name.parse::<IpAddr>() {
            return Ok(Some(address.to_canonical()));
        }
        let entries = || self.candidates().filter(|it| it.interface == name);
        if let Some(address) = single_candidate(entries().filter(|it| it.address.is_ipv4()))? {
            return Ok(Some(address));
        }
        single_candidate(entries().filter(|it| it.address.is_ipv6() && !is_link_local(&it.address)))
    }

    /// Returns the system's only reachable address, preferring IPv4. As in Docker Engine, hardware
    /// interfaces come first. If there are none, such as in a container, virtual interfaces are next,
    /// followed by host-internal bridges. Docker's own bridges are never used.
    pub(super) fn only_address(&self) -> Result<IpAddr, AddressError> {
        for link in [Link::Device, Link::Virtual, Link::Inner] {
            for v4 in [true, false] {
                let candidates = self.candidates().filter(|entry| {
                    entry.link == link
                        && entry.address.is_ipv4() == v4
                        && is_reachable(&entry.address)
                });
                if let Some(address) = single_candidate(candidates)? {
                    return Ok(address);
                }
            }
        }
        Err(AddressError::None)
    }
}

/// Returns the local address that routes to the first of these managers that has a route. Hostnames
/// are skipped, because a DNS lookup may be slow.
pub(crate) fn source_toward(managers: &[String]) -> Option<IpAddr> {
    let source = |manager: &String| source_address(with_default_port(manager).parse().ok()?);
    managers.iter().find_map(source)
}

fn local_addresses() -> io::Result<Vec<LocalAddress>> {
    let entries = if_addrs::get_if_addrs()?;
    let links = interfaces::classify(&waxseal_net::links::list()?);
    let unstable = waxseal_net::addresses::unstable()?;
    let local_address = |entry: if_addrs::Interface| {
        let address = entry.ip();
        let prefix = match &entry.addr {
            IfAddr::V4(address) => address.prefixlen,
            IfAddr::V6(address) => address.prefixlen,
        };
        let unstable = unstable.iter().find(|(other, _)| address == *other);
        Ok(LocalAddress {
            address,
            subnet: IpNet::new(address, prefix).map_err(io::Error::other)?,
            link: match links.get(&entry.name) {
                Some(link) => *link,
                // The engine has just removed the bridge.
                None if interfaces::is_docker_bridge(&entry.name) => Link::Engine,
                // The name is an address's label, such as `eth0:1`.
                None => Link::Virtual,
            },
            stability: unstable.map_or(Stability::Stable, |(_, stability)| *stability),
            interface: entry.name,
        })
    };
    entries.into_iter().map(local_address).collect()
}

/// Returns the only candidate, if any. Fails if there are several, so that the operator chooses.
fn single_candidate<'a>(
    mut candidates: impl Iterator<Item = &'a LocalAddress>,
) -> Result<Option<IpAddr>, AddressError> {
    match (candidates.next(), candidates.next()) {
        (only, None) => Ok(only.map(|only| only.address)),
        (Some(first), Some(second)) if first.interface == second.interface => {
            Err(AddressError::SeveralOnInterface {
                interface: first.interface.clone(),
                first: first.address,
                second: second.address,
            })
        }
        (Some(first), Some(second)) => Err(AddressError::SeveralInterfaces {
            first: first.address,
            first_interface: first.interface.clone(),
            second: second.address,
            second_interface: second.interface.clone(),
        }),
        (None, Some(_)) => Ok(None),
    }
}

/// Returns true if the address could be reachable from other hosts.
fn is_reachable(address: &IpAddr) -> bool {
    !address.is_loopback() && !is_link_local(address)
}

/// Returns true for the ranges that networks behind NAT use.
pub(super) fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private() || SHARED_RANGE.contains(&address),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

fn is_link_local(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => Ipv4Addr::is_link_local(address),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}
