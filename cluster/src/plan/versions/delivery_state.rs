//! Decides whether and how a task gets the current versions. Plans and status output share this
//! logic.

use waxseal_secrets::{Mode, OnFailure};

use super::{
    RestartBlocker, ServiceView, objects_of_service, restart::may_need_restart, resumes_update,
};
use crate::{
    PayloadId, State, held_version,
    objects::{
        Availability, NodeState, Service, Task, TaskState, VersionHistory,
        nodes::{has_availability, node_state},
        tasks::{is_job, is_wanted},
        update_status,
    },
    observed_state,
    versions::{
        OverwriteBlocker, can_change, has_unverified_files, is_confirmed, lacks_read, objects_of,
        order_number, order_problem,
    },
    wanted_version,
};

/// Whether a task has the current version of a secret or config, and if not, what happens next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryState {
    /// The task holds the current version.
    Current,
    /// The task is starting with the current version.
    Starting,
    /// The task holds the current version, and is replaced unless it reads that version soon.
    Unread,
    /// The task holds the current version, but hasn't read it and can't be replaced.
    Ignored(RestartBlocker),
    /// The task keeps the version that its service was deployed with, because a later deploy didn't
    /// update the service, or the service was rolled back.
    Undeployed,
    /// The task's files will change in place.
    InPlace,
    /// The task will be replaced.
    Replaced,
    /// The task waits until another task has succeeded with a new version.
    Waiting,
    /// The task is being stopped.
    Stopping,
    /// The task will get the version when its node reconnects.
    Offline,
    /// The task's files haven't been verified since the cluster was restored from a backup.
    Unchecked,
    /// The task has newer data than the managers and keeps it until an operator intervenes.
    Newer,
    /// The service pins each task to the versions that it started with.
    Pinned,
    /// The task's files can't change in place, and its service doesn't allow replacing it.
    Unable,
    /// Another task failed with a version that this task hasn't received yet.
    Paused,
    /// The task must be replaced, but the service's update is paused.
    UpdatePaused,
    /// The task of a global service must be replaced, but its node is paused.
    NodePaused,
}

impl DeliveryState {
    /// Returns true if the task will get the version, or stop, without operator action.
    pub fn is_pending(self) -> bool {
        use DeliveryState::{
            InPlace, Offline, Replaced, Starting, Stopping, Unchecked, Unread, Waiting,
        };
        matches!(
            self,
            Starting | Unread | InPlace | Replaced | Stopping | Offline | Unchecked | Waiting
        )
    }
}

/// Returns the delivery state for one secret or config of a task that hasn't terminated.
pub fn delivery_state(state: &State, task: &Task, object: PayloadId<'_>) -> DeliveryState {
    let blockers = state.versions().overwrite_blockers(task);
    let current = state.versions().target(task, object);
    let may_change = wanted_version(task, object.id) != current
        || state.versions().is_unchecked(task)
        || has_unverified_files(task)
        || state.versions().order_for_node(task).0 != 0
            && !is_confirmed(task)
            && order_problem(task).is_none()
            && can_change(state, task);
    let is_blocked = blockers.iter().any(|(blocked, _)| blocked.id == object.id);
    let view = ServiceView::from_task(state, task).filter(|_| is_wanted(task));
    if held_version(task, object.id) == current && !may_change && !is_blocked {
        let has_files = observed_state(task) == TaskState::Running
            || order_number(task) != 0 && is_confirmed(task);
        return match view {
            _ if !has_files => DeliveryState::Starting,
            Some(view) => view.state_with_version(task, object),
            None if lacks_read(task, object.id) => DeliveryState::Stopping,
            None => DeliveryState::Current,
        };
    }
    let Some(view) = view else {
        return DeliveryState::Stopping;
    };
    let service = view.service;
    match view.method(task) {
        DeliveryState::Replaced if is_update_paused(state, service) => DeliveryState::UpdatePaused,
        DeliveryState::Replaced if is_node_paused(state, task) => DeliveryState::NodePaused,
        DeliveryState::InPlace if !task.node_id.is_empty() && !is_reachable(state, task) => {
            DeliveryState::Offline
        }
        DeliveryState::InPlace | DeliveryState::Replaced if view.lacks_trial_version(task) => {
            DeliveryState::Waiting
        }
        method => method,
    }
}

/// Returns true if an update must replace the task because of its secrets, configs, or identity.
pub fn is_replaced(state: &State, service: &Service, task: &Task) -> bool {
    let view = || ServiceView::new(state, service);
    !state.versions().holds_current_versions(task) && view().method(task) == DeliveryState::Replaced
        || may_need_restart(task) && view().is_restarted(task)
}

pub(super) fn is_reachable(state: &State, task: &Task) -> bool {
    let node = state.node(&task.node_id);
    node.is_some_and(|node| node_state(node) == NodeState::Ready)
}

/// An update skips a global service's tasks on paused nodes.
pub(super) fn is_node_paused(state: &State, task: &Task) -> bool {
    let node = state.node(&task.node_id).filter(|_| task.slot == 0);
    node.is_some_and(|node| has_availability(node, Availability::Pause))
}

/// Returns true if the service's update is paused, and a newer version doesn't resume it.
pub(super) fn is_update_paused(state: &State, service: &Service) -> bool {
    use update_status::State::{Paused, RollbackPaused};
    let status = service.update_status.as_ref();
    let view = ServiceView::new(state, service);
    let has_old_spec =
        || (view.tasks()).any(|task| is_wanted(task) && !view.has_current_spec(task));
    status.is_some_and(|status| matches!(status.state(), Paused | RollbackPaused))
        && (!resumes_update(state, service) || has_old_spec())
}

