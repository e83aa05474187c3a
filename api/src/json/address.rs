//! Addresses and subnets in responses.
//!
//! Docker 29's client parses these fields, and one malformed value makes a whole list unreadable.
//! Stored values can be malformed, so like Docker Engine 29, responses replace them with an empty
//! string. This applies to every API version, because that client also negotiates older ones.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use crate::http::version::ApiVersion;

/// Returns true if Go's `netip.ParseAddr` accepts the text.
pub(crate) fn is_address(text: &str) -> bool {
    match text.split_once('%') {
        Some((address, zone)) => !zone.is_empty() && address.parse::<Ipv6Addr>().is_ok(),
        None => text.parse::<IpAddr>().is_ok(),
    }
}

pub(crate) fn address(text: &str) -> String {
    if is_address(text) { text } else { "" }.to_owned()
}

/// Removes a leading zero from the prefix length. Docker Engine 29 also removes host bits.
pub(crate) fn subnet(text: &str, version: ApiVersion) -> String {
    match text.parse::<IpNet>() {
        Ok(net) if version.is_engine_29() => net.trunc().to_string(),
        Ok(net) => net.to_string(),
        Err(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_go_rejects_are_never_returned() {
        for text in [
            "pihole",
            "1.1.1.1:53",
            "01.1.1.1",
            " ::1",
            "1.1.1.1%a",
            "::1%",
            "<nil>",
        ] {
            assert_eq!(address(text), "", "{text}");
        }
        for text in ["192.0.2.53", "2001:DB8::1", "fe80::1%eth0"] {
            assert_eq!(address(text), text);
        }
        for text in ["10.0.0.0/08", "10.1.2.3/8"] {
            assert_eq!(subnet(text, ApiVersion::MAX), "10.0.0.0/8", "{text}");
        }
        assert_eq!(subnet("10.1.2.3/08", ApiVersion::MIN), "10.1.2.3/8");
        for text in ["10.0.0.0", "010.0.0.0/8"] {
            assert_eq!(subnet(text, ApiVersion::MIN), "", "{text}");
        }
    }
}
