//! Tests rolling updates and their status.

use time::Duration;

use crate::{
    objects::{
        Availability, ChangeTasks, RestartPolicy, ServiceSpec, Task, TaskState, UpdateConfig,
        UpdateService,
        command::Op,
        restart_policy::Condition,
        update_config::{FailureAction, Order},
        update_status::State,
    },
    observed_state,
    plan::{
        ShortfallCause, shortfall, stalled_update,
        testing::{World, container, global, replicated, task_spec},
    },
};

pub(super) fn seconds(count: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration {
        seconds: count,
        nanos: 0,
    })
}

pub(super) fn config(change: impl FnOnce(&mut UpdateConfig)) -> Option<UpdateConfig> {
    let mut config = UpdateConfig {
        parallelism: 1,
        ..UpdateConfig::default()
    };
    change(&mut config);
    Some(config)
}

/// Creates three running replicas with this update configuration.
pub(super) fn world(update: Option<UpdateConfig>) -> World {
    let mut world = World::with_nodes(3);
    let spec = ServiceSpec {
        update,
        ..replicated("web", 3)
    };
    world.add_service(spec);
    world.run();
    assert!(world.update_status("web").is_none());
    world
}

pub(super) fn update(world: &mut World, env: &str) {
    world.change_service("web", |spec| container(spec).env = vec![env.to_owned()]);
}

pub(super) fn env(task: &Task) -> &str {
    let container = task.spec.as_ref().unwrap().container.as_ref().unwrap();
    container.env.first().map_or("", String::as_str)
}

/// Counts the desired tasks of this version.
pub(super) fn count(world: &World, wanted: &str) -> usize {
    let tasks = world.wanted("web").into_iter();
    tasks.filter(|task| env(task) == wanted).count()
}

pub(super) fn state(world: &World) -> (State, String) {
    let status = world.update_status("web").unwrap();
    assert!(status.started_at.is_some());
    let completed = matches!(status.state(), State::Completed | State::RollbackCompleted);
    assert_eq!(status.completed_at.is_some(), completed);
    (status.state(), status.message.clone())
}

/// Returns the only task of this version that isn't running yet.
pub(super) fn newcomer(world: &World, wanted: &str) -> Task {
    let tasks = world.wanted("web").into_iter();
    let mut tasks =
        tasks.filter(|task| env(task) == wanted && observed_state(task) < TaskState::Running);
    let one = tasks.next().unwrap().clone();
    assert!(tasks.next().is_none());
    one
}

/// Lets the old task stop and the new task start running.
fn let_one_run(world: &mut World, wanted: &str) {
    let stopping: Vec<String> = world
        .state
        .tasks()
        .filter(|task| task.desired_state > TaskState::Running as i32)
        .map(|task| task.id.clone())
        .collect();
    for id in stopping {
        world.report(&id, TaskState::Shutdown);
    }
    world.settle();
    let one = newcomer(world, wanted);
    assert_eq!(one.desired_state(), TaskState::Running);
    assert!(world.report(&one.id, TaskState::Running));
}

/// The old task's node reports between planning and applying, so the change to that task is
/// skipped, but the change to its successor is applied.
#[test]
fn a_skipped_stop_is_repeated() {
    for reported in [TaskState::Running, TaskState::Ready] {
        let mut world = world(None);
        update(&mut world, "v2");
        if reported == TaskState::Ready {
            // Another update arrives before the first v2 task has started.
            world.settle();
            assert!(world.report(&newcomer(&world, "v2").id, TaskState::Preparing));
        }
        update(&mut world, "v3");
        for started in world.plan().service_updates {
            world.apply(started);
        }
        let planned = world.plan().changes;
        assert!(!planned.is_empty());
        world.pass(Duration::SECOND);
        let ids: Vec<String> = world
            .wanted("web")
            .iter()
            .map(|task| task.id.clone())
            .collect();
        let taken = ids.iter().filter(|id| world.report(id, reported)).count();
        assert!(taken > 0);
        world.apply(Op::ChangeTasks(ChangeTasks { changes: planned }));
        world.run_for(Duration::minutes(1));
        assert_eq!((count(&world, "v3"), world.running("web")), (3, 3));
        assert_eq!(state(&world).0, State::Completed);
    }
}

