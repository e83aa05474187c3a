//! The gate's dispatcher, which sends the engine its tasks and receives their statuses.

mod assignments;
pub(crate) mod identities;
pub(crate) mod keys;
pub(crate) mod launches;
pub(crate) mod messages;
pub(crate) mod service;
pub(crate) mod session;
pub(crate) mod statuses;
pub(crate) mod variables;
