//! The Raft group's membership, including requests to join it or to move to another address.

mod clones;
pub(crate) mod demotion;
mod join;
pub(crate) mod service;

use std::sync::Arc;

use tonic::Status;
use waxseal_cluster::{objects::NodeRole, plan};
use waxseal_raft::{MembershipError, RaftId, codec};
use waxseal_raft_store::Member;
use waxseal_wire::{
    Reason,
    waxseal::{JoinResponse, Joined, RaftMember, join_response::Answer},
};

use self::clones::AddressReport;
use crate::{context::Core, replica::Replica};

/// The membership that a joining manager asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinStep {
    /// Receives the log, but doesn't count toward the quorum.
    Learner,
    Voter,
}

impl Replica {
    /// Adds a manager to the group once it is reachable and has caught up. A follower returns the
    /// leader's address instead.
    ///
    /// # Errors
    /// Returns `FailedPrecondition` with a suggested fix, or `Unavailable` if the caller should
    /// retry.
    pub(crate) async fn handle_join(
        &self,
        core: &Core,
        raft_id: RaftId,
        member: Member,
        feature_level: u32,
        step: JoinStep,
    ) -> Result<JoinResponse, Status> {
        if let Some(other) = self.redirect_to_leader()? {
            return Ok(other);
        }
        let needed = core.read(|state| {
            // 1. The node's record must already have the manager role.
            let role = state.node(&member.node_id).map(|node| node.role());
            if role != Some(NodeRole::Manager) {
                return Err(Reason::TryAgain.attach(Status::failed_precondition(
                    "the node is not recorded as a manager yet; try again",
                )));
            }
            Ok(state.feature_level())
        })?;
        // 2. The manager must be able to read the entries that the others write.
        if feature_level < needed {
            return Err(Status::failed_precondition(format!(
                "this manager supports feature level {feature_level}, but the swarm requires \
                 {needed}; install a newer version and join again",
            )));
        }
        let is_wanted = || core.read(|state| plan::joins(state, &member.node_id));
        let as_voter = step == JoinStep::Voter;
        let joined = self
            .add_member(raft_id, &member, as_voter, &is_wanted)
            .await;
        joined.map_err(|error| match error {
            MembershipError::NotLeader
            | MembershipError::NotCommitted { .. }
            | MembershipError::Stopped => Status::unavailable(error.to_string()),
            MembershipError::Unreachable { .. } => {
                Reason::NotReachable.attach(Status::failed_precondition(error.to_string()))
            }
            error => Status::failed_precondition(error.to_string()),
        })?;
        tracing::info!(node = %member.node_id, addr = %member.addr, role = ?step, "a manager joined");
        let members = self.members().into_iter().map(|member| RaftMember {
            raft_id: member.raft_id,
            node_id: member.node_id,
            addr: member.addr,
        });
        Ok(self.joined_response(core, members.collect()))
    }

    /// Records a member's new address. A follower returns the leader's address instead.
    ///
    /// # Errors
    /// Fails like [`Self::handle_join`], or with `AlreadyExists` if another host is that member.
    pub(crate) async fn update_address(
        &self,
        core: &Arc<Core>,
        arrival: AddressReport,
    ) -> Result<JoinResponse, Status> {
        if let Some(other) = self.redirect_to_leader()? {
            return Ok(other);
        }
        let raft_id = arrival.raft_id;
        let member = Member {
            node_id: arrival.identity.node_id.clone(),
            addr: arrival.addr.clone(),
        };
        let known = self
            .members()
            .into_iter()
            .find(|known| known.raft_id == raft_id);
        if known.is_none_or(|known| known.node_id != member.node_id) {
            return Err(Status::failed_precondition(
                "this node is no longer one of the swarm's managers",
            ));
        }
        self.check_holder(core, &arrival).await?;
        let moved = async {
            self.back_dial(raft_id, &member).await?;
            self.set_address(raft_id, member).await
        };
        moved.await.map_err(|error| match error {
            MembershipError::Unreachable { .. } | MembershipError::Rejected { .. } => {
                Status::failed_precondition(error.to_string())
            }
            error => Status::unavailable(error.to_string()),
        })?;
        Ok(self.joined_response(core, Vec::new()))
    }

    fn joined_response(&self, core: &Core, members: Vec<RaftMember>) -> JoinResponse {
        let epoch = core.read(|state| Some(state.cluster()?.unlock_key.as_ref()?.epoch));
        JoinResponse {
            answer: Some(Answer::Joined(Joined {
                members,
                incarnation: self.me.incarnation(),
                unlock_key_epoch: epoch.unwrap_or(0),
            })),
        }
    }

    /// Returns a redirect to the leader, or `None` if this manager is the leader.
    fn redirect_to_leader(&self) -> Result<Option<JoinResponse>, Status> {
        if self.is_leader() {
            return Ok(None);
        }
        let (raft_id, member) = self
            .leading_member()
            .ok_or_else(|| Status::unavailable("the manager can't find a leader"))?;
        Ok(Some(JoinResponse {
            answer: Some(Answer::Ask(codec::member_out(raft_id, &member))),
        }))
    }
}
