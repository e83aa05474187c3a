//! Addresses that a node listens on and advertises.

pub(crate) mod interfaces;
pub(crate) mod manager;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

pub(crate) use interfaces::Link;
use waxseal_api::ClusterError;

/// Default port for traffic between nodes.
pub(crate) const DEFAULT_PORT: u16 = 2377;

/// Address errors, with the same messages as Docker Engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum AddressError {
    #[error("invalid ListenAddr \"\": invalid empty address")]
    EmptyListen,
    #[error(
        "listen address must be an IP address or network interface (with optional port number)"
    )]
    Listen,
    #[error(
        "advertise address must be a non-zero IP address or network interface (with optional port \
         number)"
    )]
    Advertise,
    #[error(
        "data path address must be a non-zero IP address or network interface (without a port \
         number)"
    )]
    DataPath,
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses on \
         interface {interface} ({first} and {second})"
    )]
    SeveralOnInterface {
        interface: String,
        first: IpAddr,
        second: IpAddr,
    },
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses on \
         different interfaces ({first} on {first_interface} and {second} on {second_interface})"
    )]
    SeveralInterfaces {
        first: IpAddr,
        first_interface: String,
        second: IpAddr,
        second_interface: String,
    },
    #[error("could not find the system's IP address")]
    None,
    #[error("cannot list local addresses: {reason}")]
    Interfaces { reason: String },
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
    /// Interface name, such as `eth0`.
    pub(crate) interface: String,
    pub(crate) address: IpAddr,
    pub(crate) link: Link,
}

/// Returns the addresses of this host's interfaces.
///
/// # Errors
/// Returns [`AddressError::Interfaces`] if they can't be listed.
pub(crate) fn local_addresses() -> Result<Vec<LocalAddress>, AddressError> {
    let interfaces = if_addrs::get_if_addrs().map_err(|error| AddressError::Interfaces {
        reason: error.to_string(),
    })?;
    let links = interfaces::read().unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read interface types from the kernel; classifying interfaces by name \
             instead");
        BTreeMap::new()
    });
    let link = |name: &str| match links.get(name) {
        Some(link) => *link,
        None if interfaces::is_docker_bridge(name) => Link::Engine,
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
/// Returns [`AddressError::EmptyListen`], [`AddressError::Listen`], or an error for an interface
/// with several addresses.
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

/// Chooses the address to advertise. In order of preference, it uses the requested address,
/// `default` (the daemon's flag), the listen address unless it is a wildcard, or the system's only
/// address.
///
/// # Errors
/// Returns [`AddressError::Advertise`], or the reason that no address could be chosen.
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
    // Port 0 is unreachable, so use the listen port instead, as Docker Engine does.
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

/// Validates the address or interface for container traffic.
///
/// # Errors
/// Returns [`AddressError::DataPath`], or an error for an interface with several addresses.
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

/// Adds port 2377 to a remote address that has no port.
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

/// Returns the local address that routes to the first remote. Connecting a UDP socket sends no
/// packets. Returns `None` for a hostname, because a DNS lookup may be slow. In that case, the
/// address is determined later, after connecting to a manager.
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

/// Splits `HOST[:PORT]`. An IPv6 address with a port must be in brackets.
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

/// Returns an interface's only address, preferring IPv4, or `None` if there is no such interface.
fn interface_address(
    interface: &str,
    local: &[LocalAddress],
) -> Result<Option<IpAddr>, AddressError> {
    let entries = || local.iter().filter(|entry| entry.interface == interface);
    if let Some(address) = single_candidate(entries().filter(|entry| entry.address.is_ipv4()))? {
        return Ok(Some(address));
    }
    single_candidate(
        entries().filter(|entry| entry.address.is_ipv6() && !is_link_local(&entry.address)),
    )
}

/// Returns the system's only reachable address, preferring IPv4. As in Docker Engine, hardware
/// interfaces come first. If there are none, such as in a container, virtual interfaces are next,
/// followed by host-internal bridges. Docker's own bridges are never used.
fn system_address(local: &[LocalAddress]) -> Result<IpAddr, AddressError> {
    for link in [Link::Device, Link::Virtual, Link::Inner] {
        for v4 in [true, false] {
            let candidates = local.iter().filter(|entry| {
                entry.link == link && entry.address.is_ipv4() == v4 && is_reachable(&entry.address)
            });
            if let Some(address) = single_candidate(candidates)? {
                return Ok(address);
            }
        }
    }
    Err(AddressError::None)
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

fn is_link_local(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => Ipv4Addr::is_link_local(address),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// Returns the host part of `host:port`. An address without a port is returned unchanged.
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
        // Physical interfaces are preferred over tunnels, and both over interfaces that are down.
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
