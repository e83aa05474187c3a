//! A node's key and certificate, and how the node obtains them, renews them, and rejoins.

pub mod chain;
pub mod history;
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
