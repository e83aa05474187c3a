//! Adds, removes, and moves members of the Raft group.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{
    ChangeMembers,
    error::{ChangeMembershipError, ClientWriteError, RaftError},
};
use tokio::{sync::OwnedMutexGuard, time};
use tonic::Status;
use waxseal_cluster::{
    connection_error_text,
    objects::NodeRole,
    plan::{self, MemberView},
};
use waxseal_raft_store::Member;
use waxseal_wire::{
    Reason, peer_text,
    waxseal::{
        JoinResponse, Joined, ProbeRequest, ProbeResponse, RaftMember, join_response::Answer,
    },
};

use crate::{
    consensus::{RaftId, clones::AddressReport, codec, node::RaftNode},
    context::Core,
    election::Leader,
    error::MembershipError,
};

/// Timeout for a joining manager to respond at the address that it reported.
const BACK_DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the members to agree on a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A new member is dropped if it makes no progress for this long. A snapshot shows up as progress
/// only once it is installed.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout for a single attempt to reach a joining manager.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A new member can become a voter once it is at most this many entries behind. Matches openraft's
/// `replication_lag_threshold`.
const MAX_LAG_ENTRIES: u64 = 50;
/// Maximum number of voters. Per Docker's advice, more would slow writes without adding safety.
const MAX_VOTERS: usize = 15;

type Change = ChangeMembers<RaftId, Member>;

/// The membership that a joining manager asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinStep {
    /// Receives the log, but doesn't count toward the quorum.
    Learner,
    Voter,
}

