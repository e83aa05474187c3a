//! Leaving a cluster: `swarm leave`. A manager refuses that without force, and is demoted first.

use std::time::Duration;

use waxseal_api::ClusterError;
use waxseal_autolock::LocalNodeEvent;
use waxseal_cluster::{
    State,
    objects::{Actor, NodeRole, Reachability, UpdateNode, actor::Who, command::Op},
};
use waxseal_manager::{Leader, Manager};

use crate::{
    daemon::{
        Control, Daemon,
        join::give_up,
        status::{next_steps::StateCopy, view::View},
    },
    files::node_file::Phase,
};

/// Timeout for the others to demote a manager that leaves. With a leader it takes two entries of
/// the log, and a change of leader if it is the leader itself.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(5);
const DEMOTION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The Docker Engine's text for the last manager.
const LAST_MANAGER: &str = "You are attempting to leave the swarm on a node that is participating as a manager. Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message. ";
/// Beginning of the Docker Engine's texts for other managers.
const MANAGER: &str =
    "You are attempting to leave the swarm on a node that is participating as a manager. ";
/// End of the Docker Engine's texts if consensus would be lost.
const RESTORE: &str = "The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message.";
/// Middle of the Docker Engine's text if consensus may be lost.
const LOSE_CONSENSUS: &str = "Doing so may lose the consensus of your cluster. ";

/// The Docker Engine's text for leaving while locked.
const LEAVE_LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message.";

impl Daemon {
    /// Leaves the cluster and removes all its files.
    pub(crate) async fn leave_cluster(&self, force: bool) -> Result<(), ClusterError> {
        let mut control = self.control.lock().await;
        match &*control {
            Control::Inactive => return Err(ClusterError::NotInSwarm),
            Control::Locked { .. } if !force => {
                return Err(ClusterError::LeaveRefused(LEAVE_LOCKED.to_owned()));
            }
            Control::Member(member) if member.local_manager.is_manager() && !force => {
                return Err(refusal(member.local_manager.manager().as_deref()));
            }
            Control::Error if !force && self.view().state_copy != StateCopy::None => {
                let refused = refusal_in_error(&self.view().error);
                return Err(refused);
            }
            Control::Member(member) => {
                if let Some(manager) = member.local_manager.manager() {
                    demote_before_leaving(&manager, &member.node_file.node_id).await;
                }
            }
            _ => {}
        }
        // From here on its files may be missing.
        let noted = self.context.root.note_member(None);
        noted.map_err(|error| {
            ClusterError::Internal(format!("the data directory cannot be changed: {error}"))
        })?;
        let is_only_copy =
            matches!(*control, Control::Error) && self.view().state_copy == StateCopy::Only;
        if is_only_copy {
            return self.keep_files_and_leave(&mut control).await;
        }
        // If it is interrupted from here on, the next start completes the removal.
        let undone = self
            .context
            .change_node_file(|file| file.phase = Phase::Incomplete.into());
        if let Err(error) = undone {
            tracing::warn!(%error, "node.pb cannot be changed; the directory is removed anyway");
        }
        let left = std::mem::replace(&mut *control, Control::Inactive);
        // Readers hold the manager only for the length of a call.
        self.set_view(View::bare(self.after(LocalNodeEvent::Leave)));
        self.release_engine();
        match left {
            Control::Joining { cancel, task } => {
                give_up(cancel, task).await;
                self.remove_tasks().await;
            }
            Control::Member(member) => {
                member.stop(true).await;
            }
            Control::Inactive | Control::Locked { .. } | Control::Error => {
                self.remove_tasks().await;
            }
        }
        self.context.root.clear_swarm().map_err(|error| {
            ClusterError::Internal(format!("the cluster's files could not be removed: {error}"))
        })
    }

    /// Leaves a cluster that could not be started and whose state no other node has. The files are
    /// kept, as the fault may be repaired.
    async fn keep_files_and_leave(&self, control: &mut Control) -> Result<(), ClusterError> {
        let root = &self.context.root;
        let aside = root.set_swarm_aside(self.now()).map_err(|error| {
            ClusterError::Internal(format!(
                "{} holds the only known copy of the swarm and could not be renamed: {error}; \
                 move its content to another directory, then start the daemon again",
                root.swarm().display()
            ))
        })?;
        tracing::warn!(
            directory = %aside.display(),
            "the files of the swarm are kept, with its keys; remove them when they are not needed"
        );
        *control = Control::Inactive;
        self.set_view(View::bare(self.after(LocalNodeEvent::Leave)));
        self.release_engine();
        self.remove_tasks().await;
        Ok(())
    }

    /// Ends the tasks of a node that does not run.
    async fn remove_tasks(&self) {
        let executor = &self.context.executor;
        let tasks = match executor.adopt().await {
            Ok(tasks) => tasks,
            Err(error) => {
                return tracing::warn!(%error, "the tasks of this node cannot be listed and are not removed");
            }
        };
        for (id, found) in tasks {
            drop(found);
            if let Err(error) = executor.remove(&id).await {
                tracing::warn!(task = %id, %error, "a task of the cluster could not be removed");
            }
        }
    }
}

