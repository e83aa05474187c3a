//! Decides when the leader notifies followers that entries are committed.
//!
//! After each commit, openraft sends every follower an empty append and waits for the response
//! before it sends anything else. Under load, the next entries follow immediately and carry the
//! same information, so the extra messages only halve the throughput. Empty appends are therefore
//! delayed briefly, unless a reader is waiting for a follower to apply the entries.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{sync::Notify, time};

/// Maximum delay of a notification. Even on a busy machine, a sequential client's next write, or a
/// batch from many clients, arrives sooner than this.
const MAX_DELAY: Duration = Duration::from_millis(20);
/// A follower that had a waiting reader within this window is expected to have another soon.
const AWAITED_WINDOW: Duration = Duration::from_millis(50);

/// Tracks readers that are waiting for a follower to apply entries. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct Commits(Arc<WaitingReaders>);

#[derive(Debug)]
struct WaitingReaders {
    start: Instant,
    /// Time of the last follower request in milliseconds since `start`, plus one. 0 means never.
    awaited: AtomicU64,
    now: Notify,
}

impl Commits {
    pub(crate) fn new() -> Commits {
        Commits(Arc::new(WaitingReaders {
            start: Instant::now(),
            awaited: AtomicU64::new(0),
            now: Notify::new(),
        }))
    }

    /// Records that a reader is waiting for a follower to apply committed entries.
    pub(crate) fn record_waiting_reader(&self) {
        let millis = self.0.start.elapsed().as_millis();
        let millis = u64::try_from(millis).unwrap_or(u64::MAX);
        self.0
            .awaited
            .store(millis.saturating_add(1), Ordering::Relaxed);
        self.0.now.notify_waiters();
    }

    /// Returns true if a reader is waiting for a follower, or was recently.
    pub(crate) fn has_waiting_reader(&self) -> bool {
        match self.0.awaited.load(Ordering::Relaxed) {
            0 => false,
            millis => self.0.start.elapsed() < Duration::from_millis(millis) + AWAITED_WINDOW,
        }
    }

    /// Completes when a delayed notification should be sent.
    pub(crate) async fn due(&self) {
        let now = self.0.now.notified();
        if self.has_waiting_reader() {
            return;
        }
        // A reader that starts waiting later cuts the delay short.
        let _ = time::timeout(MAX_DELAY, now).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_notification_is_not_delayed_for_long() {
        let commits = Commits::new();
        assert!(!commits.has_waiting_reader());
        let begin = time::Instant::now();
        commits.due().await;
        assert!(begin.elapsed() >= MAX_DELAY && begin.elapsed() < 2 * MAX_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_reader_ends_the_delay() {
        let commits = Commits::new();
        let waiting = tokio::spawn({
            let commits = commits.clone();
            async move { commits.due().await }
        });
        tokio::task::yield_now().await;
        let begin = time::Instant::now();
        commits.record_waiting_reader();
        waiting.await.unwrap();
        assert!(commits.has_waiting_reader());
        commits.due().await;
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }
}