impl RaftNode {
    /// Adds a manager to the group once it is reachable and has caught up. A follower returns the
    /// leader's address instead.
    ///
    /// # Errors
    /// Returns `FailedPrecondition` with a suggested fix, or `Unavailable` if the caller should
    /// retry.
    pub(crate) async fn add_member(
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
            Ok(state.cluster().map_or(0, |cluster| cluster.feature_level))
        })?;
        // 2. The manager must be able to read the entries that the others write.
        if feature_level < needed {
            return Err(Status::failed_precondition(format!(
                "this manager supports feature level {feature_level}, but the swarm requires \
                 {needed}; install a newer version and join again",
            )));
        }
        let joined = self.join_member(core, raft_id, &member, step).await;
        joined.map_err(|error| match error {
            MembershipError::NotLeader
            | MembershipError::NotCommitted { .. }
            | MembershipError::Stopped => Status::unavailable(error.to_string()),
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
    /// Fails like [`Self::add_member`], or with `AlreadyExists` if another host is that member.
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
                "this node is no longer one of the swarm's managers; run `docker swarm leave \
                 --force` on it and join it again",
            ));
        }
        self.check_holder(core, &arrival).await?;
        let moved = async {
            self.back_dial(raft_id, &member).await?;
            self.set_address(raft_id, member).await
        };
        moved.await.map_err(|error| match error {
            MembershipError::Unreachable { .. } => Status::failed_precondition(error.to_string()),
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
        if matches!(&*self.leader.borrow(), Leader::Me { .. }) {
            return Ok(None);
        }
        let (raft_id, member) = self
            .leading_member()
            .ok_or_else(|| Status::unavailable("the swarm does not have a leader"))?;
        Ok(Some(JoinResponse {
            answer: Some(Answer::Ask(codec::member_out(raft_id, &member))),
        }))
    }

    /// Locks the membership, so that no node can become a voter or be removed. Code that changes a
    /// node's role to worker must take this lock before reading the members.
    pub(crate) async fn hold_membership(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.membership_lock).lock_owned().await
    }

    async fn join_member(
        &self,
        core: &Core,
        raft_id: RaftId,
        member: &Member,
        step: JoinStep,
    ) -> Result<(), MembershipError> {
        // 1. Check that the manager is reachable. An unreachable voter puts the quorum at risk.
        self.back_dial(raft_id, member).await?;
        let known = self.members();
        let others = known.iter().filter(|known| known.raft_id != raft_id);
        if others.filter(|known| known.voter).count() >= MAX_VOTERS {
            return Err(MembershipError::Refused {
                reason: format!(
                    "a swarm can have at most {MAX_VOTERS} managers; add workers instead"
                ),
            });
        }
        // 2. Add it as a learner. A request that is retried after a lost response resumes here.
        let same = known.iter().find(|known| known.raft_id == raft_id);
        if same.is_none_or(|same| same.addr != member.addr) {
            let _held = self.hold_membership().await;
            let change = Change::SetNodes(BTreeMap::from([(raft_id, member.clone())]));
            self.change(change, true).await?;
        }
        // 3. Wait for the learner to catch up.
        let caught_up = self.await_learner(raft_id).await;
        let held = self.hold_membership().await;
        if let Err(error) = caught_up {
            if same.is_none_or(|same| !same.voter) {
                self.drop_learner(raft_id).await;
            }
            return Err(error);
        }
        // 4. Make it a voter, unless the node was demoted in the meantime. This also drops any
        //    older Raft ID that the node had before its disk was wiped.
        if !core.read(|state| plan::joins(state, &member.node_id)) {
            self.drop_learner(raft_id).await;
            return Err(MembershipError::Refused {
                reason: "the node was demoted".to_owned(),
            });
        }
        if step == JoinStep::Learner {
            return Ok(());
        }
        let known = self.members();
        let is_former =
            |known: &&MemberView| known.node_id == member.node_id && known.raft_id != raft_id;
        let former: BTreeSet<_> = known.iter().filter(is_former).map(|m| m.raft_id).collect();
        let voters = known.iter().filter(|known| known.voter).map(|m| m.raft_id);
        let voters: BTreeSet<_> = voters
            .chain([raft_id])
            .filter(|voter| !former.contains(voter))
            .collect();
        self.change(Change::ReplaceAllVoters(voters), false).await?;
        drop(held);
        Ok(())
    }

    async fn drop_learner(&self, raft_id: RaftId) {
        let change = Change::RemoveNodes(BTreeSet::from([raft_id]));
        if let Err(error) = self.change(change, true).await {
            tracing::warn!(%error, "a manager whose join failed is still a learner");
        }
    }

    /// Checks that a manager responds at the address that it reported.
    async fn back_dial(&self, raft_id: RaftId, member: &Member) -> Result<(), MembershipError> {
        let unreachable = |reason: String| MembershipError::Unreachable {
            addr: peer_text(&member.addr),
            from: self.me.addr.clone(),
            reason: peer_text(&reason),
        };
        let begun = Instant::now();
        let mut last_error = String::new();
        // Retry, because the manager may have only just started listening.
        let answer = loop {
            let left = BACK_DIAL_TIMEOUT.saturating_sub(begun.elapsed());
            if left.is_zero() {
                return Err(unreachable(last_error));
            }
            let probing = time::timeout(
                left.min(PROBE_TIMEOUT),
                self.probe_at(raft_id, &member.addr),
            );
            match probing.await {
                Ok(Ok(answer)) => break answer,
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = "the request timed out".to_owned(),
            }
            time::sleep(POLL_INTERVAL * 5).await;
        };
        if answer.node_id != member.node_id || answer.raft_id != raft_id {
            return Err(unreachable(
                "a different manager responded at that address".to_owned(),
            ));
        }
        Ok(())
    }

    async fn probe_at(&self, raft_id: RaftId, addr: &str) -> Result<ProbeResponse, String> {
        let channel = self.peers.dial(addr).await;
        let channel = channel.map_err(|error| connection_error_text(&error))?;
        let request = ProbeRequest {
            header: Some(self.me.header(raft_id)),
            addr: String::new(),
        };
        let answer = channel.raft().probe(request).await;
        let answer = answer.map_err(|status| status.message().to_owned())?;
        Ok(answer.into_inner())
    }

    async fn await_learner(&self, raft_id: RaftId) -> Result<(), MembershipError> {
        // This leader may have the only copy of the entries so far, so they don't count as lag.
        let existing = self.last_log().map_or(0, |id| id.index);
        let mut progress = (None, Instant::now());
        loop {
            let (last, matched, leads) = {
                let view = self.raft.metrics();
                let view = view.borrow();
                let replication = view.replication.as_ref();
                let matched =
                    replication.and_then(|known| (*known.get(&raft_id)?).map(|id| id.index));
                (view.last_log_index, matched, replication.is_some())
            };
            if !leads {
                return Err(MembershipError::NotLeader);
            }
            if let (Some(last), Some(matched)) = (last, matched)
                && matched >= existing
                && matched + MAX_LAG_ENTRIES >= last
            {
                return Ok(());
            }
            if progress.0 != matched {
                progress = (matched, Instant::now());
            }
            let silent = !self.lease.is_reachable(raft_id, Instant::now());
            let since = progress.1.elapsed();
            if since > NO_PROGRESS_TIMEOUT || (silent && since > BACK_DIAL_TIMEOUT) {
                return Err(MembershipError::NotCommitted {
                    reason: "the new manager is not catching up".to_owned(),
                });
            }
            time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes a member from the Raft group. The leader can't remove itself.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn remove_member(&self, raft_id: RaftId) -> Result<(), MembershipError> {
        let _held = self.hold_membership().await;
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.raft_id == raft_id) else {
            return Ok(());
        };
        if !member.voter {
            let change = Change::RemoveNodes(BTreeSet::from([raft_id]));
            return self.change(change, true).await;
        }
        if raft_id == self.me.raft_id {
            return Err(MembershipError::Refused {
                reason: "the leader cannot remove itself; transfer leadership first".to_owned(),
            });
        }
        let change = Change::RemoveVoters(BTreeSet::from([raft_id]));
        self.change(change, false).await
    }

    /// Updates a member's address in the membership.
    pub(crate) async fn set_address(
        &self,
        raft_id: RaftId,
        member: Member,
    ) -> Result<(), MembershipError> {
        let _held = self.hold_membership().await;
        let members = self.members();
        let known = members.iter().find(|known| known.raft_id == raft_id);
        let known = known.ok_or(MembershipError::Unknown { raft_id })?;
        if known.addr == member.addr {
            return Ok(());
        }
        let change = Change::SetNodes(BTreeMap::from([(raft_id, member)]));
        self.change(change, true).await
    }

    /// Completes a membership change that a previous leader or a canceled call left unfinished.
    pub(crate) async fn settle_membership(&self) {
        let _held = self.hold_membership().await;
        let last = self.with_quorum(|quorum| {
            let configs = quorum.membership.get_joint_config();
            configs.last().filter(|_| configs.len() > 1).cloned()
        });
        if let Some(voters) = last
            && let Err(error) = self.change(Change::ReplaceAllVoters(voters), false).await
        {
            tracing::warn!(%error, "a Raft membership change is still incomplete");
        }
    }

    async fn change(&self, change: Change, retain: bool) -> Result<(), MembershipError> {
        let _entries = self.entries_lock.lock().await;
        let changing = async {
            loop {
                let error = match self.raft.change_membership(change.clone(), retain).await {
                    Ok(_) => return Ok(()),
                    Err(error) => error,
                };
                match error {
                    RaftError::Fatal(_) => return Err(MembershipError::Stopped),
                    RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
                        return Err(MembershipError::NotLeader);
                    }
                    RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::InProgress(_),
                    )) => time::sleep(POLL_INTERVAL).await,
                    RaftError::APIError(error) => return Err(not_committed(error)),
                }
            }
        };
        time::timeout(CHANGE_TIMEOUT, changing)
            .await
            .unwrap_or_else(|_| Err(not_committed("no response from a quorum")))
    }
}

fn not_committed(reason: impl fmt::Display) -> MembershipError {
    MembershipError::NotCommitted {
        reason: reason.to_string(),
    }
}
