//! Rejects or reverts new secret and config versions that cause tasks to fail.

use std::collections::{BTreeMap, BTreeSet};

use time::OffsetDateTime;
use waxseal_secrets::{Kind, Mode, OnFailure};

use super::{
    ServiceView,
    image_check::image_check_millis,
    is_replaced,
    monitor::{has_health_check, health_check_time},
    trial::MAX_RESTART_WAIT,
};
use crate::{
    State, held_version, is_final,
    objects::{
        ChangeVersions, ExitHealth, ReceivedChange, Service, Task, TaskState, TaskVersions,
        VersionChange, VersionHistory, VersionRecord,
        command::Op,
        restart_policy::Condition,
        tasks::{is_job, is_wanted},
        version_change::Change,
        version_record::Rollout,
    },
    observed_state,
    plan::{
        task::{created_at, exited_on_its_own, running_since, status_time},
        times::{after, clamped_duration, opt_date_time},
    },
    state::history::FIRST_VERSION,
    task_name, version_of,
    versions::{UNKNOWN_VERSION, is_confirmed, objects_of, report_of},
};

/// Prefix of the rejection reason when a version is rejected because a task failed.
pub(super) const FAILED_TASK: &str = "task ";

/// How long a safe rollout can roll back, in addition to the monitoring period. After that, the
/// previous value may have been revoked, so the service's own failure action applies.
const ROLLBACK_WINDOW: time::Duration = time::Duration::HOUR;

/// A task that has existed for longer than this is no longer part of a restart loop.
const RESTART_LOOP_TIME: time::Duration = time::Duration::minutes(5);

/// A version that is blamed because a task failed soon after receiving it.
#[derive(Clone, Copy)]
pub(super) struct Blame<'a> {
    action: OnFailure,
    kind: Kind,
    history: &'a VersionHistory,
    task: &'a Task,
    held: u64,
    /// The version that the task held before.
    previous: u64,
}

/// Returns the secret and config versions that a new task's predecessor had. `slot` holds the
/// earlier tasks, oldest first.
///
/// They are recorded when the new task is created, because by the time it fails, its predecessor
/// may have been deleted or may still be stopping.
pub(crate) fn inherited_versions(
    state: &State,
    service: &Service,
    slot: &[&Task],
    new: &Task,
) -> Option<Box<TaskVersions>> {
    let runs = |task: &&&Task| is_wanted(task) && observed_state(task) == TaskState::Running;
    let old = *slot.iter().find(runs).or(slot.last())?;
    // Unless this is a restart, a terminated task may have stopped long ago for other reasons.
    let is_restart = exited_on_its_own(old) && old.spec_version == new.spec_version;
    if is_job(service) || is_final(old) && !is_restart {
        return None;
    }
    let shared = objects_of(new).filter(|object| objects_of(old).any(|other| other == *object));
    // Unchanged objects are included, because they can change before the task is assigned.
    let previous = shared.map(|(kind, id)| {
        let held = held_version(old, id);
        let is_rejected = state
            .history(kind, id)
            .is_some_and(|history| history.is_rejected(held));
        let is_unproven = observed_state(old) < TaskState::Starting
            || is_rejected
            || was_already_failing(state, old, id);
        let earlier = last_received_change(state, old, id).filter(|_| is_unproven);
        (id, earlier.map_or(held, |change| change.previous))
    });
    let previous: BTreeMap<&str, u64> = previous.collect();
    let received = previous.into_iter().map(|(id, previous)| ReceivedChange {
        interrupts_trial: false,
        object_id: id.to_owned(),
        previous,
        at: None,
    });
    let received: Vec<_> = received.collect();
    let exit = if is_restart && !held_withdrawn_version(state, old) {
        observed_state(old)
    } else if recent_exit(old, status_time(new)) == Some(TaskState::Complete) {
        TaskState::Complete
    } else {
        TaskState::New
    };
    (!received.is_empty()).then(|| {
        Box::new(TaskVersions {
            predecessor_exit: exit.into(),
            received,
            ..TaskVersions::default()
        })
    })
}

