//! Chooses the addresses for this node's manager, at startup and after the host's address changes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::{
    AddressError, LocalAddress, local_addresses, resolve_advertise, resolve_listen, source_address,
};
use crate::files::node_file::NodeFile;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ManagerAddresses {
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: SocketAddr,
}

impl ManagerAddresses {
    /// Copies the addresses into `file`.
    pub(crate) fn record(&self, file: &mut NodeFile) {
        file.listen_addr = self.listen.to_string();
        file.advertise_addr = self.advertise.to_string();
    }
}

/// Returns the addresses for a node that is becoming a manager. If none were requested, advertises
/// the local address that routes to `remotes`.
pub(crate) fn manager_addresses(
    default: Option<&str>,
    listen_asked: &str,
    advertise_asked: &str,
    remotes: &[String],
) -> Result<ManagerAddresses, AddressError> {
    let local = local_addresses()?;
    let from = source_address(remotes);
    addresses_among(&local, default, listen_asked, advertise_asked, from)
}

fn addresses_among(
    local: &[LocalAddress],
    default: Option<&str>,
    listen_asked: &str,
    advertise_asked: &str,
    from: Option<IpAddr>,
) -> Result<ManagerAddresses, AddressError> {
    let listen = resolve_listen(listen_asked, local)?;
    let said = !advertise_asked.is_empty() || default.is_some() || !listen.ip().is_unspecified();
    let advertise = match from {
        Some(from) if !said => SocketAddr::new(from, listen.port()),
        _ => resolve_advertise(advertise_asked, default, listen, local)?,
    };
    Ok(ManagerAddresses { listen, advertise })
}

/// Returns true if the address is assigned to this host, which isn't the case behind NAT.
pub(crate) fn is_local(address: &SocketAddr) -> bool {
    let local = local_addresses().unwrap_or_default();
    local.iter().any(|entry| entry.address == address.ip())
}

/// Returns new addresses for a restarting manager if the host no longer has the manager's
/// advertised address. Returns `None` if the address is still local or never was (NAT).
pub(crate) fn restart_addresses(
    default: Option<&str>,
    file: &NodeFile,
) -> Option<ManagerAddresses> {
    let local = local_addresses().ok()?;
    let from = source_address(&file.other_managers());
    moved_addresses(&local, default, file, from)
}

fn moved_addresses(
    local: &[LocalAddress],
    default: Option<&str>,
    file: &NodeFile,
    from: Option<IpAddr>,
) -> Option<ManagerAddresses> {
    let former: SocketAddr = file.advertise_addr.parse().ok()?;
    let is_here = |address: IpAddr| local.iter().any(|entry| entry.address == address);
    if is_here(former.ip()) || !file.advertise_local {
        return None;
    }
    // An explicit IP address is no longer valid here, but an interface name can be resolved again.
    let asked = if is_ip_literal(&file.advertise_asked) {
        ""
    } else {
        file.advertise_asked.as_str()
    };
    let mut listen: SocketAddr = file.listen_addr.parse().ok()?;
    let any = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), former.port());
    let mut advertise = match from {
        Some(from) if asked.is_empty() && default.is_none() => SocketAddr::new(from, 0),
        _ => resolve_advertise(asked, default, any, local).ok()?,
    };
    advertise.set_port(former.port());
    if !listen.ip().is_unspecified() && !is_here(listen.ip()) {
        listen.set_ip(advertise.ip());
    }
    (advertise != former).then_some(ManagerAddresses { listen, advertise })
}

