//! Schedules snapshots and purges, which free disk space and erase removed data and retired keys.

use std::time::Duration;

use futures::future::BoxFuture;
use openraft::storage::RaftLogStorage;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use waxseal_autolock::keys::Dek;
use waxseal_cluster::objects::RaftConfig;
use waxseal_raft_store::{LogId, LogLimits, SnapshotPolicy, StoreError};

use crate::{error::RotateError, node::RaftNode, ticks::until_tick};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of attempts to finish a key rotation. Each attempt takes a snapshot of everything
/// written so far.
const RETIRE_ATTEMPTS: usize = 20;
const RETIRE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks for an unfinished snapshot. A shutdown waits for all of the attempts.
const DRAFT_POLL_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the next check if other disk work postponed a snapshot. Periodic disk work starts
/// on the same ticks as the regular check, so waiting for the next tick could postpone it forever.
const BUSY_INTERVAL: Duration = Duration::from_millis(110);
/// The data of a removed secret or config, or of a pruned version, stays in the log and the latest
/// snapshot. Both are rewritten this long after a removal, which also erases anything else removed
/// in the meantime.
const ERASE_AFTER: Duration = Duration::from_secs(60);

/// Maximum delay between recording a removal and openraft reporting its entry as applied.
const MAX_ANNOUNCEMENT_LEAD: Duration = CHECK_INTERVAL;

/// Tracks removed secret and config data that is still on disk.
#[derive(Debug, Default)]
struct Erasure {
    /// Time of the first removal that hasn't been erased yet.
    removed: Option<Instant>,
    /// Payloads removed before this time are erased, or will be by the snapshot in progress.
    covered: Option<Instant>,
    /// The last entry in the segments to erase. It is purged when a snapshot covers it.
    upto: Option<LogId>,
    /// The last entry that the pending purge must remove, and when the purge was requested.
    purging: Option<(LogId, Instant)>,
}

impl Erasure {
    fn record(&mut self, latest: Option<Instant>) {
        if self.removed.is_none() && latest > self.covered {
            self.removed = latest;
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        self.removed.is_some_and(|at| now - at >= ERASE_AFTER)
    }

    /// Returns true if all entries to erase have been applied, but the latest snapshot doesn't
    /// cover all of them yet.
    fn needs_snapshot(&self, taken: Option<LogId>, applied: Option<LogId>) -> bool {
        taken < self.upto && self.upto <= applied
    }

    /// Records the start of an erasure of the segments that end with entry `last`.
    fn begin(&mut self, last: Option<LogId>, now: Instant) {
        *self = Erasure {
            removed: None,
            covered: now.checked_sub(MAX_ANNOUNCEMENT_LEAD),
            upto: last,
            purging: None,
        };
    }

    /// Returns true if everything that the latest snapshot covers must be purged.
    ///
    /// A leader postpones a purge while it is sending those entries. If the leader steps down, the
    /// purge doesn't resume until a newer snapshot is taken. The erasure therefore starts over if
    /// the purge doesn't happen. It first waits for new entries, because a newer snapshot requires
    /// them.
    fn needs_purge(
        &mut self,
        taken: Option<LogId>,
        purged: Option<LogId>,
        applied: Option<LogId>,
        now: Instant,
    ) -> bool {
        self.purging.take_if(|(upto, _)| purged >= Some(*upto));
        if applied > taken
            && let Some((_, since)) = self.purging.take_if(|(_, at)| now - *at >= ERASE_AFTER)
        {
            self.removed.get_or_insert(since);
        }
        let is_erasing = self.upto.is_some();
        if let Some(upto) = self.upto.take_if(|upto| taken >= Some(*upto)) {
            self.purging = Some((upto, now));
        }
        is_erasing
    }
}

impl RaftNode {
    /// Reserves disk space for a snapshot plus `more` bytes, because Raft shuts down if it can't
    /// write a snapshot. The size is at most the last snapshot plus the log entries after it.
    async fn reserve(&self, more: u64) -> Result<(), StoreError> {
        let latest = self.snapshots.latest();
        let index = latest
            .as_ref()
            .and_then(|latest| latest.meta().last_log_id)
            .map(|id| id.index);
        let before = latest.map_or(0, |latest| latest.file_bytes());
        let bytes = before
            .saturating_add(self.log.usage_since(index).bytes)
            .saturating_add(more);
        let snapshots = self.snapshots.clone();
        self.monitor
            .blocking(move || snapshots.reserve(bytes))
            .await
    }

