//! Task launch errors.

use std::io;

/// An error starting a task.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LaunchError {
    /// The spec requires something that this node doesn't support, so nothing was started. The task
    /// becomes REJECTED.
    #[error("{reason}")]
    Rejected {
        /// A message that describes the unsupported setting and how to fix it.
        reason: String,
    },
    /// A task with this ID already has records.
    #[error("task {task_id} has already been started on this node")]
    Exists {
        /// The task ID.
        task_id: String,
    },
    /// The task could not be started, for example because its command does not exist. The task
    /// becomes FAILED.
    #[error("{what}")]
    Failed {
        /// The error reported by the shim.
        what: String,
    },
    /// The task's records or the shim process could not be created. The task becomes FAILED.
    #[error("could not {doing}")]
    Io {
        /// The failed step.
        doing: String,
        /// The underlying OS error.
        #[source]
        source: io::Error,
    },
}

impl LaunchError {
    /// Returns true if the task must be reported as REJECTED rather than FAILED.
    pub fn is_rejected(&self) -> bool {
        matches!(self, Self::Rejected { .. })
    }

    pub(crate) fn rejected(reason: impl Into<String>) -> Self {
        Self::Rejected {
            reason: reason.into(),
        }
    }

    pub(crate) fn io(doing: impl Into<String>, source: io::Error) -> Self {
        Self::Io {
            doing: doing.into(),
            source,
        }
    }
}
