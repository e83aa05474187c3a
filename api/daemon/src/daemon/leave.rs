//! Leaving a cluster: `swarm leave`. A manager requires `--force` and is demoted first.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use waxseal_agent::forget_held_values;
use waxseal_api::{ClusterError, LeaveMode};
use waxseal_autolock::{LocalNodeEvent, LocalNodeState};
use waxseal_cluster::{
    State,
    backup::{leave_refusal, protection},
    objects::{Actor, NodeRole, Reachability, UpdateNode, actor::Who, command::Op},
    plan::is_being_demoted,
    problem::StateCopy,
    trust::unlock_key,
};
use waxseal_manager::{Leader, Manager, ProposeError};

use crate::{
    daemon::{Control, Daemon, join::cancel_join, status::view::View},
    files::node_file::Phase,
    member::Member,
};

/// Timeout for demoting a leaving manager. With a leader, this takes two log entries, plus a leader
/// change if this manager is the leader.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(5);
const DEMOTION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Docker Engine's message for the last manager.
const LAST_MANAGER: &str = "You are attempting to leave the swarm on a node that is participating as a manager. Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message. ";
/// Start of Docker Engine's messages for any other manager.
const MANAGER: &str =
    "You are attempting to leave the swarm on a node that is participating as a manager. ";
/// End of Docker Engine's messages when consensus would be lost.
const RESTORE: &str = "The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message.";
/// Middle of Docker Engine's message when consensus may be lost.
const LOSE_CONSENSUS: &str = "Doing so may lose the consensus of your cluster. ";

/// Docker Engine's message for leaving while locked.
const LEAVE_LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message.";

/// Replaces Docker Engine's advice to force a new cluster, which would split a working cluster.
const REJECTED: &str = "the other managers reject this manager; add `--force` to leave, which erases \
    its copy of the cluster state";

/// How long a warning about the quorum lets the operator leave anyway.
const REPEAT_WINDOW: Duration = Duration::from_secs(60);
const MAY_BE_VOTER: &str = "this node did not leave, because it may already count toward the \
     quorum and the other managers have not confirmed its removal; restore the connection to them \
     and check `waxseal status`, or repeat this command within a minute to leave anyway, which can \
     cost the swarm its quorum";

const HANDING_OVER: &str = "this node did not leave, because the other managers are still copying \
    its data; wait until `waxseal status` shows that it is a worker, or repeat this command within \
    a minute to leave anyway, which can lose audit records and cost the swarm its quorum";

const KEEPS_VALUES: &str = "this node did not leave, because it may have the only copy of secrets \
    or configs that the managers lost in a recovery; run `waxseal node returns` on a manager to see \
    how to save them, or add `--force` to discard them";

impl Daemon {
    /// Leaves the cluster and removes all its files.
    pub(crate) async fn leave_cluster(&self, mode: LeaveMode) -> Result<(), ClusterError> {
        let force = mode != LeaveMode::Plain;
        if !force {
            self.wait_for_role_change().await;
        }
        let mut rejected_at = self.context.raft_join.leaving.lock().await;
        let is_repeated = force
            && rejected_at
                .take()
                .is_some_and(|at| at.elapsed() < REPEAT_WINDOW);
        let is_withdrawn = force && self.withdraw_vote(is_repeated, &mut rejected_at).await?;
        let mut control = self.control.lock().await;
        let mut is_joining = false;
        self.check_state_for_leave(&control, force)?;
        if let Control::Member(member) = &*control
            && !is_withdrawn
        {
            let file = self.context.storage.node_file();
            is_joining = file.is_ok_and(|file| file.phase() == Phase::JoiningRaft);
            if let Some(manager) = member.node_runtime.manager() {
                demote_before_leaving(&manager, &member.node_file.node_id).await;
                // Check this afterward, because the other managers may be leaving too.
                if mode != LeaveMode::DiscardUnsaved {
                    check_unsaved_values(&manager).await?;
                }
                if !is_repeated && is_handing_over(&manager) {
                    *rejected_at = Some(Instant::now());
                    return Err(ClusterError::LeaveRefused(HANDING_OVER.to_owned()));
                }
            }
        }
        // Remove the membership marker, so that the next start doesn't report the files as lost.
        let noted = self.context.storage.root.record_role(None);
        noted.map_err(|error| {
            ClusterError::Internal(format!("cannot write to the data directory: {error}"))
        })?;
        let is_only_copy =
            matches!(*control, Control::Error) && *self.view().state_copy() == StateCopy::Only;
        if is_only_copy {
            return self.keep_files_and_leave(&mut control).await;
        }
        self.mark_files_for_removal();
        let left = std::mem::replace(&mut *control, Control::Inactive);
        // Requests hold the manager only during a call, so clearing the view releases it soon.
        self.set_view(View::bare(self.after(LocalNodeEvent::Leave)));
        self.release_engine();
        match left {
            Control::Joining { cancel, task } => {
                cancel_join(cancel, task).await;
                self.remove_tasks().await;
            }
            Control::Member(member) => {
                if is_joining {
                    undo_join(&member).await;
                }
                member.stop(true).await;
            }
            Control::Inactive | Control::Locked { .. } | Control::Error => {
                self.remove_tasks().await;
            }
        }
        // A join or a role change may have rewritten `node.pb` before it stopped.
        if self.context.storage.has_complete_files() {
            self.mark_files_for_removal();
        }
        self.context.storage.root.clear_swarm().map_err(|error| {
            ClusterError::Internal(format!("failed to remove the cluster's files: {error}"))
        })
    }

