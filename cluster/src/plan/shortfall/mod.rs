//! Compares the tasks that a service should be running with the tasks that it is running.

use std::{
    cell::{Cell, OnceCell},
    cmp::Reverse,
    collections::BTreeMap,
};

use time::{Duration, OffsetDateTime};

use super::{
    is_current,
    orchestrator::{has_ended, is_eligible},
    outcome::{
        Outcome, declared_check_time, exited_with_0, has_failed, outcome, recovery_time,
        restart_delay, run_time, was_interrupted,
    },
    scheduler::{
        obstacle::{Obstacle, lacks_node, obstacle},
        returns::awaited_home,
    },
    task::{created_at, exited_on_its_own, status_time, stop_grace_period},
    times::{clamped_duration, opt_date_time},
    versions::{has_health_check, held_withdrawn_version, is_replaced},
};
use crate::{
    State, is_final,
    objects::{
        NodeState, Service, Task, TaskState,
        nodes::{is_engine_joining, node_state, takes_new_tasks},
        service_spec::Mode,
        tasks::{is_job, is_wanted},
        update_status,
    },
    observed_state,
};

/// Time for a task to pull its image and start, in addition to the waits that its spec sets.
const START_TIMEOUT: Duration = Duration::minutes(5);
/// A task that ran for this long wasn't part of a crash loop.
const MAX_LOOP_PERIOD: Duration = Duration::HOUR;
/// If its tasks run for this long between crashes, a service is unstable instead of broken.
const SLOW_LOOP_PERIOD: Duration = Duration::minutes(5);

/// The tasks that a service is missing.
#[derive(Clone, Copy, Debug)]
pub struct Shortfall<'a> {
    /// The number of tasks that should be running or have completed.
    pub desired: usize,
    /// The number of tasks that are running steadily or have completed.
    pub available: usize,
    /// The most serious cause among the missing tasks.
    pub cause: ShortfallCause<'a>,
}

/// The reason that a task is missing.
#[derive(Clone, Copy, Debug)]
pub enum ShortfallCause<'a> {
    /// This task exited with 0, and was probably meant to run once or periodically.
    Finished(&'a Task),
    /// The task is starting, and nothing has gone wrong so far.
    Starting,
    /// This task's replacement is running, but the previous tasks failed after several minutes.
    Unstable(&'a Task),
    /// This task is its slot's first to fail, and is being replaced. It belongs to a job, or it was
    /// working until then.
    Retrying(&'a Task),
    /// The task has been starting for too long, or its replacement is overdue.
    Stalled,
    /// The task has stopped, and the restart policy doesn't allow another.
    Ended,
    /// No node can run this task.
    Unscheduled(&'a Task, Obstacle<'a>),
    /// This task is the latest of several that failed, and its replacement has only just started.
    Restarting(&'a Task),
    /// This task failed, and no replacement is running.
    Failing(&'a Task),
    /// This task failed, and the restart policy doesn't allow another.
    GaveUp(&'a Task),
}

impl ShortfallCause<'_> {
    /// Of two retries, the older one is more serious.
    fn rank(self) -> (u8, Reverse<Option<OffsetDateTime>>) {
        let rank = match self {
            ShortfallCause::Finished(_) => 0,
            ShortfallCause::Starting => 1,
            ShortfallCause::Unstable(_) => 2,
            ShortfallCause::Retrying(task) => return (3, Reverse(status_time(task))),
            ShortfallCause::Stalled => 4,
            ShortfallCause::Ended => 5,
            ShortfallCause::Unscheduled(..) => 6,
            ShortfallCause::Restarting(_) | ShortfallCause::Failing(_) => 7,
            ShortfallCause::GaveUp(_) => 8,
        };
        (rank, Reverse(None))
    }
}

/// Returns what a service is missing, or `None` if all of its tasks are running or have completed.
pub fn shortfall<'a>(
    state: &'a State,
    service: &Service,
    now: OffsetDateTime,
) -> Option<Shortfall<'a>> {
    let mode = service.spec().mode.as_ref()?;
    let slots = slots(state, service);
    let obstacles = Obstacles::default();
    let causes = slots
        .values()
        .filter_map(|tasks| slot_cause(state, service, tasks, &obstacles, now));
    let causes: Vec<_> = causes.collect();
    let desired = match mode {
        Mode::Replicated(it) => usize::try_from(it.replicas).unwrap_or(usize::MAX),
        _ => slots.len(),
    };
    let available = slots.len() - causes.len();
    let changed = opt_date_time(service.meta().updated_at.as_ref());
    let cause = causes.into_iter().max_by_key(|cause| cause.rank());
    (available < desired).then(|| Shortfall {
        desired,
        available,
        cause: cause.unwrap_or_else(|| waiting_since(changed, Duration::ZERO, now)),
    })
}

/// Groups the tasks by slot number or node, oldest first.
fn slots<'a>(state: &'a State, service: &Service) -> BTreeMap<(u64, &'a str), Vec<&'a Task>> {
    let mode = &service.spec().mode;
    let is_global = matches!(mode, Some(Mode::Global(_) | Mode::GlobalJob(_)));
    let mut slots: BTreeMap<(u64, &str), Vec<&Task>> = BTreeMap::new();
    for task in state.tasks_of_service(&service.id) {
        let is_earlier_run = is_job(service) && !is_current(service, task, None);
        if task.desired_state() != TaskState::Remove && !is_earlier_run {
            let node = if is_global { &*task.node_id } else { "" };
            slots.entry((task.slot, node)).or_default().push(task);
        }
    }
    if is_global {
        slots.retain(|(_, node), tasks| {
            // A paused node keeps its task, but doesn't get another.
            let newest = tasks.iter().max_by_key(|task| created_at(task));
            let has_task = newest.is_some_and(|task| is_wanted(task) || exited_on_its_own(task));
            let node = state.node(node);
            node.is_some_and(|node| {
                (takes_new_tasks(node) || has_task) && is_eligible(service, node)
            })
        });
    }
    for tasks in slots.values_mut() {
        tasks.sort_by_key(|task| (created_at(task), !is_final(task)));
    }
    slots
}

/// Returns why an update can't continue, if it is waiting for a task that has failed or isn't about
/// to start. With `start-first`, the old task keeps running, so the service isn't missing a task.
pub fn stalled_update<'a>(
    state: &'a State,
    service: &Service,
    now: OffsetDateTime,
) -> Option<ShortfallCause<'a>> {
    use ShortfallCause::{Failing, GaveUp, Retrying, Stalled, Unscheduled};
    use update_status::State::{RollbackStarted, Updating};
    let status = service.update_status.as_ref();
    let status = status.filter(|status| matches!(status.state(), Updating | RollbackStarted))?;
    let started_at = opt_date_time(status.started_at.as_ref())?;
    let obstacles = Obstacles::default();
    slots(state, service).into_values().find_map(|mut tasks| {
        tasks.retain(|task| {
            created_at(task) >= started_at
                || is_wanted(task) && observed_state(task) < TaskState::Running
        });
        // A task that failed with a secret's withdrawn version isn't attempted again.
        tasks.retain(|task| !held_withdrawn_version(state, task) || is_wanted(task));
        slot_cause(state, service, &tasks, &obstacles, now).filter(|cause| {
            matches!(
                cause,
                Stalled | Unscheduled(..) | Failing(_) | GaveUp(_) | Retrying(_)
            )
        })
    })
}

