//! Overlay networks: what is allocated for them, and in which form engines get it.
//!
//! Engines do the work in the kernel. From the managers they need numbers and keys: subnets, VXLAN
//! ids, an address for each task, virtual IP and node, published ports. These are allocated when a
//! command is applied, so that a task, its node and its addresses become durable together, and no
//! change of leader gives an address twice. What is in use is read from the objects themselves
//! (`state/address_book`), so that a restored state cannot disagree with them.

pub(crate) mod allocation;
pub(crate) mod attachment;
pub(crate) mod endpoint;
mod keys;
mod outgoing;
mod service_check;

#[cfg(test)]
mod tests;

pub use crate::objects::networks::NetworkTable;
pub use crate::state::address_book::SubnetUsage;
pub use keys::{KEYS_IN_USE, KeySet};
pub use outgoing::attachments_of;
