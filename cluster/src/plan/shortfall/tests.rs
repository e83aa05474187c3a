use std::assert_matches;

use proptest::prelude::*;

use super::*;
use crate::{
    objects::{
        Availability, ExitHealth, NodeSpec, PortConfig, ReportTasks, RestartPolicy, ServiceSpec,
        TaskReport, command::Op, port_config::PublishMode, restart_policy::Condition,
        update_config::Order,
    },
    plan::outcome::{SERVER_RUN_TIME, may_have_been_unhealthy},
    plan::testing::{World, global, replicated, replicated_job, task_spec},
};

fn summary(world: &World, id: &str) -> String {
    let found = shortfall(&world.state, world.service(id), world.now);
    found.map_or_else(String::new, |shortfall| {
        let cause = match shortfall.cause {
            ShortfallCause::Finished(_) => "finished",
            ShortfallCause::Starting => "starting",
            ShortfallCause::Unstable(_) => "unstable",
            ShortfallCause::Retrying(_) => "retrying",
            ShortfallCause::Stalled => "stalled",
            ShortfallCause::Ended => "ended",
            ShortfallCause::Unscheduled(..) => "unscheduled",
            ShortfallCause::Restarting(_) | ShortfallCause::Failing(_) => "failing",
            ShortfallCause::GaveUp(_) => "gave up",
        };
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
        world.run_for(Duration::seconds(30));
        assert_eq!(summary(&world, &id), "");
        assert_eq!(world.state.tasks().count() as i64, history.clamp(1, 3));
    }
}

#[test]
fn tasks_that_were_lost_in_outages_are_not_a_crash_loop() {
    let mut world = World::with_nodes(1);
    let id = world.add_service(replicated("web", 1));
    world.run();
    for (health, missing) in [
        (ExitHealth::Stopped, "0/1 retrying"),
        (ExitHealth::Unknown, "0/1 failing"),
    ] {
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
        assert_eq!(summary(&world, &id), missing);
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
        delay: Some(std::time::Duration::from_hours(1).try_into().unwrap()),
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
    assert_eq!(summary(&world, &id), "0/1 gave up");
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
    assert_eq!(summary(&world, &id), "1/2 retrying");
}

#[test]
fn failures_to_start_end_as_soon_as_a_task_runs() {
    let mut world = World::with_nodes(1);
    let id = world.add_service(replicated("web", 1));
    for _ in 0..3 {
        world.settle();
        end_one(&mut world, &id, TaskState::Rejected);
        assert_eq!(summary(&world, &id), "0/1 failing");
        world.pass(Duration::seconds(6));
    }
    world.run();
    assert_eq!(summary(&world, &id), "");
}

#[test]
fn a_crash_loop_ends_once_a_task_has_clearly_outlasted_its_predecessors() {
    let mut world = World::with_nodes(1);
    let id = world.add_service(replicated("web", 1));
    world.run();
    // The first run was the time before the loop, so its length doesn't matter.
    for seconds in [200, 20, 1] {
        world.pass(Duration::seconds(seconds));
        end_one(&mut world, &id, TaskState::Failed);
        world.run_for(Duration::seconds(5));
    }
    world.run_for(Duration::seconds(44));
    assert_eq!(summary(&world, &id), "0/1 failing");
    world.run_for(Duration::seconds(2));
    assert_eq!(summary(&world, &id), "");
}

fn with_host_port(mut spec: ServiceSpec) -> ServiceSpec {
    spec.endpoint.get_or_insert_default().ports = vec![PortConfig {
        target_port: 80,
        published_port: 8080,
        publish_mode: PublishMode::Host.into(),
        ..PortConfig::default()
    }];
    spec
}

#[test]
fn a_task_that_waits_for_its_predecessors_port_is_starting_unless_that_keeps_running() {
    for order in [Order::StopFirst, Order::StartFirst] {
        let mut world = World::with_nodes(1);
        let id = world.add_service(with_host_port(global("proxy")));
        world.run();
        world.change_service(&id, |spec| {
            spec.update.get_or_insert_default().set_order(order);
            task_spec(spec).force_update += 1;
        });
        world.settle();
        let stalled = stalled_update(&world.state, world.service(&id), world.now);
        if order == Order::StartFirst {
            assert_matches!(
                stalled,
                Some(ShortfallCause::Unscheduled(_, Obstacle::Predecessor))
            );
        } else {
            assert!(stalled.is_none());
            assert_eq!(summary(&world, &id), "0/1 starting");
            world.pass(START_TIMEOUT * 2);
            assert_eq!(summary(&world, &id), "0/1 unscheduled");
        }
    }
}

#[test]
fn a_job_that_waits_for_its_own_tasks_is_not_failing() {
    let mut world = World::with_nodes(1);
    let id = world.add_service(with_host_port(replicated_job("batch", 2, 2)));
    world.run_for(Duration::HOUR);
    assert_eq!(summary(&world, &id), "1/2 starting");
}

#[test]
fn a_job_that_waits_for_another_job_is_reported_only_after_a_while() {
    let mut world = World::with_nodes(1);
    world.add_service(with_host_port(replicated_job("first", 1, 1)));
    world.run();
    let id = world.add_service(with_host_port(replicated_job("second", 1, 1)));
    world.run_for(Duration::MINUTE);
    assert_eq!(summary(&world, &id), "0/1 starting");
    world.run_for(START_TIMEOUT);
    assert_eq!(summary(&world, &id), "0/1 unscheduled");
}

#[test]
fn only_the_first_failure_of_a_working_task_is_a_retry() {
    let mut world = World::with_nodes(1);
    let id = world.add_service(replicated("web", 1));
    world.run_for(SLOW_LOOP_PERIOD * 2);
    for expected in ["0/1 retrying", "0/1 failing"] {
        end_one(&mut world, &id, TaskState::Failed);
        assert_eq!(summary(&world, &id), expected);
        world.run_for(Duration::seconds(6));
    }
}

#[test]
fn an_exit_with_0_is_suspect_if_an_unreported_health_check_may_explain_it() {
    let mut task = Task::default();
    let spec = task.spec.get_or_insert_default();
    spec.restart = Some(periodic(0));
    let check = spec
        .container
        .get_or_insert_default()
        .healthcheck
        .insert(Default::default());
    check.test = vec!["CMD".into()];
    let status = task.status.get_or_insert_default();
    status.set_state(TaskState::Complete);
    assert!(may_have_been_unhealthy(&task) && !has_failed(&task));
    task.status
        .get_or_insert_default()
        .set_exit_health(ExitHealth::Healthy);
    assert!(!may_have_been_unhealthy(&task));
}

/// Starts an update that needs a spare node for each task that it replaces.
fn start_first(world: &mut World, id: &str) {
    world.change_service(id, |spec| {
        let update = spec.update.get_or_insert_default();
        update.set_order(Order::StartFirst);
        update.parallelism = 2;
        task_spec(spec).force_update += 1;
    });
    world.settle();
}

#[test]
fn an_update_that_takes_turns_on_a_spare_node_is_not_stalled() {
    let mut world = World::with_nodes(3);
    let id = world.add_service(with_host_port(replicated("web", 2)));
    world.run();
    start_first(&mut world, &id);
    assert!(world.wanted(&id).iter().any(|task| lacks_node(task)));
    assert!(stalled_update(&world.state, world.service(&id), world.now).is_none());
}

#[test]
fn a_paused_node_is_named_instead_of_the_update_order() {
    let mut world = World::with_nodes(1);
    let id = world.add_service(with_host_port(replicated("web", 1)));
    world.run();
    world.change_node("n1", |spec| spec.set_availability(Availability::Pause));
    start_first(&mut world, &id);
    assert_matches!(
        stalled_update(&world.state, world.service(&id), world.now),
        Some(ShortfallCause::Unscheduled(_, Obstacle::Paused(_)))
    );
}

#[test]
fn the_unavailable_node_that_ran_the_task_last_is_named_along_with_the_other_obstacle() {
    let mut world = World::with_nodes(3);
    world.change_node("n1", |spec| spec.set_availability(Availability::Drain));
    let id = world.add_service(with_host_port(replicated("web", 2)));
    world.run();
    world.change_node("n3", |spec| spec.set_availability(Availability::Drain));
    world.run();
    let found = shortfall(&world.state, world.service(&id), world.now).unwrap();
    let ShortfallCause::Unscheduled(task, Obstacle::Drained(node)) = found.cause else {
        panic!("{found:?}");
    };
    assert_eq!(node.id, "n3");
    assert_matches!(
        crate::plan::obstacle_on_available_nodes(&world.state, task),
        Some(Obstacle::HostPort { port: 8080, .. })
    );
}

#[test]
fn a_rollback_is_offered_only_if_it_restores_other_tasks_that_have_not_failed() {
    let mut world = World::with_nodes(1);
    let id = world.add_service(replicated("web", 1));
    world.run_for(Duration::MINUTE);
    let is_offered = |world: &World| has_working_previous_spec(&world.state, world.service(&id));
    for expected in [true, false] {
        world.change_service(&id, |spec| task_spec(spec).force_update += 1);
        world.run();
        end_one(&mut world, &id, TaskState::Failed);
        assert_eq!(is_offered(&world), expected);
    }
    world.change_service(&id, |spec| {
        spec.update.get_or_insert_default().parallelism = 7
    });
    assert!(!is_offered(&world));
}

proptest! {
    /// The real scheduler is the model: it must place a task once the obstacle is removed, and it
    /// must never place one that has a lasting obstacle.
    #[test]
    fn removing_the_obstacle_gives_a_task_a_node(
        nodes in prop::collection::vec((0..4_u8, any::<bool>(), any::<bool>()), 1..4),
    ) {
        let mut world = World::with_nodes(nodes.len());
        let constrained = |mut spec: ServiceSpec, constraint: String| {
            task_spec(&mut spec).placement.get_or_insert_default().constraints = vec![constraint];
            with_host_port(spec)
        };
        let label = |spec: &mut NodeSpec| {
            spec.annotations.get_or_insert_default().labels.insert("db".into(), "yes".into());
        };
        for (index, (condition, has_label, has_holder)) in nodes.into_iter().enumerate() {
            let node = format!("n{}", index + 1);
            if has_holder {
                world.add_service(constrained(replicated(&format!("on-{node}"), 1), format!("node.id=={node}")));
                world.run();
            }
            if has_label {
                world.change_node(&node, label);
            }
            match condition {
                0 => world.change_node(&node, |spec| spec.set_availability(Availability::Drain)),
                1 => world.change_node(&node, |spec| spec.set_availability(Availability::Pause)),
                2 => world.set_node_state(&node, NodeState::Down),
                _ => {}
            }
        }
        let id = world.add_service(constrained(replicated("db", 1), "node.labels.db==yes".into()));
        // A node can lack the label, have a task with the port, and be unavailable.
        for _ in 0..5 {
            world.run();
            let task = world.only(&id);
            if !lacks_node(&task) {
                return Ok(());
            }
            let state = world.state.clone();
            match obstacle(&state, &task) {
                Obstacle::Constraints => world.change_node("n1", label),
                Obstacle::Down(node) => world.set_node_state(&node.id, NodeState::Ready),
                Obstacle::Drained(node) | Obstacle::Paused(node) => {
                    world.change_node(&node.id, |spec| spec.set_availability(Availability::Active));
                }
                Obstacle::HostPort { port: 8080, holder } => world.scale(&holder.service_id, 0),
                other => prop_assert!(false, "{other:?}"),
            }
        }
        prop_assert!(false, "the task still has no node");
    }
}
