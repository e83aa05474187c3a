//! The consensus engine, bound to our log, commands and state, and its messages between managers.

pub(crate) mod clones;
pub(crate) mod codec;
pub(crate) mod commits;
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
use waxseal_cluster::{Applied, Refusal, Wiped};
use waxseal_raft_store::{Member, PayloadError, SnapshotData};
use waxseal_wire::waxseal::RaftHeader;

/// Random id of a manager in the Raft group.
pub(crate) type RaftId = u64;

/// Outcomes of an entry's commands, in order.
pub(crate) type Outcomes = Vec<Result<Applied, Refusal>>;

openraft::declare_raft_types!(
    /// The engine's configuration.
    pub(crate) TypeConfig:
        D = Payload,
        R = Outcomes,
        NodeId = RaftId,
        Node = Member,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = SnapshotData,
        AsyncRuntime = openraft::TokioRuntime,
);

/// The engine.
pub(crate) type Raft = openraft::Raft<TypeConfig>;

/// A batch of encoded commands, wiped when the last holder drops it.
#[derive(Clone)]
pub(crate) struct Payload(Arc<Batch>);

struct Batch {
    bytes: Wiped,
    written: AtomicBool,
}

impl Payload {
    /// The encoded batch.
    pub(crate) fn batch(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Returns true if the log was given the batch. The engine reports "not proposed" and
    /// "truncated later" with the same error, but only the former is final.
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
        // The commands are decoded, and their format is checked, when they are applied.
        Ok(Payload::from(Wiped::new(bytes.to_vec())))
    }
}

/// Identity that this manager sends with each call to another.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) cluster_id: String,
    pub(crate) node_id: String,
    pub(crate) raft_id: RaftId,
    /// Address for other managers, `host:port`.
    pub(crate) addr: String,
    /// Random number of this start, which also differs between copies of a disk.
    pub(crate) process: u64,
    /// 0 until the state is loaded.
    incarnation: AtomicU64,
}

impl Identity {
    pub(crate) fn new(owner: &Owner, addr: &str) -> Identity {
        let mut process = [0; 8];
        // Without random bytes it stays 0, which means unknown.
        let _ = getrandom::fill(&mut process);
        Identity {
            cluster_id: owner.cluster_id.clone(),
            node_id: owner.node_id.clone(),
            raft_id: owner.raft_id,
            addr: addr.to_owned(),
            process: u64::from_be_bytes(process),
            incarnation: AtomicU64::new(0),
        }
    }

    /// Incarnation of the cluster, as far as known.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Relaxed)
    }

    /// Records an incarnation, which only increases.
    pub(crate) fn learn_incarnation(&self, incarnation: u64) {
        self.incarnation.fetch_max(incarnation, Ordering::Relaxed);
    }

    /// This manager as the membership has it.
    pub(crate) fn member(&self) -> Member {
        Member {
            node_id: self.node_id.clone(),
            addr: self.addr.clone(),
        }
    }

    /// The header of a call to a member.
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
