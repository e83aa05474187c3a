//! Leadership: elections, the leader's lease, and transfers.

pub(crate) mod candidate;
pub(crate) mod clock;
mod connectivity;
pub(crate) mod disk_space;
pub(crate) mod leader;
pub(crate) mod lease;
pub(crate) mod quorum;
pub(crate) mod transfer;

use std::time::Instant;

use crate::consensus::RaftId;

/// A manager's view of the current leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Leader {
    /// This manager is the leader. It has applied every acknowledged command, and a quorum has
    /// responded to it recently.
    Me {
        /// The leader's term.
        term: u64,
    },
    /// Another manager is the leader and has sent a heartbeat recently.
    Other {
        /// The leader's Raft ID.
        raft_id: RaftId,
        /// The leader's node ID.
        node_id: String,
        /// The leader's address, as `host:port`.
        addr: String,
    },
    /// No leader is known.
    #[default]
    None,
}

/// Waits until `deadline`, or forever if there is none.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep(at.saturating_duration_since(Instant::now())).await,
        None => std::future::pending().await,
    }
}
