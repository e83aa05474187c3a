//! Rolling updates. Tasks with an outdated spec are replaced a limited number at a time, and the
//! service's status shows the progress.
//!
//! Progress is derived from the tasks with the current spec that were created since the update
//! started. Failures are derived from each slot's history.

use time::{Duration, OffsetDateTime};

use super::{
    Draft, Settled, View, add_task,
    restart::{self, RestartDecision},
    slot::{Slot, SlotState},
};
use crate::{
    Refusal, is_final,
    objects::{
        Service, Task, TaskState, UpdateConfig, UpdateService, UpdateStatus,
        command::Op,
        update_config::{FailureAction, Order},
        update_status::State,
    },
    observed_state,
    plan::{
        Place,
        task::{created_at, exited_on_its_own, is_current, running_since, status_time},
        times::{after, clamped_duration, opt_date_time},
        versions,
    },
    timestamp, version_of,
};

/// How long a new task is monitored by default (Docker Engine's default).
const DEFAULT_MONITOR: Duration = Duration::seconds(5);
/// Assumed maximum time to prepare a task (pull its image). It is used to estimate a task's start
/// time if the node never reported one or the manager predates feature level 4. The estimate
/// determines whether the task failed within the monitoring period.
const MAX_PREPARATION: Duration = Duration::minutes(10);

/// The update configuration with defaults filled in.
struct Rules {
    /// Maximum number of slots to update concurrently, or `None` for no limit.
    parallelism: Option<usize>,
    delay: Duration,
    monitor: Duration,
    failure_action: FailureAction,
    max_failure_ratio: f32,
    order: Order,
}

impl Rules {
    fn from_config(config: Option<&UpdateConfig>) -> Rules {
        let default = UpdateConfig {
            parallelism: 1,
            ..UpdateConfig::default()
        };
        let config = config.unwrap_or(&default);
        Rules {
            parallelism: match config.parallelism {
                0 => None,
                some => Some(usize::try_from(some).unwrap_or(usize::MAX)),
            },
            delay: config
                .delay
                .as_ref()
                .map_or(Duration::ZERO, clamped_duration),
            monitor: config
                .monitor
                .as_ref()
                .map_or(DEFAULT_MONITOR, clamped_duration),
            failure_action: config.failure_action(),
            max_failure_ratio: config.max_failure_ratio,
            order: config.order(),
        }
    }
}

