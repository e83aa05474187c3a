//! Tests that a service with a mistyped replica count doesn't delay other services.

use time::Duration;

use super::{
    MAX_CHANGES, MAX_REPLICAS, into_commands,
    testing::{World, container, replicated, task_spec},
};
use crate::{
    is_final,
    objects::{
        ChangeVersions, RemoveService, SecretReference, ServiceSpec, TaskChange, TaskState,
        VersionChange, command::Op, tasks::is_waiting, version_change::Change,
    },
    observed_state,
    testing::{create_secret, service_spec},
};

/// Sorts before the other services, so it is planned first.
const LARGE: &str = "a-typo";

/// Returns a cluster in which `web` has one running task, and the large service was just created.
fn world(is_placeable: bool) -> World {
    let mut world = World::with_nodes(2);
    world.apply(create_secret("s1", "db", b"one"));
    world.add_service(with_secret(replicated("web", 1)));
    world.run();
    let mut spec = with_secret(replicated(LARGE, MAX_REPLICAS));
    if !is_placeable {
        let placement = task_spec(&mut spec).placement.get_or_insert_default();
        placement.constraints = vec!["node.labels.disk==ssd".to_owned()];
    }
    world.add_service(spec);
    world
}

fn with_secret(mut spec: ServiceSpec) -> ServiceSpec {
    let mut user = service_spec("user", &[("s1", "db")], &[]);
    let secrets: &[SecretReference] = &container(&mut user).secrets;
    container(&mut spec).secrets = secrets.to_vec();
    spec
}

/// Runs one round as the leader does.
fn round(world: &mut World) {
    let propose = |world: &mut World, changes: Vec<TaskChange>| {
        for command in into_commands(&world.state, changes) {
            world.apply(Op::ChangeTasks(command));
        }
    };
    for op in world.plan_versions(&|_| None).ops {
        world.apply(op);
    }
    let mut planned = world.plan();
    propose(world, std::mem::take(&mut planned.changes));
    world.carry_out(planned);
    let placed = world.schedule();
    propose(world, placed);
}

fn tasks_of(world: &World, service: &str) -> usize {
    world.state.tasks_of_service(service).count()
}

fn remove(world: &mut World, service: &str) {
    let service_id = service.to_owned();
    world.apply(Op::RemoveService(RemoveService {
        service_id,
        ..Default::default()
    }));
}

#[test]
fn other_services_recover_start_and_go_in_one_round() {
    for is_placeable in [true, false] {
        let mut world = world(is_placeable);
        world.add_service(replicated("old", 1));
        round(&mut world);
        let (failed, old) = (world.only("web"), world.only("old"));
        world.report(&failed.id, TaskState::Failed);
        world.pass(Duration::seconds(5));
        world.add_service(replicated("new", 1));
        remove(&mut world, "old");
        world.report(&old.id, TaskState::Shutdown);
        round(&mut world);
        assert_ne!(world.only("web").id, failed.id);
        for service in ["web", "new"] {
            assert_eq!(observed_state(&world.only(service)), TaskState::Assigned);
        }
        assert_eq!(tasks_of(&world, "old"), 0);
        assert!(tasks_of(&world, LARGE) <= 2 * MAX_CHANGES);
    }
}

#[test]
fn other_services_get_new_specs_and_secrets() {
    for (is_placeable, is_secret) in [(true, false), (false, true)] {
        let mut world = world(is_placeable);
        round(&mut world);
        let old = world.only("web");
        if is_secret {
            let change = VersionChange {
                object_id: "s1".into(),
                change: Some(Change::Data(b"two".to_vec())),
                ..VersionChange::default()
            };
            world.apply(Op::ChangeVersions(ChangeVersions {
                changes: vec![change],
                ..ChangeVersions::default()
            }));
        } else {
            world.change_service("web", |spec| container(spec).env = vec!["A=1".to_owned()]);
        }
        // The first round starts the update.
        round(&mut world);
        round(&mut world);
        let new = world.only("web");
        assert_ne!(new.id, old.id);
        assert_eq!(observed_state(&new), TaskState::Assigned);
    }
}

#[test]
fn a_backlog_of_waiting_tasks_does_not_delay_newer_ones() {
    let mut world = world(false);
    for _ in 0..2 {
        let planned = world.plan();
        world.carry_out(planned);
    }
    world.add_service(replicated("new", 1));
    round(&mut world);
    assert!(!is_waiting(&world.only("new")));
    let wanted = world.wanted(LARGE);
    assert!(wanted.iter().any(|it| observed_state(it) == TaskState::New));
}

#[test]
fn a_mistyped_service_is_scaled_back_or_removed_in_a_few_rounds() {
    for (is_placeable, is_removed) in [(true, false), (false, true)] {
        let mut world = world(is_placeable);
        round(&mut world);
        round(&mut world);
        if is_removed {
            remove(&mut world, LARGE);
        } else {
            world.scale(LARGE, 1);
        }
        round(&mut world);
        round(&mut world);
        let expected = usize::from(!is_removed);
        assert_eq!(world.wanted(LARGE).len(), expected);
        let tasks = world.state.tasks_of_service(LARGE);
        let stopping = tasks.filter(|it| it.desired_state() == TaskState::Remove && !is_final(it));
        for id in Vec::from_iter(stopping.map(|task| task.id.clone())) {
            world.report(&id, TaskState::Shutdown);
        }
        round(&mut world);
        round(&mut world);
        assert_eq!(tasks_of(&world, LARGE), expected);
    }
}

#[test]
fn a_turn_grows_with_the_service_and_the_cluster() {
    let mut world = World::with_nodes(MAX_CHANGES + 199);
    world.add_service(replicated(LARGE, MAX_REPLICAS));
    round(&mut world);
    assert_eq!(tasks_of(&world, LARGE), 1_200, "one for each node");
    round(&mut world);
    assert_eq!(tasks_of(&world, LARGE), 2 * 1_200 + 1_200 / 4);
    assert!(!world.state.tasks().any(|task| is_waiting(task)));
}
