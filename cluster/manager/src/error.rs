//! Manager errors.

use std::sync::Arc;

use waxseal_cluster::{CodecError, Refusal};
use waxseal_raft::Failure;
use waxseal_raft_store::StoreError;

/// The reason why a command had no effect or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The state machine rejected the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The command is too large to be encoded.
    #[error(transparent)]
    Malformed(#[from] CodecError),
    /// This manager isn't the leader, or there is no leader.
    #[error("the swarm does not have a leader")]
    NoLeader,
    /// The disk is full. Nothing was written, and reads still work.
    #[error("{reason}")]
    NoSpace {
        /// A message that describes what is full and how to fix it.
        reason: String,
    },
    /// The leader changed or was lost before it responded.
    #[error(
        "the swarm leader changed before it responded, so this change may or may not have taken \
         effect; check whether it did before you try again"
    )]
    Unknown,
    /// The leader has the command, but the other managers can't store it right now.
    #[error(
        "{reason}. This change may still take effect, so check whether it did before you try again"
    )]
    Undecided {
        /// The reason why the other managers can't store the command.
        reason: String,
    },
    /// The manager is stopping or its log failed.
    #[error("the manager has stopped")]
    Stopped,
}

/// Converts a failed proposal into the gRPC status for the calling node.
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

/// An error starting a manager.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Allocating a page for the key that encrypts payloads in memory failed.
    #[error(transparent)]
    PayloadCipher(#[from] crate::page_cipher::PageCipherError),
    /// The log or a snapshot could not be read or written.
    #[error("failed to open the Raft log")]
    Store(#[from] StoreError),
    /// The latest snapshot could not be read.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// Listening on the address failed.
    #[error(
        "failed to listen on remote API address: listen tcp {address}: bind: {}",
        format_os_error(source)
    )]
    Listen {
        /// The listen address.
        address: std::net::SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// Raft stopped while the log was being read or applied.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// openraft rejected its configuration or a request.
    #[error("failed to start Raft: {reason}")]
    Raft {
        /// The error message.
        reason: String,
    },
    /// The swarm did not accept this manager.
    #[error("this manager could not join the swarm: {reason}")]
    Join {
        /// The message from the manager that rejected the join, or why no manager was reached.
        reason: String,
        /// True if the manager must keep its files and retry. Either no leader was available, or a
        /// response was lost and the swarm may already rely on this manager's log.
        should_retry: bool,
        /// True if the leader can't connect to this manager's advertised address.
        is_unreachable: bool,
    },
    /// Another manager is too old.
    #[error(transparent)]
    OldManager(#[from] waxseal_wire::OldManager),
    /// There is no state to recover, because this manager never received any from the others.
    #[error(
        "this manager has no swarm data yet; run `docker swarm init --force-new-cluster` on a \
         manager that was a member, or run `docker swarm leave --force` here"
    )]
    NothingToForce,
    /// The log was not applied in time.
    #[error(
        "the manager did not finish applying its log within {} s",
        within.as_secs()
    )]
    NotCaughtUp {
        /// The timeout.
        within: std::time::Duration,
    },
    /// The TLS configuration for the port could not be built.
    #[error("failed to set up TLS for the swarm port")]
    Tls(#[from] waxseal_ca::TlsError),
    /// The command that creates the cluster was rejected.
    #[error("failed to create the cluster")]
    Bootstrap(#[source] ProposeError),
    /// The root CA in the state is unusable.
    #[error("the root CA in the cluster state is unusable")]
    Issuer(#[source] Arc<IssuerError>),
}

/// The reason that certificates can't be issued.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IssuerError {
    /// There is no cluster object yet.
    #[error("the cluster has no root CA yet")]
    NoRoot,
    /// The root cannot sign.
    #[error("the root CA cannot sign certificates: {0}")]
    Authority(#[from] waxseal_ca::RootAuthorityError),
    /// The external CA cannot be used.
    #[error("the external CA cannot be used: {0}")]
    External(#[from] ExternalConfigError),
    /// The tokens cannot be parsed.
    #[error("cannot parse the join tokens in the cluster state")]
    Tokens(#[from] waxseal_ca::TokenError),
}

/// An error in an external CA's configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExternalConfigError {
    /// The signing CA's certificate is invalid.
    #[error("the external CA's certificate cannot be used")]
    Certificate(#[from] waxseal_ca::TrustError),
    /// The roots for verifying the CA's server are invalid.
    #[error("failed to set up TLS for the external CA")]
    Tls(#[from] waxseal_ca::TlsError),
}

/// An error applying an entry. Skipping the entry would make this replica diverge.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum ApplyError {
    /// The entry is not a batch of commands that this binary can read.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// This binary doesn't support the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The cluster's feature level is higher than this binary's.
    #[error(transparent)]
    Level(#[from] TooOld),
    /// The state machine panicked, which is a bug.
    #[error("a command made the state machine panic")]
    Panicked,
}

/// An error restoring a snapshot, which prevents the manager from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The file cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The content is not a valid state.
    #[error("the latest snapshot cannot be read")]
    Content(#[from] Refusal),
    /// The cluster's feature level is too high.
    #[error(transparent)]
    Level(#[from] TooOld),
}

/// The cluster's feature level is higher than this binary's, so later entries may be unreadable.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the cluster is at feature level {cluster}, but this binary only supports up to {binary}")]
pub struct TooOld {
    /// Feature level of the cluster.
    pub cluster: u32,
    /// Highest feature level that this binary supports.
    pub binary: u32,
}

/// Formats an OS error as Docker Engine does, because clients look for `address already in use`.
fn format_os_error(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error ").next().unwrap_or_default();
    let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    first.to_lowercase() + rest
}
