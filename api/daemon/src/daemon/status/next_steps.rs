//! Recovery advice for a node that fails to start.
//!
//! Leaving a swarm deletes the node's files. That is safe if other managers have the same cluster
//! state, but it destroys the swarm if they don't, so the advice depends on which case applies.

use waxseal_api::health::Situation;

use crate::{
    files::node_file::{NodeFile, Phase},
    storage::NodeStorage,
};

/// Whether this node has a copy of the cluster state, and whether it is the only one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum StateCopy {
    /// This node is not a manager, so it has no copy.
    #[default]
    None,
    /// Other managers also have a copy.
    OneOfSeveral { node_id: String },
    /// No other managers are known.
    Only,
}

impl StateCopy {
    /// Reads `node.pb`. If that fails, looks for a Raft log or a marker left by a manager.
    pub(crate) fn from_disk(storage: &NodeStorage) -> StateCopy {
        match NodeFile::read(&storage.node_file_path()) {
            Ok(Some(file)) => StateCopy::from_node_file(&file),
            Ok(None) | Err(_) => {
                let disk = &*storage.disk;
                let is_blank = waxseal_raft_store::is_blank(disk, &storage.raft_dir());
                let was_manager = storage.root.read_role_marker() == Some(true);
                // An unreadable or unmounted directory may still contain a copy.
                if is_blank.unwrap_or(false) && !was_manager {
                    StateCopy::None
                } else {
                    StateCopy::Only
                }
            }
        }
    }

    fn from_node_file(file: &NodeFile) -> StateCopy {
        let mut managers = file.managers.iter();
        let has_others = managers.any(|manager| manager.node_id != file.node_id);
        match (file.manager, file.phase()) {
            (false, _) | (_, Phase::Incomplete) => StateCopy::None,
            _ if has_others => StateCopy::OneOfSeveral {
                node_id: file.node_id.clone(),
            },
            _ => StateCopy::Only,
        }
    }

    /// Returns advice for a permanently lost file, to be appended to the error message.
    pub(crate) fn recovery_hint(&self) -> String {
        match self {
            StateCopy::None => {
                "if that isn't possible, run `docker swarm leave --force` on this node and join \
                 again"
                    .to_owned()
            }
            StateCopy::OneOfSeveral { node_id } => format!(
                "if that isn't possible, replace this manager: run `docker node demote {node_id}` \
                 and `docker node rm --force {node_id}` on another manager, then run `docker \
                 swarm leave --force` on this node and join again"
            ),
            StateCopy::Only => {
                "this may be the only copy of the swarm state, so keep every file in this \
                 directory; if the files can't be repaired, create a new swarm with a different \
                 --data-root"
                    .to_owned()
            }
        }
    }

    /// Returns `None` if the default advice applies.
    pub(crate) fn situation(&self) -> Option<Situation> {
        match self.clone() {
            StateCopy::None => None,
            StateCopy::OneOfSeveral { node_id } => Some(Situation::FailedManager { node_id }),
            StateCopy::Only => Some(Situation::FailedOnlyManager),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::node_file::ManagerAddress;

    fn file(manager: bool, phase: Phase, others: &[&str]) -> NodeFile {
        let known = |node_id: &&str| ManagerAddress {
            node_id: (*node_id).to_owned(),
            ..ManagerAddress::default()
        };
        NodeFile {
            manager,
            phase: phase.into(),
            managers: others.iter().map(known).collect(),
            ..NodeFile::joining("c", "own")
        }
    }

    #[test]
    fn the_only_copy_is_never_to_be_removed() {
        for alone in [&[][..], &["own"]] {
            for phase in [Phase::Member, Phase::ForcingNewCluster] {
                let only = StateCopy::from_node_file(&file(true, phase, alone));
                assert_eq!(only, StateCopy::Only, "{alone:?} {phase:?}");
            }
        }
        assert!(!StateCopy::Only.recovery_hint().contains("leave"));
        assert_eq!(
            StateCopy::Only.situation(),
            Some(Situation::FailedOnlyManager)
        );
    }

    #[test]
    fn one_of_several_is_replaced_and_a_worker_joins_again() {
        let several = StateCopy::from_node_file(&file(true, Phase::Member, &["own", "other"]));
        assert!(several.recovery_hint().contains("docker node demote own"));
        let node_id = "own".to_owned();
        assert_eq!(
            several.situation(),
            Some(Situation::FailedManager { node_id })
        );
        let worker = StateCopy::from_node_file(&file(false, Phase::Member, &["other"]));
        assert_eq!(worker, StateCopy::None);
        assert!(
            worker
                .recovery_hint()
                .contains("docker swarm leave --force")
        );
        // An incomplete join leaves no copy of the state.
        let joining = StateCopy::from_node_file(&file(true, Phase::Incomplete, &["other"]));
        assert_eq!(joining, StateCopy::None);
    }
}
