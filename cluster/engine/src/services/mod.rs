//! The gate's services for the engine, other than the dispatcher.

pub(crate) mod attach;
pub(crate) mod ca;
pub(crate) mod gossip;
pub(crate) mod local_peer;
pub(crate) mod log_broker;
