//! Adds, removes, and moves members of the Raft group.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{
    ChangeMembers, EntryPayload,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
    raft::ClientWriteResponse,
};
use tokio::{sync::OwnedMutexGuard, time};
use waxseal_cluster::plan::MemberView;
use waxseal_raft_store::{Member, Membership};
use waxseal_wire::waxseal::{ProbeRequest, ProbeResponse};

use crate::{
    error::MembershipError,
    node::{RaftNode, probe_failure::ProbeFailure},
    types::{RaftId, TypeConfig},
};

/// Timeout for a joining manager to respond at the address that it reported.
const BACK_DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the members to agree on a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A new member is dropped if it makes no progress for this long. A snapshot shows up as progress
/// only once it is installed.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_mins(4);
/// Timeout for a single attempt to reach a joining manager.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A new member can become a voter once it is at most this many entries behind.
const MAX_LAG_ENTRIES: u64 = 50;
/// Maximum number of voters. Per Docker's advice, more would slow writes without adding safety.
const MAX_VOTERS: usize = 15;

type Change = ChangeMembers<RaftId, Member>;

impl RaftNode {
    /// Locks the membership, so that no node can become a voter or be removed. Code that changes a
    /// node's role to worker must take this lock before reading the members.
    pub async fn lock_membership(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.limits.membership).lock_owned().await
    }

    /// Adds a manager once it is reachable and has caught up. It becomes a voter if `as_voter` is
    /// set. `is_wanted` is called with the membership locked, and can still reject the manager.
    pub async fn add_member(
        &self,
        raft_id: RaftId,
        member: &Member,
        as_voter: bool,
        is_wanted: &(dyn Fn() -> bool + Sync),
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
            let _guard = self.lock_membership().await;
            let change = Change::SetNodes(BTreeMap::from([(raft_id, member.clone())]));
            self.change(change).await?;
        }
        // 3. Wait for the learner to catch up.
        let caught_up = self.await_learner(raft_id).await;
        let guard = self.lock_membership().await;
        if let Err(error) = caught_up {
            if same.is_none_or(|same| !same.voter) {
                self.drop_learner(raft_id).await;
            }
            return Err(error);
        }
        // 4. Make it a voter, unless the node was demoted in the meantime. This also drops any
        //    older Raft ID that the node had before its disk was wiped.
        if !is_wanted() {
            self.drop_learner(raft_id).await;
            return Err(MembershipError::Refused {
                reason: "the node was demoted".to_owned(),
            });
        }
        if !as_voter {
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
        self.set_voters(voters).await?;
        drop(guard);
        Ok(())
    }

    async fn drop_learner(&self, raft_id: RaftId) {
        let change = Change::RemoveNodes(BTreeSet::from([raft_id]));
        if let Err(error) = self.change(change).await {
            tracing::warn!(%error, "a manager whose join failed is still a learner");
        }
    }

    /// Checks that a manager responds at the address that it reported.
    pub async fn back_dial(&self, raft_id: RaftId, member: &Member) -> Result<(), MembershipError> {
        let failed = |failure: ProbeFailure| failure.into_error(&member.addr, &self.me.addr);
        let unreachable = |reason: &str| ProbeFailure::Unreachable(reason.to_owned());
        let begun = Instant::now();
        let mut last_failure = unreachable("the request timed out");
        // Retry, because the manager may have only just started listening.
        let response = loop {
            let left = BACK_DIAL_TIMEOUT.saturating_sub(begun.elapsed());
            if left.is_zero() {
                return Err(failed(last_failure));
            }
            match time::timeout(left.min(PROBE_TIMEOUT), self.probe_at(raft_id, member)).await {
                Ok(Ok(response)) => break response,
                Ok(Err(failure)) => last_failure = failure,
                // The last attempt may have had almost no time, so keep any earlier cause.
                Err(_) => {}
            }
            time::sleep(POLL_INTERVAL * 5).await;
        };
        if response.node_id != member.node_id || response.raft_id != raft_id {
            return Err(failed(unreachable(
                "a different manager responded at that address",
            )));
        }
        Ok(())
    }

    async fn probe_at(
        &self,
        raft_id: RaftId,
        member: &Member,
    ) -> Result<ProbeResponse, ProbeFailure> {
        let channel = self
            .peers
            .dial_as(&member.addr, Some(&member.node_id))
            .await?;
        let request = ProbeRequest {
            header: Some(self.me.header(raft_id)),
            addr: String::new(),
        };
        Ok(channel.raft().probe(request).await?.into_inner())
    }

    async fn await_learner(&self, raft_id: RaftId) -> Result<(), MembershipError> {
        // This leader may have the only copy of the entries so far, so they don't count as lag.
        let existing = self.last_log().map_or(0, |id| id.index);
        let mut progress = (None, Instant::now());
        loop {
            let last = self.last_log().map(|id| id.index);
            let matched = self.matched(raft_id).map(|id| id.index);
            if self.leading_vote().is_none() {
                return Err(MembershipError::NotLeader);
            }
            // The leader may act only while it knows the clocks of a quorum.
            if !self.clocks.knows(raft_id) {
                let _ = self.openraft.trigger().heartbeat().await;
            } else if let (Some(last), Some(matched)) = (last, matched)
                && matched >= existing
                && matched + MAX_LAG_ENTRIES >= last
            {
                return Ok(());
            }
            if progress.0 != matched {
                progress = (matched, Instant::now());
            }
            let silent = !self.contacts.is_reachable(raft_id);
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
        let _guard = self.lock_membership().await;
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.raft_id == raft_id) else {
            return Ok(());
        };
        if !member.voter {
            let change = Change::RemoveNodes(BTreeSet::from([raft_id]));
            return self.change(change).await;
        }
        if raft_id == self.me.raft_id {
            return Err(MembershipError::Refused {
                reason: "the leader cannot remove itself; transfer leadership first".to_owned(),
            });
        }
        let others = members
            .iter()
            .filter(|member| member.voter && member.raft_id != raft_id);
        self.set_voters(others.map(|member| member.raft_id).collect())
            .await
    }

    /// Updates a member's address in the membership.
    pub async fn set_address(
        &self,
        raft_id: RaftId,
        member: Member,
    ) -> Result<(), MembershipError> {
        let _guard = self.lock_membership().await;
        let members = self.members();
        let known = members.iter().find(|known| known.raft_id == raft_id);
        let known = known.ok_or(MembershipError::Unknown { raft_id })?;
        if known.addr == member.addr {
            return Ok(());
        }
        let change = Change::SetNodes(BTreeMap::from([(raft_id, member)]));
        self.change(change).await
    }

    /// Completes a membership change that a previous leader or a canceled call left unfinished.
    pub async fn settle_membership(&self) {
        let _guard = self.lock_membership().await;
        let last = self.with_quorum(|quorum| {
            let configs = quorum.membership.get_joint_config();
            configs.last().filter(|_| configs.len() > 1).cloned()
        });
        if let Some(voters) = last
            && let Err(error) = self.set_voters(voters).await
        {
            tracing::warn!(%error, "a Raft membership change is still incomplete");
        }
    }

    /// Replaces the voters, and removes the members that no longer vote.
    async fn set_voters(&self, voters: BTreeSet<RaftId>) -> Result<(), MembershipError> {
        let _entries = self.limits.entries.lock().await;
        // openraft would skip the joint membership, which is the last entry that a removed member
        // receives. It also shows that a new member's join isn't complete yet.
        let current = self.membership();
        if let [old] = &current.get_joint_config()[..]
            && *old != voters
        {
            let members = current.nodes().map(|(id, member)| (*id, member.clone()));
            let joint = Membership::new(
                vec![old.clone(), voters.clone()],
                BTreeMap::from_iter(members),
            );
            let joint = joint.map_err(not_committed)?;
            self.commit(|| {
                self.openraft
                    .append_membership(joint.clone(), EntryPayload::Blank, [])
            })
            .await?;
        }
        let change = Change::ReplaceAllVoters(voters);
        self.commit(|| self.openraft.change_membership(change.clone(), false))
            .await
    }

    /// Changes the members, but not the voters.
    async fn change(&self, change: Change) -> Result<(), MembershipError> {
        let _entries = self.limits.entries.lock().await;
        self.commit(|| self.openraft.change_membership(change.clone(), true))
            .await
    }

    /// Commits a membership entry, after waiting for the previous one.
    async fn commit<F>(&self, append: impl Fn() -> F) -> Result<(), MembershipError>
    where
        F: Future<
            Output = Result<
                ClientWriteResponse<TypeConfig>,
                RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
            >,
        >,
    {
        let changing = async {
            loop {
                let error = match append().await {
                    Ok(response) => {
                        // openraft responds before it updates its metrics.
                        let is_shown = || *self.membership().log_id() >= Some(response.log_id);
                        self.wait_for_membership(is_shown).await;
                        return Ok(());
                    }
                    Err(error) => error,
                };
                match error {
                    RaftError::Fatal(_) => return Err(MembershipError::Stopped),
                    RaftError::APIError(
                        ClientWriteError::ForwardToLeader(_)
                        | ClientWriteError::LogEntryDiscarded(_),
                    ) => {
                        return Err(MembershipError::NotLeader);
                    }
                    RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::InProgress(_)
                        | ChangeMembershipError::UncommittedLeaderLog(_),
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