/// The state of a slot during an update.
enum Progress<'a> {
    /// The slot's running or last task has an outdated spec and still needs to be replaced.
    Stale(Option<&'a Task>),
    /// The new task is not running yet.
    UnderWay,
    /// A task with the current spec has been running since this time.
    Running { since: OffsetDateTime, new: bool },
    /// The update is done with this slot, although the restart policy may still act on it.
    Done,
    /// The old task is still running, and the restart policy doesn't allow another replacement.
    Exhausted(&'a Task),
    /// Nothing can be done before this time.
    Waits(OffsetDateTime),
    /// Nothing can be done until the state changes.
    Stuck,
}

struct Update {
    rules: Rules,
    started_at: OffsetDateTime,
    is_rollback: bool,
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
    let status = service.update_status.as_ref();
    let spec = service.spec.as_ref();
    let is_rollback = match status.map_or(State::Unknown, UpdateStatus::state) {
        // Stay paused until either the service or the faulty secret or config changes.
        State::Paused | State::RollbackPaused if !has_new_versions(view, service, settled) => {
            return revive(view, service, settled, takes_new, draft);
        }
        State::Paused | State::RollbackPaused => return start(view, service, settled, draft),
        State::Updating => false,
        State::RollbackStarted => true,
        State::Unknown | State::Completed | State::RollbackCompleted => {
            if settled
                .iter()
                .any(|one| is_stale(view, service, one, takes_new))
            {
                start(view, service, settled, draft);
            }
            return;
        }
    };
    let config = spec.and_then(|spec| {
        let config = if is_rollback {
            &spec.rollback
        } else {
            &spec.update
        };
        config.as_ref()
    });
    let started_at = status.and_then(|status| opt_date_time(status.started_at.as_ref()));
    let update = Update {
        rules: Rules::from_config(config),
        started_at: started_at.unwrap_or(OffsetDateTime::UNIX_EPOCH),
        is_rollback,
    };
    if let Some(failed) = decisive_failure(view, service, settled, &update)
        && !versions::is_excused(view.state, service, failed)
        && update.rules.failure_action != FailureAction::Continue
    {
        return act_on_failure(
            view,
            service,
            &update,
            failed,
            update.rules.failure_action,
            draft,
        );
    }
    advance(view, service, settled, &update, takes_new, draft);
}

/// Restarts replicas that stopped because of a rejected version. Doesn't resume the update.
fn revive(
    view: &View<'_>,
    service: &Service,
    settled: &[Settled<'_>],
    takes_new: &dyn Fn(&Place) -> bool,
    draft: &mut Draft<'_>,
) {
    for one in settled.iter().filter(|it| takes_new(&it.slot.place)) {
        if let SlotState::Ended(last) = &one.standing
            && versions::held_withdrawn_version(view.state, last)
            && versions::is_retried(view.state, service, last)
            && draft.changes.has_capacity()
        {
            add_task(view, service, &one.slot, false, draft);
        }
    }
}

/// Returns true if a paused update should restart: a secret or config changed after the service did
/// and requires replacing a task, and no task with an outdated spec is still running.
fn has_new_versions(view: &View<'_>, service: &Service, settled: &[Settled<'_>]) -> bool {
    let matches_spec = |task: &Task| is_current(service, task, view.node(&task.node_id));
    outdated(view, service, settled).any(matches_spec)
        && outdated(view, service, settled).all(|task| is_final(task) || matches_spec(task))
        && versions::resumes_update(view.state, service)
}

/// Returns the tasks that an update would replace.
fn outdated<'a>(
    view: &View<'_>,
    service: &Service,
    settled: &[Settled<'a>],
) -> impl Iterator<Item = &'a Task> {
    settled.iter().filter_map(|one| match &one.standing {
        SlotState::Held {
            current: None,
            stale,
        } => *stale,
        SlotState::Held { .. } | SlotState::Due(_) => None,
        SlotState::Ended(last) => view.runs_again(service, last).then_some(*last),
    })
}

fn is_stale(
    view: &View<'_>,
    service: &Service,
    settled: &Settled<'_>,
    takes_new: &dyn Fn(&Place) -> bool,
) -> bool {
    // A paused node keeps its tasks and is skipped.
    takes_new(&settled.slot.place)
        && match &settled.standing {
            SlotState::Held { current, stale } => current.is_none() && stale.is_some(),
            SlotState::Due(_) => false,
            SlotState::Ended(last) => view.runs_again(service, last),
        }
}

