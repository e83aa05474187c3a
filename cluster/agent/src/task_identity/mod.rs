//! Delivers certificates and tokens to tasks. The node's own certificate is in `identity`.
//!
//! The daemon owns the [`TaskIdentities`] store, which serves existing tasks even while the node is
//! locked. The agent keeps the store up to date. `plan` decides what each task needs, and `renewal`
//! gets it from the leader. `report` tells the leader which identities the tasks have. `upkeep`
//! signals tasks and deletes their files. `reads` finds the tasks that keep an old certificate.

mod change;
mod layout;
#[cfg(test)]
mod model;
mod plan;
mod reads;
mod record;
mod renewal;
mod report;
mod store;
mod summary;
mod tokens;
mod upkeep;
mod view;

pub(crate) use renewal::renew_identities;
pub use store::TaskIdentities;
pub use summary::IdentitySummary;
pub(crate) use upkeep::{release_containers, tend_identities};