#[test]
fn slots_are_rolled_one_by_one() {
    let mut world = world(None);
    update(&mut world, "v2");
    world.settle();
    let updating = (State::Updating, "update in progress".to_owned());
    assert_eq!(state(&world), updating);
    for done in 1..=3 {
        assert_eq!((count(&world, "v2"), count(&world, "")), (done, 3 - done));
        assert_eq!(newcomer(&world, "v2").desired_state(), TaskState::Ready);
        let_one_run(&mut world, "v2");
        world.settle();
        assert_eq!(state(&world), updating);
    }
    let watched = world.settle().unwrap();
    assert!(watched <= world.now + Duration::seconds(5));
    world.run_for(Duration::seconds(5));
    let completed = (State::Completed, "update completed".to_owned());
    assert_eq!(state(&world), completed);
    assert_eq!((world.running("web"), count(&world, "v2")), (3, 3));
}

#[test]
fn parallelism_and_delay() {
    let mut some = world(config(|config| {
        config.parallelism = 2;
        config.delay = seconds(20);
    }));
    update(&mut some, "v2");
    some.run();
    assert_eq!(count(&some, "v2"), 2);
    some.run_for(Duration::seconds(19));
    assert_eq!(count(&some, "v2"), 2);
    some.run_for(Duration::seconds(2));
    assert_eq!(count(&some, "v2"), 3);
    let mut all = world(config(|config| config.parallelism = 0));
    update(&mut all, "v2");
    all.settle();
    assert_eq!(count(&all, "v2"), 3);
}

#[test]
fn labels_and_fitting_places_are_no_update_of_tasks() {
    let mut world = world(None);
    world.change_service("web", |spec| {
        let labels = &mut spec.annotations.as_mut().unwrap().labels;
        labels.insert("a".to_owned(), "b".to_owned());
        let placement = task_spec(spec).placement.get_or_insert_default();
        placement.constraints = vec!["node.id!=n9".to_owned()];
        placement.max_replicas = 5;
    });
    world.run();
    assert!(world.update_status("web").is_none());
    assert_eq!(world.state.tasks().count(), 3);
    world.change_service("web", |spec| {
        let placement = task_spec(spec).placement.get_or_insert_default();
        placement.constraints = vec!["node.id!=n1".to_owned()];
    });
    world.run_for(Duration::minutes(1));
    assert_eq!(state(&world).0, State::Completed);
    assert!(!world.spread("web").contains_key("n1"));
    assert_eq!(world.state.tasks().count(), 4, "one slot was rolled");
}

#[test]
fn forcing_rolls_all() {
    let mut world = world(None);
    world.change_service("web", |spec| task_spec(spec).force_update += 1);
    world.run_for(Duration::minutes(1));
    assert_eq!(world.state.tasks().count(), 6);
    assert_eq!(state(&world).0, State::Completed);
}

pub(super) fn fail_newcomer(world: &mut World, wanted: &str) -> String {
    let failed = newcomer(world, wanted);
    assert!(world.report(&failed.id, TaskState::Rejected));
    world.settle();
    failed.id
}

#[test]
fn a_failure_pauses() {
    let mut world = world(None);
    update(&mut world, "v2");
    world.settle();
    let failed = fail_newcomer(&mut world, "v2");
    let text = format!("update paused due to failure or early termination of task {failed}");
    assert_eq!(state(&world), (State::Paused, text.clone()));
    world.run_for(Duration::minutes(5));
    assert_eq!(count(&world, ""), 2, "nothing more is rolled");
    assert_eq!(state(&world), (State::Paused, text));
    // The next spec starts with no recorded failures.
    update(&mut world, "v3");
    world.run_for(Duration::minutes(1));
    assert_eq!(state(&world).0, State::Completed);
    assert_eq!(count(&world, "v3"), 3);
}

