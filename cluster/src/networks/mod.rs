//! Allocates overlay network resources and converts them to the form that engines expect.
//!
//! Engines do the kernel work. They only need numbers and keys from the managers: subnets, VXLAN
//! IDs, published ports, and an address for each task, virtual IP, and node. These are allocated
//! when a command is applied, so a task, its node, and its addresses become durable together, and a
//! leader change never allocates an address twice. Usage is derived from the objects themselves
//! (`state/address_book`), so a restored state can't disagree with them.

pub(crate) mod allocation;
pub(crate) mod attachment;
mod encryption;
pub(crate) mod endpoint;
mod keys;
mod outgoing;
mod routes;
mod service_check;

#[cfg(test)]
mod tests;

pub use crate::objects::networks::NetworkTable;
pub use crate::state::address_book::{SubnetUsage, allocated::network_vxlan_ids};
pub use encryption::{EncryptionFault, Exposure};
pub use keys::{KEYS_IN_USE, KeySet};
pub use outgoing::attachments_of;
pub use routes::Overlap;
