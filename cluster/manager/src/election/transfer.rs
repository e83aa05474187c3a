//! Transfer of leadership to a manager that answers, has the whole log, and has disk space.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{LogId, Vote, storage::RaftLogStorage};
use tokio::time;
use waxseal_wire::waxseal::CampaignRequest;

use crate::{
    consensus::{RaftId, codec, node::RaftNode, peers::Lane},
    election::{Leader, lease::PROMISE_DURATION},
    error::MembershipError,
};

/// Timeout for another manager to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout for the successor to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the successor to answer a request to stand for election.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for its election, which a quorum must write to disk.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the last commands to reach the engine.
const LAST_WRITES_DELAY: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl RaftNode {
    /// Transfers the leadership to `to`, or to the voter with the longest log. Returns once another
    /// manager leads. A transfer that has begun continues even if its caller is gone.
    ///
    /// # Errors
    /// [`MembershipError`]; this manager then still leads, or there is briefly no leader.
    pub async fn transfer_leadership(&self, to: Option<RaftId>) -> Result<(), MembershipError> {
        // Transfers run one at a time: the end of one would restore the lease that another has
        // released.
        let one = Arc::clone(&self.transfer_lock).lock_owned().await;
        let raft_node = self.clone();
        let transfer = tokio::spawn(async move {
            let stopped = raft_node.monitor.stopped.clone();
            let transferred = stopped
                .run_until_cancelled(raft_node.try_transfer(to))
                .await;
            drop(one);
            transferred.unwrap_or(Err(MembershipError::Stopped))
        });
        transfer.await.unwrap_or(Err(MembershipError::Stopped))
    }

    async fn try_transfer(&self, to: Option<RaftId>) -> Result<(), MembershipError> {
        let vote = self.raft.server_metrics().borrow().vote;
        if !self.is_mine(&vote) {
            return Err(MembershipError::NotLeader);
        }
        if self.successors(to)?.is_empty() {
            return Err(MembershipError::NotTaken {
                within: Duration::ZERO,
            });
        }
        // This manager's engine refuses other candidates during its own lease, which starts with
        // its election. Until then this manager leads, and the successor must have heard it.
        time::sleep(PROMISE_DURATION.saturating_sub(self.lease.leads_for())).await;
        let successors = self.successors(to)?;
        let begun = Instant::now();
        let transfer = async {
            for successor in successors {
                // Asked while this manager still leads: a refusal is no reason to stop leading.
                if self.may_stand(successor, &vote, true).await
                    && self.transfer_to(successor, &vote).await
                {
                    return Ok(());
                }
            }
            Err(MembershipError::NotTaken {
                within: begun.elapsed(),
            })
        };
        let transferred = time::timeout(TRANSFER_TIMEOUT, transfer).await;
        transferred.unwrap_or(Err(MembershipError::NotTaken {
            within: TRANSFER_TIMEOUT,
        }))
    }

    /// Possible successors, in order: the named one, or those that answered recently, the longest
    /// log first.
    fn successors(&self, to: Option<RaftId>) -> Result<Vec<RaftId>, MembershipError> {
        let voters = self.members().into_iter().filter(|member| member.voter);
        let voters = voters.map(|member| member.raft_id);
        let mut others: Vec<_> = voters.filter(|voter| *voter != self.me.raft_id).collect();
        if let Some(raft_id) = to {
            return match others.contains(&raft_id) {
                true => Ok(vec![raft_id]),
                false => Err(MembershipError::Unknown { raft_id }),
            };
        }
        let now = Instant::now();
        others.retain(|voter| self.lease.answered_within(*voter, PROMISE_DURATION, now));
        others.sort_by_key(|voter| std::cmp::Reverse(self.matched(*voter)));
        Ok(others)
    }

    fn matched(&self, member: RaftId) -> Option<LogId<RaftId>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics
            .replication
            .as_ref()
            .and_then(|known| *known.get(&member)?)
    }

    /// Returns true if the successor, or another candidate, leads.
    async fn transfer_to(&self, successor: RaftId, vote: &Vote<RaftId>) -> bool {
        let _paused = PausedLeader::new(self);
        // 1. The successor must have the whole log, and no more entries may follow: members with a
        //    longer log do not vote for it.
        time::sleep(LAST_WRITES_DELAY).await;
        // Once the engine answers, its log has everything that it was given before.
        if self.raft.with_raft_state(|_| ()).await.is_err() {
            return false;
        }
        let Ok(log) = self.log.clone().get_log_state().await else {
            return false;
        };
        let begun = Instant::now();
        while self.leads_as(vote) && self.matched(successor) < log.last_log_id {
            if begun.elapsed() > CATCH_UP_TIMEOUT {
                tracing::debug!(successor, "the successor has not caught up");
                return false;
            }
            time::sleep(POLL_INTERVAL).await;
        }
        // 2. Ask it to stand for election.
        if self.leads_as(vote) && !self.may_stand(successor, vote, false).await {
            return false;
        }
        // 3. Wait until it, or another winner, leads.
        let asked = Instant::now();
        while asked.elapsed() < ELECTION_TIMEOUT {
            let heard = self.lease.leader(Instant::now());
            if heard.is_some_and(|other| other > *vote) {
                return true;
            }
            time::sleep(POLL_INTERVAL).await;
        }
        false
    }

    fn leads_as(&self, vote: &Vote<RaftId>) -> bool {
        self.raft.server_metrics().borrow().vote == *vote
    }

    /// Asks a member to stand for election, or with `ask` only whether it could. Returns true if it
    /// agrees.
    async fn may_stand(&self, successor: RaftId, vote: &Vote<RaftId>, ask: bool) -> bool {
        let Ok(channel) = self.peers.channel(successor, Lane::Control).await else {
            return false;
        };
        let request = CampaignRequest {
            header: Some(self.me.header(successor)),
            vote: Some(codec::vote_out(vote)),
            ask,
        };
        match time::timeout(REPLY_TIMEOUT, channel.raft().campaign(request)).await {
            Ok(Ok(_)) => true,
            Ok(Err(status)) => {
                tracing::debug!(%status, successor, "the successor does not stand for election");
                false
            }
            Err(_) => {
                self.peers.suspect(successor);
                false
            }
        }
    }
}

/// Pauses this leader: it sends no heartbeats and accepts no commands, and its lease does not cover
/// what it commits. When dropped, the manager continues to lead, if it still does.
struct PausedLeader<'a>(&'a RaftNode);

impl PausedLeader<'_> {
    fn new(raft_node: &RaftNode) -> PausedLeader<'_> {
        raft_node.lease.set_transferring(true);
        raft_node.raft.runtime_config().heartbeat(false);
        raft_node.publish(Leader::None);
        PausedLeader(raft_node)
    }
}

impl Drop for PausedLeader<'_> {
    fn drop(&mut self) {
        self.0.raft.runtime_config().heartbeat(true);
        self.0.lease.set_transferring(false);
    }
}
