//! Tests situations in which the orchestrator must do at least as well as stock Swarm.

use time::Duration;

use super::updates::{config, count, env, fail_newcomer, newcomer, seconds, state, update, world};
use crate::{
    objects::{
        Availability, EndpointSpec, NodeState, PortConfig, RestartPolicy, ServiceSpec, TaskState,
        UpdateService,
        command::Op,
        container_spec::PullOptions,
        port_config::PublishMode,
        restart_policy::Condition,
        update_config::{FailureAction, Order},
        update_status::State,
    },
    observed_state,
    plan::{
        has_only_finished,
        testing::{World, container, global, replicated, task_spec},
    },
};

const HOUR: i64 = 3600;

fn with_restart(mut spec: ServiceSpec, condition: Condition, delay: i64) -> ServiceSpec {
    task_spec(&mut spec).restart = Some(RestartPolicy {
        condition: condition.into(),
        delay: seconds(delay),
        ..RestartPolicy::default()
    });
    spec
}

fn started(nodes: usize, spec: ServiceSpec) -> World {
    let mut world = World::with_nodes(nodes);
    world.add_service(spec);
    world.run();
    world
}

/// Ends the desired tasks that have this version, and returns how many there were.
fn end_all(world: &mut World, version: &str, end: TaskState) -> usize {
    let tasks = world.wanted("web").into_iter();
    let tasks = tasks.filter(|task| env(task) == version);
    let ids: Vec<_> = tasks.map(|task| task.id.clone()).collect();
    ids.iter().filter(|id| world.report(id, end)).count()
}

fn end_first(world: &mut World, end: TaskState) {
    let id = world.wanted("web")[0].id.clone();
    assert!(world.report(&id, end));
    world.run();
}

fn roll_back(world: &mut World) {
    world.apply(Op::UpdateService(UpdateService {
        service_id: "web".to_owned(),
        rollback: true,
        ..UpdateService::default()
    }));
}

fn set_availability(world: &mut World, node: &str, availability: Availability) {
    world.change_node(node, |spec| spec.set_availability(availability));
    world.run();
}

fn failures(world: &World) -> usize {
    let tasks = world.state.tasks();
    (tasks.filter(|task| observed_state(task) == TaskState::Failed)).count()
}

#[test]
fn a_crashing_version_takes_one_replica_per_delay() {
    for condition in [Condition::None, Condition::Any] {
        for (has_run, history) in [(true, 5), (true, 0), (false, 5), (false, 0)] {
            let mut spec = with_restart(replicated("web", 3), condition, 5);
            spec.update = config(|config| {
                config.delay = seconds(600);
                config.set_failure_action(FailureAction::Continue);
            });
            let mut world = started(1, spec);
            world.keep_history(history);
            update(&mut world, "v2");
            for elapsed in (0..2000).step_by(10) {
                world.settle();
                if has_run {
                    world.run();
                }
                end_all(&mut world, "v2", TaskState::Failed);
                world.run();
                let left = [2, 1, 0, 0][elapsed / 600];
                assert_eq!(count(&world, ""), left, "{condition:?} {history} {elapsed}");
                world.pass(Duration::milliseconds(10_010));
            }
            assert_eq!(state(&world).0, State::Completed);
        }
    }
}

#[test]
fn an_update_pauses_instead_of_rolling_back_to_the_same_spec() {
    let mut world = world(config(|config| {
        (config.delay, config.monitor) = (seconds(600), seconds(300));
        config.set_failure_action(FailureAction::Rollback);
    }));
    update(&mut world, "v2");
    world.run_for(Duration::minutes(1));
    world.change_service("web", |_| {});
    assert_eq!(end_all(&mut world, "v2", TaskState::Failed), 1);
    world.run_for(Duration::hours(1));
    assert_eq!((state(&world).0, count(&world, "")), (State::Paused, 2));
}

#[test]
fn the_last_batch_is_monitored_until_its_delay_ends() {
    for (wait, expected) in [
        (30, State::Completed),
        (90, State::Completed),
        (150, State::Paused),
        (190, State::Completed),
    ] {
        let mut world = world(config(|config| config.delay = seconds(60)));
        update(&mut world, "v2");
        world.run_for(Duration::seconds(wait));
        assert!(end_all(&mut world, "v2", TaskState::Failed) > 0);
        world.run_for(Duration::hours(1));
        assert_eq!(state(&world).0, expected, "{wait}");
    }
}

#[test]
fn frequent_changes_reach_every_replica() {
    let mut world = world(config(|config| config.delay = seconds(600)));
    for version in ["v2", "v3", "v4"] {
        update(&mut world, version);
        world.run_for(Duration::minutes(1));
    }
    assert_eq!(count(&world, ""), 0);
}

