//! Replaces tasks whose programs keep using an old value although their files are up to date.
//!
//! A service update replaces such a task on the same node, because the task may have a local
//! volume. [`super::unread`] finds the tasks that don't read a secret or config, and nodes report
//! the tasks that don't read their identity.

use std::fmt;

use super::{
    ServiceView,
    delivery_state::{is_replaced, is_update_paused},
    evidence::Evidence,
};
use crate::{
    PayloadId, State, held_version, is_final,
    objects::{
        Service, Task, TaskState,
        restart_policy::Condition,
        tasks::{is_job, is_wanted},
        update_config::Order,
    },
    observed_state,
    plan::{
        outcome::{Outcome, outcome, run_time},
        scheduler::obstacle::fits_successor,
        task::exited_on_its_own,
    },
    shell_word,
    versions::{awaited_read, lacks_read, objects_of},
};

/// Why a running task can't be replaced to make its program read a new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartBlocker {
    /// A replacement would repeat the job's work.
    Job,
    /// The service has the `inplace` or `pin` policy.
    Policy,
    /// The task has the restart condition `none`.
    NeverRestarts,
    /// The service's update is paused.
    UpdatePaused,
    /// Another replica's new task has failed without showing whether the version works.
    OtherReplica,
    /// The task's node is paused, or no longer meets the task's requirements.
    Node,
    /// The update order is `start-first`, and the node can't run both tasks at the same time.
    Overlap,
}

impl fmt::Display for RestartBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RestartBlocker::Job => "it belongs to a job",
            RestartBlocker::Policy => "its service has the inplace or pin policy",
            RestartBlocker::NeverRestarts => "its restart condition is none",
            RestartBlocker::UpdatePaused => "its service's update is paused",
            RestartBlocker::OtherReplica => "another replica's replacement has failed",
            RestartBlocker::Node => "its node can't start a replacement",
            RestartBlocker::Overlap => {
                "its update order is start-first, and its node can't run a second task for it"
            }
        })
    }
}

impl RestartBlocker {
    /// Returns the command that an operator can run to replace the task anyway.
    pub fn command(self, service_name: &str) -> String {
        let order = match self {
            RestartBlocker::Overlap => "--update-order stop-first ",
            _ => "",
        };
        format!(
            "docker service update {order}--force {}",
            shell_word(service_name)
        )
    }
}

/// Returns the reason if a running task can't be replaced on its node.
pub fn restart_blocker(state: &State, task: &Task) -> Option<RestartBlocker> {
    ServiceView::from_task(state, task)?.restart_blocker(task)
}

/// Returns true if rollouts never replace a task or require it to read a value.
pub fn is_exempt(state: &State, task: &Task) -> bool {
    ServiceView::from_task(state, task).is_some_and(|view| view.forbids_replacement())
}

/// Returns the node that a slot's new task must run on, if a rollout replaced the slot's task or
/// made it fail. `old` is the new task's predecessor, and `last` is the slot's latest task.
pub(super) fn kept_node<'t>(view: &ServiceView<'_>, old: &'t Task, last: &Task) -> Option<&'t str> {
    let has_failed_in_rollout = || {
        let is_early = old.running_since.is_none() || run_time(old) < view.period(old, true, true);
        old.contents().keeps_node && is_early
            || (view.attempts(old)).any(|it| it.was_watched() && it.changed_at().is_some())
    };
    // If a task must be replaced to get its files, but its node can't start tasks, the replacement
    // can run on another node.
    let is_node_broken = outcome(last) == Outcome::Lost;
    let stays = if is_final(old) {
        exited_on_its_own(old) && has_failed_in_rollout()
    } else {
        view.needs_restart(old) || is_replaced(view.state, view.service, old) && !is_node_broken
    };
    let overlaps = !is_final(old) && starts_first(view.service);
    (stays && view.has_current_spec(old) && fits_successor(view.state, old, overlaps))
        .then_some(&old.node_id)
}

