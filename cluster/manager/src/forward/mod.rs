//! Forwards requests to the leader. Every manager accepts reads and writes. The leader executes the
//! writes and reports which state version a read has to wait for.

mod connection;
mod leader_client;
mod logs;
mod read_index;
mod relayed_caller;
mod service;
mod wire_result;
mod write_outcome;

pub(crate) use connection::LeaderConnection;
pub(crate) use leader_client::LeaderClient;
pub use logs::LogsError;
pub(crate) use logs::across_leaders;
pub use read_index::ReadError;
pub(crate) use relayed_caller::RelayedCallerVerifier;
pub(crate) use service::ControlService;
pub(crate) use write_outcome::RecentRemovals;