    /// Runs the checks of [`Daemon::leave_cluster`] that don't depend on this node's demotion.
    pub(crate) async fn check_leave(&self, mode: LeaveMode) -> Result<(), ClusterError> {
        let force = mode != LeaveMode::Plain;
        if !force {
            self.wait_for_role_change().await;
        }
        self.check_state_for_leave(&*self.control.lock().await, force)?;
        match self.view().manager() {
            Some(manager) if mode != LeaveMode::DiscardUnsaved => {
                check_unsaved_values(&manager).await
            }
            _ => Ok(()),
        }
    }

    fn check_state_for_leave(&self, control: &Control, force: bool) -> Result<(), ClusterError> {
        let refused = |text: &str| Err(ClusterError::LeaveRefused(text.to_owned()));
        match control {
            Control::Inactive => Err(ClusterError::NotInSwarm),
            _ if self.is_moving() => refused(&self.view().error),
            _ if force => Ok(()),
            Control::Locked { .. } => refused(LEAVE_LOCKED),
            Control::Member(member) if member.node_runtime.is_manager() => {
                if self.local_node().is_rejected() {
                    return refused(REJECTED);
                }
                Err(manager_leave_error(
                    member.node_runtime.manager().as_deref(),
                ))
            }
            Control::Member(member) if member.agent.may_have_only_copy() => refused(KEEPS_VALUES),
            Control::Error if *self.view().state_copy() != StateCopy::None => {
                Err(failed_manager_leave_error(&self.view().error))
            }
            _ => Ok(()),
        }
    }

    /// If the daemon is interrupted after this, the next start completes the removal.
    fn mark_files_for_removal(&self) {
        let storage = &self.context.storage;
        let marked = storage.change_node_file(|file| file.phase = Phase::Incomplete.into());
        if let Err(error) = marked {
            tracing::warn!(%error, "failed to update node.pb; removing the directory anyway");
        }
    }

    /// Returns true if this node's join is unfinished, but the quorum may already depend on it.
    pub(super) fn is_joining_voter(&self, view: &View) -> bool {
        // A new manager's state is pending until its first session.
        let is_pending = view.state == LocalNodeState::Pending && !view.remotes.is_empty();
        let has_joined = || {
            let file = self.context.storage.node_file();
            file.is_ok_and(|file| file.manager && file.phase() == Phase::Member)
        };
        !view.is_moving && (self.context.has_vote_request() || (is_pending && has_joined()))
    }

    /// Takes a joining manager out of the quorum. The join keeps running, because that change may
    /// need its vote. Returns true if the managers removed this node.
    async fn withdraw_vote(
        &self,
        is_repeated: bool,
        rejected_at: &mut Option<Instant>,
    ) -> Result<bool, ClusterError> {
        let view = self.view();
        if !self.is_joining_voter(&view) {
            return Ok(false);
        }
        let tls = view.node_runtime.as_ref().map(|it| it.tls.clone());
        let tls = tls.or_else(|| self.context.raft_join.tls.lock().upgrade());
        if let Some(tls) = tls
            && self.context.withdraw_join(&tls).await
        {
            return Ok(true);
        }
        if is_repeated {
            tracing::warn!("leaving even though this node may count toward the quorum");
            return Ok(false);
        }
        *rejected_at = Some(Instant::now());
        Err(ClusterError::LeaveRefused(MAY_BE_VOTER.to_owned()))
    }

