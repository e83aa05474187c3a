//! Leadership: elections, the leader's lease, and transfers.

pub(crate) mod candidate;
pub(crate) mod clock;
pub(crate) mod disk_space;
pub(crate) mod leader;
pub(crate) mod lease;
pub(crate) mod quorum;
pub(crate) mod transfer;

use crate::consensus::RaftId;

/// The leader, as known to a manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Leader {
    /// This manager leads: it has applied every acknowledged command, and a quorum has answered it
    /// recently.
    Me {
        /// Its term.
        term: u64,
    },
    /// Another manager leads, and was heard recently.
    Other {
        /// Its Raft id.
        raft_id: RaftId,
        /// Its node's id.
        node_id: String,
        /// Its address, `host:port`.
        addr: String,
    },
    /// No leader is known.
    #[default]
    None,
}
