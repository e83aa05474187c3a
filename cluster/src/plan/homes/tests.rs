//! Tests that tasks stay with their volumes, and that a volume that stays behind is recorded.

use std::{assert_matches, collections::BTreeMap, sync::Arc};

use proptest::prelude::*;
use time::Duration;

use super::{LEFT_VOLUME_MEMORY, left_volumes, saved::homes_at_removal, volumes::data_volumes};
use crate::{
    PlainCipher, RELEASE_0_6_LEVEL, State,
    objects::{
        Availability, Cluster, CreateService, Driver, EndpointSpec, Mount, NodeObservation,
        NodeState, ObserveNodes, PluginDescription, PortConfig, RemoveNode, RemoveService,
        ReportTasks, Resources, Service, ServiceSpec, Task, TaskReport, TaskState, TaskStatus,
        UpdateConfig, UpdateService,
        command::Op,
        mount,
        nodes::{PLUGIN_ENGINE_LOST, PLUGIN_ENGINE_OFFLINE, PLUGIN_TYPE},
        port_config::PublishMode,
        update_config::{FailureAction, Order},
    },
    observed_state,
    plan::{
        Obstacle, Place, ShortfallCause, build_task, obstacle_on_available_nodes, shortfall,
        testing::{
            World, container, engine, engine_node, global, replicated, replicated_job, task_spec,
        },
    },
    service_name, version_of,
};

const RESTART: Duration = Duration::seconds(6);
/// Long enough for a node to become a slot's home, and for the scheduler to forget failures.
const LONG: Duration = Duration::minutes(6);

pub(in crate::plan) fn volume(source: &str) -> Mount {
    Mount {
        r#type: mount::Type::Volume.into(),
        source: source.to_owned(),
        target: "/data".to_owned(),
        ..Mount::default()
    }
}

pub(in crate::plan) fn crash(world: &mut World, service: &str) {
    let task = world.only(service);
    world.report(&task.id, TaskState::Failed);
    world.run_for(RESTART);
}

pub(in crate::plan) fn force(world: &mut World, service: &str) {
    world.change_service(service, |spec| task_spec(spec).force_update += 1);
    world.run_for(RESTART);
}

pub(in crate::plan) fn roll_back(world: &mut World, service: &str) {
    world.apply(Op::UpdateService(UpdateService {
        service_id: service.to_owned(),
        rollback: true,
        ..UpdateService::default()
    }));
    world.run_for(RESTART);
}

pub(in crate::plan) fn set_level(world: &mut World, level: u32) {
    let mut cluster = Cluster::clone(world.state.cluster().unwrap());
    cluster.feature_level = level;
    world.state.set_cluster(cluster);
}

pub(in crate::plan) fn set_availability(world: &mut World, id: &str, to: Availability) {
    world.change_node(id, |spec| spec.set_availability(to));
    world.run();
}

fn with_volume(mut spec: ServiceSpec) -> ServiceSpec {
    container(&mut spec).image = "db".to_owned();
    container(&mut spec).mounts = vec![volume("pgdata")];
    spec
}

fn db() -> ServiceSpec {
    with_volume(replicated("db", 1))
}

/// Runs a service on `n2`, and then adds `n1` and `n3`, which the scheduler would otherwise choose.
fn on_busy_node(spec: ServiceSpec) -> World {
    let mut world = World::new();
    world.add_node(engine_node("n2"));
    let mut filler = replicated("filler", 2);
    container(&mut filler).image = "filler".to_owned();
    world.add_service(filler);
    world.add_service(spec);
    world.run();
    world.add_node(engine_node("n1"));
    world.add_node(engine_node("n3"));
    world.run_for(LONG);
    world
}

/// Returns the node that runs `db`, and the volumes that it left, as `volume@node`.
fn place(world: &World) -> String {
    let task = world.only("db");
    assert_eq!(observed_state(&task), TaskState::Running, "{task:#?}");
    let left = left_volumes(&world.state, &task).into_iter();
    let left = left.map(|(it, _)| format!(" {}@{}", it.names.join("+"), it.node_id));
    task.node_id.clone() + &left.collect::<String>()
}

/// Each way in which a second task can fail to fit on a node.
const CLAIMS: [fn(&mut ServiceSpec); 2] = [
    |spec| {
        let resources = task_spec(spec).resources.get_or_insert_default();
        resources.reservations = Some(Resources {
            nano_cpus: 3_000_000_000,
            ..Resources::default()
        });
    },
    |spec| {
        let port = PortConfig {
            publish_mode: PublishMode::Host.into(),
            target_port: 5432,
            published_port: 5432,
            ..PortConfig::default()
        };
        spec.endpoint = Some(EndpointSpec {
            ports: vec![port],
            ..EndpointSpec::default()
        });
    },
];

