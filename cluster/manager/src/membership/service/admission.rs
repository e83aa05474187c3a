//! Authorizes Raft calls based on the caller's certificate, node record, and membership.

use tonic::{Request, Status};
use waxseal_ca::{NodeIdentity, Role};
use waxseal_cluster::trust::{admission, history};
use waxseal_raft::RaftId;
use waxseal_wire::{
    Peer, Reason,
    waxseal::{RaftHeader, RaftVote},
};

use super::RaftService;
use crate::{
    authorize::{denied, to_result},
    replica::trust::may_have_missed_certificate,
};

/// Prefix of the error sent to a manager from an earlier incarnation. The text hasn't changed since
/// the first release.
const OLD_INCARNATION_PREFIX: &str = "this manager is of the swarm as it was before";

/// The kind of call, which determines how callers outside the membership are treated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    /// From a leader, which may have joined too recently for this manager to know it.
    Leader,
    /// From a candidate, which may be new but must not be a member under another Raft ID.
    Candidate,
    /// From a manager that isn't a member yet or has a new address.
    Newcomer,
}

impl RaftService {
    /// Checks that the caller may make this kind of call.
    ///
    /// # Errors
    /// Returns `PermissionDenied` if the caller isn't currently a manager of this cluster, or
    /// `FailedPrecondition` if it belongs to another incarnation or membership.
    pub(super) fn admit<T>(
        &self,
        request: &Request<T>,
        header: Option<&RaftHeader>,
        call: Call,
    ) -> Result<NodeIdentity, Status> {
        let header = header.ok_or_else(|| Status::invalid_argument("the header is missing"))?;
        let identity = Peer::from_request(request)?.member()?.clone();
        let me = &self.replica.me;
        // 1. The certificate must belong to a manager of this cluster.
        if identity.role != Role::Manager {
            return Err(denied("only swarm managers can make this call"));
        }
        if identity.cluster_id != me.cluster_id {
            return Err(denied("the certificate belongs to another cluster"));
        }
        if header.cluster_id != me.cluster_id {
            return Err(denied("the call is for another cluster"));
        }
        // 2. The incarnation must match. Check this before the node's record, so that even a
        //    removed manager learns that its incarnation is outdated. Otherwise, it would elect a
        //    leader with the other leftover managers. A member that is only lagging is exempt.
        let (theirs, ours) = (header.incarnation, me.incarnation());
        if theirs != 0 && ours != 0 && theirs < ours && !self.is_member(header.from, &identity) {
            if call == Call::Leader {
                self.replica
                    .conditions
                    .record_former_leader(&identity.node_id);
            }
            return Err(
                Reason::OldIncarnation.attach(Status::failed_precondition(format!(
                    "{OLD_INCARNATION_PREFIX} `docker swarm init --force-new-cluster`"
                ))),
            );
        }
        // 3. The node's record must have the manager role, unless the node or its promotion may be
        //    newer than the state that this manager has applied.
        self.check_record(&identity)?;
        if theirs != 0 && ours != 0 && theirs > ours && call != Call::Leader {
            return Err(Status::failed_precondition(
                "the manager that received the call belongs to the swarm from before `docker \
                 swarm init --force-new-cluster`",
            ));
        }
        // 4. The call must be for our current Raft ID, not for an ID from before a disk wipe.
        if header.to != me.raft_id && !(header.to == 0 && call == Call::Newcomer) {
            return Err(Status::failed_precondition(
                "the call is for a previous Raft membership of this manager",
            ));
        }
        // 5. The Raft ID must belong to the caller's node.
        self.check_membership(header.from, &identity.node_id, call)?;
        Ok(identity)
    }

    fn is_member(&self, raft_id: RaftId, identity: &NodeIdentity) -> bool {
        let membership = self.replica.membership();
        let member = membership.get_node(&raft_id);
        member.is_some_and(|member| member.node_id == identity.node_id)
    }

    fn check_record(&self, identity: &NodeIdentity) -> Result<(), Status> {
        let trust = &self.replica.trust;
        let leader = trust.leader();
        let is_joining = !self.replica.with_quorum(|quorum| quorum.includes_me());
        let decided = self.core.read(|state| {
            // A joining manager replays old records, and an older cluster has no history.
            let may_be_missed = (is_joining || !history::exists(state))
                && may_have_missed_certificate(state, &leader, identity);
            trust.admit(state, identity, admission::Call::Raft, may_be_missed)
        });
        to_result(decided, identity)
    }

    fn check_membership(&self, from: RaftId, node_id: &str, call: Call) -> Result<(), Status> {
        // A manager that was demoted and promoted again has a new Raft ID.
        let newer = self.replica.trust.newer_managers();
        let is_newer_voter = newer
            .iter()
            .any(|manager| manager.voter_id == from && manager.node_id == node_id);
        let membership = self.replica.membership();
        let other = || Status::failed_precondition("the Raft ID belongs to another node");
        match membership.get_node(&from) {
            Some(member) if member.node_id == node_id => Ok(()),
            Some(_) => Err(other()),
            None if call == Call::Candidate && !is_newer_voter => {
                match membership
                    .nodes()
                    .find(|(_, member)| member.node_id == node_id)
                {
                    Some(_) => Err(Status::failed_precondition(
                        "this node is already a member under a different Raft ID",
                    )),
                    None => Ok(()),
                }
            }
            None => Ok(()),
        }
    }
}

/// Checks that the vote in a call from a candidate or leader names the caller itself.
pub(super) fn check_vote_sender(
    header: Option<&RaftHeader>,
    vote: Option<&RaftVote>,
) -> Result<(), Status> {
    let from = header.map(|header| header.from);
    if from == vote.map(|vote| vote.leader) {
        return Ok(());
    }
    Err(denied("the caller's vote names another manager"))
}
