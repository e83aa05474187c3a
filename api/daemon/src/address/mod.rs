//! Addresses that a node listens on and advertises.

mod interfaces;
pub(crate) mod manager;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

pub(crate) use interfaces::Link;
use waxseal_api::ClusterError;

/// Default port between hosts.
pub(crate) const DEFAULT_PORT: u16 = 2377;

/// Reasons why an address cannot be used, with the texts of the Docker Engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum AddressError {
    /// The listen address is empty.
    #[error("invalid ListenAddr \"\": invalid empty address")]
    EmptyListen,
    /// The listen address is neither an address nor an interface.
    #[error(
        "listen address must be an IP address or network interface (with optional port number)"
    )]
    Listen,
    /// The advertised address is neither an address that others can reach nor an interface.
    #[error(
        "advertise address must be a non-zero IP address or network interface (with optional port number)"
    )]
    Advertise,
    /// The address of the data path is neither an address nor an interface.
    #[error(
        "data path address must be a non-zero IP address or network interface (without a port number)"
    )]
    DataPath,
    /// One interface has several addresses.
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses on interface {interface} ({first} and {second})"
    )]
    SeveralOnInterface {
        /// The interface.
        interface: String,
        /// One address.
        first: IpAddr,
        /// Another.
        second: IpAddr,
    },
    /// Several interfaces have an address.
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses on different interfaces ({first} on {first_interface} and {second} on {second_interface})"
    )]
    SeveralInterfaces {
        /// One address.
        first: IpAddr,
        /// Its interface.
        first_interface: String,
        /// Another.
        second: IpAddr,
        /// Its interface.
        second_interface: String,
    },
    /// The system has no address to advertise.
    #[error("could not find the system's IP address")]
    None,
    /// The kernel does not list the addresses.
    #[error("cannot list local addresses: {reason}")]
    Interfaces {
        /// The kernel's error.
        reason: String,
    },
}

impl From<AddressError> for ClusterError {
    fn from(error: AddressError) -> ClusterError {
        match error {
            AddressError::Interfaces { .. } => ClusterError::Internal(error.to_string()),
            _ => ClusterError::InvalidArgument(error.to_string()),
        }
    }
}

/// A local address and its interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalAddress {
    /// `eth0`, …
    pub(crate) interface: String,
    /// The address.
    pub(crate) address: IpAddr,
    /// The kind of interface.
    pub(crate) link: Link,
}

/// The addresses of this host's interfaces.
///
/// # Errors
/// [`AddressError::Interfaces`].
pub(crate) fn local_addresses() -> Result<Vec<LocalAddress>, AddressError> {
    let interfaces = if_addrs::get_if_addrs().map_err(|error| AddressError::Interfaces {
        reason: error.to_string(),
    })?;
    let links = interfaces::read().unwrap_or_else(|error| {
        tracing::debug!(%error, "the kernel does not list kinds of interfaces; their names are used instead");
        BTreeMap::new()
    });
    let link = |name: &str| match links.get(name) {
        Some(link) => *link,
        None if interfaces::is_of_engine(name) => Link::Engine,
        None => Link::Virtual,
    };
    Ok(interfaces
        .into_iter()
        .map(|interface| LocalAddress {
            address: interface.ip(),
            link: link(&interface.name),
            interface: interface.name,
        })
        .collect())
}

/// Parses a listen address: `ADDRESS[:PORT]` or `INTERFACE[:PORT]`.
///
/// # Errors
/// [`AddressError::EmptyListen`], [`AddressError::Listen`] or an ambiguous interface.
pub(crate) fn resolve_listen(
    text: &str,
    local: &[LocalAddress],
) -> Result<SocketAddr, AddressError> {
    if text.is_empty() {
        return Err(AddressError::EmptyListen);
    }
    let (host, port) = split(text, DEFAULT_PORT).ok_or(AddressError::Listen)?;
    let address = match host.parse() {
        Ok(address) => address,
        Err(_) => interface_address(host, local)?.ok_or(AddressError::Listen)?,
    };
    Ok(SocketAddr::new(address, port))
}

/// The address at which others reach this node: the requested one, else the listen address if it is
/// a single address, else `default` (the daemon's flag), else the system's only address.
///
/// # Errors
/// [`AddressError::Advertise`] and the reasons why none could be chosen.
pub(crate) fn resolve_advertise(
    text: &str,
    default: Option<&str>,
    listen: SocketAddr,
    local: &[LocalAddress],
) -> Result<SocketAddr, AddressError> {
    let text = if text.is_empty() {
        default.unwrap_or_default()
    } else {
        text
    };
    if text.is_empty() {
        if !listen.ip().is_unspecified() {
            return Ok(listen);
        }
        return Ok(SocketAddr::new(system_address(local)?, listen.port()));
    }
    let (host, port) = split(text, listen.port()).ok_or(AddressError::Advertise)?;
    // Port 0 cannot be reached. A Docker Engine also replaces it with its listen port.
    let port = if port == 0 { listen.port() } else { port };
    let address = match host.parse::<IpAddr>() {
        Ok(address) => address,
        Err(_) => interface_address(host, local)?.ok_or(AddressError::Advertise)?,
    };
    if address.is_unspecified() {
        return Err(AddressError::Advertise);
    }
    Ok(SocketAddr::new(address, port))
}

