//! Reasons why a node that is a member of a cluster does not run.

use std::{io, path::PathBuf};

use waxseal_api::ClusterError;
use waxseal_autolock::OpenError;
use waxseal_ca::TrustError;
use waxseal_cluster::chain_text;
use waxseal_manager::StartError;
use waxseal_raft_store::StoreError;

use crate::{
    address::AddressError,
    files::{keys::KeysError, node_file::NodeFileError},
    unlock::cluster_key::FetchKeyError,
};

/// Reasons why a member could not start, or its role not change.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum MemberError {
    /// Keys or certificates cannot be used.
    #[error(transparent)]
    Keys(#[from] KeysError),
    /// The manager did not start.
    #[error(transparent)]
    Manager(#[from] StartError),
    /// `node.pb` cannot be used.
    #[error(transparent)]
    NodeFile(#[from] NodeFileError),
    /// No manager returned the unlock key.
    #[error(transparent)]
    UnlockKey(#[from] FetchKeyError),
    /// A new manager has no address to listen on or to advertise.
    #[error(transparent)]
    NoAddress(#[from] AddressError),
    /// The log of an earlier membership cannot be removed.
    #[error("{} cannot be removed", path.display())]
    FormerLog {
        /// Its directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// An address in `node.pb` is malformed.
    #[error("{text} in node.pb is no address; restore that file from a backup")]
    Address {
        /// The malformed address.
        text: String,
    },
    /// A manager's log is missing.
    #[error(
        "{} has no Raft log, and this node is a member of the swarm's managers: is its disk \
         mounted? Put the directory back as it was, then start the daemon again",
        path.display()
    )]
    LogMissing {
        /// Its directory.
        path: PathBuf,
    },
    /// `node.pb` is lost, and the log, if any, does not name this node as a member.
    #[error(
        "node.pb is missing, and no Raft log here names this node as a manager; restore it from a backup"
    )]
    NotInLog,
    /// The agent did not start.
    #[error("the agent could not start")]
    Agent(#[source] waxseal_agent::StartError),
    /// A manager's key file has no keys for its log.
    #[error("the key file holds no keys for the Raft log of this manager")]
    NoRaftKeys,
}

impl MemberError {
    /// Returns true if the swarm may count on the log of a manager that asked to join the Raft
    /// group; then none of its files may be removed.
    pub(crate) fn may_be_in_group(&self) -> bool {
        match self {
            MemberError::Manager(StartError::Join { may_count, .. }) => *may_count,
            MemberError::Manager(StartError::NotCaughtUp { .. }) => true,
            // It joined the group, and that could not be recorded.
            MemberError::NodeFile(_) => true,
            _ => false,
        }
    }

    /// Returns true if something is lost for good unless there is a backup.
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
                source.kind() == io::ErrorKind::StorageFull
            }
            MemberError::Manager(StartError::Store(error)) => error.is_full(),
            _ => false,
        }
    }

    /// Returns true if the unlock key would help.
    pub(crate) fn needs_key(&self) -> bool {
        matches!(
            self,
            MemberError::Keys(KeysError::Open {
                source: OpenError::Locked(_) | OpenError::WrongKey(_),
                ..
            })
        )
    }

    /// Returns true if the root certificate is intact and only the host's clock is outside its
    /// validity.
    pub(crate) fn is_clock_error(&self) -> bool {
        matches!(self, MemberError::Keys(error @ KeysError::Root { .. }) if !error.is_lost_public_file())
    }

    /// Returns true if the root certificate has expired by the host's clock.
    pub(crate) fn is_expired(&self) -> bool {
        matches!(
            self,
            MemberError::Keys(KeysError::Root {
                source: TrustError::Expired { .. },
                ..
            })
        )
    }
}

pub(crate) type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Reports an unexpected error, with its causes, to the API's caller.
pub(crate) fn internal(error: impl Into<AnyError>) -> ClusterError {
    ClusterError::Internal(chain_text(&*error.into()))
}

/// The API's error for an init or join whose member did not start.
impl From<MemberError> for ClusterError {
    fn from(error: MemberError) -> ClusterError {
        ClusterError::Internal(match &error {
            // A Docker Engine's text.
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
        let join = |may_count| {
            let reason = String::new();
            MemberError::Manager(StartError::Join { reason, may_count })
        };
        assert!(!join(false).may_be_in_group());
        assert!(join(true).may_be_in_group());
        let within = Duration::from_secs(60);
        let voter = MemberError::Manager(StartError::NotCaughtUp { within });
        assert!(voter.may_be_in_group());
        assert!(!MemberError::NoRaftKeys.may_be_in_group());
    }
}
