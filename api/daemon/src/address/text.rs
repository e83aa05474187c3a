//! Addresses as operators write them.

use std::net::{IpAddr, SocketAddr};

/// Default port for traffic between nodes.
pub(super) const DEFAULT_PORT: u16 = 2377;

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

/// Returns the host part of `host:port`. An address without a port is returned unchanged.
pub(crate) fn host_of(address: &str) -> String {
    match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_string(),
        Err(_) => address.to_owned(),
    }
}

/// Splits `HOST[:PORT]`. An IPv6 address with a port must be in brackets.
pub(super) fn split(text: &str) -> Option<(&str, Option<u16>)> {
    if text.parse::<IpAddr>().is_ok() {
        return Some((text, None));
    }
    if let Some(rest) = text.strip_prefix('[') {
        let (host, rest) = rest.split_once(']')?;
        let port = match rest.strip_prefix(':') {
            Some(port) => Some(port.parse().ok()?),
            None if rest.is_empty() => None,
            None => return None,
        };
        return Some((host, port));
    }
    match text.split_once(':') {
        Some((host, port)) => Some((host, Some(port.parse().ok()?))),
        None => Some((text, None)),
    }
}