#[test]
fn sending_the_same_spec_again_does_not_shorten_the_delay() {
    let mut spec = replicated("web", 3);
    spec.update = config(|config| config.delay = seconds(600));
    spec.rollback = spec.update;
    for is_rollback in [false, true] {
        let mut world = started(1, spec.clone());
        update(&mut world, "v2");
        if is_rollback {
            world.run_for(Duration::hours(1));
            roll_back(&mut world);
        }
        let old = if is_rollback { "v2" } else { "" };
        for _ in 0..3 {
            world.run_for(Duration::minutes(1));
            assert_eq!(count(&world, old), 2);
            world.change_service("web", |_| {});
        }
        world.run_for(Duration::hours(1));
        assert_eq!(count(&world, old), 0);
    }
}

#[test]
fn a_node_that_goes_down_does_not_shorten_the_delay() {
    let mut spec = global("web");
    spec.update = config(|config| config.delay = seconds(600));
    let mut world = started(3, spec);
    update(&mut world, "v2");
    world.run();
    world.set_node_state("n1", NodeState::Down);
    world.run_for(Duration::seconds(590));
    assert_eq!((count(&world, ""), count(&world, "v2")), (2, 0));
    world.run_for(Duration::seconds(20));
    assert_eq!((count(&world, ""), count(&world, "v2")), (1, 1));
}

#[test]
fn a_failure_counts_until_the_update_ends_even_without_history() {
    let mut world = world(config(|config| {
        config.delay = seconds(600);
        config.max_failure_ratio = 0.5;
    }));
    world.keep_history(0);
    update(&mut world, "v2");
    world.settle();
    fail_newcomer(&mut world, "v2");
    world.run_for(Duration::seconds(599));
    world.pass(Duration::seconds(2));
    world.settle();
    fail_newcomer(&mut world, "v2");
    assert_eq!(state(&world).0, State::Paused);
}

#[test]
fn a_task_that_never_becomes_healthy_fails_the_update_however_long_it_takes() {
    let mut world = world(config(|config| config.set_order(Order::StartFirst)));
    update(&mut world, "v2");
    world.settle();
    world.report(&newcomer(&world, "v2").id, TaskState::Starting);
    world.pass(Duration::hours(1));
    fail_newcomer(&mut world, "v2");
    assert_eq!(state(&world).0, State::Paused);
}

#[test]
fn a_late_crash_does_not_keep_the_update_in_progress() {
    let mut spec = with_restart(replicated("web", 2), Condition::Any, HOUR);
    spec.update = config(|config| config.delay = seconds(20));
    let mut world = started(1, spec);
    update(&mut world, "v2");
    world.run_for(Duration::seconds(10));
    end_all(&mut world, "v2", TaskState::Failed);
    world.run_for(Duration::minutes(1));
    assert_eq!(state(&world).0, State::Completed);
}

#[test]
fn new_replicas_do_not_use_up_the_parallelism() {
    let mut world = world(config(|config| config.delay = seconds(HOUR)));
    update(&mut world, "v2");
    world.scale("web", 5);
    world.run();
    assert_eq!((count(&world, ""), count(&world, "v2")), (2, 3));
}

#[test]
fn repeating_an_impossible_constraint_does_not_stop_another_replica() {
    let mut world = started(1, replicated("web", 2));
    for version in ["v2", "v3", "v4"] {
        world.change_service("web", |spec| {
            let task = task_spec(spec);
            task.placement.get_or_insert_default().constraints = vec!["node.id==typo".into()];
            task.container.as_mut().unwrap().args = vec![version.into()];
        });
        world.run_for(Duration::minutes(1));
        assert_eq!(world.running("web"), 1, "{version}");
    }
}

#[test]
fn a_replica_that_has_no_node_does_not_block_an_update() {
    let mut by_limit = replicated("web", 2);
    let placement = task_spec(&mut by_limit).placement.get_or_insert_default();
    placement.max_replicas = 1;
    let mut by_port = replicated("web", 2);
    by_port.endpoint = Some(EndpointSpec {
        ports: vec![PortConfig {
            target_port: 80,
            published_port: 80,
            publish_mode: PublishMode::Host.into(),
            ..PortConfig::default()
        }],
        ..EndpointSpec::default()
    });
    for spec in [by_limit, by_port] {
        for is_already_pending in [false, true] {
            let mut world = started(2, spec.clone());
            world.scale("web", 3);
            if is_already_pending {
                world.run();
            }
            update(&mut world, "v2");
            world.run_for(Duration::minutes(1));
            assert_eq!((world.running("web"), count(&world, "v2")), (2, 3));
        }
    }
}