#[test]
fn an_end_after_running_counts_while_it_is_watched() {
    let mut world = world(None);
    update(&mut world, "v2");
    world.settle();
    let_one_run(&mut world, "v2");
    world.settle();
    let early = world
        .wanted("web")
        .into_iter()
        .find(|task| env(task) == "v2" && observed_state(task) == TaskState::Running);
    let early = early.unwrap().id.clone();
    world.report(&early, TaskState::Complete);
    world.settle();
    assert_eq!(state(&world).0, State::Paused);
    assert!(state(&world).1.ends_with(&early));
}

#[test]
fn an_end_after_it_was_watched_is_no_failure_of_the_update() {
    let mut world = world(config(|config| config.delay = seconds(30)));
    update(&mut world, "v2");
    world.run_for(Duration::seconds(6));
    assert_eq!(count(&world, "v2"), 1);
    let mut tasks = world.wanted("web").into_iter();
    let late = tasks.find(|task| env(task) == "v2").unwrap().id.clone();
    world.report(&late, TaskState::Failed);
    world.run_for(Duration::minutes(3));
    assert_eq!(state(&world).0, State::Completed);
    assert_eq!(count(&world, "v2"), 3);
}

#[test]
fn failures_within_the_ratio_are_tolerated() {
    let mut world = world(config(|config| config.max_failure_ratio = 0.34));
    update(&mut world, "v2");
    world.settle();
    fail_newcomer(&mut world, "v2");
    assert_eq!(state(&world).0, State::Updating);
    world.run_for(Duration::minutes(1));
    assert_eq!(state(&world).0, State::Completed);
    assert_eq!(count(&world, "v2"), 3);
}

#[test]
fn continue_ignores_failures() {
    let mut world = world(config(|config| {
        config.failure_action = FailureAction::Continue as i32;
    }));
    update(&mut world, "v2");
    world.settle();
    for _ in 0..3 {
        fail_newcomer(&mut world, "v2");
    }
    world.run_for(Duration::minutes(1));
    assert_eq!(state(&world).0, State::Completed);
    assert_eq!((world.running("web"), count(&world, "v2")), (3, 3));
}

#[test]
fn a_failure_rolls_back() {
    let mut world = world(config(|config| {
        config.failure_action = FailureAction::Rollback as i32;
    }));
    update(&mut world, "v2");
    world.settle();
    let_one_run(&mut world, "v2");
    world.settle();
    let failed = fail_newcomer(&mut world, "v2");
    let text = format!("update rolled back due to failure or early termination of task {failed}");
    assert_eq!(state(&world), (State::RollbackStarted, text));
    assert!(world.service("web").previous_spec.is_none());
    world.run_for(Duration::minutes(1));
    let completed = (State::RollbackCompleted, "rollback completed".to_owned());
    assert_eq!(state(&world), completed);
    assert_eq!((world.running("web"), count(&world, "")), (3, 3));
}

#[test]
fn a_failed_rollback_pauses() {
    for (action, verb) in [
        (FailureAction::Pause, "update paused"),
        (FailureAction::Rollback, "rollback paused"),
    ] {
        let mut world = world(config(|config| {
            config.failure_action = FailureAction::Rollback as i32;
        }));
        world.change_service("web", |spec| {
            spec.rollback = config(|config| config.failure_action = action as i32);
        });
        world.run();
        update(&mut world, "v2");
        world.settle();
        let_one_run(&mut world, "v2");
        world.settle();
        fail_newcomer(&mut world, "v2");
        assert_eq!(state(&world).0, State::RollbackStarted);
        world.settle();
        let failed = newcomer(&world, "");
        world.report(&failed.id, TaskState::Failed);
        world.settle();
        let text = format!(
            "{verb} due to failure or early termination of task {}",
            failed.id
        );
        assert_eq!(state(&world), (State::RollbackPaused, text));
    }
}

