//! Errors that keep a cluster member from running.

use std::{io, path::PathBuf};

use waxseal_agent::IdentityError;
use waxseal_api::{
    ClusterError,
    health::{fix, repair, with_fix},
};
use waxseal_autolock::key_file::OpenError;
use waxseal_cluster::{
    chain_text,
    problem::{Obstacle, Problem, StartFailure},
};
use waxseal_manager::{Failure, PageCipherError, RestoreError, StartError};
use waxseal_raft_store::StoreError;

use crate::{
    address::AddressError,
    files::{keys::KeysError, node_file::NodeFileError},
    unlock_methods::cluster_key::FetchKeyError,
};

/// An error while starting a member or changing its role.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum MemberError {
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error(transparent)]
    Manager(#[from] StartError),
    #[error(transparent)]
    NodeFile(#[from] NodeFileError),
    #[error(transparent)]
    UnlockKey(#[from] FetchKeyError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("the network interface that this node should use has no address")]
    NoAddress,
    /// The log from an earlier membership can't be removed.
    #[error("cannot remove {}", path.display())]
    FormerLog { path: PathBuf, source: io::Error },
    #[error(
        "{} does not contain a Raft log, but this node is a swarm manager",
        path.display()
    )]
    LogMissing { path: PathBuf },
    #[error("node.pb is missing, and no local Raft log lists this node as a manager")]
    NotInLog,
    #[error("failed to start the agent")]
    Agent(#[source] waxseal_agent::StartError),
    #[error("the key file does not contain the keys for this manager's Raft log")]
    NoRaftKeys,
}

impl MemberError {
    /// Returns true if this manager is waiting for a leader or may already have joined the Raft
    /// group. The swarm may depend on its log, so none of its files may be removed.
    pub(crate) fn should_retry_join(&self) -> bool {
        match self {
            MemberError::Manager(StartError::Join { should_retry, .. }) => *should_retry,
            MemberError::Manager(StartError::NotCaughtUp { .. } | StartError::OldManager(_)) => {
                true
            }
            // The manager joined the group, but recording that failed.
            MemberError::NodeFile(_) => true,
            _ => false,
        }
    }

    /// Returns true if the manager can't start until its host has the listen address.
    pub(crate) fn awaits_address(&self) -> bool {
        match self {
            MemberError::Manager(StartError::Listen { source, .. }) => {
                source.kind() == io::ErrorKind::AddrNotAvailable
            }
            error => matches!(error, MemberError::NoAddress),
        }
    }

    /// Classifies the error for a node that can't start.
    pub(crate) fn failure(&self) -> StartFailure {
        match self {
            MemberError::Keys(error) => error.failure(),
            MemberError::Manager(error) => manager_failure(error),
            MemberError::NodeFile(NodeFileError::Damaged { .. }) => StartFailure::DamagedNodeFile,
            MemberError::NodeFile(NodeFileError::TooNew { .. }) => StartFailure::NewerFormat,
            MemberError::NodeFile(NodeFileError::Io { .. }) | MemberError::FormerLog { .. } => {
                StartFailure::Disk
            }
            MemberError::Address(_) | MemberError::NoAddress => StartFailure::NoAddress,
            MemberError::LogMissing { .. } => StartFailure::MissingDirectory,
            MemberError::NotInLog => StartFailure::LostFile,
            MemberError::UnlockKey(_) | MemberError::Agent(_) | MemberError::NoRaftKeys => {
                StartFailure::Other
            }
        }
    }

    /// Classifies the error for a node that can't start using a new certificate.
    pub(crate) fn obstacle(&self) -> Obstacle {
        match self {
            MemberError::Address(error) => error.obstacle(),
            MemberError::UnlockKey(FetchKeyError::NoResponse { .. }) => Obstacle::NoUnlockKey,
            MemberError::UnlockKey(FetchKeyError::Malformed) => Obstacle::MalformedUnlockKey,
            _ if self.failure() == StartFailure::Disk => Obstacle::Disk,
            _ => Obstacle::Other,
        }
    }

    /// Returns an error with this message for the API's caller, and with the fix if there is one.
    pub(crate) fn with_repair(&self, message: String) -> ClusterError {
        let error = ClusterError::Internal(message);
        match self {
            MemberError::Address(address) => address.clone().into(),
            // The operator has just chosen the address, and this message must match Docker's.
            MemberError::Manager(StartError::Listen { .. }) => error,
            MemberError::UnlockKey(_) => error.hint(fix(&self.obstacle().in_promotion())),
            _ if let Some(step) = repair(self.failure()) => error.hint(step),
            _ => error,
        }
    }

    /// Returns true if the disk is full.
    pub(crate) fn is_full(&self) -> bool {
        match self {
            MemberError::NodeFile(NodeFileError::Io { source, .. })
            | MemberError::Keys(KeysError::Io { source, .. }) => {
                matches!(
                    source.kind(),
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
                )
            }
            MemberError::Manager(StartError::Store(error)) => error.is_full(),
            _ => false,
        }
    }

    /// Returns true if the unlock key is missing or incorrect.
    pub(crate) fn needs_key(&self) -> bool {
        matches!(
            self,
            MemberError::Keys(KeysError::Open {
                source: OpenError::Locked(_) | OpenError::WrongKey(_),
                ..
            })
        )
    }
}

fn manager_failure(error: &StartError) -> StartFailure {
    match error {
        StartError::Store(error) | StartError::Restore(RestoreError::Store(error)) => {
            store_failure(error)
        }
        StartError::Restore(RestoreError::Level(_)) => StartFailure::NewerFormat,
        StartError::Restore(_) => StartFailure::UnreadableState,
        StartError::Listen { source, .. } => match source.kind() {
            io::ErrorKind::AddrInUse => StartFailure::PortInUse,
            io::ErrorKind::AddrNotAvailable => StartFailure::NoAddress,
            _ => StartFailure::Other,
        },
        StartError::Failed(failure) => raft_failure(failure),
        StartError::OldManager(_) => StartFailure::OldManager,
        StartError::PayloadCipher(PageCipherError::Lock { .. }) => StartFailure::MemoryLock,
        StartError::Join {
            is_unreachable: true,
            ..
        } => StartFailure::NotReachable,
        _ => StartFailure::Other,
    }
}

/// Classifies the error that stopped a manager.
pub(crate) fn raft_failure(failure: &Failure) -> StartFailure {
    match failure {
        Failure::Store(error) => store_failure(error),
        Failure::Entry { .. } => StartFailure::UnreadableState,
        Failure::OldManager(_) => StartFailure::OldManager,
        _ => StartFailure::Other,
    }
}

fn store_failure(error: &StoreError) -> StartFailure {
    match error {
        StoreError::Io { .. } | StoreError::NoSpace { .. } | StoreError::Stopped => {
            StartFailure::Disk
        }
        StoreError::Corrupt { .. } => StartFailure::CorruptLog,
        StoreError::TooNew { .. } => StartFailure::NewerFormat,
        StoreError::Foreign { .. } => StartFailure::ForeignLog,
        StoreError::UnknownKey { file, .. } if file.extension().is_some_and(|it| it == "seg") => {
            StartFailure::UnknownSegmentKey
        }
        StoreError::UnknownKey { .. } => StartFailure::UnknownKey,
        _ => StartFailure::Other,
    }
}

impl MemberError {
    /// Converts the error for the agent. `action` is what failed, such as "become a manager".
    pub(crate) fn for_agent(&self, action: &str) -> IdentityError {
        IdentityError {
            obstacle: self.obstacle(),
            text: format!("this node can't {action}: {}", chain_text(self)),
        }
    }
}

/// The hint to show when this node can't use the manager that a command specifies.
pub(crate) const CHECK_ADDRESS: &str =
    "check that a manager in this cluster is running and unlocked at that address";

/// Returns the error for a command that names a manager.
pub(crate) fn command_error(problem: &Problem) -> ClusterError {
    match problem.obstacle() {
        Some(Obstacle::Unreachable | Obstacle::WrongServer) => {
            ClusterError::Unavailable(problem.text.clone()).hint(CHECK_ADDRESS)
        }
        _ => ClusterError::blocked_by(problem),
    }
}

/// Returns the message for a failed `waxseal node rejoin`, which must not suggest that command.
pub(crate) fn rejoin_text(problem: &Problem) -> String {
    match problem.obstacle() {
        Some(Obstacle::Unreachable | Obstacle::WrongServer) => {
            format!("{problem}; {CHECK_ADDRESS}")
        }
        Some(Obstacle::Rejected | Obstacle::Untrusted | Obstacle::UntrustedIssuer) => {
            format!("{problem}; run `waxseal swarm leave --force` on this node, then join it again")
        }
        Some(Obstacle::Other) => problem.text.clone(),
        _ => with_fix(problem),
    }
}

pub(crate) type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Reports an unexpected error, with its causes, to the API's caller.
pub(crate) fn internal(error: impl Into<AnyError>) -> ClusterError {
    ClusterError::Internal(chain_text(&*error.into()))
}

impl From<MemberError> for ClusterError {
    fn from(error: MemberError) -> ClusterError {
        error.with_repair(match &error {
            // This matches Docker Engine's message.
            MemberError::Manager(cause @ StartError::Listen { .. }) => {
                format!("manager stopped: {cause}")
            }
            _ => chain_text(&error),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_join_that_may_be_in_the_group_is_not_undone() {
        let join = |should_retry| {
            let reason = String::new();
            MemberError::Manager(StartError::Join {
                reason,
                should_retry,
                is_unreachable: false,
            })
        };
        assert!(!join(false).should_retry_join());
        assert!(join(true).should_retry_join());
        let within = Duration::from_secs(60);
        let voter = MemberError::Manager(StartError::NotCaughtUp { within });
        assert!(voter.should_retry_join());
        assert!(!MemberError::NoRaftKeys.should_retry_join());
    }
}
