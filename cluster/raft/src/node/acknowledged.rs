//! Determines at startup which entries and votes this manager had acknowledged.
//!
//! Its disk may have been restored from an older copy. Voting based on that disk could elect
//! a leader that lacks committed entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use futures::future::join_all;
use tokio::time;
use waxseal_cluster::objects::recovery::Cause;
use waxseal_raft_store::{Member, Membership, StoreError};
use waxseal_wire::waxseal::ProbeResponse;

use crate::{
    codec,
    group::{AcknowledgedLog, Condition, REFUSED_RETRY_INTERVAL},
    node::RaftNode,
    quorum::Quorum,
    timing::FOLLOWER_LEASE,
    types::RaftId,
};

/// How long to wait for the remaining members to report which entries this manager had, once a
/// quorum has responded. Those members wouldn't vote for anyone during this time anyway.
const ASK_TIMEOUT: Duration = FOLLOWER_LEASE;
const ASK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl RaftNode {
    /// Marks the log as possibly incomplete, so that this manager asks the others which entries it
    /// had acknowledged. A single manager trusts its log, since entries can't exist anywhere else.
    pub async fn mark_incomplete(&self) -> Result<(), StoreError> {
        if self.is_alone() {
            self.log.set_unrecorded(Some(Cause::Copy.into())).await?;
            self.log.trust().await
        } else {
            self.conditions.begin(Condition::Unverified);
            Ok(())
        }
    }

    /// Asks the other managers which entries this manager's log used to have. It doesn't vote until
    /// it has the responses, and then votes as if it still had those entries.
    ///
    /// `newer_voters` returns the voters if the manager has a newer list than the one in its log.
    ///
    /// Returns true if a quorum started from copies, so all managers may lack the latest changes.
    pub async fn verify_log(&self, newer_voters: impl Fn() -> BTreeMap<RaftId, Member>) -> bool {
        let mut responses: BTreeMap<RaftId, ProbeResponse> = BTreeMap::new();
        // Keep trying. No leader can be elected without a quorum anyway, and a host restored
        // from an old copy usually starts before its network does.
        while !self.has_enough_responses(newer_voters(), &responses) {
            let is_unverified = self.is_unverified();
            let voters = self.with_newest_quorum(newer_voters(), |quorum| {
                for (raft_id, member) in quorum.membership.nodes() {
                    self.peers.record(*raft_id, member);
                }
                let voters = quorum.membership.voter_ids();
                let is_due = |id: &RaftId| {
                    *id != quorum.me
                        && match responses.get(id) {
                            None => true,
                            // A manager that had no leader may have one now.
                            Some(response) => is_unverified && !response.led,
                        }
                };
                voters.filter(is_due).collect::<BTreeSet<_>>()
            });
            if voters.is_empty() {
                time::sleep(ASK_RETRY_INTERVAL).await;
            }
            let begun = Instant::now();
            let asked = voters.iter().map(|voter| self.ask_one(*voter));
            let received = voters.iter().copied().zip(join_all(asked).await);
            responses.extend(received.filter_map(|(voter, response)| Some((voter, response?))));
            if self.hosts.was_refused_since(begun) {
                // Don't vote or run for election while another host owns this membership.
                responses.clear();
                time::sleep(REFUSED_RETRY_INTERVAL).await;
            }
        }
        let is_copy = |id: &RaftId| responses.get(id).is_some_and(|response| response.is_copy);
        let may_be_behind = self.me.is_copy
            && !responses.values().any(|response| response.led)
            && self.with_newest_quorum(newer_voters(), |quorum| {
                quorum.is_reached(|id| *id == quorum.me || is_copy(id))
            });
        // Save this before voting, because the result changes once there is a leader.
        if may_be_behind && let Err(error) = self.log.set_unrecorded(Some(Cause::Copy.into())).await
        {
            tracing::debug!(%error, "the log can no longer be written");
        }
        let mut acknowledged = AcknowledgedLog::default();
        let mut had = None;
        for response in responses.into_values() {
            had = had.max(response.matched.map(codec::log_id_in));
            let known = [response.committed, response.matched];
            let known = known.into_iter().flatten().map(codec::log_id_in).max();
            acknowledged.last = acknowledged.last.max(known);
            let term = response.vote.map_or(0, |vote| vote.term);
            acknowledged.term = acknowledged.term.max(term);
        }
        // Entries that the others have committed since then aren't treated as lost.
        if had > self.last_log() {
            let upto = had.map_or(0, |had| had.index);
            self.conditions.begin(Condition::RolledBack(upto));
        }
        self.contacts.set_acknowledged_log(acknowledged);
        self.conditions
            .end(|condition| *condition == Condition::Unverified);
        // Until the log has all of these entries, the check must be repeated after a restart.
        while self.last_log() < acknowledged.last {
            time::sleep(ASK_RETRY_INTERVAL).await;
        }
        self.conditions
            .end(|condition| matches!(condition, Condition::RolledBack(_)));
        if let Err(error) = self.log.trust().await {
            tracing::debug!(%error, "the log can no longer be written");
        }
        may_be_behind
    }

    fn is_unverified(&self) -> bool {
        self.conditions
            .has(|condition| *condition == Condition::Unverified)
    }

    /// Returns true if enough members have responded to establish which entries this manager had.
    /// On the original disk, a quorum that includes this manager is enough. A copied disk can't be
    /// trusted, so all members must respond, or one member that has a leader.
    fn has_enough_responses(
        &self,
        newer_voters: BTreeMap<RaftId, Member>,
        responses: &BTreeMap<RaftId, ProbeResponse>,
    ) -> bool {
        let is_unverified = self.is_unverified();
        self.with_newest_quorum(newer_voters, |quorum| {
            if is_unverified {
                let mut others = quorum.membership.voter_ids().filter(|id| *id != quorum.me);
                responses.values().any(|response| response.led)
                    || others.all(|id| responses.contains_key(&id))
            } else {
                quorum.is_reached(|id| *id == quorum.me || responses.contains_key(id))
            }
        })
    }

    /// Calls `decide` with the newest known voters, which may be newer than this manager's log.
    /// This affects which members are asked about the log, never whose votes count.
    fn with_newest_quorum<R>(
        &self,
        voters: BTreeMap<RaftId, Member>,
        decide: impl FnOnce(&Quorum<'_>) -> R,
    ) -> R {
        let me = self.me.raft_id;
        if !voters.contains_key(&me) {
            return self.with_quorum(decide);
        }
        let membership = &Membership::from(voters);
        decide(&Quorum { membership, me })
    }

    async fn ask_one(&self, voter: RaftId) -> Option<ProbeResponse> {
        let asking = async {
            loop {
                match self.probe(voter).await {
                    Ok(response) => return response,
                    Err(error) => {
                        tracing::debug!(
                            %error, voter,
                            "a member did not report the state of its log"
                        )
                    }
                }
                time::sleep(ASK_RETRY_INTERVAL).await;
            }
        };
        time::timeout(ASK_TIMEOUT, asking).await.ok()
    }
}
