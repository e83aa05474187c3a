//! Chooses the proxy for a request by the rules of Go's HTTP client, so that a manager and a Docker
//! Engine with the same environment reach a registry the same way.

use std::{env, net::IpAddr};

use reqwest::Url;
use waxseal_cluster::Cidr;

/// Proxy settings. Doesn't implement `Debug`, because a proxy URL can contain a password.
pub(crate) struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    exceptions: Vec<Exception>,
}

/// A `NO_PROXY` entry.
struct Exception {
    hosts: Hosts,
    /// `None` matches every port.
    port: Option<u16>,
}

enum Hosts {
    All,
    Network(Cidr),
    Address(IpAddr),
    /// The domain and its subdomains.
    Domain(String),
    /// Only the subdomains.
    Subdomains(String),
}

impl Proxies {
    /// Reads `HTTP_PROXY`, `HTTPS_PROXY`, and `NO_PROXY`.
    pub(crate) fn from_environment() -> Proxies {
        Proxies::from_variables(|name| env::var(name).ok())
    }

    pub(crate) fn from_variables(lookup: impl Fn(&str) -> Option<String>) -> Proxies {
        // The lowercase variable applies only if the uppercase one is unset or empty.
        let value = |name: &str| {
            let values = [lookup(name), lookup(&name.to_lowercase())].into_iter();
            let value = values.flatten().find(|value| !value.is_empty());
            value.unwrap_or_default()
        };
        let exceptions = value("NO_PROXY").to_lowercase();
        Proxies {
            http: parse_proxy(&value("HTTP_PROXY")),
            https: parse_proxy(&value("HTTPS_PROXY")),
            exceptions: exceptions.split(',').filter_map(Exception::parse).collect(),
        }
    }

    /// Returns the proxy for a URL, or `None` for a direct connection. Names aren't resolved.
    pub(crate) fn for_url(&self, url: &Url) -> Option<&Url> {
        let proxy = match url.scheme() {
            "https" => self.https.as_ref()?,
            "http" => self.http.as_ref()?,
            _ => return None,
        };
        let host = url.host_str()?.trim_matches(['[', ']']);
        let address = parse_address(host);
        let port = url.port_or_known_default();
        let is_direct = host == "localhost"
            || address.is_some_and(|address| address.is_loopback())
            || self.exceptions.iter().any(|exception| {
                exception.hosts.contains(host, address)
                    && (exception.port.is_none() || exception.port == port)
            });
        (!is_direct).then_some(proxy)
    }
}

/// Parses a proxy URL. A bare `host[:port]` is treated as an HTTP proxy.
fn parse_proxy(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok().filter(Url::has_host);
    url.or_else(|| Url::parse(&format!("http://{text}")).ok())
}

fn parse_address(text: &str) -> Option<IpAddr> {
    Some(text.parse::<IpAddr>().ok()?.to_canonical())
}

impl Exception {
    /// Returns `None` for an entry that can't match anything.
    fn parse(entry: &str) -> Option<Exception> {
        let entry = entry.trim();
        let (host, port) = split_port(entry);
        let hosts = if entry == "*" {
            Hosts::All
        } else if entry.contains('/') {
            Hosts::Network(entry.parse().ok()?)
        } else if let Some(address) = parse_address(host) {
            Hosts::Address(address)
        } else if let Some(domain) = host.strip_prefix("*.").or(host.strip_prefix('.')) {
            Hosts::Subdomains(domain.to_owned())
        } else if host.is_empty() {
            return None;
        } else {
            Hosts::Domain(host.to_owned())
        };
        let port = if port.is_empty() {
            None
        } else {
            Some(port.parse().ok()?)
        };
        Some(Exception { hosts, port })
    }
}

/// Splits `host:port` or `[host]:port`. Anything else is a host with an empty port.
fn split_port(entry: &str) -> (&str, &str) {
    let bracketed = entry.strip_prefix('[');
    let bracketed = bracketed.and_then(|rest| rest.split_once("]:"));
    let plain = entry.split_once(':');
    let plain = plain.filter(|(_, port)| !port.contains(':'));
    bracketed.or(plain).unwrap_or((entry, ""))
}

