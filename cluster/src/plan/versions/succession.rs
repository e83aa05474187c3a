//! Tells the orchestrator what a new task inherits from its predecessor, and how a failure with a
//! version affects restarts and updates.

use std::collections::BTreeMap;

use time::OffsetDateTime;

use super::{
    Attempt, DeliveryState, ServiceView,
    evidence::{Evidence, recent_exit},
    held_versions, last_received_change,
    monitor::has_health_check,
    restart::kept_node,
    startup::expected_reads,
};
use crate::{
    State, held_version, is_final,
    objects::{
        ExitHealth, FailureStreak, ReceivedChange, Service, Task, TaskState, TaskVersions,
        VersionHistory,
        tasks::{is_job, is_wanted},
    },
    observed_state,
    plan::{
        outcome::{Outcome, exit_health, outcome, recovery_time, run_time_until},
        task::{exited_on_its_own, running_since, status_time},
    },
    versions::objects_of,
};

/// Gives a new task what it inherits from its predecessor. `slot` holds the earlier tasks, oldest
/// first.
pub(crate) fn inherit(state: &State, service: &Service, slot: &[&Task], new: &mut Task) {
    let runs = |task: &&&Task| is_wanted(task) && observed_state(task) == TaskState::Running;
    let Some(last) = slot.last() else { return };
    let old = slot.iter().find(runs).unwrap_or(last);
    let view = ServiceView::new(state, service);
    new.contents = inherited_versions(&view, old, new);
    new.first_reads = expected_reads(old, new);
    // A replica that keeps failing may be on a broken node, but a crash doesn't justify moving it
    // away from the data in its mounts.
    let is_failing = is_final(old)
        && new.contents().failures.is_some()
        && (outcome(old) == Outcome::Lost || old.spec().container().mounts.is_empty());
    let is_free = new.node_id.is_empty() && state.enforces_versions() && !is_failing;
    if let Some(node_id) = kept_node(&view, old, last).filter(|_| is_free) {
        node_id.clone_into(&mut new.node_id);
        new.contents.get_or_insert_default().keeps_node = true;
    }
}

/// Returns the secret and config versions that a new task's predecessor had.
///
/// They are recorded when the new task is created, because by the time it fails, its predecessor
/// may have been deleted or may still be stopping.
fn inherited_versions(view: &ServiceView<'_>, old: &Task, new: &Task) -> Option<Box<TaskVersions>> {
    let (state, service) = (view.state, view.service);
    // Unless this is a restart, a terminated task may have stopped long ago for other reasons.
    let is_restart = exited_on_its_own(old) && old.spec_version == new.spec_version;
    let has_files = objects_of(new).next().is_some() && !is_job(service);
    let mut inherited = TaskVersions {
        failures: has_files.then(|| view.streak_after(old, status_time(new)))?,
        ..TaskVersions::default()
    };
    if let Some(streak) = inherited
        .failures
        .as_mut()
        .filter(|_| !view.has_current_spec(old))
    {
        streak.last_try = None;
    }
    if is_final(old) && !is_restart {
        return Some(Box::new(inherited));
    }
    let shared = objects_of(new).filter(|object| objects_of(old).any(|other| other == *object));
    // Unchanged objects are included, because they can change before the task is assigned.
    let previous = shared.map(|object| {
        let is_unproven = observed_state(old) < TaskState::Starting
            || view.is_overdue(old, object)
            || (view.attempt(old, object)).is_some_and(|attempt| {
                attempt.version.is_rejected() || attempt.evidence() == Evidence::Deferred
            });
        let earlier = last_received_change(old, object.id).filter(|_| is_unproven);
        (
            object.id,
            earlier.map_or(held_version(old, object.id), |change| change.previous),
        )
    });
    let previous: BTreeMap<&str, u64> = previous.collect();
    let received = previous.into_iter().map(|(id, previous)| ReceivedChange {
        last_read: 0,
        object_id: id.to_owned(),
        previous,
        ..ReceivedChange::default()
    });
    let exit = match recent_exit(old, status_time(new)) {
        _ if is_restart && !held_withdrawn_version(state, old) => observed_state(old),
        Some(TaskState::Complete) => TaskState::Complete,
        _ => TaskState::New,
    };
    inherited.received = received.collect();
    if !inherited.received.is_empty() {
        inherited.set_predecessor_exit(exit);
    }
    Some(Box::new(inherited))
}

