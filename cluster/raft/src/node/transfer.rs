//! Chooses a successor that can call a quorum, has the complete log, and has disk space.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use tokio::time::{sleep, timeout};

use crate::{
    error::MembershipError,
    network::Target,
    node::RaftNode,
    timing::FOLLOWER_LEASE,
    types::{Leader, RaftId},
};

/// Timeout for the successor to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the successor's election, which a quorum must write to disk.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl RaftNode {
    /// Transfers leadership to `to`, or to the voter with the longest log. Returns once another
    /// manager is the leader. Once started, a transfer continues even if its caller is gone.
    ///
    /// # Errors
    /// After a [`MembershipError`], this manager is still the leader, or there is briefly no
    /// leader.
    pub fn transfer_leadership(
        &self,
        to: Option<RaftId>,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            // Run one transfer at a time. Also block membership changes, which could append entries
            // after the successor has caught up.
            let entries = Arc::clone(&self.limits.entries).lock_owned().await;
            let node = self.clone();
            let transfer = tokio::spawn(async move {
                let transfer = node
                    .monitor
                    .stopped
                    .run_until_cancelled(node.try_transfer(to));
                let transferred = transfer.await;
                drop(entries);
                transferred
            });
            let transferred = transfer.await.ok().flatten();
            transferred.unwrap_or(Err(MembershipError::Stopped))
        })
    }

    async fn try_transfer(&self, to: Option<RaftId>) -> Result<(), MembershipError> {
        let vote = self.leading_vote().ok_or(MembershipError::NotLeader)?;
        let begun = Instant::now();
        for id in self.successors(to)? {
            // openraft can't cancel a transfer, so check the successor first.
            let group = Arc::clone(&self.group);
            if let Err(status) = (Target { id, group }).campaign(&vote, None).await {
                tracing::debug!(%status, successor = id, "the successor declined to take over");
                continue;
            }
            let _paused = PausedLeader::new(self);
            if timeout(CATCH_UP_TIMEOUT, self.wait_for_successor(id))
                .await
                .is_err()
            {
                tracing::debug!(successor = id, "the successor has not caught up");
                continue;
            }
            let started = self.openraft.trigger().transfer_leader(id).await;
            started.or(Err(MembershipError::Stopped))?;
            let mut leader = self.leader();
            let other = leader.wait_for(|leader| matches!(leader, Leader::Other { .. }));
            if matches!(timeout(ELECTION_TIMEOUT, other).await, Ok(Ok(_))) {
                return Ok(());
            }
            break;
        }
        Err(MembershipError::NotTaken {
            within: begun.elapsed(),
        })
    }

    /// Returns the possible successors in order of preference: either `to`, or the voters that
    /// responded recently, longest log first.
    fn successors(&self, to: Option<RaftId>) -> Result<Vec<RaftId>, MembershipError> {
        let mut others = self.with_quorum(|quorum| quorum.other_voters());
        match to {
            Some(raft_id) if others.contains(&raft_id) => return Ok(vec![raft_id]),
            Some(raft_id) => return Err(MembershipError::Unknown { raft_id }),
            None => others.retain(|voter| self.contacts.responded_within(*voter, FOLLOWER_LEASE)),
        }
        others.sort_by_key(|voter| std::cmp::Reverse(self.matched(*voter)));
        Ok(others)
    }

    /// Waits until the successor has the complete log, or this manager has lost leadership.
    async fn wait_for_successor(&self, successor: RaftId) {
        loop {
            // The first pause lets the last commands reach the log.
            sleep(POLL_INTERVAL).await;
            if self.leading_vote().is_none() || self.matched(successor) >= self.last_log() {
                return;
            }
        }
    }
}

/// A guard that stops this manager from accepting commands and campaigning.
struct PausedLeader<'a>(&'a RaftNode);

impl PausedLeader<'_> {
    fn new(node: &RaftNode) -> PausedLeader<'_> {
        node.pre_votes
            .is_transferring
            .store(true, Ordering::Relaxed);
        node.publish(Leader::None);
        PausedLeader(node)
    }
}

impl Drop for PausedLeader<'_> {
    fn drop(&mut self) {
        self.0
            .pre_votes
            .is_transferring
            .store(false, Ordering::Relaxed);
    }
}
