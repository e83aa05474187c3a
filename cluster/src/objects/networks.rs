//! The kinds of networks and their drivers.

use std::collections::BTreeMap;

use ipnet::Ipv4Net;

use crate::objects::{IpamConfig, Network, NetworkSpec, Shared};

/// The driver for networks that span nodes.
pub(crate) const OVERLAY: &str = "overlay";

/// The driver option that lists an overlay network's VXLAN IDs, one per subnet.
pub(crate) const VXLAN_IDS: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// Networks that every engine has. Services refer to them by name rather than by ID.
pub(crate) const PREDEFINED: [&str; 4] = ["host", "none", "bridge", "default"];

/// Networks by ID.
pub type NetworkTable = BTreeMap<String, Shared<Network>>;

/// Returns true if the managers allocate this network's addresses. Other networks are node-local.
pub(crate) fn is_overlay(network: &Network) -> bool {
    let driver = network.driver_state.as_ref();
    driver.is_some_and(|driver| driver.name == OVERLAY)
}

/// Returns true for the routing mesh network.
pub(crate) fn is_ingress(network: &Network) -> bool {
    network.spec().ingress
}

/// Returns the driver that a spec requests, which defaults to overlay.
pub(crate) fn requested_driver(spec: &NetworkSpec) -> &str {
    match spec.driver_config.as_ref() {
        Some(driver) if !driver.name.is_empty() => &driver.name,
        _ => OVERLAY,
    }
}

/// Returns the prefix length if the config leaves the choice of the subnet to the managers. It is 0
/// for the cluster's default. As in Docker Engine 29, `0.0.0.0/26` requests any free `/26`.
pub(crate) fn automatic_size(config: &IpamConfig) -> Option<u8> {
    if config.subnet.is_empty() {
        return Some(0);
    }
    let net: Ipv4Net = config.subnet.parse().ok()?;
    net.addr().is_unspecified().then(|| net.prefix_len())
}