#[test]
fn only_a_writable_named_local_volume_without_options_holds_data() {
    let with_driver = |name: &str, options: &[(&str, &str)]| {
        let options = options.iter().map(|(k, v)| ((*k).into(), (*v).into()));
        let mut mount = volume("pgdata");
        mount.volume_options = Some(mount::VolumeOptions {
            labels: [("com.docker.stack.namespace".into(), "shop".into())].into(),
            driver_config: Some(Driver {
                name: name.to_owned(),
                options: options.collect(),
            }),
            ..mount::VolumeOptions::default()
        });
        mount
    };
    let (mut read_only, mut bind) = (volume("pgdata"), volume("/srv"));
    read_only.readonly = true;
    bind.set_type(mount::Type::Bind);
    for (mount, expected) in [
        (read_only, 0),
        (bind, 0),
        (volume(""), 0),
        (volume("scratch-{{.Task.ID}}"), 0),
        (volume("{{.Task.Name}}"), 0),
        (with_driver("rexray", &[]), 0),
        (with_driver("local", &[("type", "nfs")]), 0),
        (with_driver("", &[("type", "nfs")]), 0),
        (with_driver("", &[]), 1),
        (with_driver("local", &[]), 1),
        (volume("{{.Service.Name}}-{{.Task.Slot}}"), 1),
        (volume("{{.Node.Hostname}}"), 1),
    ] {
        let (mut world, mut spec) = (World::new(), db());
        container(&mut spec).mounts = vec![mount.clone()];
        world.add_service(spec);
        let service = world.service("db");
        let task = build_task(service, None, &Place::Slot(1), "t".into(), world.now).unwrap();
        assert_eq!(data_volumes(&task).count(), expected, "{mount:?}");
    }
}

#[test]
fn a_task_without_data_moves_to_an_emptier_node() {
    let mut spec = db();
    container(&mut spec).mounts.clear();
    let mut world = on_busy_node(spec);
    crash(&mut world, "db");
    assert_eq!(place(&world), "n1");
    assert_eq!(world.only("db").home, None);
}

#[test]
fn nothing_is_recorded_until_all_managers_support_it() {
    let mut world = on_busy_node(db());
    set_level(&mut world, RELEASE_0_6_LEVEL - 1);
    crash(&mut world, "db");
    assert_eq!(world.only("db").home, None);
    let node = world.only("db").node_id;
    // A replacement returns to the node of a task from before the upgrade, even without a record.
    set_level(&mut world, RELEASE_0_6_LEVEL);
    crash(&mut world, "db");
    assert_eq!(place(&world), node);
    assert_eq!(world.state.task_for_node(&world.only("db")).home, None);
    set_level(&mut world, RELEASE_0_6_LEVEL - 1);
    world.scale("db", 0);
    world.run();
    assert!(world.service("db").saved_homes.is_empty());
}

#[test]
fn a_task_that_keeps_failing_moves_and_returns_once_it_is_fixed() {
    let mut world = on_busy_node(db());
    for _ in 0..4 {
        crash(&mut world, "db");
        assert_eq!(place(&world), "n2");
    }
    crash(&mut world, "db");
    assert_eq!(place(&world), "n1 pgdata@n2");
    force(&mut world, "db");
    assert_eq!(place(&world), "n2");
}

#[test]
fn a_program_that_exits_immediately_gets_five_attempts() {
    let mut world = on_busy_node(db());
    for _ in 0..4 {
        world.report(&world.only("db").id, TaskState::Failed);
        world.settle();
        world.pass(RESTART);
        world.settle();
        assert_eq!(world.only("db").node_id, "n2");
    }
}

#[test]
fn one_engine_restart_does_not_move_many_replicas() {
    let mut world = on_busy_node(with_volume(replicated("db", 6)));
    let report = |task: &Task| TaskReport {
        task_id: task.id.clone(),
        status: Some(TaskStatus {
            state: TaskState::Failed.into(),
            ..TaskStatus::default()
        }),
    };
    let reports = world.wanted("db").into_iter().map(report).collect();
    let node_id = "n2".to_owned();
    world.apply(Op::ReportTasks(ReportTasks { node_id, reports }));
    world.run_for(RESTART);
    assert_eq!(world.spread("db"), BTreeMap::from([("n2".to_owned(), 6)]));
}

