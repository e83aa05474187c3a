//! State machine failures and timings.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use waxseal_raft_store::{Member, StoreError};

use crate::{
    consensus::{RaftId, snapshots::LastRemoval},
    error::{Failure, StartError},
    forward::RecentRemovals,
    health::timings::Timings,
};

type Metrics = openraft::RaftMetrics<RaftId, Member>;

/// State shared by the manager and the state machine, which openraft owns.
///
/// openraft reduces errors to strings, so the original cause is kept here.
#[derive(Clone, Debug, Default)]
pub(crate) struct Monitor {
    cause: Arc<OnceLock<Failure>>,
    live: Arc<AtomicBool>,
    /// Canceled by a failure outside of Raft that must stop the manager.
    pub(crate) failed: CancellationToken,
    /// The state machine's disk work. Shutdown waits for it.
    pub(crate) work: TaskTracker,
    /// Cancels tasks that are waiting for disk space.
    pub(crate) stopped: CancellationToken,
    pub(crate) timings: Arc<Timings>,
    /// Updated while the state is locked, so that readers of the state see matching removals.
    pub(crate) removals: Arc<RecentRemovals>,
    pub(crate) last_removal: Arc<LastRemoval>,
    /// True while the log or the snapshot is known to be damaged.
    pub(crate) is_repairing: Arc<AtomicBool>,
}

impl Monitor {
    pub(crate) fn fail(&self, cause: Failure) {
        // Later failures are only consequences of the first one.
        let _ = self.cause.set(cause);
    }

    /// Stops the manager for a cause that openraft may not notice.
    pub(crate) fn stop_for(&self, cause: Failure) {
        self.fail(cause);
        self.failed.cancel();
    }

    /// Starts publishing changes. Entries replayed at startup were already published by the process
    /// that wrote them.
    pub(crate) fn go_live(&self) {
        self.live.store(true, Ordering::Release);
    }

    pub(crate) fn is_live(&self) -> bool {
        self.live.load(Ordering::Acquire)
    }

    /// Returns the recorded cause, falling back to openraft's error message.
    pub(crate) fn failure(&self, words: impl std::fmt::Display) -> Failure {
        self.cause.get().cloned().unwrap_or(Failure::Raft {
            reason: words.to_string(),
        })
    }

    /// Wraps [`Self::failure`] in a startup error.
    pub(crate) fn start_error(&self, words: impl std::fmt::Display) -> StartError {
        StartError::Failed(self.failure(words))
    }

    /// Waits until Raft stops and returns the cause.
    pub(crate) async fn raft_failed(&self, mut metrics: watch::Receiver<Metrics>) -> Failure {
        let ended = metrics
            .wait_for(|metrics| metrics.running_state.is_err())
            .await;
        let words = ended.ok().and_then(|metrics| {
            let fatal = metrics.running_state.as_ref().err()?;
            Some(fatal.to_string())
        });
        // The fallback covers openraft dropping the channel without reporting an error.
        self.failure(words.as_deref().unwrap_or("it panicked"))
    }

    /// Runs disk work on a blocking thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let work = move || {
            let done = work();
            waxseal_autolock::scrub_registers();
            done
        };
        match self.work.spawn_blocking(work).await {
            Ok(result) => result,
            Err(_) => Err(StoreError::Stopped),
        }
    }
}
