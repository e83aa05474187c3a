//! Errors of the store and the local node.

use waxseal_cluster::Refusal;

/// The reason why the cluster did not carry out a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The node is in no swarm.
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
    /// The node's certificates have expired.
    #[error("swarm certificates have expired")]
    CertificatesExpired,
    /// Init or join on a node that is in a swarm.
    #[error("this node is already part of a swarm")]
    AlreadyInSwarm,
    /// Unlock of a manager that is not locked.
    #[error("swarm is not locked")]
    NotLocked,
    /// Wrong unlock key.
    #[error("swarm could not be unlocked: invalid key provided")]
    WrongUnlockKey,
    /// The text is not an unlock key.
    #[error("invalid key string")]
    MalformedUnlockKey,
    /// Leave of a manager or a locked node without force; this is the whole text.
    #[error("{0}")]
    LeaveRefused(String),
    /// The join took longer than 20 s and continues in the background.
    #[error("timeout was reached before node joined")]
    JoinTimeout,
    /// No leader.
    #[error("the swarm does not have a leader")]
    NoLeader,
    /// No space left on the manager's disk, or the log cannot be written.
    #[error("{0}")]
    Storage(String),
    /// The state refused the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Bad argument: 400 with this text.
    #[error("{0}")]
    InvalidArgument(String),
    /// Not supported: 501 with this text.
    #[error("{0}")]
    NotImplemented(String),
    /// The remote side refused or could not be reached: 503 with this text.
    #[error("{0}")]
    Unavailable(String),
    /// Anything else: 500 with this text.
    #[error("{0}")]
    Internal(String),
}