#[test]
fn start_first_does_not_put_two_tasks_on_one_volume() {
    let mut spec = db();
    spec.update = Some(UpdateConfig {
        order: Order::StartFirst.into(),
        ..UpdateConfig::default()
    });
    let mut world = on_busy_node(spec);
    crash(&mut world, "db");
    assert_eq!(place(&world), "n2");
    force(&mut world, "db");
    assert_eq!(place(&world), "n1 pgdata@n2");
}

#[test]
fn a_failed_update_on_another_node_rolls_back_to_the_data() {
    let mut world = on_busy_node(db());
    world.keep_history(0);
    world.change_service("db", |spec| {
        spec.update.get_or_insert_default().failure_action = FailureAction::Rollback.into();
        let placement = task_spec(spec).placement.get_or_insert_default();
        placement.constraints = vec!["node.id==n3".to_owned()];
    });
    world.run();
    assert_eq!(place(&world), "n3 pgdata@n2");
    crash(&mut world, "db");
    assert_eq!(place(&world), "n2");
}

#[test]
fn a_task_that_is_sent_back_stays_with_its_first_volume() {
    let mut world = on_busy_node(db());
    set_availability(&mut world, "n2", Availability::Drain);
    world.run_for(LONG);
    set_availability(&mut world, "n2", Availability::Active);
    assert_eq!(place(&world), "n1 pgdata@n2");
    for constraints in [vec!["node.id==n2".to_owned()], Vec::new()] {
        world.change_service("db", |spec| {
            task_spec(spec)
                .placement
                .get_or_insert_default()
                .constraints = constraints;
        });
        force(&mut world, "db");
        assert_eq!(place(&world), "n2");
    }
}

#[test]
fn a_move_is_remembered_for_a_week() {
    let mut spec = db();
    container(&mut spec).mounts = vec![volume("db-{{.Task.Slot}}-{{.Node.Hostname}}")];
    let mut world = on_busy_node(spec);
    world.keep_history(1);
    world.set_node_state("n2", NodeState::Down);
    world.run();
    assert_eq!(place(&world), "n1 db-1-host-n2@n2");
    crash(&mut world, "db");
    assert_eq!(place(&world), "n1 db-1-host-n2@n2");
    // By now, the new volume has data too.
    world.set_node_state("n2", NodeState::Ready);
    world.run_for(LONG);
    force(&mut world, "db");
    assert_eq!(place(&world), "n1 db-1-host-n2@n2");
    world.run_for(LONG);
    set_availability(&mut world, "n2", Availability::Pause);
    set_availability(&mut world, "n1", Availability::Drain);
    assert_eq!(place(&world), "n3 db-1-host-n1@n1 db-1-host-n2@n2");
    world.run_for(LEFT_VOLUME_MEMORY + LONG);
    crash(&mut world, "db");
    assert_eq!(place(&world), "n3");
}

#[test]
fn a_removed_node_is_reported_until_the_volume_is_unmounted() {
    let mut world = on_busy_node(db());
    world.apply(Op::RemoveNode(RemoveNode {
        node_id: "n2".to_owned(),
        force: true,
        ..RemoveNode::default()
    }));
    world.run();
    assert!(place(&world).ends_with(" pgdata@n2"));
    world.change_service("db", |spec| container(spec).mounts = vec![volume("new")]);
    world.run();
    assert!(!place(&world).contains('@'));
}

#[test]
fn a_replacement_waits_for_a_node_that_is_reconnecting() {
    for (outcome, expected) in [(NodeState::Ready, "n2"), (NodeState::Down, "pgdata@n2")] {
        let mut world = on_busy_node(db());
        world.report(&world.only("db").id, TaskState::Failed);
        world.set_node_state("n2", NodeState::Unknown);
        world.run_for(Duration::MINUTE);
        let task = world.only("db");
        assert_eq!((&*task.node_id, &*task.status().err), ("", ""));
        world.set_node_state("n2", outcome);
        world.run();
        assert!(place(&world).ends_with(expected));
    }
}