/// Returns true if a task's status shows a reason to restart it. Most tasks have none.
pub(super) fn may_need_restart(task: &Task) -> bool {
    task.status().stale_identity_expiry.is_some()
        || (task.contents().awaited_reads.iter()).any(|read| read.is_overdue)
}

fn starts_first(service: &Service) -> bool {
    let update = service.spec().update.as_ref();
    update.is_some_and(|config| config.order() == Order::StartFirst)
}

impl ServiceView<'_> {
    /// Returns true if the leader has stopped waiting for a task to read the service's version.
    pub(super) fn is_overdue(&self, task: &Task, object: PayloadId<'_>) -> bool {
        self.awaits_read(task, object)
            && awaited_read(task, object.id).is_some_and(|read| read.is_overdue)
    }

    /// Returns true if a task must read the service's version, which is already in its file.
    pub(super) fn awaits_read(&self, task: &Task, object: PayloadId<'_>) -> bool {
        lacks_read(task, object.id)
            && !self.forbids_replacement()
            && held_version(task, object.id) == self.choice(object).new
    }

    /// Returns true if a running program uses an outdated secret, config, or identity.
    fn needs_restart(&self, task: &Task) -> bool {
        observed_state(task) == TaskState::Running
            && (task.status().stale_identity_expiry.is_some()
                || objects_of(task).any(|object| self.is_overdue(task, object)))
    }

    /// Returns true if a task is replaced so that its program reads its files again.
    pub(super) fn is_restarted(&self, task: &Task) -> bool {
        // A replacement would lose data that only the task has.
        self.needs_restart(task)
            && self.restart_blocker(task).is_none()
            && self.state.versions().overwrite_blockers(task).is_empty()
    }

    pub(super) fn restart_blocker(&self, task: &Task) -> Option<RestartBlocker> {
        let restart = task.spec().restart.as_ref();
        let fits = |overlaps| fits_successor(self.state, task, overlaps);
        let blocker = if is_job(self.service) {
            RestartBlocker::Job
        } else if self.forbids_replacement() {
            RestartBlocker::Policy
        } else if restart.is_some_and(|policy| policy.condition() == Condition::None) {
            RestartBlocker::NeverRestarts
        } else if is_update_paused(self.state, self.service) {
            RestartBlocker::UpdatePaused
        } else if self.needs_restart(task) && self.lost_replicas(task).next().is_some() {
            RestartBlocker::OtherReplica
        } else if fits(starts_first(self.service)) || self.is_being_replaced(task) {
            return None;
        } else if fits(false) {
            RestartBlocker::Overlap
        } else {
            RestartBlocker::Node
        };
        Some(blocker)
    }

    /// Returns the new trial tasks in other slots that failed to run. This task's replacement might
    /// fail too.
    pub(super) fn lost_replicas(&self, task: &Task) -> impl Iterator<Item = &Task> {
        let on_trial = objects_of(task).filter(|object| self.version_on_trial(*object).is_some());
        let attempts = on_trial.flat_map(|object| self.current_attempts(object));
        let lost = attempts.filter(|attempt| {
            let other = attempt.task;
            (other.slot != task.slot || task.slot == 0 && other.node_id != task.node_id)
                && attempt.changed_at().is_none()
                && attempt.evidence() == Evidence::Deferred
        });
        lost.map(|attempt| attempt.task)
    }

    /// Returns true if a task has an outdated spec, or its successor already exists.
    fn is_being_replaced(&self, task: &Task) -> bool {
        let is_successor = |other: &Task| {
            (&other.service_id, other.slot) == (&task.service_id, task.slot)
                && other.id != task.id
                && is_wanted(other)
                && !is_final(other)
        };
        !self.has_current_spec(task)
            || (self.state.tasks_of_node(&task.node_id)).any(|other| is_successor(other))
    }
}