/// Returns true if a terminated task is replaced by one with the current versions, even though its
/// restart policy forbids a restart. This happens only after a failure that the new data may fix.
pub(crate) fn is_retried(state: &State, service: &Service, last: &Task) -> bool {
    let held = || {
        objects_of(last).filter_map(|(kind, id)| {
            Some((
                id,
                state.history(kind, id)?.version(held_version(last, id))?,
            ))
        })
    };
    let failed_trial =
        held().any(|(_, it)| !it.problem.is_empty() && it.trials.contains(&service.id));
    // A program that exits with 0 may have done its work. A one-off task often inherits an image's
    // health check, but only a server passes it.
    let has_check = exit_health(last) != ExitHealth::Unchecked && has_health_check(state, last);
    let mut replicas = state.tasks_of_service(&service.id);
    let has_outlasted = |it: &Task| {
        observed_state(it) == TaskState::Running && running_since(it) < status_time(last)
    };
    let may_be_server = failed_trial
        && (has_check || replicas.any(|it| has_outlasted(it)))
        && held().any(|(id, it)| ServiceView::new(state, service).has_quit(last, id, it));
    let is_unhealthy = exit_health(last) == ExitHealth::Unhealthy;
    let failed_after_trial = has_failed(last)
        && held().any(|(_, it)| {
            it.rollout() != Rollout::Immediate && it.problem.starts_with(FAILED_TASK)
        });
    (has_failed(last) || is_unhealthy || may_be_server)
        && (failed_trial || failed_after_trial || is_unhealthy || is_replaced(state, service, last))
        && (held_withdrawn_version(state, last)
            || ServiceView::new(state, service).lacks_deployed_version(last))
}

/// Returns true if a task has a version that was rejected and is no longer current.
pub(crate) fn held_withdrawn_version(state: &State, task: &Task) -> bool {
    objects_of(task).any(|(kind, id)| {
        let (history, held) = (state.history(kind, id), held_version(task, id));
        history.is_some_and(|history| held != history.present && history.is_rejected(held))
    })
}

/// Returns true if a task failed in an update that only secret or config changes triggered.
pub(crate) fn caused_update(state: &State, service: &Service, failed: &Task) -> bool {
    if state.records_version_history() {
        return service
            .update_status
            .as_ref()
            .is_some_and(|status| status.versions_only);
    }
    let mut others = state.tasks_of_service(&service.id);
    others.any(|other| {
        (other.slot, &other.spec) == (failed.slot, &failed.spec)
            && objects_of(failed).any(|(_, id)| held_version(other, id) != held_version(failed, id))
    })
}

/// Returns true if a task's exit may still cause the leader to reject a version. The leader handles
/// one failure at a time, so the task's record must be kept until the leader evaluates this exit.
pub(crate) fn awaits_verdict(state: &State, task: &Task) -> bool {
    let service = state.service(&task.service_id);
    let Some(service) = service.filter(|_| exited_on_its_own(task)) else {
        return false;
    };
    let view = ServiceView::new(state, service);
    objects_of(task).any(|(kind, id)| {
        let is_blamed = view.blame(task, kind, id).is_some_and(|it| {
            !it.history.is_rejected(it.held)
                && (it.held == it.history.present || state.records_version_history())
        });
        (is_blamed || view.is_unjudged(task, (kind, id)))
            && state.services_using(kind, id).any(|it| it == service.id)
    })
}

/// Returns the reason if the leader is about to reject an object's current version.
pub fn pending_rejection(state: &State, kind: Kind, id: &str) -> Option<String> {
    let users: BTreeSet<&str> = state.services_using(kind, id).collect();
    users.into_iter().find_map(|service| {
        let view = ServiceView::new(state, state.service(service)?);
        let blame = view
            .blamed(|history, held| held == history.present)
            .remove(id)?;
        Some(blame.change(id, Change::Pause(true)).problem)
    })
}

