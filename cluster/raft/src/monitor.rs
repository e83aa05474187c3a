//! Failures and background work of a Raft node.

use std::sync::{Arc, OnceLock, atomic::AtomicBool};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use waxseal_raft_store::StoreError;

use crate::error::Failure;

/// The last time that data was removed from the state, which must also be erased from the disk.
#[derive(Debug, Default)]
pub struct LastRemoval(Mutex<Option<Instant>>);

impl LastRemoval {
    /// Schedules a rewrite of the log and the latest snapshot.
    pub fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn time(&self) -> Option<Instant> {
        *self.0.lock()
    }
}

/// State shared by the manager and the state machine, which openraft owns.
///
/// openraft reduces errors to strings, so the original cause is kept here.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    cause: Arc<OnceLock<Failure>>,
    /// Canceled by a failure outside of Raft that must stop the manager.
    pub(crate) failed: CancellationToken,
    /// The state machine's disk work. Shutdown waits for it.
    pub work: TaskTracker,
    /// Cancels tasks that are waiting for disk space.
    pub stopped: CancellationToken,
    /// Tells the snapshot loop when to erase removed data.
    pub last_removal: Arc<LastRemoval>,
    /// True while the log or the snapshot is known to be damaged.
    pub is_repairing: Arc<AtomicBool>,
}

impl Monitor {
    /// Records a failure, and returns the error that makes openraft stop.
    pub(crate) fn fail(&self, cause: Failure) -> std::io::Error {
        // Later failures are only consequences of the first one.
        let _ = self.cause.set(cause.clone());
        std::io::Error::other(cause)
    }

    /// Stops the manager for a cause that openraft may not notice.
    pub fn stop_for(&self, cause: Failure) {
        self.fail(cause);
        self.failed.cancel();
    }

    /// Returns the recorded cause, falling back to openraft's error message.
    pub(crate) fn failure(&self, words: impl std::fmt::Display) -> Failure {
        self.cause.get().cloned().unwrap_or(Failure::Raft {
            reason: words.to_string(),
        })
    }

    /// Runs disk work on a blocking thread.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let work = move || {
            let done = work();
            waxseal_autolock::scrub::scrub_registers();
            done
        };
        match self.work.spawn_blocking(work).await {
            Ok(result) => result,
            Err(_) => Err(StoreError::Stopped),
        }
    }
}
