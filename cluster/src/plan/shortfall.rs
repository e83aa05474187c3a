//! Compares the tasks that a service should be running with the tasks that it is running.

use std::collections::BTreeMap;

use time::{Duration, OffsetDateTime};

use super::{
    is_current,
    orchestrator::{has_ended, is_eligible},
    task::{created_at, exited_on_its_own, status_time, stop_grace_period},
    times::{clamped_duration, opt_date_time},
    versions::{held_withdrawn_version, is_replaced, was_interrupted},
};
use crate::{
    State, is_final,
    objects::{
        ExitHealth, NodeState, Service, Task, TaskState,
        nodes::{node_state, takes_new_tasks},
        restart_policy::Condition,
        service_spec::Mode,
        tasks::{is_job, is_wanted},
        update_status,
    },
    observed_state,
};

/// Time for a task to pull its image and start, in addition to the waits that its spec sets.
const START_TIMEOUT: Duration = Duration::minutes(5);
/// After repeated failures, a task counts as failing until it has run twice as long as its
/// predecessor, and at least this long.
const STABLE_AFTER: Duration = Duration::seconds(30);
/// A task that ran for this long wasn't part of a crash loop.
const MAX_LOOP_PERIOD: Duration = Duration::HOUR;
/// If its tasks run for this long between crashes, a service is unstable instead of broken.
const SLOW_LOOP_PERIOD: Duration = Duration::minutes(5);
/// A program that ran for this long before it exited with 0 was probably a server.
const SERVER_RUN_TIME: Duration = Duration::HOUR;
/// With a longer restart delay than the default, a program that exits with 0 runs periodically.
const DEFAULT_DELAY: Duration = Duration::seconds(5);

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
    /// The task exited with 0, and was probably meant to run once or periodically.
    Finished,
    /// The task is starting, and nothing has gone wrong so far.
    Starting,
    /// This task's replacement is running, but the previous tasks failed after several minutes.
    Unstable(&'a Task),
    /// The task has been starting for too long, or its replacement is overdue.
    Stalled,
    /// The task has stopped, and the restart policy doesn't allow another.
    Ended,
    /// No node can run this task.
    Unscheduled(&'a Task),
    /// This task is the latest of several that failed, and its replacement has only just started.
    Restarting(&'a Task),
    /// This task failed, and no replacement is running.
    Failing(&'a Task),
}

impl ShortfallCause<'_> {
    fn rank(self) -> u8 {
        match self {
            ShortfallCause::Finished => 0,
            ShortfallCause::Starting => 1,
            ShortfallCause::Unstable(_) => 2,
            ShortfallCause::Stalled => 3,
            ShortfallCause::Ended => 4,
            ShortfallCause::Unscheduled(_) => 5,
            ShortfallCause::Restarting(_) | ShortfallCause::Failing(_) => 6,
        }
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
    let causes = slots
        .values()
        .filter_map(|tasks| slot_cause(state, service, tasks, now));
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
    use ShortfallCause::{Failing, Stalled, Unscheduled};
    use update_status::State::{RollbackStarted, Updating};
    let status = service.update_status.as_ref();
    let status = status.filter(|status| matches!(status.state(), Updating | RollbackStarted))?;
    let started_at = opt_date_time(status.started_at.as_ref())?;
    slots(state, service).into_values().find_map(|mut tasks| {
        tasks.retain(|task| {
            created_at(task) >= started_at
                || is_wanted(task) && observed_state(task) < TaskState::Running
        });
        // A task that failed with a secret's withdrawn version isn't attempted again.
        tasks.retain(|task| !held_withdrawn_version(state, task) || is_wanted(task));
        slot_cause(state, service, &tasks, now)
            .filter(|cause| matches!(cause, Stalled | Unscheduled(_) | Failing(_)))
    })
}

/// Returns true if nothing went wrong in a service's latest update, although it may have paused:
/// every slot has a task with the current spec, and the only tasks that exited were meant to.
pub fn has_only_finished(state: &State, service: &Service) -> bool {
    let status = service.update_status.as_ref();
    let started_at = status.and_then(|status| opt_date_time(status.started_at.as_ref()));
    let slots = slots(state, service);
    let mut new = (slots.values().flatten()).filter(|task| Some(created_at(task)) >= started_at);
    let newest = || slots.values().filter_map(|tasks| tasks.last());
    !new.any(|task| has_failed(task))
        && newest().any(|task| observed_state(task) == TaskState::Complete)
        && newest().all(|task| {
            is_current(service, task, state.node(&task.node_id).map(AsRef::as_ref))
                && !is_replaced(state, service, task)
        })
}

/// Returns why a slot has no task that is running steadily. `tasks` are ordered by age.
fn slot_cause<'a>(
    state: &State,
    service: &Service,
    tasks: &[&'a Task],
    now: OffsetDateTime,
) -> Option<ShortfallCause<'a>> {
    let newest = *tasks.last()?;
    if is_job(service)
        && tasks
            .iter()
            .any(|task| observed_state(task) == TaskState::Complete)
    {
        return None;
    }
    let is_running = |task: &Task| {
        let node = state.node(&task.node_id);
        is_wanted(task)
            && observed_state(task) == TaskState::Running
            && node.is_some_and(|node| node_state(node) != NodeState::Down)
    };
    if let Some(running) = tasks.iter().find(|task| is_running(task)) {
        let mut crashes = latest_failures(tasks).take_while(|task| !was_interrupted(task));
        let (failure, earlier) = (crashes.next()?, crashes.next()?);
        // With `start-first`, a task isn't to blame for the failures of its replacements.
        if created_at(failure) > created_at(running) {
            return None;
        }
        stable_at(running, failure).filter(|at| now < *at)?;
        if run_time(failure) < SLOW_LOOP_PERIOD {
            return Some(ShortfallCause::Restarting(failure));
        }
        return (run_time(earlier) < MAX_LOOP_PERIOD).then_some(ShortfallCause::Unstable(failure));
    }
    let has_error = !newest.status().err.is_empty();
    let check = newest.spec().container().healthcheck.as_ref();
    let start_period = check.and_then(|check| check.start_period.as_ref());
    let start_period = start_period.map_or(Duration::ZERO, clamped_duration);
    let waits = start_period.saturating_add(stop_grace_period(newest));
    let last_failure = latest_failures(tasks).next();
    Some(match (observed_state(newest), last_failure) {
        (TaskState::Pending, _) if has_error && is_wanted(newest) => {
            ShortfallCause::Unscheduled(newest)
        }
        (_, Some(it)) if was_interrupted(it) && has_ended(state, service, tasks, now) => {
            ShortfallCause::Ended
        }
        (_, Some(failure)) => ShortfallCause::Failing(failure),
        (TaskState::Complete, None) if restart_delay(newest).is_none() => ShortfallCause::Finished,
        _ if has_ended(state, service, tasks, now) => ShortfallCause::Ended,
        (TaskState::Complete, None) => ShortfallCause::Finished,
        _ if is_wanted(newest) => waiting_since(Some(created_at(newest)), waits, now),
        _ => waiting_since(status_time(newest), waits, now),
    })
}

/// Returns a slot's latest consecutive failures, newest first. `tasks` are ordered by age.
fn latest_failures<'a>(tasks: &[&'a Task]) -> impl Iterator<Item = &'a Task> {
    let ended = (tasks.iter().rev().copied()).skip_while(|task| !is_final(task) && is_wanted(task));
    // The version also changes with the service's labels, which don't affect its tasks.
    let is_alike = |task: &Task| {
        tasks.last().is_some_and(|newest| {
            task.spec_version == newest.spec_version || task.spec == newest.spec
        })
    };
    ended.take_while(move |task| is_alike(task) && has_failed(task))
}

