//! Errors of a manager.

use std::sync::Arc;

use waxseal_cluster::{CodecError, Refusal};
use waxseal_raft_store::StoreError;

use crate::consensus::RaftId;

/// Reason why a command had no effect, or why that is unknown.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The state refused it.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The command is too large to be encoded.
    #[error(transparent)]
    Malformed(#[from] CodecError),
    /// This manager does not lead, or there is no leader.
    #[error("the swarm does not have a leader")]
    NoLeader,
    /// The disk is full; nothing was written, and reads still work.
    #[error("{reason}")]
    NoSpace {
        /// Text that says what is full, with a remedy.
        reason: String,
    },
    /// The leader changed or was lost before it answered.
    #[error(
        "the swarm's leader changed before it answered, so that this may or may not have taken \
         effect; look whether it did, then try again"
    )]
    Unknown,
    /// The leader has the command, but the other managers cannot store it now.
    #[error(
        "{reason}. This change may still take effect: look whether it did before you try again"
    )]
    Undecided {
        /// Text that says what keeps them from it.
        reason: String,
    },
    /// The manager is stopping or its log failed.
    #[error("the manager has stopped")]
    Stopped,
}

/// Status for a member whose call had no effect.
pub(crate) fn propose_status(error: &ProposeError) -> tonic::Status {
    match error {
        ProposeError::Refused(refusal) => waxseal_wire::refusal_status(refusal),
        ProposeError::Malformed(error) => tonic::Status::invalid_argument(error.to_string()),
        ProposeError::NoLeader
        | ProposeError::Unknown
        | ProposeError::Undecided { .. }
        | ProposeError::Stopped => tonic::Status::unavailable(error.to_string()),
        ProposeError::NoSpace { reason } => tonic::Status::resource_exhausted(reason.clone()),
    }
}

/// Reason why a manager could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// No page could be allocated for the key of payloads in memory.
    #[error(transparent)]
    Vault(#[from] crate::memory_vault::VaultError),
    /// The log or a snapshot could not be read or written.
    #[error("the Raft log could not be opened")]
    Store(#[from] StoreError),
    /// The newest snapshot could not be read.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The address cannot be listened on.
    #[error(
        "failed to listen on remote API address: listen tcp {address}: bind: {}",
        system_text(source)
    )]
    Listen {
        /// The address.
        address: std::net::SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// The engine stopped while the log was read or applied.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The engine refused its configuration or a request.
    #[error("the Raft engine cannot start: {reason}")]
    Raft {
        /// Text of the engine.
        reason: String,
    },
    /// The swarm did not accept this manager.
    #[error("this manager could not join the swarm: {reason}")]
    Join {
        /// Text of the manager that refused, or why none was reached.
        reason: String,
        /// True if the swarm may rely on this manager's log although an answer was lost. Its files
        /// must then be kept, and it must ask again.
        may_count: bool,
    },
    /// There is nothing to continue from: this manager never received anything from the others.
    #[error(
        "this manager holds nothing of the swarm yet; run `docker swarm init --force-new-cluster` \
         on one that was a member, or `docker swarm leave --force` here"
    )]
    NothingToForce,
    /// The log was not applied in time.
    #[error(
        "the manager did not catch up with its log within {} s; check the disk, then start again",
        within.as_secs()
    )]
    NotCaughtUp {
        /// The timeout.
        within: std::time::Duration,
    },
    /// The port has no TLS configuration.
    #[error("the port cannot be served with TLS")]
    Tls(#[from] waxseal_ca::TlsError),
    /// The first command was refused.
    #[error("the cluster could not be created")]
    Bootstrap(#[source] ProposeError),
    /// The root CA in the state is not usable.
    #[error("the root CA in the cluster's state cannot be used")]
    Issuer(#[source] Arc<crate::ca::IssuerError>),
}

/// Reason why a running manager failed. It writes nothing more; the daemon stops it and shows the
/// cause.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// Its log or a snapshot could not be read or written.
    #[error(transparent)]
    Store(Arc<StoreError>),
    /// An entry of the log cannot be applied.
    #[error(
        "entry {index} of the Raft log cannot be applied; start the version that wrote it, or \
         restore the directory from a backup"
    )]
    Entry {
        /// Index of the entry.
        index: u64,
        /// The cause.
        #[source]
        source: ApplyError,
    },
    /// The engine ended for a reason of its own.
    #[error("the Raft engine stopped ({reason}); restart the daemon")]
    Raft {
        /// Text of the engine.
        reason: String,
    },
}

/// Reason why an entry cannot be applied. Skipping it would make this replica differ from the
/// others.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// The entry is not a batch of commands that this binary can read.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// This binary does not know the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The cluster's feature level is above this binary's.
    #[error(transparent)]
    Level(#[from] TooOld),
    /// A bug in this program.
    #[error("a command made the state machine panic")]
    Panicked,
}

/// A snapshot that cannot be restored; the manager does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The file cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The content is not a valid state.
    #[error(
        "the newest snapshot cannot be read; start the binary that wrote it, or restore a backup"
    )]
    Content(#[from] Refusal),
    /// The cluster's feature level is too new.
    #[error(transparent)]
    Level(#[from] TooOld),
}

/// The cluster's feature level is above this binary's, which may not understand what follows.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the cluster has feature level {cluster} and this binary reads up to {binary}; start the \
     version that ran on the other managers"
)]
pub struct TooOld {
    /// Feature level of the cluster.
    pub cluster: u32,
    /// Newest feature level that this binary supports.
    pub binary: u32,
}

/// Reason why the membership of the Raft group, or its leader, did not change.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// Another manager leads, or there is no leader.
    #[error("this manager does not lead the swarm; ask the one that does")]
    NotLeader,
    /// There is no such member.
    #[error("no member of the Raft group has the id {raft_id:x}")]
    Unknown {
        /// The requested id.
        raft_id: RaftId,
    },
    /// There is no possible successor, or the member did not take over in time.
    #[error("no other manager could take over within {} s; check that the others are reachable", within.as_secs())]
    NotTaken {
        /// Duration of the attempt.
        within: std::time::Duration,
    },
    /// The joining manager is unreachable.
    #[error(
        "the manager at {addr} could not be reached from {from}: {reason}; pass --advertise-addr \
         with an address the other managers reach"
    )]
    Unreachable {
        /// The address that it advertises.
        addr: String,
        /// The manager that tried to reach it.
        from: String,
        /// The cause.
        reason: String,
    },
    /// The change would harm the group.
    #[error("{reason}")]
    Refused {
        /// The reason, with a remedy.
        reason: String,
    },
    /// The members did not agree in time; they may still do so.
    #[error("the managers did not agree in time ({reason}); try again")]
    NotCommitted {
        /// Text of the engine.
        reason: String,
    },
    /// The manager is stopping.
    #[error("the manager has stopped")]
    Stopped,
}

/// Reason why a change of the log's key is incomplete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RotateError {
    /// The log or a snapshot could not be written; [`StoreError::is_full`] tells whether the disk
    /// is full.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The engine stopped meanwhile.
    #[error("the Raft engine stopped: {reason}")]
    Raft {
        /// Text of the engine.
        reason: String,
    },
    /// Files under older keys remain; the caller should retry.
    #[error("files of the log still need a former key; the rotation will be tried again")]
    InUse,
}

/// Error text of the system, as Docker Engine shows it: clients look for `address already in use`.
fn system_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error ").next().unwrap_or_default();
    let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    first.to_lowercase() + rest
}