/// Describes how a task failed soon after it got an object's current version, if it did. Unlike a
/// rejection, this includes failures after a rollback, and in stacks that don't own the object.
pub fn monitored_failure(
    state: &State,
    (kind, id): (Kind, &str),
    is_visible: impl Fn(&Task) -> bool,
) -> Option<String> {
    let history = state.history(kind, id)?;
    let users: BTreeSet<&str> = state.services_using(kind, id).collect();
    users.into_iter().find_map(|service| {
        let view = ServiceView::new(state, state.service(service)?);
        let failed = state.tasks_of_service(service).find(|task| {
            held_version(task, id) == history.present
                && objects_of(task).any(|it| it == (kind, id))
                && status_time(task) >= opt_date_time(history.chosen_at().as_ref())
                && view.has_failed_with(task, (kind, id))
                && is_visible(task)
        });
        failed.map(|task| describe_failure(task))
    })
}

/// Returns true if a failure must not pause an update, because the update delivers a value whose
/// predecessor no longer works.
pub(crate) fn is_excused(state: &State, service: &Service, failed: &Task) -> bool {
    let changes = objects_of(failed).filter_map(|(kind, id)| {
        let (history, held) = (state.history(kind, id)?, held_version(failed, id));
        (last_received_change(state, failed, id)?.previous != held)
            .then_some(held <= history.valid_from)
    });
    let changes: Vec<bool> = changes.collect();
    caused_update(state, service, failed)
        && (!changes.is_empty() && !changes.contains(&false)
            || ServiceView::new(state, service).has_urgent_replacement())
}

/// Returns how a task's predecessor exited, if that happened shortly before this time.
fn recent_exit(task: &Task, at: Option<OffsetDateTime>) -> Option<TaskState> {
    let exit = task.contents.as_ref()?.predecessor_exit();
    (at? - created_at(task) < RESTART_LOOP_TIME).then_some(exit)
}

/// Returns true if a failed task was in a crash loop or in a trial when its files changed. Its
/// earlier data may have caused the failure, so its successor's result counts instead.
pub(super) fn was_already_failing(state: &State, task: &Task, id: &str) -> bool {
    let change = last_received_change(state, task, id).unwrap_or_default();
    let restart = task.spec.as_ref().and_then(|it| it.restart.as_ref());
    let restarts_soon = restart.is_none_or(|it| {
        it.condition() != Condition::None
            && it.max_attempts == 0
            && it
                .delay
                .is_none_or(|delay| clamped_duration(&delay) <= MAX_RESTART_WAIT)
    });
    has_failed(task)
        && restarts_soon
        && (change.interrupts_trial
            || recent_exit(task, opt_date_time(change.at.as_ref())) == Some(TaskState::Failed))
}

/// Selects the versions of safe rollouts. They are rolled back even if the task also received an
/// unrelated change that can't be rolled back, such as a version selected after a restore.
fn safe_changes<'a>(blamed: &BTreeMap<&'a str, Blame<'a>>) -> BTreeMap<&'a str, Blame<'a>> {
    let mut safe = blamed.clone();
    safe.retain(|_, it| {
        it.held == it.history.last
            && it
                .history
                .current()
                .is_some_and(|it| it.rollout() != Rollout::Immediate)
    });
    safe
}

fn describe_failure(task: &Task) -> String {
    let error = match observed_state(task) {
        _ if exit_health(task) == ExitHealth::Unhealthy => "its container became unhealthy",
        TaskState::Complete => {
            "it exited with code 0, but it is meant to keep running (if it stays down, run \
             `docker service update --force` for its service)"
        }
        _ => task.status.as_ref().map_or("", |status| &status.err),
    };
    format!(
        "{FAILED_TASK}{} failed with this version: {error}",
        task_name(task)
    )
}

/// Returns the name of the service whose task caused a version's rejection, if a task did. The
/// state stores only the result of `describe_failure`, and this is the only function that reads the
/// name from it.
pub fn rejecting_service(problem: &str) -> Option<&str> {
    problem.strip_prefix(FAILED_TASK)?.split('.').next()
}

