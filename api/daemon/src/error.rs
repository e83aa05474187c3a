//! Errors that keep a cluster member from running.

use std::{io, path::PathBuf};

use waxseal_api::ClusterError;
use waxseal_autolock::OpenError;
use waxseal_cluster::chain_text;
use waxseal_manager::StartError;
use waxseal_raft_store::StoreError;

use crate::{
    address::AddressError,
    files::{keys::KeysError, node_file::NodeFileError},
    unlock::cluster_key::FetchKeyError,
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
    #[error("the interface that it should use has no address; see `waxseal node address`")]
    NoAddress,
    /// The log from an earlier membership can't be removed.
    #[error("cannot remove {}", path.display())]
    FormerLog { path: PathBuf, source: io::Error },
    #[error(
        "{} does not contain a Raft log, but this node is a swarm manager. Make sure that the \
         disk is mounted, or restore the directory, then restart the daemon",
        path.display()
    )]
    LogMissing { path: PathBuf },
    #[error(
        "node.pb is missing, and no local Raft log lists this node as a manager; restore the file \
         from a backup"
    )]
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
            MemberError::Manager(StartError::NotCaughtUp { .. }) => true,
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

    /// Returns true if data is permanently lost unless there is a backup.
    pub(crate) fn is_loss(&self) -> bool {
        match self {
            MemberError::NodeFile(error) => matches!(error, NodeFileError::Damaged { .. }),
            MemberError::Keys(error) => error.is_loss(),
            MemberError::Manager(StartError::Store(error)) => matches!(
                error,
                StoreError::Corrupt { .. }
                    | StoreError::Foreign { .. }
                    | StoreError::UnknownKey { .. }
            ),
            MemberError::LogMissing { .. } | MemberError::NotInLog => true,
            _ => false,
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

    /// Returns true if the root certificate is intact but not valid according to the host's clock.
    pub(crate) fn is_clock_error(&self) -> bool {
        matches!(self, MemberError::Keys(error @ KeysError::Root { .. }) if !error.is_lost_public_file())
    }
}

pub(crate) type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Reports an unexpected error, with its causes, to the API's caller.
pub(crate) fn internal(error: impl Into<AnyError>) -> ClusterError {
    ClusterError::Internal(chain_text(&*error.into()))
}

impl From<MemberError> for ClusterError {
    fn from(error: MemberError) -> ClusterError {
        ClusterError::Internal(match &error {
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
