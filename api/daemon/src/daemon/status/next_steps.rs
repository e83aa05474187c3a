//! Next steps for an operator whose node does not run; they depend on whether other managers have
//! the cluster's state.
//!
//! Leaving a swarm removes the node's files. That is right if other managers have the same state,
//! and the end of the swarm if they do not.

use crate::{
    context::DaemonContext,
    files::node_file::{NodeFile, Phase},
};

/// The copy of the cluster's state on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum StateCopy {
    /// There is none, as this node is not a manager.
    #[default]
    None,
    /// Other managers have it, too.
    OneOfSeveral {
        /// This node.
        node_id: String,
    },
    /// No other manager is known here.
    Only,
}

impl StateCopy {
    /// Reads `node.pb`; without it, a Raft log or the mark of a former manager decides.
    pub(crate) fn on(context: &DaemonContext) -> StateCopy {
        match NodeFile::read(&context.node_file_path()) {
            Ok(Some(file)) => StateCopy::of(&file),
            Ok(None) | Err(_) => {
                let disk = &*context.config.disk;
                let is_blank = waxseal_raft_store::is_blank(disk, &context.raft_dir());
                let was_manager = context.root.was_member() == Some(true);
                // A directory that cannot be read or is not mounted may hold a copy.
                match is_blank.unwrap_or(false) && !was_manager {
                    true => StateCopy::None,
                    false => StateCopy::Only,
                }
            }
        }
    }

    fn of(file: &NodeFile) -> StateCopy {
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

    /// Advice for a file that is lost for good; it follows the cause in the same text.
    pub(crate) fn recovery_hint(&self) -> String {
        match self {
            StateCopy::None => "if that cannot be done, run `docker swarm leave --force` here and \
                                join again"
                .to_owned(),
            StateCopy::OneOfSeveral { node_id } => format!(
                "if that cannot be done, the other managers replace this one: run `docker node \
                 demote {node_id}` and `docker node rm --force {node_id}` on one of them, then \
                 `docker swarm leave --force` here, and join again"
            ),
            StateCopy::Only => "no other copy of the swarm's state is known here, so keep all \
                                files of this directory; if they cannot be repaired, create a \
                                new swarm with another --data-root"
                .to_owned(),
        }
    }

    /// Next steps for `waxseal status`, if they differ from those for any node.
    pub(crate) fn next_steps(&self) -> Vec<String> {
        let first = "solve the cause above and start the daemon again".to_owned();
        match self {
            StateCopy::None => Vec::new(),
            StateCopy::OneOfSeveral { node_id } => vec![
                first,
                format!(
                    "or have the other managers replace this one: waxseal node demote {node_id} \
                     and waxseal node rm --force {node_id} on one of them, then waxseal swarm \
                     leave --force here, and join again"
                ),
            ],
            StateCopy::Only => vec![
                first,
                "copy the data directory before you try anything else: it holds the only copy of \
                 the swarm that is known here"
                    .to_owned(),
            ],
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
                let only = StateCopy::of(&file(true, phase, alone));
                assert_eq!(only, StateCopy::Only, "{alone:?} {phase:?}");
            }
        }
        let said = [
            StateCopy::Only.next_steps(),
            vec![StateCopy::Only.recovery_hint()],
        ]
        .concat();
        assert!(!said.iter().any(|text| text.contains("leave")), "{said:?}");
    }

    #[test]
    fn one_of_several_is_replaced_and_a_worker_joins_again() {
        let several = StateCopy::of(&file(true, Phase::Member, &["own", "other"]));
        assert!(several.recovery_hint().contains("docker node demote own"));
        assert!(several.next_steps()[1].contains("waxseal node demote own"));
        let worker = StateCopy::of(&file(false, Phase::Member, &["other"]));
        assert_eq!(worker, StateCopy::None);
        assert!(
            worker
                .recovery_hint()
                .contains("docker swarm leave --force")
        );
        // A join that did not complete left no state.
        let joining = StateCopy::of(&file(true, Phase::Incomplete, &["other"]));
        assert_eq!(joining, StateCopy::None);
    }
}