/// Returns the time at which a running task is considered stable, if `failure` may be part of a
/// crash loop.
fn stable_at(running: &Task, failure: &Task) -> Option<OffsetDateTime> {
    let period = Some(run_time(failure)).filter(|duration| *duration < MAX_LOOP_PERIOD)?;
    let since = opt_date_time(running.running_since.as_ref())?;
    Some(since.saturating_add(STABLE_AFTER.max(period * 2)))
}

/// Returns the failed tasks that are needed to recognize a crash loop, and the time at which they
/// stop being needed, if that is known. `tasks` belong to one slot, and are ordered by age.
pub(super) fn crash_evidence<'a>(
    tasks: &[&'a Task],
    now: OffsetDateTime,
) -> (Vec<&'a Task>, Option<OffsetDateTime>) {
    let failures: Vec<_> = latest_failures(tasks).take(2).collect();
    // With `start-first`, an older task keeps running while its replacements fail.
    let running = (tasks.iter().rev())
        .find(|task| is_wanted(task))
        .filter(|task| observed_state(task) == TaskState::Running);
    match running
        .zip(failures.first())
        .map(|(it, failure)| stable_at(it, failure))
    {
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

/// Returns how long a task that has ended was running.
fn run_time(task: &Task) -> Duration {
    let times = status_time(task).zip(opt_date_time(task.running_since.as_ref()));
    times.map_or(Duration::ZERO, |(end, start)| end - start)
}

/// Returns the delay before a task that exited with 0 is restarted, if it is.
fn restart_delay(task: &Task) -> Option<Duration> {
    let Some(policy) = &task.spec().restart else {
        return Some(Duration::ZERO);
    };
    let delay = policy
        .delay
        .as_ref()
        .map_or(Duration::ZERO, clamped_duration);
    (policy.condition() == Condition::Any).then_some(delay)
}

/// An exit with 0 is a failure too if the program was meant to keep running. Many servers exit with
/// 0 when their engine stops them.
pub(super) fn has_failed(task: &Task) -> bool {
    let health = task.status().exit_health();
    match (observed_state(task), restart_delay(task)) {
        (TaskState::Failed | TaskState::Rejected, _) => true,
        (TaskState::Complete, delay) => {
            matches!(health, ExitHealth::Unhealthy | ExitHealth::Stopped)
                || delay.map_or(run_time(task) >= SERVER_RUN_TIME, |duration| {
                    duration <= DEFAULT_DELAY
                })
                || !task.endpoint().ports.is_empty()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{PortConfig, ReportTasks, RestartPolicy, TaskReport, command::Op},
        plan::testing::{World, global, replicated, replicated_job, task_spec},
    };

    fn summary(world: &World, id: &str) -> String {
        let found = shortfall(&world.state, world.service(id), world.now);
        found.map_or_else(String::new, |shortfall| {
            let cause = [
                "finished",
                "starting",
                "unstable",
                "stalled",
                "ended",
                "unscheduled",
                "failing",
            ];
            let cause = cause[usize::from(shortfall.cause.rank())];
            format!("{}/{} {cause}", shortfall.available, shortfall.desired)
        })
    }

    fn end_one(world: &mut World, id: &str, state: TaskState) {
        let task = world.wanted(id)[0].id.clone();
        world.report(&task, state);
    }

    #[test]
    fn a_task_is_starting_until_it_runs_or_takes_too_long() {
        let mut world = World::with_nodes(1);
        let id = world.add_service(replicated("web", 2));
        assert_eq!(summary(&world, &id), "0/2 starting");
        world.settle();
        world.pass(START_TIMEOUT * 2);
        assert_eq!(summary(&world, &id), "0/2 stalled");
        world.run();
        assert_eq!(summary(&world, &id), "");
        world.scale(&id, 0);
        assert_eq!(summary(&world, &id), "");
    }

    #[test]
    fn a_crash_loop_is_reported_even_while_its_task_runs() {
        for history in [0, 1, 2, 5] {
            let mut world = World::with_nodes(1);
            world.keep_history(history);
            let id = world.add_service(replicated("web", 1));
            world.run();
            for (state, after_restart) in [
                (TaskState::Failed, ""),
                (TaskState::Complete, "0/1 failing"),
            ] {
                end_one(&mut world, &id, state);
                assert_eq!(summary(&world, &id), "0/1 failing");
                world.run_for(Duration::seconds(6));
                assert_eq!(world.running(&id), 1);
                assert_eq!(summary(&world, &id), after_restart);
            }
            assert_eq!(world.settle().is_some(), history < 3);
            world.run_for(STABLE_AFTER);
            assert_eq!(summary(&world, &id), "");
            assert_eq!(world.state.tasks().count() as i64, history.clamp(1, 3));
        }
    }

    #[test]
    fn tasks_that_were_lost_in_outages_are_not_a_crash_loop() {
        let mut world = World::with_nodes(1);
        let id = world.add_service(replicated("web", 1));
        world.run();
        for health in [ExitHealth::Stopped, ExitHealth::Unknown] {
            let mut status = crate::testing::status(TaskState::Failed);
            status.set_exit_health(health);
            // A container that no longer exists has no exit code.
            status.container.take_if(|_| health == ExitHealth::Unknown);
            let Task {
                id: task_id,
                node_id,
                ..
            } = world.only(&id);
            let status = Some(status);
            let reports = vec![TaskReport { task_id, status }];
            world.apply(Op::ReportTasks(ReportTasks { node_id, reports }));
            assert_eq!(summary(&world, &id), "0/1 failing");
            world.run_for(Duration::seconds(6));
            assert_eq!(summary(&world, &id), "");
        }
    }

    #[test]
    fn a_new_label_does_not_hide_a_crash_loop() {
        let mut world = World::with_nodes(1);
        let id = world.add_service(replicated("web", 1));
        world.run();
        end_one(&mut world, &id, TaskState::Failed);
        world.run_for(Duration::seconds(6));
        world.change_service(&id, |spec| {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert("team".into(), "shop".into());
        });
        end_one(&mut world, &id, TaskState::Failed);
        world.run_for(Duration::seconds(6));
        assert_eq!(world.running(&id), 1);
        assert_eq!(summary(&world, &id), "0/1 failing");
    }

    #[test]
    fn a_task_with_a_published_port_is_a_server_however_briefly_it_ran() {
        let mut task = Task::default();
        task.spec.get_or_insert_default().restart = Some(RestartPolicy::default());
        task.status
            .get_or_insert_default()
            .set_state(TaskState::Complete);
        assert!(!has_failed(&task));
        task.endpoint.get_or_insert_default().ports = vec![PortConfig::default()];
        assert!(has_failed(&task));
        task.spec.get_or_insert_default().restart = Some(periodic(0));
        assert!(has_failed(&task));
    }

    fn periodic(max_attempts: u64) -> RestartPolicy {
        RestartPolicy {
            condition: Condition::Any.into(),
            delay: Some(std::time::Duration::from_secs(3600).try_into().unwrap()),
            max_attempts,
            ..RestartPolicy::default()
        }
    }

    #[test]
    fn a_task_that_will_not_be_replaced_has_ended() {
        let mut world = World::with_nodes(1);
        let [limited, never] =
            [("a", periodic(1)), ("b", RestartPolicy::default())].map(|(name, policy)| {
                let mut spec = replicated(name, 1);
                task_spec(&mut spec).restart = Some(policy);
                world.add_service(spec)
            });
        for expected in ["0/1 finished", "0/1 ended"] {
            world.pass(Duration::hours(2));
            world.run();
            end_one(&mut world, &limited, TaskState::Complete);
            world.settle();
            assert_eq!(summary(&world, &limited), expected);
        }
        world.set_node_state("n1", NodeState::Down);
        world.settle();
        assert_eq!(summary(&world, &never), "0/1 ended");
    }

    #[test]
    fn a_service_that_is_meant_to_exit_has_not_failed() {
        for policy in [RestartPolicy::default(), periodic(0)] {
            let mut world = World::with_nodes(1);
            let mut spec = replicated("once", 1);
            task_spec(&mut spec).restart = Some(policy);
            let id = world.add_service(spec);
            world.run();
            end_one(&mut world, &id, TaskState::Complete);
            world.run_for(Duration::minutes(30));
            assert_eq!(summary(&world, &id), "0/1 finished");
        }
    }

    #[test]
    fn a_server_that_exits_with_0_and_is_not_restarted_has_failed() {
        let mut world = World::with_nodes(1);
        let mut spec = replicated("db", 1);
        task_spec(&mut spec).restart = Some(RestartPolicy::default());
        let id = world.add_service(spec);
        world.run();
        world.pass(SERVER_RUN_TIME);
        end_one(&mut world, &id, TaskState::Complete);
        world.run();
        assert_eq!(summary(&world, &id), "0/1 failing");
    }

    #[test]
    fn a_failure_is_remembered_without_a_history_but_not_blamed_for_a_later_move() {
        for history in [0, 5] {
            let mut world = World::with_nodes(2);
            world.keep_history(history);
            let id = world.add_service(replicated("web", 1));
            world.run();
            end_one(&mut world, &id, TaskState::Failed);
            world.pass(Duration::seconds(6));
            world.settle();
            assert_eq!(summary(&world, &id), "0/1 failing");
            world.run();
            world.set_node_state(&world.only(&id).node_id, NodeState::Down);
            world.settle();
            assert_eq!(summary(&world, &id), "0/1 starting");
        }
    }

    #[test]
    fn a_lost_node_leaves_a_replica_missing_but_not_a_global_task() {
        let mut world = World::with_nodes(1);
        let ids = [replicated("web", 1), global("agent")].map(|spec| world.add_service(spec));
        world.run();
        world.set_node_state("n1", NodeState::Down);
        world.run();
        assert_eq!(ids.map(|id| summary(&world, &id)), ["0/1 unscheduled", ""]);
    }

    #[test]
    fn a_job_is_missing_only_the_tasks_that_failed() {
        let mut world = World::with_nodes(1);
        let id = world.add_service(replicated_job("migrate", 2, 2));
        world.run();
        assert_eq!(summary(&world, &id), "");
        let tasks: Vec<_> = world
            .wanted(&id)
            .iter()
            .map(|task| task.id.clone())
            .collect();
        world.report(&tasks[0], TaskState::Complete);
        world.report(&tasks[1], TaskState::Failed);
        assert_eq!(summary(&world, &id), "1/2 failing");
    }
}
