//! Starts and stops the servers under test.

pub(crate) mod group;
pub(crate) mod server;
pub(crate) mod vault;