    /// Seals all future writes under `new`, which must already be in the key file. Returns once no
    /// file on disk needs an older key.
    ///
    /// # Errors
    /// Returns [`RotateError`] if a write fails. The caller should retry.
    pub fn rotate_dek(&self, new: Dek) -> BoxFuture<'_, Result<(), RotateError>> {
        Box::pin(async move {
            // The log fails if it has no space to start a new segment.
            let segment = LogLimits::default().segment_bytes;
            self.reserve(segment.into()).await?;
            // Release the space that the snapshot doesn't need.
            self.reserve(0).await?;
            self.log.rotate_dek(new).await?;
            self.retire_deks().await
        })
    }

    /// Rewrites files until none on disk needs an older key.
    async fn retire_deks(&self) -> Result<(), RotateError> {
        for _ in 0..RETIRE_ATTEMPTS {
            if self.log.retired_in_use().is_empty() {
                self.log.forget_retired();
                return Ok(());
            }
            // Taking another snapshot can't release the key of a snapshot that is still arriving.
            if self.snapshots.has_draft_with_retired_key() {
                tokio::time::sleep(DRAFT_POLL_INTERVAL).await;
                continue;
            }
            self.reserve(0).await?;
            let applied = self.last_applied();
            let taken = tokio::time::timeout(SNAPSHOT_TIMEOUT, self.take_snapshot(applied)).await;
            taken.map_err(|_| rotate_error("the snapshot took too long"))??;
            let snapshots = self.snapshots.clone();
            self.monitor.blocking(move || snapshots.reseal()).await?;
            if let Some(index) = applied.map(|id| id.index) {
                self.openraft
                    .trigger()
                    .purge_log(index)
                    .await
                    .map_err(rotate_error)?;
            }
            tokio::time::sleep(RETIRE_RETRY_INTERVAL).await;
            self.log.sync().await?;
        }
        Err(RotateError::InUse)
    }

    /// Returns once a snapshot covers the entry `last`.
    async fn take_snapshot(&self, last: Option<LogId>) -> Result<(), RotateError> {
        // openraft ignores a request while it is still writing an earlier snapshot.
        while self.data(|metrics| metrics.snapshot) < last {
            self.openraft
                .trigger()
                .snapshot()
                .await
                .map_err(rotate_error)?;
            let mut progress = self.openraft.watch_snapshot_progress();
            let _ = tokio::time::timeout(DRAFT_POLL_INTERVAL, progress.wait_until_ge(&last)).await;
        }
        Ok(())
    }

    /// Takes snapshots and purges the log that they cover until the manager stops. Snapshots are
    /// triggered by log size and by the entry count in the cluster's settings.
    pub async fn keep_snapshots(
        self,
        settings: impl Fn() -> Option<RaftConfig>,
        stopped: CancellationToken,
    ) {
        let mut next_check = Instant::now();
        let (mut waits, mut kept, mut has_requested) = (false, None, false);
        let mut erasure = Erasure::default();
        // The previous process may have stopped before it could erase a removed payload.
        if self.log.usage_since(None).segments > 1 {
            self.monitor.last_removal.record();
        }
        loop {
            tokio::select! {
                () = sleep_until(next_check) => {}
                () = stopped.cancelled() => return,
            }
            erasure.record(self.monitor.last_removal.time());
            let (policy, older) = snapshot_settings(settings().as_ref());
            if kept != Some(older) {
                let snapshots = self.snapshots.clone();
                let keeping = move || snapshots.keep_older(older);
                match self.monitor.blocking(keeping).await {
                    Ok(()) => kept = Some(older),
                    Err(error) => tracing::warn!(%error, "failed to remove an older snapshot"),
                }
            }
            let (taken, purged, applied) =
                self.data(|metrics| (metrics.snapshot, metrics.purged, metrics.last_applied));
            let now = Instant::now();
            let taken_index = taken.map(|id| id.index);
            // Skip this while a snapshot is being written, since another may not be needed. The
            // first snapshot is due as soon as an entry is applied, so that a copy of the directory
            // taken during writes can be opened.
            let usage = self.log.usage_since(taken_index);
            let is_first = !has_requested && taken.is_none() && applied.is_some();
            let snapshot_bytes = self.snapshots.latest().map_or(0, |it| it.file_bytes());
            let is_due = policy.is_due(usage, snapshot_bytes)
                || is_first
                || erasure.needs_snapshot(taken, applied);
            let is_wanted = is_due || erasure.is_due(now);
            next_check = Instant::now() + until_tick(CHECK_INTERVAL);
            if is_wanted && !self.monitor.work.is_empty() {
                next_check = now + BUSY_INTERVAL;
            } else if is_wanted {
                let mut ready = self.reserve(0).await;
                if ready.is_ok() && erasure.is_due(now) {
                    // Start a new segment for later entries so that the old one can be purged.
                    match self.log.begin_segment().await {
                        Ok(()) => {
                            let Ok(log) = self.log.clone().get_log_state().await else {
                                return;
                            };
                            erasure.begin(log.last_log_id, now);
                        }
                        // Still take a snapshot that is due anyway, since it can free up space.
                        Err(_) if is_due => {}
                        Err(error) => ready = Err(error),
                    }
                }
                match ready {
                    Ok(()) => {
                        (waits, has_requested) = (false, true);
                        if self.openraft.trigger().snapshot().await.is_err() {
                            return;
                        }
                    }
                    Err(error) if !waits => {
                        let cause = if error.is_full() {
                            "there is not enough disk space"
                        } else {
                            "its files could not be created; check the disk"
                        };
                        tracing::warn!(%error, "a snapshot is due, but {cause}");
                        waits = true;
                    }
                    Err(_) => {}
                }
            }
            let target = if erasure.needs_purge(taken, purged, applied, now) {
                taken_index
            } else {
                taken_index.and_then(|taken| self.log.purge_target(taken, &policy))
            };
            if let Some(target) =
                target.filter(|target| purged.is_none_or(|purged| *target > purged.index))
                && self.openraft.trigger().purge_log(target).await.is_err()
            {
                return;
            }
        }
    }
}