#[test]
fn a_rollback_by_hand() {
    let mut world = world(None);
    update(&mut world, "v2");
    world.run_for(Duration::minutes(1));
    world.apply(Op::UpdateService(UpdateService {
        service_id: "web".to_owned(),
        rollback: true,
        ..UpdateService::default()
    }));
    let started = (
        State::RollbackStarted,
        "manually requested rollback".to_owned(),
    );
    assert_eq!(state(&world), started);
    world.settle();
    assert_eq!(
        (count(&world, ""), count(&world, "v2")),
        (1, 2),
        "one by one"
    );
    world.run_for(Duration::minutes(1));
    assert_eq!(state(&world).0, State::RollbackCompleted);
    assert_eq!(count(&world, ""), 3);
}

#[test]
fn start_first_never_has_fewer() {
    let mut world = world(config(|config| config.order = Order::StartFirst as i32));
    update(&mut world, "v2");
    world.settle();
    assert_eq!((count(&world, ""), count(&world, "v2")), (3, 1));
    assert_eq!(newcomer(&world, "v2").desired_state(), TaskState::Running);
    let_one_run(&mut world, "v2");
    world.settle();
    assert_eq!(world.running("web"), 3);
    assert_eq!((count(&world, ""), count(&world, "v2")), (1 + 1, 1 + 1));
    world.run_for(Duration::minutes(1));
    assert_eq!((world.running("web"), count(&world, "v2")), (3, 3));
    assert_eq!(world.wanted("web").len(), 3);
    assert_eq!(state(&world).0, State::Completed);
}

#[test]
fn a_start_first_newcomer_that_fails_is_tried_again_at_the_pace_of_restarts() {
    let mut world = world(config(|config| {
        config.order = Order::StartFirst as i32;
        config.failure_action = FailureAction::Continue as i32;
    }));
    update(&mut world, "v2");
    world.settle();
    let failed = newcomer(&world, "v2");
    world.report(&failed.id, TaskState::Failed);
    let wake_at = world.settle().unwrap();
    assert_eq!(world.running("web"), 3, "the old ones run on");
    let slot = |world: &World| {
        world
            .wanted("web")
            .iter()
            .filter(|t| t.slot == failed.slot)
            .count()
    };
    assert_eq!(slot(&world), 1);
    world.now = wake_at;
    world.run_for(Duration::minutes(1));
    assert_eq!((world.running("web"), count(&world, "v2")), (3, 3));
    assert_eq!(state(&world).0, State::Completed);
}

#[test]
fn a_start_first_newcomer_that_failed_is_remembered_without_history() {
    let mut world = world(config(|config| {
        config.order = Order::StartFirst as i32;
        config.failure_action = FailureAction::Continue as i32;
    }));
    world.keep_history(0);
    update(&mut world, "v2");
    world.settle();
    let failed = newcomer(&world, "v2");
    world.report(&failed.id, TaskState::Failed);
    let due = world.now + Duration::seconds(5);
    assert_eq!(world.settle(), Some(due), "not at once, over and over");
}

#[test]
fn a_failing_start_first_update_is_reported_and_pauses_after_its_last_attempt() {
    for (condition, max_attempts, tasks) in [
        (Condition::None, 0, 1),
        (Condition::Any, 5, 6),
        (Condition::Any, 0, 9),
    ] {
        let mut world = world(config(|config| {
            config.order = Order::StartFirst as i32;
            config.failure_action = FailureAction::Continue as i32;
            if condition == Condition::None {
                // Failures within the ratio must not cause a rollback either.
                config.failure_action = FailureAction::Rollback as i32;
                config.max_failure_ratio = 1.0;
            }
        }));
        world.keep_history(0);
        world.scale("web", 1);
        world.run_for(Duration::seconds(1));
        let old = world.only("web").id;
        world.change_service("web", |spec| {
            container(spec).env = vec!["v2".into()];
            task_spec(spec).restart = Some(RestartPolicy {
                condition: condition as i32,
                max_attempts,
                ..RestartPolicy::default()
            });
        });
        world.settle();
        for attempt in 0..tasks {
            assert!(shortfall(&world.state, world.service("web"), world.now).is_none());
            let cause = stalled_update(&world.state, world.service("web"), world.now);
            assert_eq!(
                matches!(cause, Some(ShortfallCause::Failing(_))),
                attempt > 0,
                "attempt {attempt} of {tasks}: {cause:?}"
            );
            world.report(&newcomer(&world, "v2").id, TaskState::Failed);
            world.settle();
            world.pass(Duration::seconds(6));
            world.settle();
        }
        let is_limited = tasks < 9;
        assert_eq!(state(&world).0 == State::Paused, is_limited, "{tasks}");
        world.run_for(Duration::minutes(1));
        assert_eq!(world.only("web").id == old, is_limited);
    }
}

