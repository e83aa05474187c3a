//! The identity of a node: its key and certificate, and how it gets, renews, and reclaims them.

pub mod chain;
pub mod identity;
pub mod issuance;
pub mod key;
pub mod limited;
pub mod machine;
pub mod profile;
pub mod reclaim;
pub mod renewal;
pub mod role;
pub mod root_path;
pub mod token;
