//! Determines whether a node that fails to start has a copy of the cluster state.
//!
//! Leaving a swarm deletes the node's files. That is safe if other managers have the same cluster
//! state, but it destroys the swarm if they don't.

use waxseal_cluster::problem::StateCopy;

use crate::{
    files::node_file::{NodeFile, Phase},
    storage::NodeStorage,
};

/// Reads `node.pb`. If that fails, looks for a Raft log or a marker left by a manager.
pub(crate) fn from_disk(storage: &NodeStorage) -> StateCopy {
    match NodeFile::read(&storage.node_file_path()) {
        Ok(Some(file)) => from_node_file(&file),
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
    fn a_manager_without_peers_has_the_only_copy() {
        for alone in [&[][..], &["own"]] {
            for phase in [Phase::Member, Phase::ForcingNewCluster] {
                let only = from_node_file(&file(true, phase, alone));
                assert_eq!(only, StateCopy::Only, "{alone:?} {phase:?}");
            }
        }
    }

    #[test]
    fn other_nodes_can_be_replaced() {
        let copy = |manager, phase| from_node_file(&file(manager, phase, &["own", "other"]));
        let node_id = "own".to_owned();
        assert_eq!(
            copy(true, Phase::Member),
            StateCopy::OneOfSeveral { node_id }
        );
        assert_eq!(copy(false, Phase::Member), StateCopy::None);
        // An incomplete join leaves no copy of the state.
        assert_eq!(copy(true, Phase::Incomplete), StateCopy::None);
    }
}
