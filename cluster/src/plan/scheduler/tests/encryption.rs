//! Tests that encrypted networks avoid the engines that would send their traffic in cleartext.

use std::sync::Arc;

use time::Duration;

use crate::{
    networks::{EncryptionFault, Exposure},
    objects::{
        Availability, CreateNetwork, Driver, Network, NetworkAttachmentConfig, NetworkSpec, Node,
        NodeObservation, NodeState, ObserveNodes, PluginDescription, ServiceSpec,
        command::Op,
        nodes::{PLUGIN_ENGINE_OFFLINE, PLUGIN_TYPE},
    },
    plan::{
        homes::tests::{crash, set_availability, volume},
        testing::{
            World, container, engine, engine_node, global, native_node, replicated, task_spec,
        },
    },
    testing::annotations,
};

const OLD: &str = "20.10.24+dfsg1";
const NEW: &str = "28.5.2";

fn network(driver: &str, ingress: bool) -> Network {
    Network {
        id: "net".to_owned(),
        spec: Some(NetworkSpec {
            annotations: annotations("net"),
            driver_config: Some(Driver {
                name: driver.to_owned(),
                options: [("encrypted".to_owned(), String::new())].into(),
            }),
            ingress,
            ..NetworkSpec::default()
        }),
        ..Network::default()
    }
}

/// Returns a cluster with an encrypted network, and the nodes `n1`, `n2`, … with these engines.
fn cluster(port: u32, ingress: bool, versions: &[&str]) -> World {
    let mut world = World::new();
    Arc::make_mut(world.state.cluster.as_mut().unwrap()).data_path_port = port;
    for (index, version) in versions.iter().enumerate() {
        let id = format!("n{}", index + 1);
        world.add_node(engine_node(&id));
        install(&mut world, &id, version);
    }
    let network = Some(network("overlay", ingress));
    world.apply(Op::CreateNetwork(CreateNetwork { network }));
    world
}

fn install(world: &mut World, id: &str, version: &str) {
    let mut node = engine_node(id);
    engine(&mut node).engine_version = version.to_owned();
    describe(world, node);
    world.run_for(Duration::MINUTE);
}

fn describe(world: &mut World, node: Node) {
    let nodes = vec![NodeObservation {
        node_id: node.id,
        description: node.description,
        ..NodeObservation::default()
    }];
    world.apply(Op::ObserveNodes(ObserveNodes { nodes }));
}

fn encrypted(mut spec: ServiceSpec) -> ServiceSpec {
    container(&mut spec).image = "web".to_owned();
    task_spec(&mut spec).networks = vec![NetworkAttachmentConfig {
        target: "net".to_owned(),
        ..NetworkAttachmentConfig::default()
    }];
    spec
}

fn faults(world: &World) -> Vec<EncryptionFault<'_>> {
    let state = &world.state;
    state.encryption_faults(state.network("net").unwrap())
}

fn exposure(world: &World) -> Option<Exposure> {
    faults(world).iter().find_map(|fault| match fault {
        EncryptionFault::OldEngines { exposure, .. } => Some(*exposure),
        _ => None,
    })
}

#[test]
fn a_task_runs_only_where_its_traffic_is_known_to_be_encrypted() {
    for (port, version, reason) in [
        (7789, OLD, "too old to encrypt"),
        (7789, "23.0.6", "too old to encrypt"),
        (7789, "24.0.2", "too old to encrypt"),
        (7789, "dev", "not known to encrypt"),
        (7789, "23.0.7", ""),
        (7789, "24.0.3", ""),
        (4789, OLD, ""),
    ] {
        for spec in [replicated("web", 1), global("web")] {
            let mut world = cluster(port, false, &[version, NEW]);
            set_availability(&mut world, "n2", Availability::Drain);
            world.add_service(encrypted(spec));
            world.run();
            assert_eq!(world.running("web"), usize::from(reason.is_empty()));
            assert!(world.only("web").status().err.contains(reason), "{version}");
            install(&mut world, "n1", NEW);
            assert_eq!((world.running("web"), faults(&world).len()), (1, 0));
        }
    }
}

