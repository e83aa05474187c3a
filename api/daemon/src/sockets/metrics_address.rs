//! The value of `--metrics-addr`.

use std::{fmt, io, str::FromStr};

use tokio::net::TcpListener;

use super::listen_on;

/// Address to serve metrics on: `HOST:PORT`, or `:PORT` for all interfaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricsAddress {
    host: String,
    port: u16,
}

/// Error for an invalid metrics address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{given}` is not a valid metrics address")]
pub struct InvalidMetricsAddress {
    /// The invalid input.
    pub given: String,
}

impl MetricsAddress {
    /// Listens on the address. Without a host, listens on all IPv4 and IPv6 addresses.
    pub(crate) async fn listen(&self) -> io::Result<TcpListener> {
        let host = match self.host.as_str() {
            "" => "::",
            host => host,
        };
        listen_on(host, self.port).await
    }
}

impl FromStr for MetricsAddress {
    type Err = InvalidMetricsAddress;

    fn from_str(given: &str) -> Result<MetricsAddress, InvalidMetricsAddress> {
        let refused = || InvalidMetricsAddress {
            given: given.to_owned(),
        };
        let (host, port) = given.rsplit_once(':').ok_or_else(refused)?;
        let host = match host.strip_prefix('[') {
            Some(host) => host.strip_suffix(']').ok_or_else(refused)?,
            None if host.contains(':') => return Err(refused()),
            None => host,
        };
        if host.contains(['/', '[', ']']) {
            return Err(refused());
        }
        Ok(MetricsAddress {
            host: host.to_owned(),
            port: port.parse().map_err(|_| refused())?,
        })
    }
}

impl fmt::Display for MetricsAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_port_and_perhaps_a_host() {
        for text in [
            "",
            "9323",
            "127.0.0.1",
            "127.0.0.1:",
            "127.0.0.1:x",
            "::1:9323",
            "[::1:9323",
            "tcp://127.0.0.1:9323",
            "127.0.0.1:70000",
        ] {
            assert!(text.parse::<MetricsAddress>().is_err(), "{text}");
        }
        for text in ["127.0.0.1:9323", ":9323", "localhost:0", "[::1]:9323"] {
            let address: MetricsAddress = text.parse().unwrap();
            assert_eq!(address.to_string(), text);
        }
    }
}