impl Hosts {
    /// `address` is the parsed `host`, if that's an IP address.
    fn contains(&self, host: &str, address: Option<IpAddr>) -> bool {
        let is_below = |domain: &str| {
            let prefix = host.strip_suffix(domain);
            prefix.is_some_and(|prefix| prefix.ends_with('.'))
        };
        match (self, address) {
            (Hosts::All, _) => true,
            (Hosts::Network(network), Some(address)) => network.contains(address),
            (Hosts::Address(listed), Some(address)) => *listed == address,
            (Hosts::Domain(domain), None) => host == domain || is_below(domain),
            (Hosts::Subdomains(domain), None) => is_below(domain),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn proxy(variables: &[(&str, &str)], url: &str) -> Option<String> {
        let proxies = Proxies::from_variables(|name| {
            let found = variables.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| (*value).to_owned())
        });
        proxies.for_url(&url.parse().unwrap()).map(Url::to_string)
    }

    fn is_direct(no_proxy: &str, host: &str) -> bool {
        let variables = [("HTTPS_PROXY", "proxy"), ("NO_PROXY", no_proxy)];
        proxy(&variables, &format!("https://{host}")).is_none()
    }

    #[test]
    fn each_scheme_has_its_own_variable() {
        let (secure, plain) = ("https://r.test", "http://r.test");
        assert_eq!(proxy(&[("HTTP_PROXY", "p")], secure), None);
        assert_eq!(proxy(&[("HTTPS_PROXY", "p")], plain), None);
        assert_eq!(proxy(&[("ALL_PROXY", "p")], secure), None);
        for (upper, expected) in [
            ("", "http://lower/"),
            ("p:3128", "http://p:3128/"),
            ("u:s@p:3128", "http://u:s@p:3128/"),
            ("https://p", "https://p/"),
        ] {
            let variables = [("HTTP_PROXY", upper), ("http_proxy", "lower")];
            assert_eq!(proxy(&variables, plain).as_deref(), Some(expected));
        }
    }

    #[test]
    fn loopback_and_listed_hosts_are_reached_directly() {
        for (no_proxy, direct, proxied) in [
            ("", "localhost:5000", "a.localhost"),
            ("", "127.8.0.1", "128.0.0.1"),
            ("", "[::1]", "[::2]"),
            ("", "[::ffff:127.0.0.1]", "r.test"),
            ("corp.test", "corp.test", "mycorp.test"),
            (" x , CORP.test ,", "a.b.Corp.test:5000", "corp.test.org"),
            (".corp.test", "a.corp.test", "corp.test"),
            ("*.corp.test", "a.corp.test", "corp.test"),
            ("r.test:5000", "a.r.test:5000", "r.test"),
            ("r.test:443", "r.test", "r.test:80"),
            ("192.0.2.1", "192.0.2.1:5000", "192.0.2.10"),
            ("192.0.2.1:5000", "192.0.2.1:5000", "192.0.2.1"),
            ("192.0.2.9/24", "192.0.2.1", "192.0.3.1"),
            ("2001:db8::1", "[2001:db8::1]:5000", "[2001:db8::2]"),
            ("[2001:db8::1]:80", "[2001:db8::1]:80", "[2001:db8::1]"),
            ("2001:db8::/32", "[2001:db8::1]", "[2001:db9::1]"),
        ] {
            assert!(is_direct(no_proxy, direct), "{no_proxy}: {direct}");
            assert!(!is_direct(no_proxy, proxied), "{no_proxy}: {proxied}");
        }
        assert!(is_direct("a, *", "r.test") && is_direct("*", "192.0.2.1"));
        for entry in [
            ":443",
            "*:443",
            "r.*",
            "https://r.test",
            "a r.test",
            "r.test:x",
        ] {
            assert!(!is_direct(entry, "r.test"), "{entry}");
        }
    }

    proptest! {
        #[test]
        fn no_entry_cancels_another(text in "[\\[\\]:/.*, a1é]*") {
            let no_proxy = format!("{text},r.test");
            prop_assert!(is_direct(&no_proxy, "r.test"));
        }
    }
}