/// Returns true if a terminated task is replaced by one with the current versions, even though its
/// restart policy forbids a restart. This happens only after a failure that the new data may fix.
pub(crate) fn is_retried(state: &State, service: &Service, last: &Task) -> bool {
    let view = ServiceView::new(state, service);
    let held = || held_versions(state, last).map(|(_, version)| version);
    let failed_trial =
        held().any(|version| version.is_rejected() && version.trials.contains(&service.id));
    let may_be_fixed = match outcome(last) {
        Outcome::Live | Outcome::Stopped => false,
        Outcome::Unhealthy {
            is_clean_exit: true,
        } => true,
        Outcome::Crashed | Outcome::Unhealthy { .. } | Outcome::Lost => {
            failed_trial
                || held().any(|version| version.is_safe() && version.failed_task().is_some())
                || !state.versions().holds_current_versions(last)
                    && view.method(last) == DeliveryState::Replaced
        }
        // A program that exits with 0 may have done its work. A one-off task often inherits an
        // image's health check, but only a server passes it.
        Outcome::Completed => {
            let has_check =
                exit_health(last) != ExitHealth::Unchecked && has_health_check(state, last);
            let has_outlasted = |task: &Task| {
                observed_state(task) == TaskState::Running
                    && running_since(task) < status_time(last)
            };
            failed_trial
                && (has_check || view.tasks().any(has_outlasted))
                && view.attempts(last).any(|attempt| attempt.has_quit())
        }
    };
    may_be_fixed
        && (held_withdrawn_version(state, last)
            || view.any_file(last, VersionHistory::has_deploy_between))
}

/// Returns true if a task has a version that was rejected, and that new tasks don't get.
pub fn held_withdrawn_version(state: &State, task: &Task) -> bool {
    objects_of(task).any(|object| {
        let held = held_version(task, object.id);
        (state.history(object)).is_some_and(|history| history.is_rejected(held))
            && held != state.versions().choice_for(task, object).new
    })
}

/// Returns true if only secret or config changes triggered a service's latest update.
pub(crate) fn is_versions_update(service: &Service) -> bool {
    (service.update_status.as_ref()).is_some_and(|status| status.versions_only)
}

/// Returns true if a failure must not pause an update. Either the update delivers a value whose
/// predecessor no longer works, or the failure proves nothing and the replica's trial continues.
pub(crate) fn is_excused(state: &State, service: &Service, failed: &Task) -> bool {
    let view = ServiceView::new(state, service);
    let changes = || view.attempts(failed).filter(Attempt::is_change);
    let is_urgent = changes().all(|attempt| attempt.version.number <= attempt.history.valid_from);
    let has_recovered = || {
        let replica = |task: &Task| (task.slot, (task.slot == 0).then(|| task.node_id.clone()));
        (view.live_tasks()).any(|task| {
            replica(task) == replica(failed) && running_since(task) >= status_time(failed)
        })
    };
    let is_inconclusive = |attempt: Attempt<'_>| {
        let is_lost = (outcome(failed) == Outcome::Lost || attempt.ended_unread())
            && (attempt.is_on_trial() || has_recovered());
        attempt.version.is_safe() && (is_lost || !attempt.worked_before())
    };
    is_versions_update(service)
        && (changes().next().is_some() && is_urgent
            || view.has_urgent_replacement()
            || view.attempts(failed).any(is_inconclusive))
}

impl ServiceView<'_> {
    /// Returns the failures that preceded a task, unless it had recovered by this time: it had run
    /// for a monitoring period or for clearly longer than the failed tasks, or it was the first to
    /// pass its health check.
    pub(super) fn streak(&self, task: &Task, at: Option<OffsetDateTime>) -> Option<FailureStreak> {
        let streak = task.contents().failures?;
        let needed = recovery_time(streak.longest_run(), has_health_check(self.state, task));
        (run_time_until(task, at) < needed.min(self.period(task, true, true))).then_some(streak)
    }

    /// Returns the failures that a task's successor inherits. They include the task's own failure if
    /// it came within a monitoring period of the start, and no version explains it. One failure of a
    /// task that had been running doesn't begin a streak.
    pub(super) fn streak_after(
        &self,
        task: &Task,
        now: Option<OffsetDateTime>,
    ) -> Option<FailureStreak> {
        let ended = if is_final(task) {
            status_time(task)
        } else {
            now
        };
        let (outcome, run) = (outcome(task), run_time_until(task, ended));
        let earlier = task.contents().failures;
        let is_repeated = earlier.is_some() || recent_exit(task, ended) > Some(TaskState::New);
        let explains = |attempt: Attempt<'_>| {
            let is_suspect = outcome != Outcome::Lost
                && attempt.was_watched()
                && attempt.worked_before()
                && !attempt.ended_unread();
            is_suspect || attempt.version.is_rejected() || attempt.is_overruled()
        };
        let counts = self.is_failure(task)
            && (is_repeated || task.running_since.is_none())
            && run < self.period(task, true, true)
            && !self.attempts(task).any(explains);
        if counts {
            Some(earlier.unwrap_or_default().extended(task, ended, run))
        } else {
            (self.streak(task, ended)).filter(|_| outcome != Outcome::Completed)
        }
    }
}
