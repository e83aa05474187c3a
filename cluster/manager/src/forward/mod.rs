//! Connects the other managers to the leader, and serves the requests that they forward.

pub(crate) mod connection;
pub(crate) mod relayed_caller;
pub(crate) mod service;
