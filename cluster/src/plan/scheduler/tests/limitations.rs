//! Tests that tasks avoid the nodes that report that they can't run them.

use time::Duration;

use super::{image, reason, web};
use crate::{
    objects::{
        CreateNetwork, Network, NetworkAttachmentConfig, NetworkSpec, Node, NodeObservation,
        ObserveNodes, PluginDescription, Resources, SecretReference, ServiceSpec, TaskState,
        command::Op,
        nodes::{
            PLUGIN_ENGINE, PLUGIN_ENGINE_OFFLINE, PLUGIN_ISOLATED, PLUGIN_NO_OVERLAY,
            PLUGIN_ROOTLESS, PLUGIN_TYPE,
        },
        update_status,
    },
    plan::testing::{World, container, engine, global, native_node, replicated, task_spec},
    testing::annotations,
};

fn reporting(id: &str, names: &[&str]) -> Node {
    let mut node = native_node(id);
    let plugins = names.iter().map(|name| PluginDescription {
        r#type: PLUGIN_TYPE.to_owned(),
        name: (*name).to_owned(),
    });
    engine(&mut node).plugins.extend(plugins);
    node
}

fn report(world: &mut World, id: &str, names: &[&str]) {
    let nodes = vec![NodeObservation {
        node_id: id.to_owned(),
        description: reporting(id, names).description,
        ..NodeObservation::default()
    }];
    world.apply(Op::ObserveNodes(ObserveNodes { nodes }));
}

/// Returns a cluster with an overlay network, and these nodes with engines.
fn with_overlay(ids: &[&str]) -> World {
    let mut world = World::new();
    for id in ids {
        world.add_node(reporting(id, &[PLUGIN_ENGINE]));
    }
    let network = Some(Network {
        id: "net".to_owned(),
        spec: Some(NetworkSpec {
            annotations: annotations("net"),
            ..NetworkSpec::default()
        }),
        ..Network::default()
    });
    world.apply(Op::CreateNetwork(CreateNetwork { network }));
    world
}

fn on_overlay(mut spec: ServiceSpec) -> ServiceSpec {
    container(&mut spec).image = "busybox".to_owned();
    task_spec(&mut spec).networks = vec![NetworkAttachmentConfig {
        target: "net".to_owned(),
        ..NetworkAttachmentConfig::default()
    }];
    spec
}

#[test]
fn containers_wait_for_an_engine_that_is_offline_or_still_moving() {
    let mut moving = reporting("n1", &[PLUGIN_ENGINE]);
    moving.takes_engine = "n1".to_owned();
    for node in [
        reporting("n1", &[PLUGIN_ENGINE_OFFLINE]),
        reporting("n1", &[PLUGIN_ENGINE, PLUGIN_ENGINE_OFFLINE]),
        moving,
    ] {
        let why = reason(vec![node.clone()], image("busybox"));
        assert!(
            why.contains("Docker Engine not connected on 1 node"),
            "{why}"
        );
        assert_eq!(reason(vec![node], image("host")), "");
    }
}

#[test]
fn a_daemon_that_is_not_root_gets_only_tasks_for_its_one_user() {
    let why = |spec| reason(vec![reporting("n1", &[PLUGIN_ROOTLESS])], spec);
    let as_user = |user: &str| web(|spec| container(spec).user = user.to_owned());
    for user in ["nobody", "1000", "0:5"] {
        assert!(why(as_user(user)).contains("must run as root"), "{user}");
    }
    for user in ["", "root", "0:0"] {
        assert_eq!(why(as_user(user)), "", "{user}");
    }
    let mut spec = as_user("");
    let mut secret = SecretReference::default();
    secret.file.get_or_insert_default().gid = "33".to_owned();
    container(&mut spec).secrets.push(secret);
    let rootless = reporting("n1", &[PLUGIN_ROOTLESS]);
    assert!(!crate::plan::scheduler::filter::is_capable(
        task_spec(&mut spec),
        &rootless
    ));
}

