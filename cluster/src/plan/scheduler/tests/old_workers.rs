//! Tests that a worker from before the previous release keeps its tasks, but gets no new ones.

use proptest::prelude::*;
use time::Duration;

use super::reason;
use crate::{
    FEATURE_LEVEL, RELEASE_0_5_LEVEL, feature_level_plugin,
    objects::{
        Availability, Node, NodeObservation, ObserveNodes, PluginDescription, ServiceSpec, Task,
        TaskState, command::Op, nodes::PLUGIN_TYPE, update_config::Order,
    },
    observed_state,
    plan::{
        Obstacle, ShortfallCause,
        homes::tests::{crash, force, roll_back, set_availability, set_level},
        obstacle_on_available_nodes, stalled_update,
        testing::{World, container, engine, global, native_node, replicated, task_spec},
    },
};

const OLD: u32 = RELEASE_0_5_LEVEL - 1;

fn worker(id: &str, level: u32) -> Node {
    let mut node = native_node(id);
    engine(&mut node).plugins.push(PluginDescription {
        r#type: PLUGIN_TYPE.to_owned(),
        name: feature_level_plugin(level),
    });
    node
}

fn report_level(world: &mut World, id: &str, level: u32) {
    let nodes = vec![NodeObservation {
        node_id: id.to_owned(),
        description: worker(id, level).description,
        ..NodeObservation::default()
    }];
    world.apply(Op::ObserveNodes(ObserveNodes { nodes }));
    world.run_for(Duration::MINUTE);
}

fn native(mut spec: ServiceSpec) -> ServiceSpec {
    container(&mut spec).image = "host".to_owned();
    container(&mut spec).env = vec!["V=0".to_owned()];
    spec
}

/// Runs a service on `n1`, which then turns out to be outdated.
fn on_old_worker(spec: ServiceSpec, cluster_level: u32) -> World {
    let mut world = World::new();
    set_level(&mut world, cluster_level);
    world.add_node(worker("n1", FEATURE_LEVEL));
    world.add_service(native(spec));
    world.run();
    report_level(&mut world, "n1", OLD);
    world
}

fn update(world: &mut World, version: usize) {
    world.change_service("web", |spec| {
        container(spec).env = vec![format!("V={version}")]
    });
    world.run_for(Duration::MINUTE);
}

fn running_tasks(world: &World) -> Vec<&Task> {
    let tasks = world.state.tasks().map(|task| &**task);
    tasks
        .filter(|task| observed_state(task) == TaskState::Running)
        .collect()
}

/// Lists the running tasks as `VARIABLE@node`.
fn running(world: &World) -> Vec<String> {
    let describe = |task: &Task| format!("{}@{}", task.spec().container().env[0], task.node_id);
    let mut all = Vec::from_iter(running_tasks(world).into_iter().map(describe));
    all.sort();
    all
}

#[test]
fn a_new_task_needs_the_previous_release() {
    let reason = |level| reason(vec![worker("n1", level)], native(replicated("web", 1)));
    assert!(reason(OLD).contains("Waxseal daemon too old on 1 node"));
    assert_eq!(reason(RELEASE_0_5_LEVEL), "");
}

#[test]
fn only_the_same_replica_returns() {
    let mut world = on_old_worker(replicated("web", 1), FEATURE_LEVEL);
    crash(&mut world, "web");
    force(&mut world, "web");
    assert_eq!(running(&world), ["V=0@n1"]);
    // The new replica and the replacement are scheduled in the same run.
    world.report(&world.only("web").id, TaskState::Failed);
    world.scale("web", 2);
    world.run_for(Duration::MINUTE);
    assert_eq!(running(&world), ["V=0@n1"]);
}

#[test]
fn an_update_waits_for_a_newer_worker() {
    let mut world = on_old_worker(replicated("web", 1), FEATURE_LEVEL);
    update(&mut world, 1);
    assert_eq!(running(&world), ["V=0@n1"]);
    let cause = stalled_update(&world.state, world.service("web"), world.now);
    let Some(ShortfallCause::Unscheduled(task, _)) = cause else {
        panic!("{cause:?}");
    };
    let found = obstacle_on_available_nodes(&world.state, task);
    assert!(matches!(found, Some(Obstacle::OldWorker(_))), "{found:?}");
    world.add_node(worker("n2", FEATURE_LEVEL));
    world.run_for(Duration::MINUTE);
    assert_eq!(running(&world), ["V=1@n2"]);
}