impl ServiceView<'_> {
    /// Returns the state of a task whose file has the version that the task should have.
    fn state_with_version(&self, task: &Task, object: PayloadId<'_>) -> DeliveryState {
        if self.choice(object).running != self.state.current_version(object) {
            DeliveryState::Undeployed
        } else if !self.awaits_read(task, object) {
            DeliveryState::Current
        } else if !is_reachable(self.state, task) {
            DeliveryState::Offline
        } else if !self.is_overdue(task, object) {
            DeliveryState::Unread
        } else {
            let is_repeated = |lost: &Task| lost.contents().failures.is_some();
            match self.restart_blocker(task) {
                None => DeliveryState::Replaced,
                // After one failure, the other replica's restart may still pass the trial.
                Some(RestartBlocker::OtherReplica)
                    if !self.lost_replicas(task).any(is_repeated) =>
                {
                    DeliveryState::Waiting
                }
                Some(blocker) => DeliveryState::Ignored(blocker),
            }
        }
    }

    /// Returns how a task will get the current versions that it doesn't have yet.
    pub(super) fn method(&self, task: &Task) -> DeliveryState {
        if observed_state(task) < TaskState::Assigned {
            return DeliveryState::InPlace;
        }
        match self.state.versions().overwrite_blockers(task).first() {
            Some((.., OverwriteBlocker::Unchecked)) => return DeliveryState::Unchecked,
            Some((.., OverwriteBlocker::Newer)) => return DeliveryState::Newer,
            None => {}
        }
        let has_started = observed_state(task) >= TaskState::Starting;
        let is_able = self.can_update_in_place(task) && !self.state.has_outdated_variable(task);
        let kept = match self.mode(task) {
            Mode::Pin => Some(DeliveryState::Pinned),
            _ if has_started && self.is_held_back(task) && !self.needs_urgent_replacement(task) => {
                return DeliveryState::Paused;
            }
            Mode::Automatic | Mode::InPlace if is_able => return DeliveryState::InPlace,
            Mode::InPlace => Some(DeliveryState::Unable),
            Mode::Automatic | Mode::Rolling => None,
        };
        // Replacing a task that hasn't started is free, and guarantees that its files are current.
        match kept {
            Some(kept) if has_started || is_job(self.service) => kept,
            // Replacing a job's task would repeat its work.
            None if is_job(self.service) => DeliveryState::Unable,
            _ => DeliveryState::Replaced,
        }
    }

    /// Returns true if both the service's policy and the task's node allow changing its files.
    pub(super) fn can_update_in_place(&self, task: &Task) -> bool {
        let is_latest = || {
            self.state.versions().has_current_order(task)
                || self.state.versions().holds_invalid_value(task)
                    && self.state.versions().valid_versions(task) == task.contents().versions
        };
        let has_given_up =
            order_problem(task).is_some_and(|report| report.impossible) && is_latest();
        matches!(self.rules.mode, Mode::Automatic | Mode::InPlace)
            && can_change(self.state, task)
            && !has_given_up
    }

    /// Returns true if a store has invalidated one of a task's values, and only a new task can get
    /// the valid one.
    pub(super) fn needs_urgent_replacement(&self, task: &Task) -> bool {
        self.state.versions().holds_invalid_value(task)
            && matches!(self.rules.mode, Mode::Automatic | Mode::Rolling)
            && !self.can_fix_in_place(task)
    }

    /// Returns true if a task can get replacements for its invalidated values while it runs.
    pub(super) fn can_fix_in_place(&self, task: &Task) -> bool {
        self.can_update_in_place(task)
            && !self
                .state
                .changes_variable(task, &self.state.versions().valid_versions(task))
    }

    pub(super) fn has_urgent_replacement(&self) -> bool {
        let mut histories =
            objects_of_service(self.service).filter_map(|it| self.state.history(it));
        histories.any(|history| history.valid_from != 0)
            && self.live_tasks().any(|task| {
                self.needs_urgent_replacement(task) && self.method(task) == DeliveryState::Replaced
            })
    }

    /// Returns the mode for a task. Deploys default to replacing tasks, because most programs read
    /// their files only once. A task with an old spec never gets the files of the new one.
    fn mode(&self, task: &Task) -> Mode {
        let is_deploy = || self.any_file(task, VersionHistory::has_deploy_between);
        let replaces = !self.forbids_replacement()
            && (self.any_file(task, VersionHistory::replaces)
                || is_deploy() && (self.rules.signal.is_none() || !self.has_current_spec(task)));
        if replaces {
            Mode::Rolling
        } else {
            self.rules.mode
        }
    }

    pub(super) fn forbids_replacement(&self) -> bool {
        is_job(self.service) || matches!(self.rules.mode, Mode::InPlace | Mode::Pin)
    }

    /// Calls `test` with the history of each of a task's files, the version that the task has, and
    /// the version that it should have.
    pub(super) fn any_file(
        &self,
        task: &Task,
        test: fn(&VersionHistory, u64, u64) -> bool,
    ) -> bool {
        objects_of(task).any(|object| {
            self.state.history(object).is_some_and(|history| {
                let target = self.state.versions().target(task, object);
                test(history, held_version(task, object.id), target)
            })
        })
    }

    /// Returns true if one of the service's versions was rejected and the task doesn't have it yet.
    fn is_held_back(&self, task: &Task) -> bool {
        objects_of(task).any(|object| {
            self.version(object).is_some_and(|it| {
                it.is_rejected()
                    && held_version(task, object.id) != it.number
                    && (self.on_failure(object, it) != OnFailure::Continue
                        || self.choice(object).new != it.number)
            })
        })
    }
}