#[test]
fn another_change_unblocks_start_first_only_if_the_old_task_is_in_the_way() {
    for (constraint, updated) in [("node.id==n1", true), ("node.id==n9", false)] {
        let mut spec = replicated("web", 1);
        spec.update = config(|config| config.set_order(Order::StartFirst));
        let mut world = started(1, spec);
        let old = world.only("web").id;
        world.change_service("web", |spec| {
            container(spec).env = vec!["v2".to_owned()];
            let placement = task_spec(spec).placement.get_or_insert_default();
            placement.max_replicas = 1;
            placement.constraints = vec![constraint.to_owned()];
        });
        world.run_for(Duration::minutes(1));
        assert!(world.wanted("web").iter().any(|task| task.id == old));
        world.change_service("web", |spec| spec.rollback = config(|_| {}));
        world.run_for(Duration::minutes(1));
        assert_eq!(world.running("web"), 1);
        assert_eq!(count(&world, ""), usize::from(!updated));
        let expected = if updated {
            State::Completed
        } else {
            State::Updating
        };
        assert_eq!(state(&world).0, expected);
    }
}

#[test]
fn an_update_does_not_wait_for_the_restart_delay() {
    for spec in [replicated("web", 3), global("web")] {
        let mut spec = with_restart(spec, Condition::Any, HOUR);
        spec.update = config(|config| config.delay = seconds(20));
        let mut world = started(3, spec);
        end_all(&mut world, "", TaskState::Failed);
        world.run();
        world.change_service("web", |spec| spec.rollback = config(|_| {}));
        world.run();
        assert_eq!(world.running("web"), 0, "the tasks haven't changed");
        update(&mut world, "v2");
        world.run();
        assert_eq!(world.running("web"), 1);
        world.run_for(Duration::minutes(2));
        assert_eq!(world.running("web"), 3);
        assert_eq!(state(&world).0, State::Completed);
    }
}

#[test]
fn a_rollback_does_not_wait_for_the_restart_delay() {
    let mut spec = with_restart(replicated("web", 1), Condition::Any, HOUR);
    spec.update = config(|config| config.set_failure_action(FailureAction::Rollback));
    let mut world = started(1, spec);
    update(&mut world, "v2");
    world.run();
    end_all(&mut world, "v2", TaskState::Failed);
    world.run();
    assert_eq!((world.running("web"), count(&world, "")), (1, 1));
}

#[test]
fn a_rollback_restarts_failed_replicas_but_not_completed_ones() {
    for condition in [Condition::None, Condition::OnFailure] {
        for spec in [replicated("web", 4), global("web")] {
            let mut spec = with_restart(spec, condition, HOUR);
            spec.rollback = config(|config| config.delay = seconds(HOUR));
            let mut world = started(4, spec);
            for end in [TaskState::Failed, TaskState::Rejected, TaskState::Complete] {
                end_first(&mut world, end);
            }
            update(&mut world, "v2");
            world.settle();
            fail_newcomer(&mut world, "v2");
            assert_eq!(state(&world).0, State::Paused);
            roll_back(&mut world);
            world.run();
            assert_eq!((world.running("web"), count(&world, "")), (3, 3));
        }
    }
}

#[test]
fn a_replica_that_fails_again_neither_stops_a_rollback_nor_restarts_twice() {
    let mut world = started(1, with_restart(replicated("web", 3), Condition::None, 0));
    update(&mut world, "v2");
    world.run_for(Duration::minutes(1));
    end_first(&mut world, TaskState::Failed);
    roll_back(&mut world);
    world.settle();
    fail_newcomer(&mut world, "");
    world.run_for(Duration::minutes(1));
    assert_eq!((world.running("web"), count(&world, "")), (2, 2));
    assert_eq!(state(&world).0, State::RollbackCompleted);
}

#[test]
fn scaling_down_keeps_failures_until_the_next_change() {
    let crashed = || {
        let mut world = started(1, replicated("web", 1));
        for _ in 0..3 {
            end_first(&mut world, TaskState::Failed);
            world.run_for(Duration::seconds(6));
        }
        world.scale("web", 0);
        world.run_for(Duration::hours(1));
        assert_eq!((failures(&world), world.state.tasks().count()), (3, 3));
        world
    };
    let mut world = crashed();
    update(&mut world, "v2");
    world.run();
    assert_eq!(failures(&world), 0);

    // A second scale-down doesn't keep them.
    let mut world = crashed();
    for (replicas, left) in [(1, 3), (0, 0)] {
        world.scale("web", replicas);
        world.run_for(Duration::minutes(1));
        assert_eq!(failures(&world), left);
    }

    // In a slot that is used again, they count toward the history limit.
    let mut world = crashed();
    world.scale("web", 1);
    world.run();
    for (version, left) in [("v2", 3), ("v3", 2), ("v4", 1), ("v5", 0)] {
        update(&mut world, version);
        world.run_for(Duration::minutes(1));
        assert_eq!((world.running("web"), failures(&world)), (1, left));
    }
}

