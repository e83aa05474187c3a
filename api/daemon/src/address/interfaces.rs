//! Classifies this host's network interfaces.

use std::collections::BTreeMap;

use waxseal_net::links::InterfaceInfo;

/// Interface categories that matter when choosing an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Link {
    /// Hardware, including hardware emulated by a hypervisor.
    Device,
    /// A virtual interface, such as a bond, tunnel, veth, or bridge with a hardware port.
    Virtual,
    /// A host-internal bridge that other hosts can't reach, such as one for virtual machines or for
    /// a Docker network with a custom bridge name.
    Inner,
    /// A Docker network's bridge, which other hosts can't reach.
    Engine,
    Down,
}

/// Returns the category of each interface, by name.
pub(crate) fn classify(links: &[InterfaceInfo]) -> BTreeMap<String, Link> {
    let leads_out = |bridge: &InterfaceInfo| {
        let is_inner = |kind: &str| matches!(kind, "veth" | "tun" | "dummy");
        let mut ports = links
            .iter()
            .filter(|port| port.master == Some(bridge.index));
        ports.any(|port| !port.kind.as_deref().is_some_and(is_inner))
    };
    let link = |described: &InterfaceInfo| match described.kind.as_deref() {
        _ if !described.is_up => Link::Down,
        None => Link::Device,
        Some("bridge") if is_docker_bridge(&described.name) => Link::Engine,
        Some("bridge") if !leads_out(described) => Link::Inner,
        Some(_) => Link::Virtual,
    };
    let named = links
        .iter()
        .map(|described| (described.name.clone(), link(described)));
    named.collect()
}

/// Returns true for Docker's bridge names: `docker0`, `docker_gwbridge`, and `br-` followed by the
/// first 12 digits of a network ID.
pub(super) fn is_docker_bridge(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    matches!(name, "docker0" | "docker_gwbridge") || name.strip_prefix("br-").is_some_and(is_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hardware_and_virtual_interfaces_are_distinguished() {
        let interfaces = [
            ("eth0", None, Some(6), Link::Device),
            ("eth1", None, None, Link::Down),
            ("wg0", Some("wireguard"), None, Link::Virtual),
            ("docker0", Some("bridge"), None, Link::Engine),
            ("br-0123456789ab", Some("bridge"), None, Link::Engine),
            ("br-lan", Some("bridge"), None, Link::Virtual),
            ("shop", Some("bridge"), None, Link::Inner),
            ("veth1", Some("veth"), Some(7), Link::Virtual),
        ];
        let infos = (1..)
            .zip(interfaces)
            .map(|(index, (name, kind, master, link))| InterfaceInfo {
                name: name.to_owned(),
                index,
                master,
                kind: kind.map(str::to_owned),
                is_up: link != Link::Down,
            });
        let expected = interfaces.map(|(name, _, _, link)| (name.to_owned(), link));
        assert_eq!(classify(&infos.collect::<Vec<_>>()), expected.into());
    }
}