/// Updates as many slots as the parallelism allows, or completes the update.
fn advance(
    view: &View<'_>,
    service: &Service,
    settled: &[Settled<'_>],
    update: &Update,
    takes_new: &dyn Fn(&Place) -> bool,
    draft: &mut Draft<'_>,
) {
    let mut busy = 0;
    let mut unfinished = false;
    let mut exhausted = None;
    let mut turns = Vec::new();
    for one in settled {
        match progress(view, service, one, update, takes_new) {
            Progress::Stale(task) => turns.push((one, task)),
            Progress::UnderWay => busy += 1,
            Progress::Running { since, new } if new => {
                let rested = after(since, update.rules.delay);
                if rested > view.now {
                    busy += 1;
                    draft.wake(rested);
                }
                let watched = after(since, update.rules.monitor);
                if watched > view.now {
                    unfinished = true;
                    draft.wake(watched);
                }
            }
            Progress::Running { .. } | Progress::Done => {}
            Progress::Waits(until) => {
                unfinished = true;
                draft.wake(until);
            }
            Progress::Exhausted(task) => exhausted = Some(task),
            Progress::Stuck => unfinished = true,
        }
    }
    if turns.is_empty() {
        match exhausted {
            _ if busy > 0 || unfinished => {}
            // A paused update would resume immediately, so wait for another version instead.
            Some(task) if versions::is_excused(view.state, service, task) => {}
            // If the update completed, the old task would immediately trigger another update.
            Some(task) => act_on_failure(view, service, update, task, FailureAction::Pause, draft),
            None => complete(view, service, update, draft),
        }
        return;
    }
    let waiting = versions::tasks_awaiting_trial(view.state, service);
    turns.retain(|(_, task)| task.is_none_or(|it| !waiting.contains(it.id.as_str())));
    // Update slots without a running task first, because that doesn't reduce availability.
    // Within each group, untried slots come first, followed by the least recently tried ones. This
    // prevents one failing node from blocking the other slots.
    turns.sort_by_cached_key(|(one, task)| {
        let is_running = task.is_some_and(|task| observed_state(task) == TaskState::Running);
        (
            is_running,
            last_attempt(view, service, &one.slot, update).map(created_at),
        )
    });
    let free = update
        .rules
        .parallelism
        .map_or(usize::MAX, |most| most.saturating_sub(busy));
    for (one, task) in turns.into_iter().take(free) {
        if !draft.changes.has_capacity() {
            return;
        }
        replace_slot_task(view, service, &one.slot, task, update, draft);
    }
}

fn progress<'a>(
    view: &View<'_>,
    service: &Service,
    one: &Settled<'a>,
    update: &Update,
    takes_new: &dyn Fn(&Place) -> bool,
) -> Progress<'a> {
    let failed = || first_failure(view, service, &one.slot, update).is_some();
    match &one.standing {
        SlotState::Held {
            current: Some(task),
            stale,
        } => {
            if observed_state(task) == TaskState::Running {
                let since = running_since(task).or_else(|| status_time(task));
                let since = since.unwrap_or(view.now);
                let new = created_at(task) >= update.started_at;
                Progress::Running { since, new }
            } else if failed() && stale.is_none() {
                Progress::Done
            } else {
                Progress::UnderWay
            }
        }
        // A paused node keeps its tasks and is skipped.
        _ if !takes_new(&one.slot.place) => Progress::Done,
        SlotState::Held {
            current: None,
            stale,
        } => {
            match last_attempt(view, service, &one.slot, update) {
                // With start-first, the old task is still running and the new one has failed.
                Some(attempt) => match restart::decide_restart(view, &one.slot, attempt) {
                    RestartDecision::Never => Progress::Exhausted(attempt),
                    RestartDecision::At(due) if due > view.now => Progress::Waits(due),
                    RestartDecision::At(_) => Progress::Stale(*stale),
                },
                None => Progress::Stale(*stale),
            }
        }
        SlotState::Due(_) if failed() => Progress::Done,
        // A bad secret has just cost this replica, so don't stop another one until it is back.
        SlotState::Due(due)
            if *due <= after(view.now, versions::MAX_RESTART_WAIT)
                && (one.slot.tasks.last())
                    .is_some_and(|it| versions::held_withdrawn_version(view.state, it)) =>
        {
            Progress::UnderWay
        }
        // A crash after the monitoring period doesn't shorten the delay before the next slot.
        SlotState::Due(_) => last_attempt(view, service, &one.slot, update)
            .and_then(running_since)
            .filter(|since| after(*since, update.rules.delay) > view.now)
            .map_or(Progress::Stuck, |since| Progress::Running {
                since,
                new: true,
            }),
        SlotState::Ended(last) if !view.runs_again(service, last) => Progress::Done,
        SlotState::Ended(_) => Progress::Stale(None),
    }
}

/// Returns the latest task with the current spec that the update created in the slot.
fn last_attempt<'a>(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'a>,
    update: &Update,
) -> Option<&'a Task> {
    attempts(view, service, slot, update).last()
}

/// Returns the tasks with the current spec created since the update started, oldest first.
fn attempts<'a>(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'a>,
    update: &Update,
) -> impl DoubleEndedIterator<Item = &'a Task> {
    slot.tasks
        .iter()
        .copied()
        .filter(move |task| created_at(task) >= update.started_at && view.is_current(service, task))
}

/// Returns the first of the slot's new tasks that terminated early.
fn first_failure<'a>(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'a>,
    update: &Update,
) -> Option<&'a Task> {
    // Rolling back a secret resolves a failure, unless the new spec may have caused the failure.
    let is_new_spec = service
        .update_status
        .as_ref()
        .is_some_and(|it| !it.versions_only)
        && view.state.records_version_history();
    let new = slot
        .tasks
        .iter()
        .copied()
        .filter(|task| created_at(task) >= update.started_at);
    let mut new = new.filter(|task| {
        if is_new_spec {
            is_current(service, task, view.node(&task.node_id))
        } else {
            view.is_current(service, task) && !versions::held_withdrawn_version(view.state, task)
        }
    });
    new.find(|task| {
        let began = running_since(task);
        let began = began.unwrap_or_else(|| after(created_at(task), MAX_PREPARATION));
        let in_time = after(began, update.rules.monitor);
        exited_on_its_own(task) && status_time(task).is_none_or(|ended| ended <= in_time)
    })
}