/// Managers by the reachability that the leader recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    reachable: usize,
    unreachable: usize,
}

/// Reason why a manager does not leave without force, with the texts of the Docker Engine.
fn refusal(manager: Option<&Manager>) -> ClusterError {
    let text = match manager {
        None => format!("{MANAGER}{LOSE_CONSENSUS}{RESTORE}"),
        Some(manager) => {
            let counts = match *manager.raft.leader().borrow() {
                Leader::None => None,
                Leader::Me { .. } | Leader::Other { .. } => Some(manager.read(counts)),
            };
            refusal_text(counts)
        }
    };
    ClusterError::LeaveRefused(text)
}

/// Reason why a manager that does not run does not leave without force.
fn refusal_in_error(cause: &str) -> ClusterError {
    ClusterError::LeaveRefused(format!(
        "{MANAGER}It does not run, and leaving would remove its copy of the swarm's state: {cause}"
    ))
}

fn counts(state: &State) -> Counts {
    let mut counts = Counts::default();
    for status in state
        .nodes()
        .filter_map(|node| node.manager_status.as_ref())
    {
        if status.leader || status.reachability() == Reachability::Reachable {
            counts.reachable += 1;
        } else {
            counts.unreachable += 1;
        }
    }
    counts
}

fn refusal_text(counts: Option<Counts>) -> String {
    let Some(Counts {
        reachable,
        unreachable,
    }) = counts
    else {
        return format!("{MANAGER}{RESTORE}");
    };
    let managers = reachable + unreachable;
    if reachable <= 1 && unreachable == 0 {
        return LAST_MANAGER.to_owned();
    }
    // As in the Docker Engine: two fewer than reachable, as one more may fail.
    if reachable.saturating_sub(1) <= managers / 2 {
        let left = reachable.saturating_sub(1);
        return format!(
            "{MANAGER}Removing this node leaves {left} managers out of {managers}. Without a Raft \
             quorum your swarm will be inaccessible. {RESTORE}"
        );
    }
    format!("{MANAGER}{RESTORE}")
}

/// Demotes this manager before it leaves, so that the others do not count on it. Without a leader,
/// or if they would lose their quorum, it leaves without that; then it stays in their table until
/// it is demoted and removed there.
async fn demote_before_leaving(manager: &Manager, node_id: &str) {
    let is_member = || {
        let members = manager.raft.members();
        members.len() > 1 && members.iter().any(|member| member.node_id == node_id)
    };
    let goes = async {
        let spec = manager.read(|state| {
            let node = state.node(node_id)?;
            Some((
                waxseal_cluster::version_of(node.meta.as_ref()),
                node.spec.clone()?,
            ))
        });
        let Some((expected_version, mut spec)) = spec else {
            return;
        };
        spec.set_desired_role(NodeRole::Worker);
        let op = Op::UpdateNode(UpdateNode {
            node_id: node_id.to_owned(),
            expected_version,
            spec: Some(spec),
            ..UpdateNode::default()
        });
        let actor = Actor {
            who: Some(Who::Component("leave".to_owned())),
        };
        if let Err(error) = manager.propose(actor, op).await {
            return tracing::warn!(%error, "the leader refused to demote this manager, which leaves without that");
        }
        while is_member() {
            tokio::time::sleep(DEMOTION_POLL_INTERVAL).await;
        }
    };
    if !is_member() || *manager.raft.leader().borrow() == Leader::None {
        return;
    }
    if manager.has_waiting_copy().await {
        // After a demotion the node would be a worker on a host that stays.
        return tracing::info!(
            "another host has a copy of this manager's disk and takes its place"
        );
    }
    if tokio::time::timeout(DEMOTION_TIMEOUT, goes).await.is_err() {
        tracing::warn!("this manager was not demoted in time and leaves without that");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(reachable: usize, unreachable: usize) -> String {
        refusal_text(Some(Counts {
            reachable,
            unreachable,
        }))
    }

    #[test]
    fn the_texts_are_the_engines() {
        assert_eq!(text(1, 0), LAST_MANAGER);
        let lost = "You are attempting to leave the swarm on a node that is participating as a manager. Removing this node leaves 1 managers out of 2. Without a Raft quorum your swarm will be inaccessible. The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message.";
        assert_eq!(text(2, 0), lost);
        let other = "You are attempting to leave the swarm on a node that is participating as a manager. The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message.";
        assert_eq!(refusal_text(None), other);
        assert_eq!(text(3, 0), other);
        assert_eq!(text(5, 0), other);
        assert_eq!(text(4, 1), other);
        assert!(text(2, 1).contains("leaves 1 managers out of 3"));
        assert!(text(3, 2).contains("leaves 2 managers out of 5"));
        let ClusterError::LeaveRefused(starting) = refusal(None) else {
            panic!("another refusal");
        };
        assert!(starting.contains("Doing so may lose the consensus"));
    }
}