/// Returns the latest task that failed in a service's current update, if it is still in the history.
pub fn update_failure<'a>(state: &'a State, service: &Service) -> Option<&'a Task> {
    let started_at = opt_date_time(service.update_status.as_ref()?.started_at.as_ref())?;
    let tasks = state.tasks_of_service(&service.id).map(|task| &**task);
    let exited = tasks.filter(|task| created_at(task) >= started_at && exited_on_its_own(task));
    exited.max_by_key(|task| {
        (
            is_current(service, task, None),
            has_failed(task),
            status_time(task),
        )
    })
}

/// Returns true if nothing went wrong in a service's latest update, although it may have paused:
/// every slot has a task with the current spec, and the only tasks that exited were meant to.
pub fn has_only_finished(state: &State, service: &Service) -> bool {
    let status = service.update_status.as_ref();
    let started_at = status.and_then(|status| opt_date_time(status.started_at.as_ref()));
    let slots = slots(state, service);
    let mut new = (slots.values().flatten()).filter(|task| Some(created_at(task)) >= started_at);
    let mut newest = slots.values().filter_map(|tasks| tasks.last());
    !new.any(|task| has_failed(task))
        && newest.any(|task| exited_with_0(task))
        && is_fully_updated(state, service)
}

/// Returns true if an update has reached every slot of a service, although it may have paused.
pub fn is_fully_updated(state: &State, service: &Service) -> bool {
    slots(state, service).values().all(|tasks| {
        let live = tasks.iter().filter(|task| is_wanted(task));
        live.chain(tasks.last()).all(|task| {
            is_current(service, task, state.node(&task.node_id).map(AsRef::as_ref))
                && !is_replaced(state, service, task)
        })
    })
}