#[test]
fn an_update_waits_while_the_newer_workers_are_full() {
    let mut spec = replicated("web", 1);
    task_spec(&mut spec)
        .placement
        .get_or_insert_default()
        .max_replicas = 1;
    let mut world = on_old_worker(spec, FEATURE_LEVEL);
    world.add_node(worker("n2", FEATURE_LEVEL));
    world.scale("web", 2);
    world.run_for(Duration::MINUTE);
    update(&mut world, 1);
    let found = running(&world);
    assert!(found.len() == 2 && found[0] == "V=0@n1", "{found:?}");
    report_level(&mut world, "n1", FEATURE_LEVEL);
    assert_eq!(running(&world), ["V=1@n1", "V=1@n2"]);
}

#[test]
fn a_replica_returns_after_a_drain_without_any_history() {
    let mut world = on_old_worker(replicated("web", 1), FEATURE_LEVEL);
    world.keep_history(0);
    set_availability(&mut world, "n1", Availability::Drain);
    assert_eq!(running(&world), [""; 0]);
    set_availability(&mut world, "n1", Availability::Active);
    assert_eq!(running(&world), ["V=0@n1"]);
}

/// Changes the spec so that it fits on no node.
fn reserve_too_much(world: &mut World) {
    world.change_service("web", |spec| {
        container(spec).env = vec!["V=big".to_owned()];
        let resources = task_spec(spec).resources.get_or_insert_default();
        resources.reservations.get_or_insert_default().memory_bytes = 1 << 40;
    });
    world.run_for(Duration::MINUTE);
}

#[test]
fn a_restart_on_a_newer_worker_keeps_running_while_the_update_waits() {
    let mut world = on_old_worker(replicated("web", 1), FEATURE_LEVEL);
    world.add_node(worker("n2", FEATURE_LEVEL));
    reserve_too_much(&mut world);
    set_availability(&mut world, "n1", Availability::Drain);
    for _ in 0..3 {
        world.run_for(Duration::MINUTE * 2);
        assert_eq!(running(&world), ["V=0@n2"]);
        let id = running_tasks(&world)[0].id.clone();
        world.report(&id, TaskState::Failed);
    }
}

#[test]
fn a_failed_attempt_elsewhere_does_not_expose_the_old_task() {
    let set_order =
        |spec: &mut ServiceSpec, order| spec.update.get_or_insert_default().set_order(order);
    let mut spec = replicated("web", 1);
    set_order(&mut spec, Order::StartFirst);
    let mut world = on_old_worker(spec, FEATURE_LEVEL);
    world.add_node(worker("n2", FEATURE_LEVEL));
    world.change_service("web", |spec| container(spec).env = vec!["V=1".to_owned()]);
    world.settle();
    let attempt = world.state.tasks_of_node("n2").next().unwrap().id.clone();
    world.pass(Duration::SECOND);
    world.report(&attempt, TaskState::Failed);
    roll_back(&mut world, "web");
    assert_eq!(running(&world), ["V=0@n1"]);
    world.change_service("web", |spec| set_order(spec, Order::StopFirst));
    reserve_too_much(&mut world);
    assert_eq!(running(&world), ["V=0@n1"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Each step is a crash or an update.
    #[test]
    fn the_task_runs_exactly_once_until_the_upgrade(
        is_global: bool,
        level in RELEASE_0_5_LEVEL..=FEATURE_LEVEL,
        steps in prop::collection::vec(any::<bool>(), 1..10),
    ) {
        let spec = if is_global { global("web") } else { replicated("web", 1) };
        let (mut world, mut version) = (on_old_worker(spec, level), 0);
        for is_crash in steps {
            let before = running_tasks(&world)[0].id.clone();
            if is_crash {
                world.report(&before, TaskState::Failed);
                world.run_for(Duration::MINUTE * 2);
            } else {
                version += 1;
                update(&mut world, version);
                prop_assert!(running_tasks(&world).iter().any(|task| task.id == before));
            }
            prop_assert_eq!(running(&world), ["V=0@n1"]);
        }
        report_level(&mut world, "n1", FEATURE_LEVEL);
        prop_assert_eq!(running(&world), [format!("V={version}@n1")]);
    }
}
