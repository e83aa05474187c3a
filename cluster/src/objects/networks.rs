//! The kinds of networks and their drivers.

use std::collections::BTreeMap;

use crate::objects::{Network, NetworkSpec, Shared};

/// The driver of networks that span nodes.
pub(crate) const OVERLAY: &str = "overlay";

/// The option with the VXLAN ids of an overlay network, one for each subnet.
pub(crate) const VXLAN_IDS: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// Networks by id.
pub type NetworkTable = BTreeMap<String, Shared<Network>>;

/// Returns true if the managers give addresses in this network. All other networks are local to
/// each node.
pub(crate) fn is_overlay(network: &Network) -> bool {
    let driver = network.driver_state.as_ref();
    driver.is_some_and(|driver| driver.name == OVERLAY)
}

/// Returns true for the network of the routing mesh.
pub(crate) fn is_ingress(network: &Network) -> bool {
    network.spec.as_ref().is_some_and(|spec| spec.ingress)
}

/// The driver that a spec asks for; overlay if it names none.
pub(crate) fn driver_of(spec: &NetworkSpec) -> &str {
    match spec.driver_config.as_ref() {
        Some(driver) if !driver.name.is_empty() => &driver.name,
        _ => OVERLAY,
    }
}
