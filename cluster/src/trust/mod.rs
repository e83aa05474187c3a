//! Trust within the cluster: roots, certificates, join tokens, and removed nodes.

pub mod absence;
pub mod admission;
pub mod ca_change;
pub mod change_policy;
pub mod expiry;
pub(crate) mod external_ca;
pub mod floor;
pub mod future_root;
pub mod history;
pub(crate) mod join_tokens;
pub mod keys;
pub mod peer_unlock;
pub mod rejoin;
pub mod rejoin_view;
pub(crate) mod removal;
pub(crate) mod root;
pub(crate) mod signing_ca;
pub mod unlock_key;
#[cfg(test)]
mod unlock_model;
