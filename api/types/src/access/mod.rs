//! Types for users, confined stacks, the cluster's keys, and the audit log.

pub mod audit;
pub mod identity;
pub mod keys;
pub mod stacks;
pub mod users;