#[test]
fn start_first_retries_take_turns_with_the_other_slots() {
    let mut world = world(config(|config| {
        config.order = Order::StartFirst as i32;
        config.failure_action = FailureAction::Continue as i32;
    }));
    update(&mut world, "v2");
    for slot in [1, 2, 3, 1, 2, 3] {
        world.settle();
        let attempt = newcomer(&world, "v2");
        assert_eq!(attempt.slot, slot);
        // Each attempt takes longer than the previous slot's restart delay.
        world.pass(Duration::seconds(6));
        world.report(&attempt.id, TaskState::Failed);
    }
}

#[test]
fn a_late_crash_does_not_shorten_the_delay() {
    let mut world = world(config(|config| config.delay = seconds(20)));
    update(&mut world, "v2");
    world.settle();
    let first = newcomer(&world, "v2");
    world.run_for(Duration::seconds(10));
    world.report(&first.id, TaskState::Failed);
    world.run_for(Duration::seconds(8));
    assert_eq!(count(&world, ""), 2);
}

#[test]
fn the_failure_ratio_counts_only_the_slots_that_change() {
    let mut world = world(config(|config| {
        config.max_failure_ratio = 0.5;
        config.delay = seconds(60);
    }));
    update(&mut world, "v2");
    world.run_for(Duration::seconds(10));
    world.change_service("web", |spec| container(spec).env.clear());
    world.settle();
    world.report(&newcomer(&world, "").id, TaskState::Failed);
    world.settle();
    assert_eq!(state(&world).0, State::Paused);
}

/// Creates one slot whose new task failed and was rolled back while the old task kept running.
fn rolled_back_beside(restart: RestartPolicy, history: i64) -> (World, Task) {
    let mut world = World::with_nodes(1);
    world.keep_history(history);
    let mut spec = replicated("web", 1);
    spec.update = config(|config| {
        config.order = Order::StartFirst as i32;
        config.failure_action = FailureAction::Rollback as i32;
    });
    task_spec(&mut spec).restart = Some(restart);
    world.add_service(spec);
    world.run();
    let stays = world.only("web");
    update(&mut world, "v2");
    world.settle();
    fail_newcomer(&mut world, "v2");
    world.run_for(Duration::minutes(1));
    assert_eq!(state(&world).0, State::RollbackCompleted);
    assert_eq!(world.only("web").id, stays.id);
    (world, stays)
}

#[test]
fn a_task_that_survived_a_failed_update_is_not_run_twice() {
    let ends = [TaskState::Complete, TaskState::Failed];
    for (end, history) in ends.into_iter().zip([5, 0]) {
        let (mut world, stays) = rolled_back_beside(RestartPolicy::default(), history);
        world.report(&stays.id, end);
        world.run_for(Duration::minutes(1));
        assert_eq!(world.wanted("web").len(), 0, "its policy is never to");
        assert_eq!(state(&world).0, State::RollbackCompleted);
    }
}

#[test]
fn a_task_that_survived_a_failed_update_restarts_after_the_delay() {
    let restart = RestartPolicy {
        condition: Condition::Any as i32,
        delay: seconds(30),
        max_attempts: 1,
        ..RestartPolicy::default()
    };
    let (mut world, stays) = rolled_back_beside(restart, 0);
    world.report(&stays.id, TaskState::Failed);
    world.run_for(Duration::seconds(29));
    assert_eq!(world.wanted("web").len(), 0);
    world.run_for(Duration::seconds(2));
    assert_eq!((world.running("web"), count(&world, "")), (1, 1));
    assert_eq!(state(&world).0, State::RollbackCompleted);
}

