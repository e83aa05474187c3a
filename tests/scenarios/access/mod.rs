//! Users, roles, confined stacks, and the audit log.

mod deployer;
pub(crate) mod discovery;
mod users;