pub(super) fn command(changes: Vec<VersionChange>) -> Option<Op> {
    (!changes.is_empty()).then(|| {
        Op::ChangeVersions(ChangeVersions {
            changes,
            ..ChangeVersions::default()
        })
    })
}

fn has_failed(task: &Task) -> bool {
    matches!(
        observed_state(task),
        TaskState::Failed | TaskState::Rejected
    )
}

fn exit_health(task: &Task) -> ExitHealth {
    let status = task.status.as_ref();
    status.map_or(ExitHealth::Unknown, |it| it.exit_health())
}

/// Returns the latest version change that a task received for a secret or config.
pub(super) fn last_received_change(state: &State, task: &Task, id: &str) -> Option<ReceivedChange> {
    let order = task.contents.as_ref()?;
    if state.records_version_history() {
        return order
            .received
            .iter()
            .find(|change| change.object_id == id)
            .cloned();
    }
    // During an upgrade, only the latest in-place change is known.
    let before = order.before.iter().find(|before| before.object_id == id);
    (order.changed != 0 && is_confirmed(task)).then(|| ReceivedChange {
        interrupts_trial: false,
        object_id: id.to_owned(),
        previous: before.map_or(FIRST_VERSION, |before| before.version),
        at: report_of(task).and_then(|report| report.at),
    })
}

impl<'a> ServiceView<'a> {
    /// Rejects versions that are blamed for task failures and are no longer current.
    pub(super) fn reject_earlier_versions(&self) -> Option<Op> {
        let blamed = self.blamed(|history, held| {
            let is_kept = held != history.present && history.version(held).is_some();
            is_kept && !history.is_rejected(held) && self.state.records_version_history()
        });
        let changes = blamed
            .iter()
            .map(|(id, blame)| blame.change(id, Change::Reject(blame.held)));
        command(changes.collect())
    }

    /// Reverts or pauses current versions that are blamed for task failures, if not already done.
    pub(super) fn reject_current_versions(&self) -> Option<Op> {
        let mut blamed = self.blamed(|history, held| held == history.present);
        for (id, blame) in blamed.clone() {
            for (other, companion) in self.companions(id, blame) {
                blamed.entry(other).or_insert(companion);
            }
        }
        let mut changes = Self::rollback(&blamed)
            .or_else(|| Self::rollback(&safe_changes(&blamed)))
            .unwrap_or_default();
        for (id, blame) in &blamed {
            if !blame.history.is_rejected(blame.held)
                && changes.iter().all(|it| it.object_id != *id)
            {
                changes.push(blame.change(id, Change::Pause(true)));
            }
        }
        command(changes)
    }

    /// Extends the blame to the versions that were created together with a blamed one, either by a
    /// safe update or as fields of one reference, even if the failed task doesn't use them.
    fn companions(&self, id: &str, blame: Blame<'a>) -> Vec<(&'a str, Blame<'a>)> {
        let Some(blamed) = blame.history.current().filter(|it| it.problem.is_empty()) else {
            return Vec::new();
        };
        let group = |id: &str| self.state.group_of(self.state.secret(id)?);
        let others = self.state.versioned().filter_map(|(kind, other)| {
            let history = self.history_to_judge(kind, other)?;
            let current = history
                .current()
                .filter(|it| it.began_at() == blamed.began_at())?;
            let is_related = current.rollout() == Rollout::Safe
                || group(id).is_some_and(|it| Some(it) == group(other));
            (kind == blame.kind && is_related).then_some((
                other,
                Blame {
                    history,
                    held: current.number,
                    ..blame
                },
            ))
        });
        others.collect()
    }

