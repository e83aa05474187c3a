//! Failures of the state machine, and its timings.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use waxseal_raft_store::{Member, StoreError};

use crate::{
    consensus::RaftId,
    error::{Failure, StartError},
    health::timings::Timings,
};

type Metrics = openraft::RaftMetrics<RaftId, Member>;

/// Shared by the state machine, which the engine owns, and the manager.
///
/// The engine reduces errors to text; this keeps the cause.
#[derive(Clone, Debug, Default)]
pub(crate) struct Monitor {
    cause: Arc<OnceLock<Failure>>,
    live: Arc<AtomicBool>,
    /// Disk work of the state machine, which a stop awaits.
    pub(crate) work: TaskTracker,
    /// Ends tasks that wait for disk space.
    pub(crate) stopped: CancellationToken,
    /// Durations of its work.
    pub(crate) timings: Arc<Timings>,
}

impl Monitor {
    /// Records a failure; only the first is kept.
    pub(crate) fn fail(&self, cause: Failure) {
        // Later ones follow from the first.
        let _ = self.cause.set(cause);
    }

    /// Publishes changes from now on. The process that wrote the entries replayed at start has
    /// already published those.
    pub(crate) fn go_live(&self) {
        self.live.store(true, Ordering::Release);
    }

    pub(crate) fn is_live(&self) -> bool {
        self.live.load(Ordering::Acquire)
    }

    /// The recorded cause, or else the engine's text.
    pub(crate) fn failure(&self, words: impl std::fmt::Display) -> Failure {
        self.cause.get().cloned().unwrap_or(Failure::Raft {
            reason: words.to_string(),
        })
    }

    /// As [`Self::failure`], for a manager that fails to start.
    pub(crate) fn start_error(&self, words: impl std::fmt::Display) -> StartError {
        StartError::Failed(self.failure(words))
    }

    /// Completes when the engine has ended.
    pub(crate) async fn raft_failed(&self, mut metrics: watch::Receiver<Metrics>) -> Failure {
        let ended = metrics
            .wait_for(|metrics| metrics.running_state.is_err())
            .await;
        let words = ended.ok().and_then(|metrics| {
            let fatal = metrics.running_state.as_ref().err()?;
            Some(fatal.to_string())
        });
        // The engine dropped its end of the channel without an error.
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
