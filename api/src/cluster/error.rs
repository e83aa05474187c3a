//! Errors from requests to the cluster state and the local node.

use waxseal_api_types::ErrorReason;
use waxseal_cluster::{Refusal, problem::Problem};

/// Error from a cluster request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The node is not in a swarm.
    #[error("this node is not a swarm manager")]
    NotInSwarm,
    /// The node is a worker.
    #[error("this node is a worker")]
    NotManager,
    /// The manager is starting.
    #[error("manager is being prepared")]
    Preparing,
    /// The manager needs the unlock key.
    #[error("swarm is locked")]
    Locked,
    /// Init or join was requested on a node that is already in a swarm.
    #[error("this node is already part of a swarm")]
    AlreadyInSwarm,
    /// Unlock was requested on a manager that is not locked.
    #[error("swarm is not locked")]
    NotLocked,
    /// The unlock key is wrong.
    #[error("swarm could not be unlocked: invalid key provided")]
    WrongUnlockKey,
    /// The text is not an unlock key.
    #[error("invalid key string")]
    MalformedUnlockKey,
    /// A manager or locked node was asked to leave without force. Holds the full message.
    #[error("{0}")]
    LeaveRefused(String),
    /// The join took longer than 20 s and continues in the background.
    #[error("timeout was reached before node joined")]
    JoinTimeout,
    /// The cluster has no leader.
    #[error("the swarm does not have a leader")]
    NoLeader,
    /// The manager's disk is full, or the Raft log can't be written.
    #[error("{0}")]
    Storage(String),
    /// The state machine rejected the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// An invalid argument, reported as HTTP 400.
    #[error("{0}")]
    InvalidArgument(String),
    /// An unsupported operation, reported as HTTP 501.
    #[error("{0}")]
    NotImplemented(String),
    /// A peer rejected the request or was unreachable, reported as HTTP 503.
    #[error("{0}")]
    Unavailable(String),
    /// Any other error, reported as HTTP 500.
    #[error("{0}")]
    Internal(String),
    /// An error with a reason that clients can act on.
    #[error("{1}")]
    WithReason(ErrorReason, Box<ClusterError>),
    /// An error and its fix.
    #[error("{0}; {1}")]
    WithHint(Box<ClusterError>, String),
}

impl ClusterError {
    /// Adds a reason without changing the error's status or message.
    #[must_use]
    pub fn because(self, reason: ErrorReason) -> ClusterError {
        ClusterError::WithReason(reason, Box::new(self))
    }

    /// Appends the fix to the message, and keeps it as a separate value.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> ClusterError {
        ClusterError::WithHint(Box::new(self), hint.into())
    }

    /// Returns the error for a request that fails because of a problem, with the catalog's fix.
    pub fn blocked_by(problem: &Problem) -> ClusterError {
        ClusterError::Unavailable(problem.text.clone()).hint(crate::health::fix(&problem.cause))
    }
}