#[test]
fn an_update_moves_overlay_tasks_away_from_a_limited_node() {
    for limitation in [PLUGIN_NO_OVERLAY, PLUGIN_ISOLATED] {
        let mut world = with_overlay(&["n1", "n2"]);
        let service = world.add_service(on_overlay(replicated("web", 2)));
        world.run();
        report(&mut world, "n1", &[PLUGIN_ENGINE, limitation]);
        let mut plain = replicated("plain", 2);
        container(&mut plain).image = "busybox".to_owned();
        let plain = world.add_service(plain);
        world.run();
        assert_eq!(world.spread(&service)["n1"], 1, "its task keeps running");
        assert_eq!(world.spread(&plain)["n1"], 1, "{limitation}");
        world.change_service(&service, |spec| task_spec(spec).force_update += 1);
        world.run_for(Duration::minutes(1));
        assert_eq!(world.spread(&service), [("n2".to_owned(), 2)].into());
    }
}

#[test]
fn an_isolated_node_is_used_if_no_node_is_better() {
    let mut world = with_overlay(&["n1", "n2"]);
    report(&mut world, "n1", &[PLUGIN_ENGINE, PLUGIN_ISOLATED]);
    let mut pinned = on_overlay(replicated("db", 1));
    task_spec(&mut pinned)
        .placement
        .get_or_insert_default()
        .constraints = vec!["node.id==n1".to_owned()];
    let mut spread = on_overlay(replicated("web", 2));
    task_spec(&mut spread)
        .placement
        .get_or_insert_default()
        .max_replicas = 1;
    for (spec, count) in [(pinned, 1), (spread, 2), (on_overlay(global("all")), 2)] {
        let service = world.add_service(spec);
        world.run();
        assert_eq!(world.running(&service), count);
    }
}

#[test]
fn a_global_service_catches_up_once_the_engine_has_restarted() {
    let mut world = with_overlay(&["n1", "n2"]);
    let old = world.add_service(on_overlay(global("old")));
    world.run();
    report(&mut world, "n1", &[PLUGIN_ENGINE, PLUGIN_NO_OVERLAY]);
    let new = world.add_service(on_overlay(global("new")));
    world.change_service(&old, |spec| task_spec(spec).force_update += 1);
    world.run_for(Duration::minutes(1));
    assert_eq!(world.running(&old), 2);
    assert_eq!(
        world.update_status(&old).unwrap().state(),
        update_status::State::Completed
    );
    let tasks = world.wanted(&new);
    let pending = tasks.iter().find(|task| task.node_id == "n1").unwrap();
    assert_eq!(
        pending.status.as_ref().unwrap().err,
        "no suitable node (Docker Engine needs a restart to use overlay networks on 1 node)"
    );
    report(&mut world, "n1", &[PLUGIN_ENGINE]);
    world.run_for(Duration::minutes(1));
    assert_eq!((world.running(&old), world.running(&new)), (2, 2));
    for task in world.wanted(&old) {
        assert_eq!(task.spec.as_ref().unwrap().force_update, 1);
    }
}

#[test]
fn a_mistyped_replica_count_does_not_keep_a_neighbor_from_restarting() {
    let with_reservation: fn(ServiceSpec) -> ServiceSpec = |mut spec| {
        let resources = task_spec(&mut spec).resources.get_or_insert_default();
        resources.reservations = Some(Resources {
            nano_cpus: 1_000_000_000,
            ..Resources::default()
        });
        spec
    };
    for compete in [on_overlay, with_reservation] {
        let mut world = with_overlay(&["n1"]);
        world.add_service(compete(replicated("web", 1)));
        world.run();
        world.add_service(compete(replicated("typo", 300)));
        world.run();
        let placed = world.running("typo");
        assert!((1..300).contains(&placed), "{placed}");
        world.report(&world.only("web").id, TaskState::Failed);
        world.run_for(Duration::seconds(6));
        assert_eq!((world.running("web"), world.running("typo")), (1, placed));
    }
}
