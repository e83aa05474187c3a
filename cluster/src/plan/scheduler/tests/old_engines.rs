//! Tests that tasks avoid the engines that would ignore their options.

use time::Duration;

use super::{image, reason};
use crate::{
    RELEASE_0_6_LEVEL,
    objects::{
        Availability, ContainerSpec, Node, NodeObservation, NodeState, ObserveNodes, Privileges,
        ServiceSpec, Task, TaskState,
        command::Op,
        nodes::LABEL_VERSION,
        privileges::{app_armor_opts::AppArmorMode, seccomp_opts::SeccompMode},
        update_status,
    },
    observed_state,
    plan::{
        Obstacle, ShortfallCause,
        homes::tests::{crash, force, roll_back, set_availability, set_level, volume},
        ignored_options, obstacle_on_available_nodes, stalled_update,
        testing::{World, container, engine, engine_node, global, replicated, replicated_job},
        unplaceable,
    },
};

const OLD: &str = "20.10.24+dfsg1";
const NEW: &str = "28.5.2";

fn node(id: &str, version: &str) -> Node {
    let mut node = engine_node(id);
    engine(&mut node).engine_version = version.to_owned();
    node
}

fn privileges(spec: &mut ContainerSpec) -> &mut Privileges {
    spec.privileges.get_or_insert_default()
}

fn hardened(mut spec: ServiceSpec) -> ServiceSpec {
    container(&mut spec).image = "web".to_owned();
    privileges(container(&mut spec)).no_new_privileges = true;
    spec
}

/// Runs a service on the old engine `n1`, as an earlier release did.
fn from_earlier_release(spec: ServiceSpec) -> World {
    let mut world = World::new();
    world.keep_history(0);
    set_level(&mut world, RELEASE_0_6_LEVEL - 1);
    world.add_node(node("n1", OLD));
    world.add_service(hardened(spec));
    world.run();
    set_level(&mut world, RELEASE_0_6_LEVEL);
    world
}

fn update_image(world: &mut World) {
    world.change_service("web", |spec| container(spec).image = "web:2".to_owned());
    world.run_for(Duration::MINUTE);
}

fn upgrade(world: &mut World, id: &str) {
    let nodes = vec![NodeObservation {
        node_id: id.to_owned(),
        description: node(id, NEW).description,
        ..NodeObservation::default()
    }];
    world.apply(Op::ObserveNodes(ObserveNodes { nodes }));
    world.run_for(Duration::MINUTE);
}

/// Lists the running tasks as `image@node`.
fn running(world: &World) -> Vec<String> {
    let tasks = world.wanted("web").into_iter();
    let tasks = tasks.filter(|task| observed_state(task) == TaskState::Running);
    let mut all: Vec<_> = tasks
        .map(|task| format!("{}@{}", task.spec().container().image, task.node_id))
        .collect();
    all.sort();
    all
}