#[test]
fn a_rollback_begins_with_no_attempts_behind_it() {
    let mut world = World::with_nodes(1);
    let mut spec = replicated("web", 1);
    task_spec(&mut spec).restart = Some(RestartPolicy {
        condition: Condition::Any as i32,
        max_attempts: 1,
        ..RestartPolicy::default()
    });
    world.add_service(spec);
    world.run();
    let fail = |world: &mut World| {
        let task = world.only("web");
        world.report(&task.id, TaskState::Failed);
        world.run_for(Duration::minutes(1));
    };
    fail(&mut world);
    update(&mut world, "v2");
    world.run_for(Duration::minutes(1));
    world.apply(Op::UpdateService(UpdateService {
        service_id: "web".to_owned(),
        rollback: true,
        ..UpdateService::default()
    }));
    world.run_for(Duration::minutes(1));
    assert_eq!(state(&world).0, State::RollbackCompleted);
    fail(&mut world);
    assert_eq!(world.running("web"), 1, "the first one since");
    fail(&mut world);
    assert_eq!(world.running("web"), 0);
}

#[test]
fn a_spec_replaced_while_it_rolls_out() {
    for order in [Order::StartFirst, Order::StopFirst] {
        let mut world = world(config(|config| config.order = order as i32));
        update(&mut world, "v2");
        world.settle();
        update(&mut world, "v3");
        world.settle();
        assert_eq!(state(&world).0, State::Updating);
        world.run_for(Duration::minutes(1));
        assert_eq!(
            (world.running("web"), count(&world, "v3")),
            (3, 3),
            "{order:?}"
        );
        assert_eq!(world.wanted("web").len(), 3);
        assert_eq!(state(&world).0, State::Completed);
    }
}

#[test]
fn an_update_stays_in_progress_while_a_task_has_no_node() {
    let mut world = world(None);
    update(&mut world, "v2");
    world.change_service("web", |spec| {
        let placement = task_spec(spec).placement.get_or_insert_default();
        placement.constraints = vec!["node.id==nowhere".to_owned()];
    });
    world.run_for(Duration::hours(1));
    assert_eq!(state(&world).0, State::Updating);
    assert_eq!(world.running("web"), 2);
}

#[test]
fn scaling_to_nothing_completes() {
    let mut world = world(None);
    update(&mut world, "v2");
    world.settle();
    world.scale("web", 0);
    world.run_for(Duration::minutes(1));
    assert_eq!(world.wanted("web").len(), 0);
    let status = world.update_status("web");
    assert!(status.is_none_or(|status| status.state() == State::Completed));
}

#[test]
fn an_ended_task_is_updated_too() {
    let mut world = World::with_nodes(1);
    let mut spec = replicated("web", 1);
    task_spec(&mut spec).restart = Some(RestartPolicy::default());
    world.add_service(spec);
    world.run();
    let task = world.only("web");
    world.report(&task.id, TaskState::Complete);
    world.run();
    update(&mut world, "v2");
    world.run_for(Duration::minutes(1));
    assert_eq!(world.running("web"), 1);
    assert_eq!(state(&world).0, State::Completed);
}

#[test]
fn global_services_roll_too_and_paused_nodes_are_left_out() {
    let mut world = World::with_nodes(3);
    world.add_service(global("web"));
    world.run();
    world.change_node("n2", |spec| spec.availability = Availability::Pause as i32);
    update(&mut world, "v2");
    world.settle();
    assert_eq!((count(&world, ""), count(&world, "v2")), (2, 1));
    world.run_for(Duration::minutes(1));
    assert_eq!((count(&world, ""), count(&world, "v2")), (1, 2));
    assert_eq!(state(&world).0, State::Completed);
    world.change_node("n2", |spec| spec.availability = Availability::Active as i32);
    world.run_for(Duration::minutes(1));
    assert_eq!((world.running("web"), count(&world, "v2")), (3, 3));
}