/// Makes `n2` report whether its engine is offline.
fn describe(world: &mut World, is_offline: bool) {
    let mut node = engine_node("n2");
    let plugins = &mut engine(&mut node).plugins;
    // A running task fails only once its engine is reported as lost.
    let names = [PLUGIN_ENGINE_OFFLINE, PLUGIN_ENGINE_LOST].into_iter();
    plugins.extend(names.filter(|_| is_offline).map(|name| PluginDescription {
        r#type: PLUGIN_TYPE.to_owned(),
        name: name.to_owned(),
    }));
    let nodes = vec![NodeObservation {
        node_id: node.id,
        description: node.description,
        ..NodeObservation::default()
    }];
    world.apply(Op::ObserveNodes(ObserveNodes { nodes }));
}

#[test]
fn a_replacement_waits_for_a_node_that_was_shut_down() {
    for (seconds, expected) in [(20, "n2"), (190, "n2"), (310, "n1 pgdata@n2")] {
        let mut world = on_busy_node(db());
        describe(&mut world, true);
        world.set_node_state("n2", NodeState::Down);
        world.run();
        let cause = shortfall(&world.state, world.service("db"), world.now).map(|it| it.cause);
        assert_matches!(
            cause,
            Some(ShortfallCause::Unscheduled(_, Obstacle::AwaitedHome(_)))
        );
        assert_eq!(world.only("db").status().err, "");
        world.run_for(Duration::seconds(seconds));
        // The daemon returns first. The old task is reported only once the engine is back.
        world.set_node_state("n2", NodeState::Ready);
        world.settle();
        world.pass(Duration::seconds(100));
        world.settle();
        describe(&mut world, false);
        world.settle();
        world.run();
        assert_eq!(place(&world), expected, "{seconds}");
    }
}

#[test]
fn later_tasks_do_not_wait_again_for_a_node_that_stays_off() {
    let mut world = on_busy_node(db());
    describe(&mut world, true);
    world.set_node_state("n2", NodeState::Down);
    for _ in 0..6 {
        force(&mut world, "db");
        world.run_for(Duration::seconds(45));
    }
    assert_eq!(place(&world), "n1 pgdata@n2");
    crash(&mut world, "db");
    assert_eq!(place(&world), "n1 pgdata@n2");
}

#[test]
fn a_task_that_cannot_move_is_not_said_to_move_later() {
    let mut spec = db();
    task_spec(&mut spec)
        .placement
        .get_or_insert_default()
        .constraints = vec!["node.id==n2".to_owned()];
    let mut world = on_busy_node(spec);
    describe(&mut world, true);
    world.set_node_state("n2", NodeState::Down);
    world.run();
    let cause = shortfall(&world.state, world.service("db"), world.now).map(|it| it.cause);
    assert_matches!(
        cause,
        Some(ShortfallCause::Unscheduled(_, Obstacle::Down(_)))
    );
}

#[test]
fn a_drain_ends_the_wait_for_a_node_that_was_shut_down() {
    let mut world = on_busy_node(db());
    describe(&mut world, true);
    world.set_node_state("n2", NodeState::Down);
    world.run();
    // Tasks without data don't wait.
    assert!(!world.spread("filler").contains_key("n2") && world.running("filler") == 2);
    assert_eq!(world.running("db"), 0);
    set_availability(&mut world, "n2", Availability::Drain);
    assert_eq!(place(&world), "n1 pgdata@n2");
}

#[test]
fn a_replacement_waits_for_an_engine_that_restarts() {
    for (seconds, expected) in [(20, "n2"), (280, "n2"), (310, "n1 pgdata@n2")] {
        let mut world = on_busy_node(db());
        describe(&mut world, true);
        crash(&mut world, "db");
        world.run_for(Duration::seconds(seconds));
        describe(&mut world, false);
        world.run();
        assert_eq!(place(&world), expected);
    }
}

#[test]
fn a_waiting_rival_never_gets_the_place_of_a_task_with_data() {
    for claim in CLAIMS {
        for mut spec in [db(), with_volume(global("db"))] {
            claim(&mut spec);
            let mut world = World::new();
            world.add_node(engine_node("n2"));
            world.add_service(spec);
            world.run();
            let mut rival = replicated("rival", 1);
            container(&mut rival).image = "rival".to_owned();
            claim(&mut rival);
            world.add_service(rival);
            world.report(&world.only("db").id, TaskState::Failed);
            world.run();
            let found = obstacle_on_available_nodes(&world.state, &world.only("rival")).unwrap();
            assert!(
                matches!(found, Obstacle::Resources | Obstacle::HostPort { .. }),
                "{found:?}"
            );
            world.run_for(RESTART);
            assert_eq!(place(&world), "n2");
            force(&mut world, "db");
            assert_eq!(place(&world), "n2");
            // Nothing is held for a task that won't be replaced.
            world.change_service("db", |spec| {
                task_spec(spec).restart = Some(Default::default());
            });
            world.run_for(LONG);
            crash(&mut world, "db");
            assert_eq!(world.running("rival"), 1);
        }
    }
}

