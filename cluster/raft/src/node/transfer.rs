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

/// Timeout for the successor to catch up, not counting two syncs of its disk.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the successor's election, not counting the two syncs for its own vote and the two
/// for the other votes.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time per sync that a transfer allows for. The leader doesn't accept commands during a
/// transfer.
const MAX_SYNC: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The voters that may take over.
#[derive(Clone, Copy)]
pub(super) enum Successor {
    Any,
    Only(RaftId),
    /// A voter whose disk is clearly faster.
    Faster,
}

/// Returns true if a disk is so much faster than the leader's that it's worth an election.
pub(super) fn is_clearly_faster(sync: Duration, leaders_sync: Duration) -> bool {
    sync.saturating_mul(2) <= leaders_sync
}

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
        self.transfer_to(to.map_or(Successor::Any, Successor::Only))
    }

    pub(super) fn transfer_to(&self, to: Successor) -> BoxFuture<'_, Result<(), MembershipError>> {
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

    async fn try_transfer(&self, to: Successor) -> Result<(), MembershipError> {
        let vote = self.leading_vote().ok_or(MembershipError::NotLeader)?;
        let begun = Instant::now();
        let successors = self.successors(to);
        if let (Successor::Only(raft_id), []) = (to, &successors[..]) {
            return Err(MembershipError::Unknown { raft_id });
        }
        for id in successors {
            let sync = self.contacts.sync_latency(id).unwrap_or_default();
            // openraft can't cancel a transfer, so check the successor first.
            let group = Arc::clone(&self.group);
            if let Err(status) = (Target { id, group }).campaign(&vote, None).await {
                tracing::debug!(%status, successor = id, "the successor declined to take over");
                continue;
            }
            let _paused = PausedLeader::new(self);
            if timeout(
                CATCH_UP_TIMEOUT + sync.min(MAX_SYNC) * 2,
                self.wait_for_successor(id),
            )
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
            if matches!(
                timeout(ELECTION_TIMEOUT + sync.min(MAX_SYNC) * 4, other).await,
                Ok(Ok(_))
            ) {
                return Ok(());
            }
            break;
        }
        Err(MembershipError::NotTaken {
            within: begun.elapsed(),
        })
    }

    /// Returns the possible successors, longest log first. Unless `to` names a specific voter, only
    /// voters that responded recently are included.
    pub(super) fn successors(&self, to: Successor) -> Vec<RaftId> {
        let has_responded = |voter| self.contacts.responded_within(voter, FOLLOWER_LEASE);
        let is_faster = |voter| match self.contacts.sync_latency(voter) {
            Some(theirs) => is_clearly_faster(theirs, self.usual_sync_latency()),
            // Any disk is better than a stalled one.
            None => self.has_stalled_disk(),
        };
        let mut others = self.with_quorum(|quorum| quorum.other_voters());
        others.retain(|&voter| match to {
            Successor::Any => has_responded(voter),
            Successor::Only(raft_id) => voter == raft_id,
            Successor::Faster => has_responded(voter) && is_faster(voter),
        });
        others.sort_by_key(|voter| std::cmp::Reverse(self.matched(*voter)));
        others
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