/// Checks the address or interface that the traffic of containers uses.
///
/// # Errors
/// [`AddressError::DataPath`] or an ambiguous interface.
pub(crate) fn check_data_path(text: &str, local: &[LocalAddress]) -> Result<(), AddressError> {
    let address = match text.parse::<IpAddr>() {
        Ok(address) => Some(address),
        Err(_) => interface_address(text, local)?,
    };
    match address {
        Some(address) if !address.is_unspecified() => Ok(()),
        _ => Err(AddressError::DataPath),
    }
}

/// Adds port 2377 to a remote without a port.
pub(crate) fn with_default_port(remote: &str) -> String {
    if remote.parse::<SocketAddr>().is_ok() {
        return remote.to_owned();
    }
    if let Ok(address) = remote.trim_matches(['[', ']']).parse::<IpAddr>() {
        return SocketAddr::new(address, DEFAULT_PORT).to_string();
    }
    match remote.rsplit_once(':') {
        Some((_, port)) if port.parse::<u16>().is_ok() => remote.to_owned(),
        _ => format!("{remote}:{DEFAULT_PORT}"),
    }
}

/// The local address from which the first remote is reached; `None` if the remote is a host name, as
/// its lookup may take long, and the connection shows the address later. Connecting a datagram socket sends
/// nothing.
pub(crate) fn source_address(remotes: &[String]) -> Option<IpAddr> {
    let remote: SocketAddr = with_default_port(remotes.first()?).parse().ok()?;
    let any: IpAddr = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Splits `HOST[:PORT]`, where an IPv6 address with a port is in brackets.
fn split(text: &str, default_port: u16) -> Option<(&str, u16)> {
    if text.parse::<IpAddr>().is_ok() {
        return Some((text, default_port));
    }
    if let Some(rest) = text.strip_prefix('[') {
        let (host, rest) = rest.split_once(']')?;
        let port = match rest.strip_prefix(':') {
            Some(port) => port.parse().ok()?,
            None if rest.is_empty() => default_port,
            None => return None,
        };
        return Some((host, port));
    }
    match text.split_once(':') {
        Some((host, port)) => Some((host, port.parse().ok()?)),
        None => Some((text, default_port)),
    }
}

/// The only address of an interface, IPv4 before IPv6; `None` if there is no such interface.
fn interface_address(
    interface: &str,
    local: &[LocalAddress],
) -> Result<Option<IpAddr>, AddressError> {
    let entries = || local.iter().filter(|entry| entry.interface == interface);
    if let Some(address) = only_one(entries().filter(|entry| entry.address.is_ipv4()))? {
        return Ok(Some(address));
    }
    only_one(entries().filter(|entry| entry.address.is_ipv6() && !is_link_local(&entry.address)))
}

/// The system's only address that others can reach, IPv4 before IPv6. As in a Docker Engine,
/// hardware interfaces come first. Without them, as in a container, virtual interfaces are used,
/// bridges inside this host last, and those of the host's engine never.
fn system_address(local: &[LocalAddress]) -> Result<IpAddr, AddressError> {
    for link in [Link::Device, Link::Virtual, Link::Inner] {
        for v4 in [true, false] {
            let candidates = local.iter().filter(|entry| {
                entry.link == link && entry.address.is_ipv4() == v4 && is_reachable(&entry.address)
            });
            if let Some(address) = only_one(candidates)? {
                return Ok(address);
            }
        }
    }
    Err(AddressError::None)
}

/// The address if there is exactly one; with several the operator has to choose.
fn only_one<'a>(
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

/// Returns true if other hosts may reach an address.
fn is_reachable(address: &IpAddr) -> bool {
    !address.is_loopback() && !is_link_local(address)
}

fn is_link_local(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => Ipv4Addr::is_link_local(address),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// The host of `host:port`; an address without a port is a host.
pub(crate) fn host_of(address: &str) -> String {
    match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_string(),
        Err(_) => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(entries: &[(&str, &str)]) -> Vec<LocalAddress> {
        let entry = |(interface, address): &(&str, &str)| LocalAddress {
            interface: (*interface).to_owned(),
            address: address.parse().unwrap(),
            link: match *interface {
                "docker0" => Link::Engine,
                "old0" => Link::Down,
                "virbr0" => Link::Inner,
                name if name.starts_with("eth") => Link::Device,
                _ => Link::Virtual,
            },
        };
        entries.iter().map(entry).collect()
    }

    #[test]
    fn anything_but_an_address_or_interface_is_refused() {
        let local = local(&[("lo", "127.0.0.1")]);
        assert_eq!(resolve_listen("", &local), Err(AddressError::EmptyListen));
        for text in ["nonsense", "eth9:1", "1.2.3.4:99999", "[::1", "lo:x"] {
            assert_eq!(
                resolve_listen(text, &local),
                Err(AddressError::Listen),
                "{text}"
            );
        }
        let listen = "0.0.0.0:2377".parse().unwrap();
        for text in ["0.0.0.0", "nonsense", "[::]:2377"] {
            let refused = resolve_advertise(text, None, listen, &local);
            assert_eq!(refused, Err(AddressError::Advertise), "{text}");
        }
    }

    #[test]
    fn a_data_path_is_an_address_or_interface_without_a_port() {
        let local = local(&[
            ("eth0", "10.0.0.1"),
            ("eth1", "10.1.0.1"),
            ("eth1", "10.1.0.2"),
        ]);
        for text in ["10.0.0.1", "fd00::1", "eth0"] {
            assert_eq!(check_data_path(text, &local), Ok(()), "{text}");
        }
        for text in ["0.0.0.0", "::", "10.0.0.1:4789", "eth9", "eth0:1"] {
            let refused = check_data_path(text, &local);
            assert_eq!(refused, Err(AddressError::DataPath), "{text}");
        }
        assert!(check_data_path("eth1", &local).is_err());
    }

    #[test]
    fn several_addresses_are_ambiguous() {
        let listen = "0.0.0.0:2377".parse().unwrap();
        let two = local(&[("eth0", "10.0.0.1"), ("eth1", "10.1.0.1")]);
        assert_eq!(
            resolve_advertise("", None, listen, &two)
                .unwrap_err()
                .to_string(),
            "could not choose an IP address to advertise since this system has multiple addresses \
             on different interfaces (10.0.0.1 on eth0 and 10.1.0.1 on eth1)"
        );
        let one = local(&[("eth0", "10.0.0.1"), ("eth0", "10.0.0.2")]);
        assert!(resolve_advertise("eth0", None, listen, &one).is_err());
        let none = local(&[("lo", "127.0.0.1")]);
        assert_eq!(
            resolve_advertise("", None, listen, &none),
            Err(AddressError::None)
        );
    }

    #[test]
    fn an_engines_bridge_is_not_advertised() {
        let chosen = |entries: &[(&str, &str)]| {
            let listen = "0.0.0.0:2377".parse().unwrap();
            let found = resolve_advertise("", None, listen, &local(entries));
            found.map(|address| address.ip().to_string())
        };
        let bridge = ("docker0", "172.17.0.1");
        assert_eq!(chosen(&[bridge]), Err(AddressError::None));
        let with = |others: &[(&str, &str)]| chosen(&[&[bridge], others].concat()).unwrap();
        assert_eq!(with(&[("eth0", "10.0.0.1")]), "10.0.0.1");
        assert_eq!(with(&[("eth0", "fd00::1"), ("eth0", "fe80::1")]), "fd00::1");
        // Hardware comes before tunnels, and both before interfaces that are down.
        assert_eq!(
            with(&[("wg0", "10.9.0.1"), ("eth0", "10.0.0.1")]),
            "10.0.0.1"
        );
        assert_eq!(
            with(&[("bond0", "10.0.0.1"), ("old0", "10.1.0.1")]),
            "10.0.0.1"
        );
        let machines = ("virbr0", "192.168.122.1");
        assert_eq!(with(&[machines, ("bond0", "10.0.0.1")]), "10.0.0.1");
        assert_eq!(with(&[machines]), "192.168.122.1");
        let two = [("bond0", "10.0.0.1"), bridge, ("bond1", "10.1.0.1")];
        assert!(chosen(&two).is_err());
    }

    #[test]
    fn interfaces_and_ports_are_parsed() {
        let local = local(&[("lo", "127.0.0.1"), ("lo", "::1"), ("eth0", "10.0.0.1")]);
        let listen = |text| resolve_listen(text, &local).unwrap().to_string();
        assert_eq!(listen("lo:7000"), "127.0.0.1:7000");
        assert_eq!(listen("0.0.0.0:2377"), "0.0.0.0:2377");
        assert_eq!(listen("127.0.0.1"), "127.0.0.1:2377");
        assert_eq!(listen("[::1]:9"), "[::1]:9");
        assert_eq!(listen("::1"), "[::1]:2377");
        let any = "0.0.0.0:4000".parse().unwrap();
        let advertise = |text, default| {
            resolve_advertise(text, default, any, &local)
                .unwrap()
                .to_string()
        };
        assert_eq!(advertise("", None), "10.0.0.1:4000");
        assert_eq!(advertise("", Some("lo")), "127.0.0.1:4000");
        assert_eq!(advertise("10.9.9.9:1", None), "10.9.9.9:1");
        assert_eq!(advertise("10.9.9.9:0", None), "10.9.9.9:4000");
        assert_eq!(with_default_port("10.0.0.1"), "10.0.0.1:2377");
        assert_eq!(with_default_port("10.0.0.1:1"), "10.0.0.1:1");
        assert_eq!(with_default_port("::1"), "[::1]:2377");
        assert_eq!(with_default_port("manager"), "manager:2377");
        assert_eq!(with_default_port("manager:5"), "manager:5");
    }
}
