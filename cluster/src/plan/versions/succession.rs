//! Tells the orchestrator what a new task inherits from its predecessor, and how a failure with a
//! version affects restarts and updates.

use std::collections::BTreeMap;

use super::{
    DeliveryState, ServiceView,
    evidence::{Outcome, exit_health, outcome, recent_exit},
    held_versions, last_received_change,
    monitor::has_health_check,
};
use crate::{
    State, held_version, is_final,
    objects::{
        ExitHealth, ReceivedChange, Service, Task, TaskState, TaskVersions,
        tasks::{is_job, is_wanted},
    },
    observed_state,
    plan::task::{exited_on_its_own, running_since, status_time},
    versions::objects_of,
};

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
    let view = ServiceView::new(state, service);
    let shared = objects_of(new).filter(|object| objects_of(old).any(|other| other == *object));
    // Unchanged objects are included, because they can change before the task is assigned.
    let previous = shared.map(|object @ (_, id)| {
        let is_unproven = observed_state(old) < TaskState::Starting
            || (view.attempt(old, object))
                .is_some_and(|it| it.version.is_rejected() || it.is_left_to_successor());
        let earlier = last_received_change(state, old, id).filter(|_| is_unproven);
        (id, earlier.map_or(held_version(old, id), |it| it.previous))
    });
    let previous: BTreeMap<&str, u64> = previous.collect();
    let received = previous.into_iter().map(|(id, previous)| ReceivedChange {
        object_id: id.to_owned(),
        previous,
        ..ReceivedChange::default()
    });
    let exit = match recent_exit(old, status_time(new)) {
        _ if is_restart && !held_withdrawn_version(state, old) => observed_state(old),
        Some(TaskState::Complete) => TaskState::Complete,
        _ => TaskState::New,
    };
    let inherited = TaskVersions {
        predecessor_exit: exit.into(),
        received: received.collect(),
        ..TaskVersions::default()
    };
    (!inherited.received.is_empty()).then(|| Box::new(inherited))
}

/// Returns true if a terminated task is replaced by one with the current versions, even though its
/// restart policy forbids a restart. This happens only after a failure that the new data may fix.
pub(crate) fn is_retried(state: &State, service: &Service, last: &Task) -> bool {
    let view = ServiceView::new(state, service);
    let held = || held_versions(state, last).map(|(_, version)| version);
    let failed_trial = held().any(|it| it.is_rejected() && it.trials.contains(&service.id));
    let may_be_fixed = match outcome(last) {
        Outcome::Live | Outcome::Stopped => false,
        Outcome::Unhealthy => true,
        Outcome::Crashed => {
            failed_trial
                || held().any(|it| it.is_safe() && it.failed_task().is_some())
                || !state.holds_current_versions(last)
                    && view.method(last) == DeliveryState::Replaced
        }
        // A program that exits with 0 may have done its work. A one-off task often inherits an
        // image's health check, but only a server passes it.
        Outcome::Completed => {
            let has_check =
                exit_health(last) != ExitHealth::Unchecked && has_health_check(state, last);
            let has_outlasted = |it: &Task| {
                observed_state(it) == TaskState::Running && running_since(it) < status_time(last)
            };
            failed_trial
                && (has_check || view.tasks().any(has_outlasted))
                && view.attempts(last).any(|it| it.has_quit())
        }
    };
    may_be_fixed && (held_withdrawn_version(state, last) || view.lacks_deployed_version(last))
}

/// Returns true if a task has a version that was rejected and is no longer current.
pub(crate) fn held_withdrawn_version(state: &State, task: &Task) -> bool {
    held_versions(state, task).any(|(history, it)| it.number != history.present && it.is_rejected())
}

/// Returns true if a task failed in an update that only secret or config changes triggered.
pub(crate) fn caused_update(state: &State, service: &Service, failed: &Task) -> bool {
    if state.records_version_history() {
        return (service.update_status.as_ref()).is_some_and(|it| it.versions_only);
    }
    state.tasks_of_service(&service.id).any(|other| {
        (other.slot, &other.spec) == (failed.slot, &failed.spec)
            && objects_of(failed).any(|(_, id)| held_version(other, id) != held_version(failed, id))
    })
}

/// Returns true if a failure must not pause an update, because the update delivers a value whose
/// predecessor no longer works.
pub(crate) fn is_excused(state: &State, service: &Service, failed: &Task) -> bool {
    let view = ServiceView::new(state, service);
    let changes = || view.attempts(failed).filter(|it| it.is_change());
    caused_update(state, service, failed)
        && (changes().next().is_some()
            && changes().all(|it| it.version.number <= it.history.valid_from)
            || view.has_urgent_replacement())
}
