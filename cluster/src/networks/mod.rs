//! Overlay networks: what is allocated for them, and in which form engines get it.
//!
//! Engines do the work in the kernel. From the managers they need numbers and keys: subnets, VXLAN
//! ids, an address for each task, virtual IP and node, published ports. These are allocated when a
//! command is applied, so that a task, its node and its addresses become durable together, and no
//! change of leader gives an address twice. What is in use is read from the objects themselves
//! (`address_book`), so that a restored state cannot disagree with them.

pub(crate) mod allocation;
pub(crate) mod attachment;
pub(crate) mod endpoint;
mod keys;
mod outgoing;
mod service_check;

#[cfg(test)]
mod tests;

pub use crate::state::address_book::SubnetUsage;
pub use keys::{KEYS_IN_USE, KeySet};
pub use outgoing::{NetworkTable, attachments_of};

use crate::objects::{Network, NetworkSpec};

/// The driver of networks that span nodes.
pub(crate) const OVERLAY: &str = "overlay";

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
