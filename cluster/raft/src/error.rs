//! Raft node errors.

use std::{error::Error, sync::Arc};

use waxseal_raft_store::StoreError;
use waxseal_wire::OldManager;

use crate::types::RaftId;

/// The reason why a write has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteError {
    /// The entry wasn't added to the log, because this manager isn't the leader.
    NotLeader,
    /// The entry was added to the log, and another leader may have committed it.
    Unknown,
    /// Raft has stopped.
    Stopped,
}

/// A fatal error in a running manager. Writes stop, and the daemon shuts the manager down and
/// reports the cause.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// The log or a snapshot could not be read or written.
    #[error(transparent)]
    Store(Arc<StoreError>),
    /// A log entry can't be applied.
    #[error("entry {index} of the Raft log cannot be applied")]
    Entry {
        /// Index of the entry.
        index: u64,
        /// The underlying error.
        #[source]
        source: Arc<dyn Error + Send + Sync>,
    },
    /// The cluster can't reach a supported feature level, because another manager is too old.
    #[error(transparent)]
    OldManager(OldManager),
    /// openraft stopped because of an internal error.
    #[error("Raft stopped ({reason})")]
    Raft {
        /// The error message from openraft.
        reason: String,
    },
}

/// An error changing the Raft membership or the leader.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// Another manager is the leader, or there is no leader.
    #[error("this manager is not the swarm leader; send the request to the leader")]
    NotLeader,
    /// There is no such member.
    #[error("no member of the Raft group has the ID {raft_id:x}")]
    Unknown {
        /// The requested Raft ID.
        raft_id: RaftId,
    },
    /// There is no possible successor, or the successor didn't take over in time.
    #[error("no other manager could take over within {} s; check that the other managers are reachable", within.as_secs())]
    NotTaken {
        /// Duration of the attempt.
        within: std::time::Duration,
    },
    /// The joining manager is unreachable.
    #[error("the manager at {addr} could not be reached from {from}: {reason}")]
    Unreachable {
        /// The address that the joining manager advertises.
        addr: String,
        /// The manager that tried to reach it.
        from: String,
        /// The connection error.
        reason: String,
    },
    /// The joining manager is reachable, but one of the two managers doesn't accept the other.
    #[error(
        "the manager at {addr} is reachable, but the call from the leader at {from} was rejected: \
         {reason}"
    )]
    Rejected {
        /// The address that the joining manager advertises.
        addr: String,
        /// The manager that called it.
        from: String,
        /// The reason for the rejection.
        reason: String,
    },
    /// The change would harm the Raft group.
    #[error("{reason}")]
    Refused {
        /// The reason and a suggested fix.
        reason: String,
    },
    /// The members didn't agree in time, but they may still do so.
    #[error("the managers did not agree in time ({reason}); try again")]
    NotCommitted {
        /// Details of the failure.
        reason: String,
    },
    /// The manager is stopping.
    #[error("the manager has stopped")]
    Stopped,
}

/// Why a log key rotation is incomplete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RotateError {
    /// The log or a snapshot could not be written. Check [`StoreError::is_full`] for a full disk.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Raft stopped during the rotation.
    #[error("Raft stopped: {reason}")]
    Raft {
        /// The error message from openraft.
        reason: String,
    },
    /// Some files are still sealed under older keys. The caller should retry.
    #[error("some Raft log files still need a previous key; the rotation will be retried")]
    InUse,
}
