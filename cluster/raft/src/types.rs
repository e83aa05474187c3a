//! The types that Raft replicates and reports.

use std::{fmt, sync::Arc};

use waxseal_cluster::{Applied, Refusal, Wiped};
use waxseal_raft_store::{LogStore, Member, PayloadError, WeakPayload};

/// A manager's random ID in the Raft group.
pub type RaftId = u64;

/// Outcomes of an entry's commands, in order.
pub type Outcomes = Vec<Result<Applied, Refusal>>;

openraft::declare_raft_types!(
    /// Type configuration for openraft.
    pub TypeConfig: D = Payload, R = Outcomes, Node = Member
);

/// The encrypted log.
pub type Log = LogStore<TypeConfig>;

pub(crate) type Entry = waxseal_raft_store::Entry<Payload>;
pub(crate) type Append = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type Appended = openraft::raft::AppendResult<TypeConfig>;

/// A batch of encoded commands, wiped when the last holder drops it.
#[derive(Clone)]
pub struct Payload(Arc<Wiped>);

impl Payload {
    pub(crate) fn batch(&self) -> &[u8] {
        &self.0
    }
}

impl From<Wiped> for Payload {
    fn from(bytes: Wiped) -> Payload {
        Payload(Arc::new(bytes))
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} bytes)", self.batch().len())
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl waxseal_raft_store::Payload for Payload {
    fn encoded_len(&self) -> usize {
        self.batch().len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.batch());
    }

    fn decode(bytes: &[u8]) -> Result<Payload, PayloadError> {
        // Commands are decoded and their format is checked when they are applied.
        Ok(Payload::from(Wiped::new(bytes.to_vec())))
    }

    fn downgrade(&self) -> Option<WeakPayload<Payload>> {
        let batch = Arc::downgrade(&self.0);
        Some(Box::new(move || batch.upgrade().map(Payload)))
    }
}

/// Returns the total size of the commands in a request.
pub(crate) fn command_bytes(rpc: &Append) -> usize {
    let bytes = |entry: &Entry| match &entry.payload {
        openraft::EntryPayload::Normal(payload) => payload.batch().len(),
        _ => 0,
    };
    rpc.entries.iter().map(bytes).sum()
}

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