    /// Returns one blamed version per object, from the versions that `is_relevant` selects.
    pub(super) fn blamed(
        &self,
        is_relevant: impl Fn(&VersionHistory, u64) -> bool,
    ) -> BTreeMap<&'a str, Blame<'a>> {
        let tasks = self.state.tasks_of_service(&self.service.id);
        let blamed = tasks
            .filter(|task| exited_on_its_own(task))
            .flat_map(|task| {
                objects_of(task).filter_map(|(kind, id)| Some((id, self.blame(task, kind, id)?)))
            });
        blamed
            .filter(|(_, blame)| is_relevant(blame.history, blame.held))
            .collect()
    }

    /// Reverts all blamed objects together. Returns `None` if the service isn't configured to roll
    /// back, or if any of the objects has no version to roll back to.
    fn rollback(blamed: &BTreeMap<&str, Blame<'_>>) -> Option<Vec<VersionChange>> {
        if blamed.values().all(|it| it.action != OnFailure::Rollback) {
            return None;
        }
        let changes = blamed.iter().map(|(id, blame)| {
            // An unknown previous version was lost in a restore, so it can't be rolled back to.
            let target = blame.history.rollback_target().filter(|target| {
                blame.previous != UNKNOWN_VERSION && *target >= blame.history.valid_from
            });
            Some(blame.change(id, Change::Rollback(target?)))
        });
        changes.collect()
    }