#[test]
fn a_new_replica_does_not_take_the_place_of_one_that_restarts() {
    let (mut world, mut spec) = (World::new(), db());
    let placement = task_spec(&mut spec).placement.get_or_insert_default();
    placement.max_replicas = 1;
    world.add_node(engine_node("n1"));
    world.add_service(spec);
    world.run();
    world.report(&world.only("db").id, TaskState::Failed);
    world.scale("db", 2);
    world.run_for(RESTART);
    let nodes = Vec::from_iter(world.wanted("db").into_iter().map(|task| &*task.node_id));
    assert_eq!(nodes, ["n1", ""]);
}

#[test]
fn a_slot_returns_after_a_scale_down_and_an_update() {
    let mut world = on_busy_node(db());
    world.scale("db", 0);
    let version = version_of(world.service("db").meta.as_ref());
    world.run();
    assert_eq!(version_of(world.service("db").meta.as_ref()), version);
    assert_eq!(world.state.tasks_of_service("db").count(), 0);
    force(&mut world, "db");
    world.scale("db", 1);
    world.run();
    assert_eq!(place(&world), "n2");
    world.change_service("db", |spec| container(spec).mounts.clear());
    world.run_for(LONG);
    world.scale("db", 0);
    world.run();
    assert!(world.service("db").saved_homes.is_empty());
}

/// Removes `db` as the API does, and creates a service with the same name and another ID.
fn recreate(world: &mut World, id: &str, spec: ServiceSpec) {
    let old = world
        .state
        .services()
        .find(|it| service_name(it) == "db")
        .unwrap();
    world.apply(Op::RemoveService(RemoveService {
        service_id: old.id.clone(),
        homes: homes_at_removal(&world.state, old, world.now),
    }));
    world.state = State::restore(world.state.snapshot(), Arc::new(PlainCipher)).unwrap();
    let service = Some(Service {
        id: id.to_owned(),
        spec: Some(spec),
        ..Service::default()
    });
    world.apply(Op::CreateService(Box::new(CreateService { service })));
    world.settle();
}

#[test]
fn a_recreated_service_returns_once_the_old_task_has_stopped() {
    let mut world = on_busy_node(db());
    recreate(&mut world, "db2", db());
    assert_eq!(observed_state(&world.only("db2")), TaskState::Pending);
    // The record is kept even if the new service never starts or has no replicas.
    recreate(&mut world, "db3", with_volume(replicated("db", 0)));
    recreate(&mut world, "db", db());
    world.run();
    assert_eq!(place(&world), "n2");
}

#[test]
fn a_recreated_global_service_waits_until_the_old_task_has_stopped() {
    for does_stop in [true, false] {
        let mut world = World::new();
        world.add_node(engine_node("n2"));
        world.add_service(with_volume(global("db")));
        world.run();
        let old = world.only("db").id;
        recreate(&mut world, "db2", with_volume(global("db")));
        assert_eq!(observed_state(&world.only("db2")), TaskState::Pending);
        if does_stop {
            world.report(&old, TaskState::Shutdown);
        } else {
            world.pass(Duration::minutes(2));
        }
        world.settle();
        assert_eq!(observed_state(&world.only("db2")), TaskState::Assigned);
    }
}

#[test]
fn a_recreated_service_reports_a_volume_that_it_cannot_reach() {
    let mut world = on_busy_node(db());
    recreate(&mut world, "db2", with_volume(replicated("db", 0)));
    set_availability(&mut world, "n2", Availability::Drain);
    recreate(&mut world, "db", db());
    world.run();
    assert_eq!(place(&world), "n1 pgdata@n2");
}

#[test]
fn a_recreated_service_finds_the_volume_of_a_higher_slot() {
    let mut world = on_busy_node(db());
    world.scale("db", 2);
    world.run_for(LONG);
    world.report(&world.wanted("db")[0].id.clone(), TaskState::Failed);
    world.scale("db", 1);
    world.run_for(LONG);
    let kept = world.only("db");
    assert_eq!((kept.slot, &*kept.node_id), (2, "n1"));
    world.add_node(engine_node("n0"));
    recreate(&mut world, "db2", db());
    world.run();
    assert_eq!(world.only("db2").node_id, "n1");
}