#[test]
fn a_single_host_keeps_running_its_tasks() {
    let mut world = cluster(7789, false, &[OLD]);
    describe(&mut world, native_node("manager"));
    world.add_service(encrypted(replicated("web", 1)));
    world.run();
    assert_eq!(
        (world.running("web"), exposure(&world)),
        (1, Some(Exposure::Alone))
    );
    assert!(faults(&world)[0].would_send_cleartext());
    world.add_node(engine_node("n2"));
    assert_eq!(exposure(&world), Some(Exposure::Cleartext));
}

#[test]
fn an_old_engine_is_not_alone_while_another_engine_restarts() {
    let mut world = cluster(7789, false, &[OLD, NEW]);
    describe(&mut world, native_node("manager"));
    let mut node = native_node("n2");
    engine(&mut node).plugins.push(PluginDescription {
        r#type: PLUGIN_TYPE.to_owned(),
        name: PLUGIN_ENGINE_OFFLINE.to_owned(),
    });
    describe(&mut world, node);
    world.add_service(encrypted(replicated("web", 1)));
    world.run();
    assert_eq!(
        (world.running("web"), exposure(&world)),
        (0, Some(Exposure::Prevented))
    );
}

#[test]
fn a_running_task_stays_even_through_an_update() {
    for spec in [replicated("web", 1), global("web")] {
        let mut world = cluster(7789, false, &[NEW, NEW]);
        set_availability(&mut world, "n2", Availability::Drain);
        world.add_service(encrypted(spec));
        world.run();
        let task = world.only("web").id;
        install(&mut world, "n1", OLD);
        world.change_service("web", |spec| task_spec(spec).force_update += 1);
        world.run_for(Duration::MINUTE);
        assert!(world.wanted("web").iter().any(|it| it.id == task));
        assert_eq!(exposure(&world), Some(Exposure::Cleartext));
        install(&mut world, "n1", NEW);
        assert_eq!(world.only("web").spec().force_update, 1);
        assert_eq!((world.running("web"), exposure(&world)), (1, None));
    }
}

#[test]
fn a_task_waits_for_the_upgrade_instead_of_leaving_its_volume() {
    let mut world = cluster(7789, false, &[NEW, OLD]);
    let mut spec = encrypted(replicated("web", 1));
    container(&mut spec).mounts.push(volume("data"));
    world.add_service(spec);
    world.run();
    install(&mut world, "n1", OLD);
    install(&mut world, "n2", NEW);
    crash(&mut world, "web");
    world.run_for(Duration::MINUTE);
    assert_eq!(world.running("web"), 0);
    install(&mut world, "n1", NEW);
    assert_eq!(world.spread("web"), [("n1".to_owned(), 1)].into());
}

#[test]
fn only_the_routing_mesh_reaches_a_drained_node() {
    for (ingress, drained) in [(false, Exposure::Absent), (true, Exposure::Prevented)] {
        let mut world = cluster(7789, ingress, &[OLD, NEW]);
        assert_eq!(exposure(&world), Some(Exposure::Prevented));
        let withholds = |id| (world.state).withholds_ingress(world.state.node(id).unwrap());
        assert_eq!((withholds("n1"), withholds("n2")), (ingress, false));
        set_availability(&mut world, "n1", Availability::Drain);
        assert_eq!(exposure(&world), Some(drained));
        assert_eq!(faults(&world)[0].would_send_cleartext(), ingress);
        world.set_node_state("n1", NodeState::Down);
        assert_eq!(exposure(&world), Some(Exposure::Absent));
    }
}

#[test]
fn engines_with_other_spis_conflict_only_with_the_rest() {
    for odd in ["25.0.14", "28.2.2", "29.0.0", "29.1.9", "29.2.0"] {
        assert!(faults(&cluster(4789, false, &[odd, odd])).is_empty());
        for fine in [OLD, "25.0.15", "28.3.0", "29.2.1"] {
            let world = cluster(4789, false, &[odd, fine]);
            let found = faults(&world);
            assert!(matches!(&found[..], [EncryptionFault::Incompatible(it)] if it[0].id == "n1"));
            assert!(!found[0].would_send_cleartext());
        }
    }
}

#[test]
fn a_driver_that_leaves_the_host_must_support_the_option() {
    let world = World::new();
    for (driver, count) in [("macvlan", 1), ("ipvlan", 1), ("bridge", 0)] {
        let network = network(driver, false);
        assert_eq!(world.state.encryption_faults(&network).len(), count);
    }
}