/// Returns true if the requested address is an IP address, rather than an interface or empty.
fn is_ip_literal(asked: &str) -> bool {
    let host = asked.rsplit_once(':').map_or(asked, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    asked.parse::<IpAddr>().is_ok() || host.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(addresses: &[(&str, &str)]) -> Vec<LocalAddress> {
        let entry = |&(interface, address): &(&str, &str)| LocalAddress {
            interface: interface.to_owned(),
            address: address.parse().unwrap(),
            link: crate::address::Link::Device,
        };
        addresses.iter().map(entry).collect()
    }

    fn file(advertised: &str, listen: &str, asked: &str, was_local: bool) -> NodeFile {
        NodeFile {
            advertise_addr: advertised.to_owned(),
            listen_addr: listen.to_owned(),
            advertise_asked: asked.to_owned(),
            advertise_local: was_local,
            ..NodeFile::default()
        }
    }

    #[test]
    fn a_present_or_translated_address_is_kept() {
        let here = local(&[("lo", "127.0.0.1"), ("eth0", "10.0.0.2")]);
        let any = "0.0.0.0:2377";
        for file in [
            file("10.0.0.2:2377", any, "", true),
            file("10.0.0.2:2377", any, "eth0", true),
            // The address is behind NAT, or the file was written in format 1.
            file("192.0.2.1:2377", any, "192.0.2.1", false),
            file("[2001:db8::1]:7000", any, "[2001:db8::1]:7000", false),
            file("192.0.2.1:2377", any, "", false),
        ] {
            assert_eq!(moved_addresses(&here, None, &file, None), None, "{file:?}");
        }
    }

    #[test]
    fn a_lost_address_is_replaced_by_the_present_one() {
        let here = local(&[("lo", "127.0.0.1"), ("eth0", "10.0.0.9")]);
        let moved = |file: &NodeFile, default, from: Option<&str>| {
            let from = from.map(|from| from.parse().unwrap());
            moved_addresses(&here, default, file, from)
                .map(|new| (new.listen.to_string(), new.advertise.to_string()))
        };
        let new = |listen: &str, advertise: &str| Some((listen.to_owned(), advertise.to_owned()));
        let any = "0.0.0.0:2377";
        for asked in ["eth0", "", "10.0.0.2", "10.0.0.2:7000"] {
            let file = file("10.0.0.2:7000", any, asked, true);
            assert_eq!(
                moved(&file, None, None),
                new(any, "10.0.0.9:7000"),
                "{asked}"
            );
        }
        let file = file("10.0.0.2:7000", "10.0.0.2:7000", "", true);
        assert_eq!(
            moved(&file, None, None),
            new("10.0.0.9:7000", "10.0.0.9:7000")
        );
        // The manager uses the address that its peers see, or the requested one. If there are two
        // candidates, it doesn't guess.
        assert_eq!(
            moved(&file, None, Some("10.1.0.9")),
            new("10.1.0.9:7000", "10.1.0.9:7000")
        );
        assert_eq!(
            moved(&file, Some("eth0"), Some("10.1.0.9")),
            new("10.0.0.9:7000", "10.0.0.9:7000")
        );
        let two = local(&[("eth0", "10.0.0.9"), ("eth1", "10.1.0.9")]);
        assert_eq!(moved_addresses(&two, None, &file, None), None);
    }

    #[test]
    fn a_new_manager_advertises_the_requested_or_the_source_address() {
        let here = local(&[("eth0", "10.0.0.9"), ("eth1", "10.1.0.9")]);
        let from = Some("10.1.0.9".parse().unwrap());
        let addresses = |default, listen, advertise, from| {
            addresses_among(&here, default, listen, advertise, from)
                .map(|addresses| addresses.advertise.to_string())
        };
        let any = "0.0.0.0:2377";
        assert_eq!(addresses(None, any, "", from).unwrap(), "10.1.0.9:2377");
        assert_eq!(addresses(None, any, "eth0", from).unwrap(), "10.0.0.9:2377");
        assert_eq!(
            addresses(Some("eth0"), any, "", from).unwrap(),
            "10.0.0.9:2377"
        );
        assert_eq!(
            addresses(None, "10.0.0.9:7000", "", from).unwrap(),
            "10.0.0.9:7000"
        );
        assert!(addresses(None, any, "", None).is_err(), "which of two");
        assert!(addresses(None, "", "", from).is_err());
    }
}