#[test]
fn a_recreated_service_with_other_volumes_or_an_old_manager_has_no_home() {
    let mut other = db();
    container(&mut other).mounts = vec![volume("other")];
    for (spec, level) in [(other, RELEASE_0_6_LEVEL), (db(), RELEASE_0_6_LEVEL - 1)] {
        let mut world = on_busy_node(db());
        set_level(&mut world, level);
        recreate(&mut world, "db2", spec);
        assert_eq!(world.only("db2").home, None);
        assert_eq!(
            world.state.former_services.homes("db").is_some(),
            level == RELEASE_0_6_LEVEL
        );
    }
}

#[test]
fn a_job_runs_again_on_its_node() {
    let mut world = on_busy_node(with_volume(replicated_job("db", 1, 1)));
    for has_completed in [true, false] {
        let newest = |world: &World| Task::clone(world.wanted("db").last().unwrap());
        let old = newest(&world);
        if has_completed {
            world.report(&old.id, TaskState::Complete);
        }
        force(&mut world, "db");
        let new = newest(&world);
        assert_ne!(new.id, old.id);
        assert_eq!(new.node_id, "n2");
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Crash(usize),
    Force,
    Update,
    Rollback,
    /// Scales the service to 0 and back, with or without waiting for its tasks to stop.
    Restart(bool),
    /// A new leader doesn't know this node's state while all tasks on it crash.
    Election(usize),
    ScaleRival(u64),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..2usize).prop_map(Event::Crash),
        1 => Just(Event::Force),
        1 => Just(Event::Update),
        1 => Just(Event::Rollback),
        1 => any::<bool>().prop_map(Event::Restart),
        1 => (1..=4usize).prop_map(Event::Election),
        2 => (0..5u64).prop_map(Event::ScaleRival),
    ]
}

fn nodes_by_slot(world: &World) -> BTreeMap<u64, String> {
    assert_eq!(world.running("db"), 2, "{:#?}", world.wanted("db"));
    let tasks = world.wanted("db").into_iter();
    tasks.map(|it| (it.slot, it.node_id.clone())).collect()
}

fn happen(world: &mut World, event: Event) {
    match event {
        Event::Crash(index) => {
            let id = world.wanted("db")[index].id.clone();
            world.report(&id, TaskState::Failed);
        }
        Event::Force => force(world, "db"),
        Event::Update => world.change_service("db", |spec| container(spec).env.push("A=".into())),
        Event::Rollback => {
            world.change_service("db", |spec| container(spec).mounts[0].source += "-typo");
            world.run_for(Duration::MINUTE * 2);
            roll_back(world, "db");
        }
        Event::Restart(waits) => {
            // A service without replicas holds no resources.
            world.scale("rival", 0);
            world.scale("db", 0);
            if waits {
                world.run();
            } else {
                world.settle();
            }
            world.scale("db", 2);
        }
        Event::Election(index) => {
            let node = format!("n{index}");
            let own = (world.wanted("db").into_iter()).filter(|task| task.node_id == node);
            for id in Vec::from_iter(own.map(|task| task.id.clone())) {
                world.report(&id, TaskState::Failed);
            }
            world.set_node_state(&node, NodeState::Unknown);
            world.run_for(RESTART);
            world.set_node_state(&node, NodeState::Ready);
        }
        Event::ScaleRival(replicas) => world.scale("rival", replicas),
    }
    world.run_for(LONG);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 100,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_replica_leaves_a_healthy_node(
        events in prop::collection::vec(event(), 1..15),
        claim in 0..3usize,
        history in 0..3i64,
        parallelism in 0..2u64,
    ) {
        let (mut spec, mut rival) = (with_volume(replicated("db", 2)), replicated("rival", 0));
        container(&mut rival).image = "rival".to_owned();
        spec.update.get_or_insert_default().parallelism = parallelism;
        if let Some(claim) = CLAIMS.get(claim) {
            claim(&mut spec);
            claim(&mut rival);
        }
        let mut world = World::new();
        world.keep_history(history);
        for id in ["n4", "n3"] {
            world.add_node(engine_node(id));
        }
        world.add_service(spec);
        world.add_service(rival);
        world.run();
        for id in ["n2", "n1"] {
            world.add_node(engine_node(id));
        }
        let homes = nodes_by_slot(&world);
        for event in events {
            happen(&mut world, event);
            prop_assert_eq!(&nodes_by_slot(&world), &homes, "{:?}", event);
        }
    }
}
