//! Raft consensus: binds openraft to our log, commands, state, and messages between managers.

pub(crate) mod clones;
pub(crate) mod codec;
pub(crate) mod commits;
pub(crate) mod demotion;
pub(crate) mod failure;
mod hosts;
pub(crate) mod join;
pub(crate) mod membership;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod peers;
pub(crate) mod proposer;
pub(crate) mod service;
pub(crate) mod snapshots;
pub(crate) mod state_machine;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use waxseal_autolock::Owner;
use waxseal_cluster::{Applied, Refusal, Wiped, objects::recovery::Cause};
use waxseal_raft_store::{Member, PayloadError, SnapshotData, WeakPayload};
use waxseal_wire::waxseal::RaftHeader;

/// A manager's random ID in the Raft group.
pub(crate) type RaftId = u64;

/// Outcomes of an entry's commands, in order.
pub(crate) type Outcomes = Vec<Result<Applied, Refusal>>;

openraft::declare_raft_types!(
    /// Type configuration for openraft.
    pub(crate) TypeConfig:
        D = Payload,
        R = Outcomes,
        NodeId = RaftId,
        Node = Member,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = SnapshotData,
        AsyncRuntime = openraft::TokioRuntime,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;

/// A batch of encoded commands, wiped when the last holder drops it.
#[derive(Clone)]
pub(crate) struct Payload(Arc<Batch>);

struct Batch {
    bytes: Wiped,
    written: AtomicBool,
}

impl Payload {
    pub(crate) fn batch(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Returns true if the batch was passed to the log. openraft uses the same error for "not
    /// proposed" and "truncated later", but only the first is a definite failure.
    pub(crate) fn is_written(&self) -> bool {
        self.0.written.load(Ordering::Acquire)
    }
}

impl From<Wiped> for Payload {
    fn from(bytes: Wiped) -> Payload {
        Payload(Arc::new(Batch {
            bytes,
            written: AtomicBool::new(false),
        }))
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} bytes)", self.batch().len())
    }
}

impl waxseal_raft_store::Payload for Payload {
    fn encoded_len(&self) -> usize {
        self.batch().len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.0.written.store(true, Ordering::Release);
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

/// The identity that this manager sends with every call to another manager.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) cluster_id: String,
    pub(crate) node_id: String,
    pub(crate) raft_id: RaftId,
    /// Address advertised to other managers, as `host:port`.
    pub(crate) addr: String,
    /// Random number generated at startup, so it differs even between copies of a disk.
    pub(crate) process: u64,
    /// True if this process started from a copy of the data directory, or from a shortened log.
    pub(crate) is_copy: bool,
    /// A recovery that an earlier process stopped before it could record.
    pub(crate) unrecorded: Option<Cause>,
    /// 0 until the state is loaded.
    incarnation: AtomicU64,
}

impl Identity {
    pub(crate) fn new(owner: &Owner, addr: &str) -> Identity {
        let mut process = [0; 8];
        // If this fails, the number stays 0, which means unknown.
        let _ = getrandom::fill(&mut process);
        Identity {
            cluster_id: owner.cluster_id.clone(),
            node_id: owner.node_id.clone(),
            raft_id: owner.raft_id,
            addr: addr.to_owned(),
            process: u64::from_be_bytes(process),
            is_copy: false,
            unrecorded: None,
            incarnation: AtomicU64::new(0),
        }
    }

    /// Returns the latest known incarnation of the cluster.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Relaxed)
    }

    /// Records an incarnation. The stored value never decreases.
    pub(crate) fn learn_incarnation(&self, incarnation: u64) {
        self.incarnation.fetch_max(incarnation, Ordering::Relaxed);
    }

    pub(crate) fn member(&self) -> Member {
        Member {
            node_id: self.node_id.clone(),
            addr: self.addr.clone(),
        }
    }

    /// Builds the header for a call to member `to`.
    pub(crate) fn header(&self, to: RaftId) -> RaftHeader {
        RaftHeader {
            cluster_id: self.cluster_id.clone(),
            incarnation: self.incarnation(),
            from: self.raft_id,
            to,
            process: self.process,
        }
    }
}
