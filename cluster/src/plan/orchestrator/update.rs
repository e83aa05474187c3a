//! Rolling updates. Tasks with an outdated spec are replaced a limited number at a time, and the
//! service's status shows the progress.

use time::OffsetDateTime;

use super::{
    Draft, Settled, View, add_task, fill_vacancy,
    restart::{self, RestartDecision},
    rollout::Rollout,
    slot::{Slot, SlotState},
    succession::next_lacks_engine,
};
use crate::{
    Refusal, is_final,
    objects::{
        Service, Task, TaskOrigin, TaskState, UpdateService, UpdateStatus,
        command::Op,
        tasks::is_wanted,
        update_config::{FailureAction, Order},
        update_status::State,
    },
    observed_state,
    plan::{
        Place,
        outcome::has_finished_work,
        task::{created_at, exited_on_its_own, status_time},
        times::after,
        versions,
    },
    timestamp, version_of,
};

/// The state of a slot during an update.
enum Progress<'a> {
    /// This outdated task still needs to be replaced.
    Stale(&'a Task),
    /// The replica is down until its new task runs, so it counts toward the parallelism.
    UnderWay,
    /// The replica was down before the update, and its new task has no node either.
    Unplaced,
    /// The update can't complete before this time.
    Waits(OffsetDateTime),
    /// The old task is still running, and the restart policy doesn't allow another replacement.
    Exhausted(&'a Task),
    /// The update is done with this slot, although the restart policy may still act on it.
    Done,
}

/// Starts, continues, pauses, rolls back, or completes a service update.
pub(super) fn plan(
    view: &View<'_>,
    service: &Service,
    settled: &[Settled<'_>],
    takes_new: &dyn Fn(&Place) -> bool,
    draft: &mut Draft<'_>,
) {
    if let Some(until) = versions::deploy_settles_at(view.state, service, view.now) {
        return draft.wake(until);
    }
    if versions::awaits_retry(view.state, service) {
        return;
    }
    if let Some(rollout) = Rollout::in_progress(view, service) {
        let action = rollout.config.failure_action();
        return match decisive_failure(&rollout, settled) {
            Some(failed)
                if action != FailureAction::Continue
                    && !versions::is_excused(view.state, service, failed) =>
            {
                act_on_failure(&rollout, failed, action, draft);
            }
            _ => advance(&rollout, settled, takes_new, draft),
        };
    }
    // A paused node keeps its tasks and is skipped.
    let mut open = settled
        .iter()
        .filter(|settled| takes_new(&settled.slot.place));
    match service.update_status.as_ref().map(UpdateStatus::state) {
        // Stay paused until either the service or the faulty secret or config changes.
        Some(State::Paused | State::RollbackPaused) => {
            if has_new_versions(view, service, settled) {
                start(view, service, settled, draft);
            } else {
                open.for_each(|one| revive(view, service, one, draft));
            }
        }
        _ if open.any(|settled| view.outdated(service, &settled.standing).is_some()) => {
            start(view, service, settled, draft);
        }
        _ => {}
    }
}

/// Restarts a replica that stopped because of a rejected version. Doesn't resume the update.
fn revive(view: &View<'_>, service: &Service, one: &Settled<'_>, draft: &mut Draft<'_>) {
    if let SlotState::Ended(last) = &one.standing
        && versions::held_withdrawn_version(view.state, last)
        && versions::is_retried(view.state, service, last)
        && draft.changes.has_capacity()
    {
        fill_vacancy(view, service, &one.slot, draft);
    }
}

/// Returns true if a paused update should restart: a secret or config changed after the service did
/// and requires replacing a task, and no task with an outdated spec is still running.
fn has_new_versions(view: &View<'_>, service: &Service, settled: &[Settled<'_>]) -> bool {
    let outdated =
        || (settled.iter()).filter_map(|settled| view.outdated(service, &settled.standing));
    outdated().any(|task| view.matches_spec(service, task))
        && outdated().all(|task| is_final(task) || view.matches_spec(service, task))
        && versions::resumes_update(view.state, service)
}

/// Returns true if a rollback restarts a slot's task without waiting for a turn or for the restart
/// delay. It does so once for each replica that is down, unless the replica has completed its work.
fn is_restored(rollout: &Rollout<'_>, slot: &SlotState<'_>) -> bool {
    let Rollout { view, service, .. } = *rollout;
    let (last, is_outdated) = match *slot {
        SlotState::Ended(last) => (last, view.runs_again(service, last)),
        SlotState::Due { at, last } if at > view.now && view.matches_spec(service, last) => {
            (last, false)
        }
        SlotState::Due { .. } | SlotState::Held { .. } => return false,
    };
    let is_down = !has_finished_work(last);
    rollout.is_rollback && created_at(last) < rollout.started_at && (is_outdated || is_down)
}

/// Updates as many slots as the parallelism allows, or completes the update.
fn advance(
    rollout: &Rollout<'_>,
    settled: &[Settled<'_>],
    takes_new: &dyn Fn(&Place) -> bool,
    draft: &mut Draft<'_>,
) {
    let Rollout { view, service, .. } = *rollout;
    let mut busy = 0;
    let mut unfinished = false;
    let mut exhausted = None;
    let mut turns = Vec::new();
    for one in settled {
        let is_open = takes_new(&one.slot.place);
        let progress = if is_open && is_restored(rollout, &one.standing) {
            if draft.changes.has_capacity() {
                fill_vacancy(view, service, &one.slot, draft);
            }
            Progress::UnderWay
        } else {
            progress(rollout, one, is_open)
        };
        // While `start-first` keeps the old task running, there is nothing to recover from.
        let has_old = matches!(one.standing, SlotState::Held { stale: Some(_), .. });
        let delay_end = rollout.delay_end(&one.slot);
        let delay_end = delay_end.filter(|end| *end > view.now && !has_old);
        match progress {
            Progress::Stale(task) => turns.push((one, task)),
            Progress::Exhausted(task) => exhausted = Some(task),
            Progress::Unplaced => unfinished = true,
            Progress::UnderWay => busy += 1,
            Progress::Waits(_) | Progress::Done => {
                if let Progress::Waits(until) = progress {
                    unfinished = true;
                    draft.wake(until);
                }
                if let Some(end) = delay_end {
                    busy += 1;
                    draft.wake(end);
                }
            }
        }
    }
    if turns.is_empty() {
        match exhausted {
            _ if busy > 0 || unfinished => {}
            // A paused update would resume immediately, so wait for another version instead.
            Some(task) if versions::is_excused(view.state, service, task) => {}
            // If the update completed, the old task would immediately trigger another update.
            Some(task) => act_on_failure(rollout, task, FailureAction::Pause, draft),
            None => complete(rollout, draft),
        }
        return;
    }
    let waiting = versions::tasks_awaiting_trial(view.state, service);
    turns.retain(|(_, task)| !waiting.contains(task.id.as_str()));
    // Update slots without a running task first, because that doesn't reduce availability.
    // Within each group, untried slots come first, followed by the least recently tried ones. This
    // prevents one failing node from blocking the other slots. Older tasks come first, so that every
    // slot gets its turn even if a secret changes again before each update completes.
    turns.sort_by_cached_key(|(one, task)| {
        let last_attempt = rollout.attempts(&one.slot).last();
        (
            observed_state(task) == TaskState::Running,
            last_attempt.map(created_at),
            created_at(task),
        )
    });
    let free = match rollout.config.parallelism {
        0 => u64::MAX,
        most => most.saturating_sub(busy),
    };
    for (_, (one, task)) in (0..free).zip(turns) {
        // The old task must stop in the same command that creates its replacement.
        draft.changes.limit_to_one_command();
        if !draft.changes.has_capacity() {
            return;
        }
        replace_slot_task(rollout, &one.slot, task, draft);
    }
}

/// `is_open` is true if the slot can get a new task now.
fn progress<'a>(rollout: &Rollout<'_>, one: &Settled<'a>, is_open: bool) -> Progress<'a> {
    let Rollout { view, service, .. } = *rollout;
    // From then on, the slot is left to its restart policy.
    let has_exited = || {
        let is_withdrawn = |task| versions::held_withdrawn_version(view.state, task);
        rollout.first_failure(&one.slot).is_some()
            || (rollout.attempts(&one.slot))
                .any(|task| exited_on_its_own(task) && !is_withdrawn(task))
    };
    match one.standing {
        SlotState::Held {
            current: Some(task),
            stale,
        } => match (observed_state(task), task.origin()) {
            (TaskState::Running, _) => (rollout.monitoring_end(task))
                .filter(|end| *end > view.now && rollout.monitors(task))
                .filter(|_| task.origin() != TaskOrigin::Vacancy || !has_exited())
                .map_or(Progress::Done, Progress::Waits),
            _ if stale.is_none() && has_exited() => Progress::Done,
            // With start-first, old tasks can occupy the only place where the new one fits. As in
            // swarmkit, another change to the service resolves that by stopping the old task first.
            (TaskState::Pending, _)
                if stale.is_some()
                    && created_at(task) < rollout.started_at
                    && rollout.is_placeable() =>
            {
                stale
                    .filter(|_| is_open)
                    .map_or(Progress::Done, Progress::Stale)
            }
            (TaskState::Pending, TaskOrigin::Vacancy) => Progress::Done,
            (TaskState::Pending, TaskOrigin::UpdateOfPending) if rollout.is_placeable() => {
                Progress::Unplaced
            }
            _ => Progress::UnderWay,
        },
        _ if !is_open => Progress::Done,
        SlotState::Held {
            stale: Some(old), ..
        } => match rollout.attempts(&one.slot).last() {
            // With start-first, the old task is still running and the new one has failed.
            Some(attempt) => match restart::decide_restart(view, &one.slot, attempt) {
                RestartDecision::Never => Progress::Exhausted(attempt),
                RestartDecision::At(due) if due > view.now => Progress::Waits(due),
                RestartDecision::At(_) => Progress::Stale(old),
            },
            None => Progress::Stale(old),
        },
        SlotState::Due { last, .. } | SlotState::Ended(last)
            if view.outdated(service, &one.standing).is_some() =>
        {
            Progress::Stale(last)
        }
        SlotState::Due { .. } if has_exited() => Progress::Done,
        // Either this plan creates the slot's task, or the replica just failed with a version that
        // has been rolled back.
        SlotState::Due { at, last }
            if at <= view.now
                || at <= after(view.now, versions::MAX_RESTART_WAIT)
                    && versions::held_withdrawn_version(view.state, last) =>
        {
            Progress::UnderWay
        }
        _ => Progress::Done,
    }
}

/// Returns the latest failure if the failure ratio is exceeded. Each slot counts at most once.
fn decisive_failure<'a>(rollout: &Rollout<'_>, settled: &[Settled<'a>]) -> Option<&'a Task> {
    let Rollout { view, service, .. } = *rollout;
    let is_last_batch =
        (settled.iter()).all(|settled| view.outdated(service, &settled.standing).is_none());
    let turns = settled.iter().filter_map(|one| rollout.turn(&one.slot));
    let last_batch_at = turns.map(created_at).max().filter(|_| is_last_batch);
    let failure = |slot| {
        (rollout.first_failure(slot)).or_else(|| rollout.failure_in_delay(slot, last_batch_at?))
    };
    let failures: Vec<&Task> = (settled.iter().filter_map(|one| failure(&one.slot))).collect();
    // As in swarmkit, slots that the update doesn't change aren't counted.
    let changed = settled.iter().filter(|one| {
        one.slot.tasks.iter().any(|task| rollout.monitors(task))
            || view.outdated(service, &one.standing).is_some()
    });
    #[expect(clippy::cast_precision_loss, reason = "slot counts are far below 2^24")]
    let ratio = failures.len() as f32 / changed.count() as f32;
    let latest = failures.into_iter().max_by_key(|task| status_time(task));
    latest.filter(|_| ratio > rollout.config.max_failure_ratio)
}

/// Returns the reason if the service can't roll back to its previous spec, because its stack's
/// confinement forbids it, another service has taken its port, or something that it uses was
/// removed.
pub fn rollback_blocker(state: &crate::State, service: &Service) -> Option<Refusal> {
    let spec = service.previous_spec.as_ref()?;
    let endpoint = service.endpoint.as_ref();
    let missing = state.check_references(spec).err();
    let denial = missing.or_else(|| state.check_service_rules(spec).err());
    denial.or_else(|| state.endpoint_for(&service.id, spec, endpoint).err())
}

/// Pauses or rolls back the update.
fn act_on_failure(
    rollout: &Rollout<'_>,
    failed: &Task,
    action: FailureAction,
    draft: &mut Draft<'_>,
) {
    let Rollout { view, service, .. } = *rollout;
    let what = |verb: &str| {
        format!(
            "{verb} due to failure or early termination of task {}",
            failed.id
        )
    };
    let paused = if rollout.is_rollback {
        State::RollbackPaused
    } else {
        State::Paused
    };
    let (state, message) = match action {
        FailureAction::Continue | FailureAction::Pause => (paused, what("update paused")),
        // A rollback is never rolled back.
        FailureAction::Rollback if rollout.is_rollback => (paused, what("rollback paused")),
        // Rolling back to the same spec would only break more replicas, and the service's own spec
        // is not at fault if only secrets or configs have changed.
        FailureAction::Rollback
            if service.previous_spec.is_none()
                || service.previous_spec == service.spec
                || versions::is_versions_update(service) =>
        {
            (paused, what("update paused"))
        }
        FailureAction::Rollback => match rollback_blocker(view.state, service) {
            None => (State::RollbackStarted, what("update rolled back")),
            Some(refusal) => {
                let paused_text = what("update paused");
                (
                    paused,
                    format!("{paused_text}; it cannot be rolled back: {refusal}"),
                )
            }
        },
    };
    let rolls_back = state == State::RollbackStarted;
    let started_at = if rolls_back {
        view.now
    } else {
        rollout.started_at
    };
    let status = UpdateStatus {
        state: state as i32,
        started_at: Some(timestamp(started_at)),
        completed_at: None,
        message,
        versions_only: false,
    };
    record_update_status(service, status, rolls_back, draft);
}

fn start(view: &View<'_>, service: &Service, settled: &[Settled<'_>], draft: &mut Draft<'_>) {
    let status = UpdateStatus {
        state: State::Updating as i32,
        started_at: Some(timestamp(view.now)),
        completed_at: None,
        message: "update in progress".to_owned(),
        versions_only: (settled.iter())
            .filter_map(|settled| view.outdated(service, &settled.standing))
            .all(|task| view.matches_spec(service, task)),
    };
    record_update_status(service, status, false, draft);
}

fn complete(rollout: &Rollout<'_>, draft: &mut Draft<'_>) {
    let Rollout { view, service, .. } = *rollout;
    let mut tasks = view.state.tasks_of_service(&service.id);
    let was_undone = service
        .update_status
        .as_ref()
        .is_some_and(|status| status.versions_only)
        && tasks.any(|task| {
            created_at(task) >= rollout.started_at
                && exited_on_its_own(task)
                && crate::versions::held_versions(view.state, task).any(|(history, held)| {
                    held.number == history.requested() && held.number != history.current
                })
        });
    let (state, message) = if rollout.is_rollback {
        (State::RollbackCompleted, "rollback completed")
    } else if was_undone {
        (
            State::RollbackCompleted,
            "a secret or config was rolled back because a task failed",
        )
    } else {
        (State::Completed, "update completed")
    };
    let status = UpdateStatus {
        state: state as i32,
        started_at: Some(timestamp(rollout.started_at)),
        completed_at: Some(timestamp(view.now)),
        message: message.to_owned(),
        versions_only: false,
    };
    record_update_status(service, status, false, draft);
}

fn record_update_status(
    service: &Service,
    status: UpdateStatus,
    rollback: bool,
    draft: &mut Draft<'_>,
) {
    draft.service_updates.push(Op::UpdateService(UpdateService {
        service_id: service.id.clone(),
        expected_version: version_of(service.meta.as_ref()),
        spec: None,
        rollback,
        update_status: Some(status),
    }));
}

/// Creates a new task in a slot. The old task is stopped now or, with start-first, once the new one
/// is running.
fn replace_slot_task(rollout: &Rollout<'_>, slot: &Slot<'_>, old: &Task, draft: &mut Draft<'_>) {
    let origin = match observed_state(old) {
        TaskState::Pending => TaskOrigin::UpdateOfPending,
        _ if is_final(old) => TaskOrigin::UpdateOfEnded,
        _ => TaskOrigin::Update,
    };
    let wanted = || slot.tasks.iter().filter(|task| is_wanted(task));
    // If one of the slot's tasks has no node already, there is no place for an additional task.
    let start_first = rollout.config.order() == Order::StartFirst
        && wanted().all(|task| observed_state(task) != TaskState::Pending);
    let Rollout { view, service, .. } = *rollout;
    if !start_first {
        let keeps_old =
            observed_state(old) == TaskState::Running && next_lacks_engine(view, service, slot);
        let stopped = wanted().filter(|task| !keeps_old || task.id != old.id);
        stopped.for_each(|task| draft.changes.want(task, TaskState::Shutdown));
    }
    add_task(view, service, slot, origin, start_first, draft);
}
