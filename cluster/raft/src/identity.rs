//! This manager's identity in the Raft group.

use std::sync::atomic::{AtomicU64, Ordering};

use waxseal_autolock::Owner;
use waxseal_raft_store::Member;
use waxseal_wire::waxseal::RaftHeader;

use crate::types::RaftId;

/// The identity that this manager sends with every call to another manager.
#[derive(Debug)]
pub struct Identity {
    /// The cluster's ID.
    pub cluster_id: String,
    /// This manager's node ID.
    pub node_id: String,
    /// This manager's Raft ID.
    pub raft_id: RaftId,
    /// Address advertised to other managers, as `host:port`.
    pub addr: String,
    /// Random number generated at startup, so it differs even between copies of a disk.
    pub process: u64,
    /// True if this process started from a copy of the data directory, or from a shortened log.
    pub is_copy: bool,
    /// 0 until the state is loaded.
    incarnation: AtomicU64,
}

impl Identity {
    /// Creates the identity of a new process.
    pub fn new(owner: &Owner, addr: &str, is_copy: bool) -> Identity {
        let mut process = [0; 8];
        // If this fails, the number stays 0, which means unknown.
        let _ = getrandom::fill(&mut process);
        Identity {
            cluster_id: owner.cluster_id.clone(),
            node_id: owner.node_id.clone(),
            raft_id: owner.raft_id,
            addr: addr.to_owned(),
            process: u64::from_be_bytes(process),
            is_copy,
            incarnation: AtomicU64::new(0),
        }
    }

    /// Returns the latest known incarnation of the cluster.
    pub fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Relaxed)
    }

    /// Records an incarnation. The stored value never decreases.
    pub fn learn_incarnation(&self, incarnation: u64) {
        self.incarnation.fetch_max(incarnation, Ordering::Relaxed);
    }

    /// Returns this manager's entry for the membership.
    pub fn member(&self) -> Member {
        Member {
            node_id: self.node_id.clone(),
            addr: self.addr.clone(),
        }
    }

    /// Builds the header for a call to member `to`.
    pub fn header(&self, to: RaftId) -> RaftHeader {
        RaftHeader {
            cluster_id: self.cluster_id.clone(),
            incarnation: self.incarnation(),
            from: self.raft_id,
            to,
            process: self.process,
        }
    }
}
