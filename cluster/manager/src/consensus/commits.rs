//! Decides when the leader tells followers that entries are committed.
//!
//! After each commit openraft sends every follower an append without entries, and sends nothing
//! else until that is answered. Under load the next entries, which carry the same information,
//! follow at once, and twice the messages halve the throughput. So an append without entries is
//! delayed a little, unless a reader waits for a follower to apply.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{sync::Notify, time};

/// Longest delay of a notification. The next write of a sequential client, or a batch of many
/// clients, arrives sooner even on a busy machine.
const MAX_DELAY: Duration = Duration::from_millis(20);
/// A follower that asked within this time is expected to ask again soon.
const AWAITED_WINDOW: Duration = Duration::from_millis(50);

/// Shared by the senders and by those who know of waiting readers. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Commits(Arc<WaitingReaders>);

#[derive(Debug)]
struct WaitingReaders {
    start: Instant,
    /// Time of the last request by a follower, in milliseconds since the start, plus one; 0 means
    /// never.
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

    /// Records that a reader waits for a follower to apply committed entries.
    pub(crate) fn awaited(&self) {
        let millis = self.0.start.elapsed().as_millis();
        let millis = u64::try_from(millis).unwrap_or(u64::MAX);
        self.0
            .awaited
            .store(millis.saturating_add(1), Ordering::Relaxed);
        self.0.now.notify_waiters();
    }

    /// Returns true if a reader waits for a follower, or did recently.
    pub(crate) fn are_awaited(&self) -> bool {
        match self.0.awaited.load(Ordering::Relaxed) {
            0 => false,
            millis => self.0.start.elapsed() < Duration::from_millis(millis) + AWAITED_WINDOW,
        }
    }

    /// Completes when a delayed notification should be sent.
    pub(crate) async fn due(&self) {
        let now = self.0.now.notified();
        if self.are_awaited() {
            return;
        }
        // Later requests wake this task.
        let _ = time::timeout(MAX_DELAY, now).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_notification_is_not_delayed_for_long() {
        let commits = Commits::new();
        assert!(!commits.are_awaited());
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
        commits.awaited();
        waiting.await.unwrap();
        assert!(commits.are_awaited());
        commits.due().await;
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }
}