#[test]
fn scaling_up_again_starts_replicas_that_never_restart() {
    let mut world = started(1, with_restart(replicated("web", 3), Condition::None, 0));
    update(&mut world, "v2");
    world.run_for(Duration::minutes(1));
    end_first(&mut world, TaskState::Failed);
    for replicas in [0, 3] {
        world.scale("web", replicas);
        world.run_for(Duration::minutes(1));
    }
    assert_eq!(world.running("web"), 3);
}

#[test]
fn a_successful_run_does_not_pause_the_next_one() {
    for (condition, delay) in [(Condition::None, 0), (Condition::Any, HOUR)] {
        let mut spec = with_restart(replicated("web", 3), condition, delay);
        spec.update = config(|config| config.set_failure_action(FailureAction::Rollback));
        let mut world = started(1, spec);
        end_all(&mut world, "", TaskState::Complete);
        update(&mut world, "v2");
        for _ in 0..3 {
            world.settle();
            world.report(&newcomer(&world, "v2").id, TaskState::Complete);
        }
        world.run_for(Duration::minutes(1));
        assert_eq!(state(&world).0, State::Completed);
    }
}

#[test]
fn a_paused_update_is_harmless_only_if_every_replica_has_finished() {
    use TaskState::{Complete, Failed};
    for (replicas, end, expected) in [
        (1, Complete, true),
        (2, Complete, false),
        (1, Failed, false),
    ] {
        let spec = with_restart(replicated("web", replicas), Condition::None, 0);
        let mut world = started(1, spec);
        update(&mut world, "v2");
        world.settle();
        end_all(&mut world, "v2", end);
        world.run();
        assert_eq!(state(&world).0, State::Paused);
        let found = has_only_finished(&world.state, world.service("web"));
        assert_eq!(found, expected, "{replicas} {end:?}");
    }
}

#[test]
fn new_registry_credentials_replace_only_tasks_that_still_need_them() {
    let log_in = |world: &mut World, token: &str| {
        world.change_service("web", |spec| {
            let registry_auth = token.to_owned();
            container(spec).pull_options = Some(PullOptions { registry_auth });
        });
        world.settle();
    };
    let mut world = World::with_nodes(1);
    world.add_service(replicated("web", 1));
    world.settle();
    let pulling = world.only("web").id;
    log_in(&mut world, "first");
    world.run_for(Duration::minutes(1));
    let running = world.only("web").id;
    assert_ne!(running, pulling);
    log_in(&mut world, "second");
    world.run_for(Duration::minutes(1));
    assert_eq!(world.only("web").id, running);
}

#[test]
fn a_global_task_returns_from_a_drain_without_the_restart_delay() {
    let mut world = started(1, with_restart(global("web"), Condition::Any, HOUR));
    set_availability(&mut world, "n1", Availability::Drain);
    assert_eq!(world.running("web"), 0);
    set_availability(&mut world, "n1", Availability::Active);
    assert_eq!(world.running("web"), 1);
}

#[test]
fn a_global_task_stays_on_a_paused_node_that_loses_a_label() {
    let mut spec = global("web");
    let placement = task_spec(&mut spec).placement.get_or_insert_default();
    placement.constraints = vec!["node.labels.disk!=slow".to_owned()];
    let mut world = started(1, spec);
    world.change_node("n1", |spec| {
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert("disk".to_owned(), "slow".to_owned());
    });
    set_availability(&mut world, "n1", Availability::Pause);
    assert_eq!(world.running("web"), 1);
    set_availability(&mut world, "n1", Availability::Active);
    assert_eq!(world.running("web"), 0);
}

#[test]
fn a_replica_leaves_a_broken_node_with_any_history_limit() {
    for history in [0, 1, 5] {
        let mut world = started(2, replicated("web", 2));
        world.keep_history(history);
        for _ in 0..5 {
            let tasks = world.wanted("web").into_iter();
            let broken = tasks
                .filter(|task| task.node_id == "n1")
                .map(|task| task.id.clone());
            for id in broken.collect::<Vec<_>>() {
                world.report(&id, TaskState::Rejected);
            }
            world.settle();
            world.pass(Duration::seconds(6));
            world.settle();
        }
        assert_eq!(world.spread("web").get("n2"), Some(&2), "{history}");
    }
}

#[test]
fn the_failures_of_an_earlier_spec_do_not_unbalance_the_service() {
    let mut world = started(2, replicated("web", 2));
    let other = world.wanted("web")[1].node_id.clone();
    set_availability(&mut world, &other, Availability::Pause);
    for _ in 0..5 {
        end_first(&mut world, TaskState::Failed);
        world.run_for(Duration::seconds(6));
    }
    set_availability(&mut world, &other, Availability::Active);
    update(&mut world, "v2");
    world.run_for(Duration::minutes(1));
    assert_eq!(world.spread("web").len(), 2);
}