/// Returns true if a service's latest update changed its tasks' spec, and the previous spec isn't
/// known to fail. An update can also be caused by a secret or config, which a rollback doesn't undo.
pub fn has_working_previous_spec(state: &State, service: &Service) -> bool {
    let Some(previous) = service.previous_spec.as_ref().map(|spec| &spec.task) else {
        return false;
    };
    let status = service.update_status.as_ref();
    let started_at = status.and_then(|status| opt_date_time(status.started_at.as_ref()));
    let is_from_earlier_update = |task: &Task| {
        task.spec_version == service.spec_version && Some(created_at(task)) < started_at
    };
    let tasks = || (state.tasks_of_service(&service.id)).filter(|task| task.spec == *previous);
    let has_worked = |task: &Task| {
        observed_state(task) == TaskState::Running && is_wanted(task)
            || run_time(task) >= SLOW_LOOP_PERIOD
    };
    let is_broken = |task: &Task| has_failed(task) && !was_interrupted(task);
    *previous != service.spec().task
        && !(state.tasks_of_service(&service.id)).any(|task| is_from_earlier_update(task))
        && (tasks().any(|task| has_worked(task)) || !tasks().any(|task| is_broken(task)))
}

/// Remembers the last obstacle. Finding one means looking at every task in the cluster, and a
/// service can have thousands of tasks that wait for the same reason.
#[derive(Default)]
struct Obstacles<'a> {
    last: Cell<Option<(&'a Task, Obstacle<'a>)>>,
    is_held_up: OnceCell<bool>,
}

impl<'a> Obstacles<'a> {
    fn find(&self, state: &'a State, task: &'a Task) -> Obstacle<'a> {
        let kind = |it: &'a Task| (&it.node_id, it.spec_version, it.origin());
        let known = self
            .last
            .get()
            .filter(|(other, _)| kind(other) == kind(task));
        let found = known.unwrap_or_else(|| (task, obstacle(state, task)));
        self.last.set(Some(found));
        found.1
    }
}

/// Returns true if a job has had no task on any node for a long time.
fn is_held_up(state: &State, job: &Service, now: OffsetDateTime) -> bool {
    state.tasks_of_service(&job.id).all(|task| {
        (is_final(task) || observed_state(task) < TaskState::Assigned)
            && status_time(task).is_none_or(|at| now - at >= START_TIMEOUT)
    })
}

/// Returns why a slot has no task that is running steadily. `tasks` are ordered by age.
fn slot_cause<'a>(
    state: &'a State,
    service: &Service,
    tasks: &[&'a Task],
    obstacles: &Obstacles<'a>,
    now: OffsetDateTime,
) -> Option<ShortfallCause<'a>> {
    let newest = *tasks.last()?;
    let has_completed =
        |task: &&Task| exited_with_0(task) && !matches!(outcome(task), Outcome::Unhealthy { .. });
    if is_job(service) && tasks.iter().any(has_completed) {
        return None;
    }
    let is_running = |task: &Task| {
        let node = state.node(&task.node_id);
        is_wanted(task)
            && observed_state(task) == TaskState::Running
            && node.is_some_and(|node| node_state(node) != NodeState::Down)
    };
    if let Some(running) = tasks.iter().find(|task| is_running(task)) {
        let crashes = latest_crashes(state, tasks);
        let [failure, earlier, ..] = crashes[..] else {
            return None;
        };
        stable_at(state, running, &crashes).filter(|at| now < *at)?;
        if run_time(failure) < SLOW_LOOP_PERIOD {
            return Some(ShortfallCause::Restarting(failure));
        }
        return (run_time(earlier) < MAX_LOOP_PERIOD).then_some(ShortfallCause::Unstable(failure));
    }
    let check = newest.spec().container().healthcheck.as_ref();
    let start_period = check.and_then(|check| check.start_period.as_ref());
    let start_period = start_period.map_or(Duration::ZERO, clamped_duration);
    let waits = (start_period.saturating_add(declared_check_time(newest)))
        .saturating_add(stop_grace_period(newest));
    if let Some(node) = awaited_home(state, newest, now) {
        let obstacle = match obstacles.find(state, newest) {
            Obstacle::Transition => Obstacle::AwaitedHome(node),
            other => other,
        };
        return Some(ShortfallCause::Unscheduled(newest, obstacle));
    }
    match lacks_node(newest).then(|| obstacles.find(state, newest)) {
        Some(Obstacle::Queued)
            if !*obstacles
                .is_held_up
                .get_or_init(|| is_held_up(state, service, now)) =>
        {
            return Some(ShortfallCause::Starting);
        }
        Some(Obstacle::Transition) | None => {}
        Some(Obstacle::EngineOffline(node)) if is_engine_joining(node, now) => {}
        Some(obstacle) => return Some(ShortfallCause::Unscheduled(newest, obstacle)),
    }
    let mut failures = latest_failures(state, tasks);
    let was_working = |task: &Task| was_interrupted(task) || run_time(task) >= SLOW_LOOP_PERIOD;
    Some(match (observed_state(newest), failures.next()) {
        (_, Some(it)) if has_ended(state, service, tasks, now) => {
            if was_interrupted(it) {
                ShortfallCause::Ended
            } else {
                ShortfallCause::GaveUp(it)
            }
        }
        (_, Some(it)) if (is_job(service) || was_working(it)) && failures.next().is_none() => {
            ShortfallCause::Retrying(it)
        }
        (_, Some(failure)) => ShortfallCause::Failing(failure),
        (TaskState::Complete, None) if restart_delay(newest).is_none() => {
            ShortfallCause::Finished(newest)
        }
        _ if has_ended(state, service, tasks, now) => ShortfallCause::Ended,
        (TaskState::Complete, None) => ShortfallCause::Finished(newest),
        _ if is_wanted(newest) => {
            // A job's task may have been queued for a long time.
            let since = status_time(newest).filter(|_| is_job(service));
            match waiting_since(since.or(Some(created_at(newest))), waits, now) {
                ShortfallCause::Stalled if lacks_node(newest) => {
                    ShortfallCause::Unscheduled(newest, Obstacle::Transition)
                }
                cause => cause,
            }
        }
        _ => waiting_since(status_time(newest), waits, now),
    })
}