/// Returns the snapshot policy and the number of older snapshots to keep (`--snapshot-interval`,
/// `--max-snapshots`). Clients send an entry count of zero to mean "not set".
fn snapshot_settings(raft: Option<&RaftConfig>) -> (SnapshotPolicy, usize) {
    let mut policy = SnapshotPolicy::default();
    let Some(raft) = raft else {
        return (policy, 0);
    };
    if raft.snapshot_interval != 0 {
        policy.max_entries = raft.snapshot_interval;
    }
    if raft.log_entries_for_slow_followers != 0 {
        policy.keep_entries = raft.log_entries_for_slow_followers;
    }
    let older = usize::try_from(raft.keep_old_snapshots).unwrap_or(usize::MAX);
    (policy, older)
}

fn rotate_error(error: impl std::fmt::Display) -> RotateError {
    RotateError::Raft {
        reason: error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use waxseal_raft_store::leader_id;

    use super::*;

    #[test]
    fn an_entry_that_was_not_applied_yet_gets_another_snapshot() {
        let id = |index| Some(LogId::new(leader_id(1, 1), index));
        let mut erasure = Erasure::default();
        assert!(!erasure.needs_snapshot(id(8), id(9)));
        erasure.begin(id(9), Instant::now());
        assert!(!erasure.needs_snapshot(id(8), id(8)));
        assert!(erasure.needs_snapshot(id(8), id(9)));
        assert!(!erasure.needs_snapshot(id(9), id(10)));
    }

    #[test]
    fn an_erasure_starts_over_if_its_purge_does_not_happen() {
        let id = |index| Some(LogId::new(leader_id(1, 1), index));
        let now = Instant::now();
        let later = now + ERASE_AFTER;
        for (purged, is_repeated) in [(id(9), false), (id(8), true)] {
            let mut erasure = Erasure::default();
            erasure.begin(id(9), now);
            assert!(erasure.needs_purge(id(9), None, id(9), now));
            assert!(!erasure.needs_purge(id(9), purged, id(9), later));
            assert!(
                !erasure.is_due(later),
                "it must not restart without new entries"
            );
            assert!(!erasure.needs_purge(id(9), purged, id(10), later));
            assert_eq!(erasure.is_due(later), is_repeated);
        }
    }

    #[test]
    fn payloads_removed_together_are_erased_by_one_snapshot() {
        let mut erasure = Erasure::default();
        let begun = Instant::now() + ERASE_AFTER;
        let at = |secs| begun + Duration::from_secs(secs);
        erasure.record(None);
        assert!(!erasure.is_due(at(100)), "nothing was removed");
        // 1. The last removal of a burst is reported again after the snapshot, and is ignored.
        for latest in [0, 1, 1] {
            erasure.record(Some(at(latest)));
        }
        assert!(!erasure.is_due(at(59)) && erasure.is_due(at(60)));
        erasure.begin(None, at(60));
        erasure.record(Some(at(1)));
        assert!(!erasure.is_due(at(1_000)));
        // 2. The next removal gets its own deadline.
        erasure.record(Some(at(70)));
        assert!(!erasure.is_due(at(129)) && erasure.is_due(at(130)));
        // 3. A snapshot may not cover a removal that was announced just as the snapshot started.
        let late = at(130) - MAX_ANNOUNCEMENT_LEAD / 2;
        erasure.record(Some(late));
        erasure.begin(None, at(130));
        erasure.record(Some(late));
        assert!(erasure.is_due(at(190)));
    }
}