/// Returns the latest failure if the failure ratio is exceeded. Each slot counts at most once.
fn decisive_failure<'a>(
    view: &View<'_>,
    service: &Service,
    settled: &[Settled<'a>],
    update: &Update,
) -> Option<&'a Task> {
    let failures: Vec<&Task> = settled
        .iter()
        .filter_map(|one| first_failure(view, service, &one.slot, update))
        .collect();
    // As in swarmkit, slots that the update doesn't change aren't counted.
    let changed = settled.iter().filter(|one| {
        (one.slot.tasks.iter()).any(|task| created_at(task) >= update.started_at)
            || is_stale(view, service, one, &|_| true)
    });
    #[expect(clippy::cast_precision_loss, reason = "slot counts are far below 2^24")]
    let ratio = failures.len() as f32 / changed.count() as f32;
    let latest = failures.into_iter().max_by_key(|task| status_time(task));
    latest.filter(|_| ratio > update.rules.max_failure_ratio)
}

/// Returns the reason if the service can't roll back to its previous spec, because its stack's
/// confinement forbids it, another service has taken its port, or something that it uses was
/// removed.
fn rollback_blocker(view: &View<'_>, service: &Service) -> Option<Refusal> {
    let spec = service.previous_spec.as_ref()?;
    let endpoint = service.endpoint.as_ref();
    let missing = view.state.check_references(spec).err();
    let denial = missing.or_else(|| view.state.check_service_rules(spec).err());
    denial.or_else(|| view.state.endpoint_for(&service.id, spec, endpoint).err())
}

/// Pauses or rolls back the update.
fn act_on_failure(
    view: &View<'_>,
    service: &Service,
    update: &Update,
    failed: &Task,
    action: FailureAction,
    draft: &mut Draft<'_>,
) {
    let what = |verb: &str| {
        format!(
            "{verb} due to failure or early termination of task {}",
            failed.id
        )
    };
    let paused = if update.is_rollback {
        State::RollbackPaused
    } else {
        State::Paused
    };
    let (state, message) = match action {
        FailureAction::Continue | FailureAction::Pause => (paused, what("update paused")),
        // A rollback is never rolled back.
        FailureAction::Rollback if update.is_rollback => (paused, what("rollback paused")),
        // The service's own spec is not at fault if only secrets or configs have changed.
        FailureAction::Rollback
            if service.previous_spec.is_none()
                || versions::caused_update(view.state, service, failed) =>
        {
            (paused, what("update paused"))
        }
        FailureAction::Rollback => match rollback_blocker(view, service) {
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
        Some(timestamp(view.now))
    } else {
        started_at(service)
    };
    let status = UpdateStatus {
        state: state as i32,
        started_at,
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
        versions_only: outdated(view, service, settled)
            .all(|task| is_current(service, task, view.node(&task.node_id))),
    };
    record_update_status(service, status, false, draft);
}

fn complete(view: &View<'_>, service: &Service, update: &Update, draft: &mut Draft<'_>) {
    let mut tasks = view.state.tasks_of_service(&service.id);
    let was_undone = service
        .update_status
        .as_ref()
        .is_some_and(|it| it.versions_only)
        && tasks.any(|it| {
            created_at(it) >= update.started_at
                && exited_on_its_own(it)
                && versions::held_withdrawn_version(view.state, it)
        });
    let (state, message) = if update.is_rollback {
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
        started_at: started_at(service),
        completed_at: Some(timestamp(view.now)),
        message: message.to_owned(),
        versions_only: false,
    };
    record_update_status(service, status, false, draft);
}

fn started_at(service: &Service) -> Option<prost_types::Timestamp> {
    service
        .update_status
        .as_ref()
        .and_then(|status| status.started_at)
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
fn replace_slot_task(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'_>,
    old: Option<&Task>,
    update: &Update,
    draft: &mut Draft<'_>,
) {
    let start_first = update.rules.order == Order::StartFirst;
    if let Some(old) = old
        && !start_first
        && !is_final(old)
    {
        draft.changes.want(old, TaskState::Shutdown);
    }
    add_task(view, service, slot, start_first, draft);
}