/// Returns a slot's latest consecutive failures whose cause could still apply, newest first. A
/// newer task with another spec or another version of a secret or config ends them. `tasks` are
/// ordered by age.
fn latest_failures<'a>(state: &State, tasks: &[&'a Task]) -> impl Iterator<Item = &'a Task> {
    let ended = (tasks.iter().rev().copied()).skip_while(|task| !is_final(task) && is_wanted(task));
    let applies = move |task: &Task| {
        tasks.last().is_some_and(|newest| {
            // The version also changes with the service's labels, which don't affect its tasks.
            (task.spec_version == newest.spec_version || task.spec == newest.spec)
                && (task.id == newest.id || state.versions().holds_current_versions(task))
        })
    };
    ended.take_while(move |task| applies(task) && has_failed(task))
}

/// Returns the latest failures that may repeat although a newer task is running. That task already
/// shows that its engine, node, and image work.
fn latest_crashes<'a>(state: &State, tasks: &[&'a Task]) -> Vec<&'a Task> {
    let failures = latest_failures(state, tasks);
    (failures.take_while(|task| outcome(task) != Outcome::Lost)).collect()
}

/// Returns the time at which a running task is considered stable, if the `crashes` may be a loop.
fn stable_at(state: &State, running: &Task, crashes: &[&Task]) -> Option<OffsetDateTime> {
    // With `start-first`, a task isn't to blame for the failures of its replacements.
    let last = (crashes.first()).filter(|task| created_at(task) <= created_at(running))?;
    let last = Some(run_time(last)).filter(|run| *run < MAX_LOOP_PERIOD)?;
    // Skip the oldest crash, because its run time includes the period when the replica worked.
    let runs = crashes.split_last()?.1.iter().map(|task| run_time(task));
    let longest = runs
        .filter(|run| *run < SLOW_LOOP_PERIOD)
        .fold(last, Ord::max);
    let since = opt_date_time(running.running_since.as_ref())?;
    Some(since.saturating_add(recovery_time(longest, has_health_check(state, running))))
}

/// Returns the failed tasks that are needed to recognize a crash loop, and the time at which they
/// stop being needed, if that is known. `tasks` belong to one slot, and are ordered by age.
pub(super) fn crash_evidence<'a>(
    state: &State,
    tasks: &[&'a Task],
    now: OffsetDateTime,
) -> (Vec<&'a Task>, Option<OffsetDateTime>) {
    let failures: Vec<_> = latest_failures(state, tasks).take(2).collect();
    // With `start-first`, an older task keeps running while its replacements fail.
    let running = (tasks.iter().rev())
        .find(|task| is_wanted(task))
        .filter(|task| observed_state(task) == TaskState::Running);
    match running.map(|it| stable_at(state, it, &latest_crashes(state, tasks))) {
        None => (failures, None),
        Some(Some(until)) if now < until => (failures, Some(until)),
        Some(_) => (Vec::new(), None),
    }
}

fn waiting_since<'a>(
    since: Option<OffsetDateTime>,
    configured_waits: Duration,
    now: OffsetDateTime,
) -> ShortfallCause<'a> {
    if since.is_some_and(|since| now - since < START_TIMEOUT.saturating_add(configured_waits)) {
        ShortfallCause::Starting
    } else {
        ShortfallCause::Stalled
    }
}

#[cfg(test)]
mod tests;
