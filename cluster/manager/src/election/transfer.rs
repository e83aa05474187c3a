//! Transfers leadership to a manager that is responsive, has the complete log, and has disk space.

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
/// Timeout for the successor to respond to a request to run for election.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the successor's election, which a quorum must write to disk.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the last commands to reach openraft.
const LAST_WRITES_DELAY: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl RaftNode {
    /// Transfers leadership to `to`, or to the voter with the longest log. Returns once another
    /// manager is the leader. Once started, a transfer continues even if its caller is gone.
    ///
    /// # Errors
    /// After a [`MembershipError`], this manager is still the leader, or there is briefly no
    /// leader.
    pub async fn transfer_leadership(&self, to: Option<RaftId>) -> Result<(), MembershipError> {
        // Run one transfer at a time. Otherwise, finishing one transfer would restore the lease
        // that another has released. Also block membership changes, which could append entries
        // after the successor has caught up and make it lose the election.
        let entries = Arc::clone(&self.entries_lock).lock_owned().await;
        let one = Arc::clone(&self.transfer_lock).lock_owned().await;
        let raft_node = self.clone();
        let transfer = tokio::spawn(async move {
            let stopped = raft_node.monitor.stopped.clone();
            let transferred = stopped
                .run_until_cancelled(raft_node.try_transfer(to))
                .await;
            drop((one, entries));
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
        // openraft rejects other candidates during its own lease, which starts at this manager's
        // election, so wait for that to expire. The successor also needs a heartbeat from us first.
        time::sleep(PROMISE_DURATION.saturating_sub(self.lease.time_as_leader())).await;
        let successors = self.successors(to)?;
        let begun = Instant::now();
        let transfer = async {
            for successor in successors {
                // Check while we are still the leader, so that a rejection doesn't cost leadership.
                if self.may_stand(successor, &vote, true).await
                    && self.transfer_to(successor, &vote).await
                {
                    return Ok(());
                }
                if !self.leads_as(&vote) {
                    break;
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

    /// Returns the possible successors in order of preference: either `to`, or the voters that
    /// responded recently, longest log first.
    fn successors(&self, to: Option<RaftId>) -> Result<Vec<RaftId>, MembershipError> {
        let voters = self.members().into_iter().filter(|member| member.voter);
        let voters = voters.map(|member| member.raft_id);
        let mut others: Vec<_> = voters.filter(|voter| *voter != self.me.raft_id).collect();
        if let Some(raft_id) = to {
            return if others.contains(&raft_id) {
                Ok(vec![raft_id])
            } else {
                Err(MembershipError::Unknown { raft_id })
            };
        }
        let now = Instant::now();
        others.retain(|voter| self.lease.answered_within(*voter, PROMISE_DURATION, now));
        others.sort_by_key(|voter| std::cmp::Reverse(self.matched(*voter)));
        Ok(others)
    }

    pub(crate) fn matched(&self, member: RaftId) -> Option<LogId<RaftId>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics
            .replication
            .as_ref()
            .and_then(|known| *known.get(&member)?)
    }

    /// Returns true if the successor or another candidate became the leader.
    async fn transfer_to(&self, successor: RaftId, vote: &Vote<RaftId>) -> bool {
        let _paused = PausedLeader::new(self);
        // 1. The successor must have the complete log, and nothing may be appended to it, because
        //    members with a longer log wouldn't vote for it.
        time::sleep(LAST_WRITES_DELAY).await;
        // Once openraft responds, its log contains everything that was submitted earlier.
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
        // 2. Ask the successor to run for election.
        if self.leads_as(vote) && !self.may_stand(successor, vote, false).await {
            return false;
        }
        // 3. Wait until the successor or another winner is the leader.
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

    /// Asks a member to run for election or, if `ask` is set, only checks whether it could. Returns
    /// true if the member agrees.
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
                tracing::debug!(%status, successor, "the successor declined to run for election");
                false
            }
            Err(_) => {
                self.peers.drop_connections(successor);
                false
            }
        }
    }
}

/// Pauses this leader. It doesn't send heartbeats or accept commands, and its lease doesn't cover
/// its commits. Dropping this resumes leadership unless another manager has taken over.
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
