//! This manager's copy of the cluster state, and the write path to it.
//!
//! `waxseal-raft` replicates the log. These modules decide what its entries mean and whom to trust.

pub(crate) mod dialer;
pub(crate) mod proposer;
pub(crate) mod state_machine;
mod timings;
pub(crate) mod trust;
pub(crate) mod write_outcome;

use std::{collections::BTreeMap, ops::Deref, sync::Arc};

use waxseal_cluster::objects::recovery::Cause;
use waxseal_raft::{RaftId, RaftNode};
use waxseal_raft_store::Member;

pub use self::timings::Timings;
use self::{state_machine::ApplyStatus, trust::Trust};
use crate::audit_store::AuditStore;

/// A Raft node with the audit log and the trust history that its entries produce. Cloning shares
/// the node.
#[derive(Clone)]
pub struct Replica {
    pub(crate) node: RaftNode,
    pub(crate) audit: Arc<AuditStore>,
    pub(crate) trust: Arc<Trust>,
    pub(crate) status: Arc<ApplyStatus>,
    /// A recovery that an earlier process stopped before it could record.
    pub(crate) unrecorded: Option<Cause>,
}

impl Deref for Replica {
    type Target = RaftNode;

    fn deref(&self) -> &RaftNode {
        &self.node
    }
}

impl Replica {
    /// Returns the voters that another manager has reported, if its state is newer than this one's.
    pub(crate) fn newer_voters(&self) -> BTreeMap<RaftId, Member> {
        let managers = self.trust.newer_managers().into_iter();
        let voters = managers
            .filter(|manager| manager.voter_id != 0)
            .map(|manager| {
                let (node_id, addr) = (manager.node_id, manager.addr);
                (manager.voter_id, Member { node_id, addr })
            });
        voters.collect()
    }
}