#[test]
fn each_mount_and_security_option_needs_its_engine() {
    type Change = fn(&mut ContainerSpec);
    #[rustfmt::skip]
    let cases: [(Change, &str, &str); 9] = [
        (|it| it.mounts[0].volume_options.get_or_insert_default().subpath = "a".into(), "26.0.2", "26.1.0"),
        (|it| it.mounts[0].tmpfs_options.get_or_insert_default().options = r#"[["exec"]]"#.into(), "26.1.5", "27.0.1"),
        (|it| it.mounts[0].bind_options.get_or_insert_default().readonlyforcerecursive = true, "24.0.9", "25.0.0"),
        (|it| it.mounts[0].bind_options.get_or_insert_default().createmountpoint = true, "24.0.9", "25.0.0"),
        (|it| it.mounts[0].bind_options.get_or_insert_default().nonrecursive = true, "19.03.15", OLD),
        (|it| privileges(it).no_new_privileges = true, OLD, "25.0.0-rc.1"),
        (|it| privileges(it).seccomp.get_or_insert_default().set_mode(SeccompMode::Custom), OLD, NEW),
        (|it| privileges(it).apparmor.get_or_insert_default().set_mode(AppArmorMode::Disabled), OLD, NEW),
        (|it| it.capability_drop.push("ALL".into()), "18.06.1-ce", OLD),
    ];
    for (change, too_old, oldest) in cases {
        let mut spec = image("web");
        container(&mut spec).mounts = vec![volume("data")];
        change(container(&mut spec));
        let found = reason(vec![node("n1", too_old)], spec.clone());
        assert!(
            found.contains("too old on 1 node; Docker Engine ignores"),
            "{found}"
        );
        assert_eq!(reason(vec![node("n1", oldest)], spec), "", "{found}");
    }
}

#[test]
fn default_values_and_other_options_run_anywhere() {
    let mut spec = image("web");
    let own = container(&mut spec);
    own.mounts = vec![volume("data")];
    own.mounts[0].tmpfs_options.get_or_insert_default().options = "null".into();
    own.mounts[0]
        .bind_options
        .get_or_insert_default()
        .readonlynonrecursive = true;
    privileges(own).seccomp = Some(Default::default());
    privileges(own).apparmor = Some(Default::default());
    own.oom_score_adj = 100;
    let ignored = ignored_options(spec.task(), &node("n1", OLD));
    let names = Vec::from_iter(ignored.iter().map(|option| option.name));
    assert_eq!(names, ["--oom-score-adj"]);
    assert_eq!(reason(vec![node("n1", OLD)], spec), "");
}

#[test]
fn an_unknown_version_passes() {
    let mut without_engine = node("n1", "1.0.0");
    let labels = &mut engine(&mut without_engine).labels;
    labels.insert(LABEL_VERSION.to_owned(), "1.0.0".to_owned());
    let versions = [
        "",
        "dev",
        "library-import",
        "0.0.0+unknown",
        "99999999999.1",
    ];
    for node in versions
        .map(|it| node("n1", it))
        .into_iter()
        .chain([without_engine])
    {
        assert_eq!(reason(vec![node], hardened(image("web"))), "");
    }
}

#[test]
fn an_unchanged_spec_returns_only_to_its_own_node() {
    let mut world = from_earlier_release(image("web"));
    world.add_node(node("n0", OLD));
    crash(&mut world, "web");
    assert_eq!(running(&world), ["web@n1"]);
    force(&mut world, "web");
    assert_eq!(running(&world), ["web@n1"]);
    set_availability(&mut world, "n1", Availability::Drain);
    assert_eq!(running(&world), [""; 0]);
    // The new replica waits in the same run, but has no node to return to.
    world.scale("web", 2);
    set_availability(&mut world, "n1", Availability::Active);
    assert_eq!(running(&world), ["web@n1"]);
}

#[test]
fn an_unchanged_job_runs_again() {
    let mut world = from_earlier_release(replicated_job("web", 1, 1));
    world.report(&world.only("web").id, TaskState::Complete);
    force(&mut world, "web");
    assert_eq!(running(&world), ["web@n1"]);
}

#[test]
fn an_update_keeps_the_old_task_until_an_engine_is_new_enough() {
    let mut world = from_earlier_release(image("web"));
    let old = world.only("web").id;
    update_image(&mut world);
    world.change_service("web", |spec| {
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert("a".to_owned(), "b".to_owned());
    });
    for state in [NodeState::Unknown, NodeState::Ready] {
        world.set_node_state("n1", state);
        world.run_for(Duration::MINUTE);
    }
    assert_eq!(world.wanted("web")[0].id, old);
    let cause = stalled_update(&world.state, world.service("web"), world.now);
    let Some(ShortfallCause::Unscheduled(task, _)) = cause else {
        panic!("{cause:?}");
    };
    let found = obstacle_on_available_nodes(&world.state, task);
    assert!(matches!(found, Some(Obstacle::OldEngine(..))), "{found:?}");
    world.add_node(node("n2", NEW));
    world.run_for(Duration::MINUTE);
    assert_eq!(running(&world), ["web:2@n2"]);
}

#[test]
fn a_rollback_returns_to_the_old_engine() {
    for has_crashed in [false, true] {
        let mut world = from_earlier_release(image("web"));
        let old = world.only("web").id;
        update_image(&mut world);
        if has_crashed {
            world.report(&old, TaskState::Failed);
            world.run_for(Duration::HOUR);
            assert_eq!(running(&world), ["web@n1"]);
        }
        roll_back(&mut world, "web");
        assert_eq!(running(&world), ["web@n1"]);
        assert_eq!(world.only("web").id == old, !has_crashed);
    }
}

#[test]
fn an_old_engine_does_not_separate_a_task_from_its_volume() {
    let mut spec = image("web");
    container(&mut spec).mounts = vec![volume("data")];
    let mut world = from_earlier_release(spec);
    world.add_node(node("n2", NEW));
    update_image(&mut world);
    assert_eq!(running(&world), ["web@n1"]);
    assert!(unplaceable(&world.state, world.service("web"), world.now).is_some());
    upgrade(&mut world, "n1");
    assert_eq!(running(&world), ["web:2@n1"]);
}

#[test]
fn the_previous_spec_is_restarted_while_an_update_waits() {
    for mut spec in [image("web"), global("web")] {
        container(&mut spec).mounts = vec![volume("data")];
        let mut world = from_earlier_release(spec);
        world.add_node(node("n2", NEW));
        update_image(&mut world);
        let on_n1 = |world: &World| {
            let tasks = world.state.tasks_of_node("n1");
            let running = tasks.filter(|task| observed_state(task) == TaskState::Running);
            Vec::from_iter(
                running.map(|task| (task.spec().container().image.clone(), task.id.clone())),
            )
        };
        for _ in 0..7 {
            world.report(&on_n1(&world)[0].1, TaskState::Failed);
            world.run_for(Duration::SECOND);
            assert_eq!(on_n1(&world), []);
            world.run_for(Duration::MINUTE * 2);
            assert!(matches!(&on_n1(&world)[..], [(image, _)] if image == "web"));
        }
        // The new task must not start until the old one has stopped.
        let is_waiting = |task: &&Task| observed_state(task) == TaskState::Pending;
        let waiting = world.wanted("web").into_iter().find(is_waiting).unwrap();
        assert_eq!(waiting.desired_state(), TaskState::Ready);
        upgrade(&mut world, "n1");
        assert!(matches!(&on_n1(&world)[..], [(image, _)] if image == "web:2"));
    }
}

#[test]
fn the_previous_spec_is_not_restarted_once_the_new_one_has_run() {
    let mut world = from_earlier_release(image("web"));
    world.keep_history(5);
    let old = world.only("web").id;
    update_image(&mut world);
    world.report(&old, TaskState::Failed);
    world.run_for(Duration::MINUTE);
    world.add_node(node("n2", NEW));
    world.run_for(Duration::MINUTE);
    assert_eq!(running(&world), ["web:2@n2"]);
    set_availability(&mut world, "n2", Availability::Drain);
    world.run_for(Duration::MINUTE);
    assert_eq!(running(&world), [""; 0]);
}

#[test]
fn a_task_that_drops_its_volume_leaves_the_old_engine() {
    let mut spec = image("web");
    container(&mut spec).mounts = vec![volume("data")];
    let mut world = from_earlier_release(spec);
    world.add_node(node("n2", NEW));
    world.change_service("web", |spec| container(spec).mounts.clear());
    world.run_for(Duration::MINUTE);
    assert_eq!(running(&world), ["web@n2"]);
}

#[test]
fn a_global_update_skips_an_old_engine_until_it_is_upgraded() {
    let mut world = from_earlier_release(global("web"));
    crash(&mut world, "web");
    force(&mut world, "web");
    world.add_node(node("n2", NEW));
    world.add_node(node("n3", OLD));
    world.run();
    assert_eq!(running(&world), ["web@n1", "web@n2"]);
    let pending = world.state.tasks_of_node("n3").next().unwrap();
    assert!(
        pending
            .status()
            .err
            .contains("no-new-privileges before 25.0")
    );
    update_image(&mut world);
    assert_eq!(running(&world), ["web:2@n2", "web@n1"]);
    let status = world.update_status("web").unwrap();
    assert_eq!(status.state(), update_status::State::Completed);
    upgrade(&mut world, "n1");
    upgrade(&mut world, "n3");
    assert_eq!(running(&world), ["web:2@n1", "web:2@n2", "web:2@n3"]);
}

#[test]
fn only_a_changed_spec_is_predicted_to_stay_pending() {
    let world = from_earlier_release(replicated("web", 1));
    let mut service = world.service("web").clone();
    assert_eq!(unplaceable(&world.state, &service, world.now), None);
    container(service.spec.as_mut().unwrap()).image = "web:2".to_owned();
    assert!(unplaceable(&world.state, &service, world.now).is_some());
}