    /// Waits for a demoted node to install its worker certificate, so that it can leave.
    async fn wait_for_role_change(&self) {
        let waiting = async {
            while self.view().is_manager() && self.view().manager().is_none_or(|it| is_demoted(&it))
            {
                tokio::time::sleep(DEMOTION_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(DEMOTION_TIMEOUT, waiting).await;
    }

    /// Leaves a cluster that failed to start and whose state exists only on this node. The files
    /// are kept because the problem may be repairable.
    async fn keep_files_and_leave(&self, control: &mut Control) -> Result<(), ClusterError> {
        let root = &self.context.storage.root;
        let aside = root.set_swarm_aside(self.now()).map_err(|error| {
            ClusterError::Internal(format!(
                "{} holds the only known copy of the swarm's state and could not be renamed: \
                 {error}; move its contents to another directory, then restart the daemon",
                root.swarm().display()
            ))
        })?;
        tracing::warn!(
            directory = %aside.display(),
            "kept the swarm's files, including its keys; remove them when you no longer need them"
        );
        *control = Control::Inactive;
        self.set_view(View::bare(self.after(LocalNodeEvent::Leave)));
        self.release_engine();
        self.remove_tasks().await;
        Ok(())
    }

    /// Stops and removes the tasks of a node that isn't running. Each task gets its grace period.
    pub(super) async fn remove_tasks(&self) {
        let tasks = self.adopt_tasks().await.unwrap_or_default();
        join_all(tasks.iter().map(|(id, found)| found.stop(id))).await;
        self.context.identities.clear();
        forget_held_values(&self.context.identities);
        for id in tasks.into_keys() {
            if let Err(error) = self.context.executor.remove(&id).await {
                tracing::warn!(task = %id, %error, "failed to remove a task");
            }
        }
    }
}

/// Manager counts by reachability, as recorded by the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ReachabilityCounts {
    reachable: usize,
    unreachable: usize,
}

/// Fails if this is the last manager, and it has generated values that no backup file contains.
/// Without a quorum, the operator can't create a backup, so the manager may leave.
async fn check_unsaved_values(manager: &Manager) -> Result<(), ClusterError> {
    let members = manager.raft.members();
    let is_last = |state: &State| {
        let is_leaving = |id: &str| state.node(id).is_some_and(|node| is_being_demoted(node));
        let voters = members
            .iter()
            .filter(|it| it.voter && !is_leaving(&it.node_id));
        voters.map(|it| it.node_id.as_str()).eq([manager.node_id()])
    };
    if !manager.read(is_last) {
        return Ok(());
    }
    // A manager that has just started may still be replaying its log.
    let is_current = tokio::time::timeout(DEMOTION_TIMEOUT, manager.linearize())
        .await
        .is_ok_and(|it| it.is_ok());
    if !is_current && members.iter().filter(|it| it.voter).count() > 1 {
        return Ok(());
    }
    let refusal = manager.read(|state| {
        let has_autolock = state.cluster().is_some_and(|it| unlock_key::is_on(it));
        leave_refusal(&protection(state).not_in_a_file, has_autolock)
    });
    refusal.map_or(Ok(()), |text| Err(ClusterError::LeaveRefused(text)))
}

/// Returns true if this manager's demotion is waiting even though all managers are online.
fn is_handing_over(manager: &Manager) -> bool {
    let has_leader = *manager.raft.leader().borrow() != Leader::None;
    has_leader
        && is_demoted(manager)
        && !manager.raft.is_leaving()
        && manager.read(counts).unreachable == 0
}

fn is_demoted(manager: &Manager) -> bool {
    let is_requested = |state: &State| {
        state
            .node(manager.node_id())
            .is_some_and(|node| is_being_demoted(node))
    };
    manager.raft.is_leaving() || manager.read(is_requested)
}

/// Returns the error for a manager that tries to leave without `--force`.
fn manager_leave_error(manager: Option<&Manager>) -> ClusterError {
    let text = match manager {
        None => format!("{MANAGER}{LOSE_CONSENSUS}{RESTORE}"),
        Some(manager) if is_demoted(manager) => format!(
            "this node can't leave yet: {}",
            waxseal_api::health::with_fix(&manager.describe_demotion(manager.node_id()))
        ),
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

/// Returns the error for a failed manager that tries to leave without `--force`.
fn failed_manager_leave_error(cause: &str) -> ClusterError {
    ClusterError::LeaveRefused(format!(
        "{MANAGER}The manager is not running, and leaving would remove its copy of the swarm's \
         state: {cause}"
    ))
}

fn counts(state: &State) -> ReachabilityCounts {
    let mut counts = ReachabilityCounts::default();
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

fn refusal_text(counts: Option<ReachabilityCounts>) -> String {
    let Some(ReachabilityCounts {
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
    // As in Docker Engine, check whether the remaining reachable managers still form a majority.
    if reachable.saturating_sub(1) <= managers / 2 {
        let left = reachable.saturating_sub(1);
        return format!(
            "{MANAGER}Removing this node leaves {left} managers out of {managers}. Without a Raft \
             quorum your swarm will be inaccessible. {RESTORE}"
        );
    }
    format!("{MANAGER}{RESTORE}")
}

/// Has the managers remove the record and the learner of a node whose join was canceled.
pub(super) async fn undo_join(member: &Member) {
    member.stop_background_work().await;
    let local = &member.node_runtime;
    if !local.context.withdraw_join(&local.tls).await {
        tracing::warn!(
            node = %member.node_file.node_id,
            "the managers may still list this node; if so, demote it and remove it"
        );
    }
}

/// Demotes this manager before it leaves, so that it no longer counts toward the quorum. If the
/// cluster has no leader, or the other managers would lose their quorum, the demotion is skipped.
/// This manager then stays in their member list until an operator demotes and removes it.
async fn demote_before_leaving(manager: &Manager, node_id: &str) {
    let is_member = || {
        let members = manager.raft.members();
        members.len() > 1 && members.iter().any(|member| member.node_id == node_id)
    };
    let goes = async {
        if let Err(error) = request_demotion(manager, node_id).await {
            return tracing::warn!(%error, "the leader rejected this manager's demotion; leaving without it");
        }
        while is_member() {
            tokio::time::sleep(DEMOTION_POLL_INTERVAL).await;
        }
    };
    if !is_member() || *manager.raft.leader().borrow() == Leader::None {
        return;
    }
    if manager.has_waiting_copy().await {
        // Another host has a copy of this manager's disk. Demotion would make that host a worker
        // too.
        return tracing::info!(
            "another host has a copy of this manager's disk and will take its place"
        );
    }
    if tokio::time::timeout(DEMOTION_TIMEOUT, goes).await.is_err() {
        tracing::warn!("timed out waiting for this manager to be demoted");
    }
}

/// Sets the node's desired role to worker. Retries if the node's record changed in the meantime,
/// which is likely just after a join.
async fn request_demotion(manager: &Manager, node_id: &str) -> Result<(), ProposeError> {
    let record = || {
        manager.read(|state| {
            let node = state.node(node_id)?;
            Some((
                waxseal_cluster::version_of(node.meta.as_ref()),
                node.spec.clone()?,
            ))
        })
    };
    while let Some((expected_version, mut spec)) = record() {
        spec.set_desired_role(NodeRole::Worker);
        let op = Op::UpdateNode(UpdateNode {
            node_id: node_id.to_owned(),
            expected_version,
            spec: Some(spec),
            ..UpdateNode::default()
        });
        let actor = Actor {
            who: Some(Who::Component("leave".to_owned())),
            client: None,
        };
        let Err(error) = manager.propose(actor, op).await else {
            break;
        };
        tokio::time::sleep(DEMOTION_POLL_INTERVAL).await;
        if record().is_some_and(|(version, _)| version == expected_version) {
            return Err(error);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(reachable: usize, unreachable: usize) -> String {
        refusal_text(Some(ReachabilityCounts {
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
        let ClusterError::LeaveRefused(starting) = manager_leave_error(None) else {
            panic!("another refusal");
        };
        assert!(starting.contains("Doing so may lose the consensus"));
    }
}