    /// Returns an object's history if this service's failures may change it. Otherwise, a deployer
    /// could make a task fail in order to undo the rotation of a secret that it doesn't own.
    pub(super) fn history_to_judge(&self, kind: Kind, id: &str) -> Option<&'a VersionHistory> {
        let history = self.state.history(kind, id)?;
        let name = &self.state.payload_annotations(kind, id)?.name;
        (!self.state.is_foreign_to(self.service.spec.as_ref()?, name)).then_some(history)
    }

    /// Blames the version that a failed task holds, if the task had just received it.
    fn blame(&self, task: &'a Task, kind: Kind, id: &str) -> Option<Blame<'a>> {
        let history = self.history_to_judge(kind, id)?;
        let version = history.version(held_version(task, id))?;
        let previous =
            last_received_change(self.state, task, id).map_or(version.number, |it| it.previous);
        // A failure after a rollback must not trigger further rollbacks to even older data.
        let is_untested = version.number > previous || self.is_on_trial(history, version);
        let window = ROLLBACK_WINDOW.saturating_add(self.monitoring_period(task, version));
        let is_late =
            status_time(task) > opt_date_time(version.began_at()).map(|it| after(it, window));
        let action = match self.rules.mode {
            _ if !is_late => self.on_failure(history, version),
            Mode::Pin => OnFailure::Continue,
            _ => self.rules.on_failure,
        };
        let counts = action != OnFailure::Continue
            && (has_failed(task) || version.rollout() != Rollout::Immediate);
        (is_untested && counts && self.has_failed_with(task, (kind, id))).then_some(Blame {
            action,
            kind,
            history,
            task,
            held: version.number,
            previous,
        })
    }

    /// Returns true if a task failed while it was being watched with its version of an object.
    pub(super) fn has_failed_with(&self, task: &Task, (kind, id): (Kind, &str)) -> bool {
        let Some(history) = self.state.history(kind, id) else {
            return false;
        };
        let Some(version) = history.version(held_version(task, id)) else {
            return false;
        };
        let is_watched = self.is_on_trial(history, version)
            || self.on_failure(history, version) != OnFailure::Continue
                && self.ended_early(task, id, version) == Some(true);
        let has_failed = is_watched && (has_failed(task) || self.has_quit(task, id, version));
        // An operator may have deliberately selected this version again after the failure.
        let is_overruled = status_time(task) < opt_date_time(version.accepted_at.as_ref());
        // A service's new labels don't apply to failures handled before they were set.
        let is_handled = task.desired_state() == TaskState::Remove
            || !is_wanted(task) && version_of(task.meta.as_ref()) < self.service.spec_changed;
        has_failed && !was_already_failing(self.state, task, id) && !is_overruled && !is_handled
    }

    /// Returns true if a task exited with 0 although it was expected to keep running.
    fn has_quit(&self, task: &Task, id: &str, version: &VersionRecord) -> bool {
        let is_safe = version.rollout() != Rollout::Immediate;
        if is_safe && exit_health(task) == ExitHealth::Unhealthy {
            return true;
        }
        if observed_state(task) != TaskState::Complete || is_job(self.service) {
            return false;
        }
        let restart = task.spec.as_ref().and_then(|it| it.restart.as_ref());
        if restart.is_none_or(|it| it.condition() == Condition::Any) {
            // Some programs run in a loop by exiting, but they rarely have a health check.
            return recent_exit(task, status_time(task)) != Some(TaskState::Complete)
                || is_safe
                    && (has_health_check(self.state, task) || image_check_millis(task) > Some(0));
        }
        // A task may be meant to complete. Its exit is suspicious if other replicas have outlasted
        // it, or if the version reached a running replica. In the second case, the exit is normal
        // if earlier tasks completed and the node reports that the container wasn't unhealthy.
        let is_restart = task
            .contents
            .as_ref()
            .is_some_and(|it| it.predecessor_exit() == TaskState::Failed);
        let was_running = last_received_change(self.state, task, id)
            .is_some_and(|it| it.at.is_some() || !is_restart);
        let is_known = exit_health(task) != ExitHealth::Unknown;
        let is_excused = is_known && self.tasks_complete(version);
        let may_be_unhealthy = is_restart && !is_known && !health_check_time(task).is_zero();
        let began = opt_date_time(version.began_at());
        let mut replicas = self.state.tasks_of_service(&self.service.id);
        is_safe
            && (was_running && !is_excused
                || may_be_unhealthy
                || replicas.any(|it| {
                    observed_state(it) == TaskState::Running && Some(created_at(it)) < began
                }))
    }

    /// Returns true if the service's tasks normally exit with 0, based on the tasks that ran before
    /// this version.
    pub(super) fn tasks_complete(&self, version: &VersionRecord) -> bool {
        let mut earlier = self.state.tasks_of_service(&self.service.id).filter(|it| {
            observed_state(it) == TaskState::Complete
                && !matches!(exit_health(it), ExitHealth::Unhealthy | ExitHealth::Stopped)
                && status_time(it) < opt_date_time(version.began_at())
        });
        is_job(self.service) || earlier.any(|it| !self.holds_rejected(it))
    }

    pub(super) fn holds_rejected(&self, task: &Task) -> bool {
        objects_of(task).any(|(kind, id)| {
            self.state
                .history(kind, id)
                .is_some_and(|it| it.is_rejected(held_version(task, id)))
        })
    }

    /// Returns whether a task ended within its monitoring period, or `None` if the version wasn't a
    /// change for the task.
    fn ended_early(&self, task: &Task, id: &str, version: &VersionRecord) -> Option<bool> {
        let change = last_received_change(self.state, task, id)
            .filter(|it| it.previous != version.number)?;
        let ended = status_time(task)?;
        // A task that never reached the running state is always within its monitoring period.
        let is_early = self
            .monitored_until(task, id, version)
            .is_none_or(|until| ended <= until);
        // An election can delay the failure report, so also check the node's own timestamps.
        let is_latest = change.at.is_some() && change.at == task.contents.as_ref()?.confirmed_at;
        let written = report_of(task).and_then(|report| opt_date_time(report.at.as_ref()));
        let exited = opt_date_time(task.status.as_ref()?.timestamp.as_ref());
        Some(
            is_early
                || written.zip(exited).is_some_and(|(written, exited)| {
                    is_latest
                        && (written..=after(written, self.monitoring_period(task, version)))
                            .contains(&exited)
                }),
        )
    }
}

impl Blame<'_> {
    fn change(&self, object_id: &str, change: Change) -> VersionChange {
        VersionChange {
            keep_newer: false,
            object_id: object_id.to_owned(),
            is_config: self.kind == Kind::Config,
            expected: self.history.present,
            change: Some(change),
            problem: describe_failure(self.task),
            safe: false,
        }
    }
}
