//! Tests what network commands allocate and release.

mod allocation;
mod containers;
mod retired_keys;
mod routes;

use std::{collections::BTreeMap, sync::Arc};

use proptest::{collection::vec, prelude::*};

use crate::{
    Applied, Refusal, State,
    objects::{
        CreateNetwork, Driver, Endpoint, EndpointSpec, IpamConfig, IpamOptions, Network,
        NetworkAttachmentConfig, NetworkKey, NetworkKeys, NetworkSpec, PortConfig, RemoveNetwork,
        RemoveService, ServiceSpec, SetNetworkMtu, StartNetworks, Summary, TaskState, TaskUpdate,
        UpdateService,
        command::Op,
        port_config::{self, PublishMode},
        service_spec::Mode,
        task_change,
    },
    plan::{check_outgoing_networks, check_outgoing_task, schedule},
    state::{
        address_book::subnet::{subnets, with_prefix, without_prefix},
        meta::version_of,
    },
    testing::{
        annotations, bootstrapped, change_tasks, create_service, create_worker, describe, report,
        run, service_spec, status,
    },
};

fn network(name: &str, subnet: &str) -> Network {
    let configs = match subnet {
        "" => Vec::new(),
        subnet => vec![IpamConfig {
            subnet: subnet.into(),
            ..IpamConfig::default()
        }],
    };
    Network {
        id: format!("id-{name}"),
        spec: Some(NetworkSpec {
            annotations: annotations(name),
            ipam: Some(IpamOptions {
                driver: None,
                configs,
            }),
            ..NetworkSpec::default()
        }),
        ..Network::default()
    }
}

fn create(state: &mut State, network: Network) -> Result<Applied, Refusal> {
    let op = CreateNetwork {
        network: Some(network),
    };
    run(state, Op::CreateNetwork(op))
}

fn start_networks() -> Op {
    let keys = |from: u64| {
        let key = |lamport_time| NetworkKey {
            key: vec![1; 16],
            lamport_time,
        };
        (from..from + 3).map(key).collect()
    };
    let mut ingress = network("ingress", "");
    ingress.spec.as_mut().unwrap().ingress = true;
    Op::StartNetworks(StartNetworks {
        ingress: Some(ingress),
        keys: Some(NetworkKeys {
            gossip: keys(1),
            ipsec: keys(4),
            ..NetworkKeys::default()
        }),
    })
}

/// Returns a cluster with an ingress network and two engines, `w1` and `w2`.
fn started() -> State {
    let mut state = bootstrapped();
    run(&mut state, start_networks()).unwrap();
    for id in ["w1", "w2"] {
        run(&mut state, create_worker(id)).unwrap();
        let mut node = crate::objects::Node::clone(state.node(id).unwrap());
        describe(&mut node, &[("Network", "overlay"), ("Network", "macvlan")]);
        node.status.get_or_insert_default().state = crate::objects::NodeState::Ready.into();
        let spec = node.spec.get_or_insert_default();
        spec.membership = crate::objects::Membership::Accepted.into();
        state.set_node(id, Some(node));
    }
    state
}

fn set_level(state: &mut State, level: u32) {
    let mut cluster = crate::objects::Cluster::clone(state.cluster().unwrap());
    cluster.feature_level = level;
    state.set_cluster(cluster);
}

fn restored(state: &State) -> State {
    State::restore(state.snapshot(), Arc::clone(&state.cipher)).unwrap()
}

fn subnet_of(state: &State, name: &str) -> String {
    let network = state.network(&format!("id-{name}")).unwrap();
    network.ipam.as_ref().unwrap().configs[0].subnet.clone()
}

fn vxlan_of(state: &State, name: &str) -> String {
    let network = state.network(&format!("id-{name}")).unwrap();
    let driver = network.driver_state.as_ref().unwrap();
    driver.options[crate::objects::networks::VXLAN_IDS].clone()
}

/// Returns the spec of a container service on these networks.
fn on_networks(name: &str, networks: &[&str], replicas: u64) -> ServiceSpec {
    let mut spec = service_spec(name, &[], &[]);
    let task = spec.task.as_mut().unwrap();
    task.container.as_mut().unwrap().image = "bb:1".into();
    task.networks = networks
        .iter()
        .map(|name| NetworkAttachmentConfig {
            target: format!("id-{name}"),
            ..NetworkAttachmentConfig::default()
        })
        .collect();
    spec.mode = Some(Mode::Replicated(crate::objects::ReplicatedService {
        replicas,
    }));
    spec
}

fn port(published_port: u32, target_port: u32) -> PortConfig {
    PortConfig {
        published_port,
        target_port,
        ..PortConfig::default()
    }
}

fn publishing(name: &str, ports: Vec<PortConfig>) -> ServiceSpec {
    ServiceSpec {
        endpoint: Some(EndpointSpec {
            ports,
            ..EndpointSpec::default()
        }),
        ..on_networks(name, &[], 1)
    }
}

fn ports_of(state: &State, id: &str) -> Vec<u32> {
    let endpoint = state.service(id).unwrap().endpoint.as_ref().unwrap();
    endpoint
        .ports
        .iter()
        .map(|port| port.published_port)
        .collect()
}

/// Creates and schedules any tasks that the services are missing.
fn settle(state: &mut State) {
    let now = time::OffsetDateTime::from_unix_timestamp(2000).unwrap();
    for _ in 0..4 {
        let mut next = state.version() * 1000;
        let plan = crate::plan::orchestrate(state, now, &mut || {
            next += 1;
            format!("t{next}")
        });
        let changes = [plan.changes, Vec::new()].concat();
        run(
            state,
            Op::ChangeTasks(crate::objects::ChangeTasks { changes }),
        )
        .unwrap();
        let changes = schedule(state, now);
        run(
            state,
            Op::ChangeTasks(crate::objects::ChangeTasks { changes }),
        )
        .unwrap();
    }
}

fn assigned(state: &State) -> usize {
    let is_placed = |task: &&Arc<crate::objects::Task>| !task.addresses.is_empty();
    state.tasks().filter(is_placed).count()
}

#[test]
fn requests_that_cannot_work_are_refused() {
    let mut state = started();
    create(&mut state, network("front", "10.9.0.0/24")).unwrap();
    let refusal = |state: &mut State, network| create(state, network).unwrap_err().to_string();
    let cases = [
        (
            network("Front", ""),
            "network with name Front already exists",
        ),
        (
            network("a", "10.9.0.128/25"),
            "subnet 10.9.0.128/25 overlaps with a subnet of network front",
        ),
        (network("a", "10.9.0.0/8"), "subnet 10.9.0.0/8 overlaps"),
        (
            network("a", "10.8.0.0/31"),
            "is too small for a gateway and a task",
        ),
        (
            network("a", "fd00::/64"),
            "ipam configuration: invalid subnet fd00::/64",
        ),
        (
            network("a.b", ""),
            "name must be valid as a DNS name component",
        ),
    ];
    for (network, text) in cases {
        let refusal = refusal(&mut state, network);
        assert!(refusal.contains(text), "{refusal}");
    }
    let with = |change: fn(&mut NetworkSpec)| {
        let mut network = network("a", "10.8.0.0/24");
        change(network.spec.as_mut().unwrap());
        network
    };
    let vxlan = |id: &str| {
        let options = BTreeMap::from([(
            crate::objects::networks::VXLAN_IDS.to_owned(),
            id.to_owned(),
        )]);
        let mut network = network("a", "");
        network.spec.as_mut().unwrap().driver_config = Some(Driver {
            name: "overlay".into(),
            options,
        });
        network
    };
    let cases = [
        (
            with(|spec| spec.ingress = true),
            "ingress network (id-ingress) is already present",
        ),
        (
            with(|spec| spec.ipv6_enabled = true),
            "overlay networks don't support IPv6",
        ),
        (vxlan("4097"), "VXLAN ID 4097 is in use by another network"),
        (vxlan("x"), "must list one VXLAN ID"),
        (vxlan("5000,5001"), "must list one VXLAN ID"),
    ];
    for (network, text) in cases {
        let refusal = refusal(&mut state, network);
        assert!(refusal.contains(text), "{refusal}");
    }
}

#[test]
fn subnets_and_vxlan_ids_are_given_in_turn() {
    let mut state = started();
    assert_eq!(subnet_of(&state, "ingress"), "10.0.0.0/24");
    assert_eq!(vxlan_of(&state, "ingress"), "4096");
    create(&mut state, network("a", "")).unwrap();
    assert_eq!(
        (subnet_of(&state, "a"), vxlan_of(&state, "a")),
        ("10.0.1.0/24".into(), "4097".into())
    );
    let remove = Op::RemoveNetwork(RemoveNetwork {
        network_id: "id-a".into(),
    });
    run(&mut state, remove).unwrap();
    assert!(state.networks.len() == 1, "nobody used it");
    create(&mut state, network("mine", "10.0.2.0/23")).unwrap();
    create(&mut state, network("b", "")).unwrap();
    assert_eq!(
        (subnet_of(&state, "b"), vxlan_of(&state, "b")),
        ("10.0.4.0/24".into(), "4099".into())
    );
}

#[test]
fn free_subnets_are_found_between_nested_ones() {
    let mut state = started();
    for (id, addr) in [("w1", "10.0.1.9"), ("w2", "10.0.1.200")] {
        let mut node = crate::objects::Node::clone(state.node(id).unwrap());
        node.status.get_or_insert_default().addr = addr.into();
        state.set_node(id, Some(node));
    }
    // A subnet that contains the hosts' addresses is accepted with a warning.
    create(&mut state, network("large", "10.0.0.0/16")).unwrap_err();
    create(&mut state, network("large", "10.0.1.0/24")).unwrap();
    create(&mut state, network("wide", "10.0.2.0/23")).unwrap();
    create(&mut state, network("next", "")).unwrap();
    assert_eq!(subnet_of(&state, "next"), "10.0.4.0/24");
    let mut narrow = network("narrow", "10.8.0.0/24");
    let ipam = narrow.spec.as_mut().unwrap().ipam.as_mut().unwrap();
    ipam.configs[0].range = "10.8.0.0/31".into();
    let refusal = create(&mut state, narrow).unwrap_err().to_string();
    assert_eq!(
        refusal,
        "subnet 10.8.0.0/24 has no address available for a task"
    );
}

#[test]
fn new_networks_get_the_clusters_mtu() {
    let mut state = started();
    for bad in [1, 575, 65_536] {
        let set = Op::SetNetworkMtu(SetNetworkMtu { mtu: bad });
        assert!(run(&mut state, set).is_err(), "{bad}");
    }
    run(&mut state, Op::SetNetworkMtu(SetNetworkMtu { mtu: 1400 })).unwrap();
    create(&mut state, network("a", "")).unwrap();
    let driver = state.network("id-a").unwrap().driver_state.clone().unwrap();
    assert_eq!(driver.options["com.docker.network.driver.mtu"], "1400");
}

#[test]
fn a_pool_is_used_up_and_begun_again_and_hosts_are_left_out() {
    let mut state = bootstrapped();
    let mut cluster = crate::objects::Cluster::clone(state.cluster().unwrap());
    cluster.default_addr_pool = vec!["10.20.0.0/24".into(), "10.30.0.0/26".into()];
    cluster.subnet_size = 26;
    state.set_cluster(cluster);
    run(&mut state, create_worker("w1")).unwrap();
    let mut node = crate::objects::Node::clone(state.node("w1").unwrap());
    node.status.get_or_insert_default().addr = "10.20.0.70".into();
    state.set_node("w1", Some(node));
    run(&mut state, start_networks()).unwrap();
    for name in ["a", "b", "c"] {
        create(&mut state, network(name, "")).unwrap();
    }
    let nets = ["ingress", "a", "b", "c"].map(|name| subnet_of(&state, name));
    assert_eq!(
        nets,
        [
            "10.20.0.0/26",
            "10.20.0.128/26",
            "10.20.0.192/26",
            "10.30.0.0/26"
        ]
    );
    let full = create(&mut state, network("d", ""))
        .unwrap_err()
        .to_string();
    assert!(
        full.contains("all subnets in the address pool 10.20.0.0/24, 10.30.0.0/26"),
        "{full}"
    );
    let remove = Op::RemoveNetwork(RemoveNetwork {
        network_id: "id-b".into(),
    });
    run(&mut state, remove).unwrap();
    create(&mut state, network("d", "")).unwrap();
    assert_eq!(subnet_of(&state, "d"), "10.20.0.192/26");
}

#[test]
fn a_full_network_runs_what_fits_and_says_why_the_rest_waits() {
    let mut state = started();
    // There are five addresses: the virtual IP, one for each of the two nodes, and two for tasks.
    create(&mut state, network("small", "10.9.0.0/29")).unwrap();
    run(
        &mut state,
        create_service("svc", on_networks("web", &["small"], 6)),
    )
    .unwrap();
    settle(&mut state);
    assert_eq!(assigned(&state), 2);
    let waiting = state.tasks().filter(|task| task.addresses.is_empty());
    for task in waiting {
        let status = task.status.as_ref().unwrap();
        assert_eq!(
            status.err,
            "network small is full: all 5 addresses in 10.9.0.0/29 for tasks, virtual IPs, and nodes \
             are in use"
        );
    }
}

#[test]
fn a_container_for_managers_waits_with_a_reason_that_says_so() {
    let mut state = started();
    let mut spec = on_networks("web", &[], 1);
    let placement = spec
        .task
        .as_mut()
        .unwrap()
        .placement
        .get_or_insert_default();
    placement.constraints = vec!["node.role == manager".into()];
    run(&mut state, create_service("svc", spec)).unwrap();
    settle(&mut state);
    let task = state.tasks().next().unwrap();
    let said = &task.status.as_ref().unwrap().err;
    assert!(
        said.contains("none of the managers can run containers"),
        "{said}"
    );
}

#[test]
fn tasks_are_sent_with_everything_that_engines_need() {
    let mut state = started();
    create(&mut state, network("front", "")).unwrap();
    let mut spec = on_networks("web", &["front"], 2);
    spec.endpoint = publishing("web", vec![port(8080, 80)]).endpoint;
    run(&mut state, create_service("svc", spec)).unwrap();
    settle(&mut state);
    assert_eq!(assigned(&state), 2);
    let mut addresses = Vec::new();
    for task in state.tasks() {
        let sent = state.task_for_node(task);
        check_outgoing_task(&sent).unwrap();
        let name = |index: usize| {
            let network = sent.networks[index].network.as_ref().unwrap();
            crate::network_name(network).to_owned()
        };
        assert_eq!((name(0), name(1)), ("ingress".into(), "front".into()));
        let endpoint = sent.endpoint.as_ref().unwrap();
        assert_eq!(endpoint.ports[0].published_port, 8080);
        let ips = endpoint.virtual_ips.iter();
        let ips: Vec<_> = ips
            .map(|ip| (ip.network_id.as_str(), ip.addr.as_str()))
            .collect();
        assert_eq!(ips.len(), 2);
        assert!(ips.contains(&("id-front", "10.0.1.2/24")), "{ips:?}");
        addresses.push(sent.networks[1].addresses[0].clone());
        let node = state.node(&task.node_id).unwrap();
        let attachments = state.attachments_of_node(node);
        check_outgoing_networks(&attachments).unwrap();
        assert_eq!(attachments.len(), 2);
    }
    addresses.dedup();
    assert_eq!(addresses.len(), 2);
}

#[test]
fn ports_are_unique_and_dynamic_ones_stay() {
    let mut state = started();
    let first = publishing("a", vec![port(8080, 80), port(0, 96)]);
    run(&mut state, create_service("a", first)).unwrap();
    assert_eq!(ports_of(&state, "a"), [8080, 30000]);
    let taken = publishing("b", vec![port(8080, 1)]);
    let refusal = run(&mut state, create_service("b", taken)).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "port '8080' is already in use by service 'a' (a) as an ingress port"
    );
    run(
        &mut state,
        create_service("b", publishing("b", vec![port(0, 96)])),
    )
    .unwrap();
    assert_eq!(ports_of(&state, "b"), [30001]);
    let fewer = UpdateService {
        service_id: "a".into(),
        spec: Some(publishing("a", vec![port(0, 96)])),
        ..UpdateService::default()
    };
    run(&mut state, Op::UpdateService(fewer)).unwrap();
    assert_eq!(ports_of(&state, "a"), [30000]);
    let on_nodes = |name: &str| {
        let mut port = port(30000, 1);
        port.set_publish_mode(PublishMode::Host);
        publishing(name, vec![port])
    };
    assert!(run(&mut state, create_service("c", on_nodes("c"))).is_err());
    let remove = Op::RemoveService(RemoveService {
        service_id: "a".into(),
        ..Default::default()
    });
    run(&mut state, remove).unwrap();
    run(&mut state, create_service("c", on_nodes("c"))).unwrap();
    run(&mut state, create_service("d", on_nodes("d"))).unwrap();
    assert!(
        run(
            &mut state,
            create_service("e", publishing("e", vec![port(30000, 1)]))
        )
        .is_err()
    );
}

#[test]
fn sctp_has_ports_of_its_own_and_engines_are_told_of_them() {
    let mut state = started();
    let with = |protocol, published_port| PortConfig {
        protocol: port_config::Protocol::into(protocol),
        ..port(published_port, 3868)
    };
    let (tcp, sctp) = (port_config::Protocol::Tcp, port_config::Protocol::Sctp);
    let ports = vec![
        with(tcp, 3868),
        with(sctp, 3868),
        with(tcp, 0),
        with(sctp, 0),
    ];
    let spec = publishing("diameter", ports);
    run(&mut state, create_service("svc", spec)).unwrap();
    assert_eq!(ports_of(&state, "svc"), [3868, 3868, 30000, 30000]);
    settle(&mut state);
    let sent = state.task_for_node(state.tasks().next().unwrap());
    let sent = sent.endpoint.unwrap().ports;
    let sent: Vec<_> = sent
        .iter()
        .map(|port| (port.protocol(), port.published_port))
        .collect();
    let expected = [(tcp, 3868), (sctp, 3868), (tcp, 30000), (sctp, 30000)];
    assert_eq!(sent, expected);
}

#[test]
fn a_virtual_ip_stays_until_the_last_task_behind_it_has_ended() {
    let mut state = started();
    create(&mut state, network("front", "")).unwrap();
    run(
        &mut state,
        create_service("svc", on_networks("web", &["front"], 1)),
    )
    .unwrap();
    settle(&mut state);
    let task = state.tasks().next().unwrap().clone();
    let without = UpdateService {
        service_id: "svc".into(),
        spec: Some(on_networks("web", &[], 1)),
        ..UpdateService::default()
    };
    run(&mut state, Op::UpdateService(without)).unwrap();
    let ips = |state: &State| {
        let service = state.service("svc").unwrap();
        let endpoint = service.endpoint.as_ref();
        (
            state.virtual_ips(service).len(),
            endpoint.map_or(0, |e: &Endpoint| e.virtual_ips.len()),
        )
    };
    assert_eq!(ips(&state), (0, 1));
    assert_eq!(
        state
            .task_for_node(&task)
            .endpoint
            .unwrap()
            .virtual_ips
            .len(),
        1
    );
    run(
        &mut state,
        report(&task.node_id, &task.id, TaskState::Shutdown),
    )
    .unwrap();
    assert_eq!(ips(&state), (0, 0));
}

#[test]
fn a_removed_network_lives_on_for_its_last_tasks() {
    let mut state = started();
    create(&mut state, network("front", "10.9.0.0/24")).unwrap();
    run(
        &mut state,
        create_service("svc", on_networks("web", &["front"], 1)),
    )
    .unwrap();
    settle(&mut state);
    let task = state.tasks().next().unwrap().clone();
    let remove = || {
        Op::RemoveNetwork(RemoveNetwork {
            network_id: "id-front".into(),
        })
    };
    let used = run(&mut state, remove()).unwrap_err().to_string();
    assert_eq!(used, "network id-front is in use by service svc");
    let service = Op::RemoveService(RemoveService {
        service_id: "svc".into(),
        ..Default::default()
    });
    run(&mut state, service).unwrap();
    run(&mut state, remove()).unwrap();
    assert!(state.network("id-front").is_none() && state.networks.contains_key("id-front"));
    let attachments = state.attachments_of_node(state.node(&task.node_id).unwrap());
    assert_eq!(attachments.len(), 2, "its engine still runs the task");
    // Redeploy the stack. Its tasks wait for a node that no longer has the old network.
    let mut again = network("front", "10.9.0.0/24");
    again.id = "id-front2".into();
    create(&mut state, again).unwrap();
    run(
        &mut state,
        create_service("svc2", on_networks("web", &["front2"], 2)),
    )
    .unwrap();
    settle(&mut state);
    let new = state.tasks_of_service("svc2");
    assert!(new.into_iter().all(|new| new.node_id != task.node_id));
    run(
        &mut state,
        report(&task.node_id, &task.id, TaskState::Shutdown),
    )
    .unwrap();
    settle(&mut state);
    assert!(!state.networks.contains_key("id-front"));
}

/// An engine would attach the task to the old network if it still has one with that name.
#[test]
fn a_new_macvlan_network_waits_for_engines_that_still_have_the_former_one() {
    let mut state = started();
    let macvlan = |id: &str| {
        let mut network = network("lan", "");
        network.id = id.into();
        network.spec.as_mut().unwrap().driver_config = Some(Driver {
            name: "macvlan".into(),
            ..Driver::default()
        });
        network
    };
    create(&mut state, macvlan("id-lan")).unwrap();
    run(
        &mut state,
        create_service("svc", on_networks("web", &["lan"], 1)),
    )
    .unwrap();
    settle(&mut state);
    let task = state.tasks().next().unwrap().clone();
    let service = Op::RemoveService(RemoveService {
        service_id: "svc".into(),
        ..Default::default()
    });
    run(&mut state, service).unwrap();
    let remove = Op::RemoveNetwork(RemoveNetwork {
        network_id: "id-lan".into(),
    });
    run(&mut state, remove).unwrap();
    let sent = state.task_for_node(state.task(&task.id).unwrap());
    assert_eq!(sent.networks.len(), 1, "it still stops in its network");
    create(&mut state, macvlan("id-lan2")).unwrap();
    run(
        &mut state,
        create_service("svc2", on_networks("web", &["lan2"], 2)),
    )
    .unwrap();
    settle(&mut state);
    let nodes = |state: &State| -> Vec<String> {
        let tasks = state.tasks_of_service("svc2");
        tasks.map(|task| task.node_id.clone()).collect()
    };
    assert!(nodes(&state).iter().all(|node| *node != task.node_id));
    run(
        &mut state,
        report(&task.node_id, &task.id, TaskState::Shutdown),
    )
    .unwrap();
    settle(&mut state);
    assert!(!state.networks.contains_key("id-lan"));
    assert_eq!(nodes(&state).len(), 2);
}

/// Returns every address assigned to an object, along with its network.
fn all_addresses(state: &State) -> Vec<(String, u32)> {
    let nodes = state.nodes().flat_map(|node| node.addresses.clone());
    let live = state.tasks().filter(|task| !crate::is_final(task));
    let tasks = live.flat_map(|task| task.addresses.clone());
    let services = state
        .services()
        .flat_map(|service| crate::state::store::vip_addresses(service));
    let all = nodes.chain(tasks).chain(services);
    let mut all: Vec<_> = all.map(|of| (of.network_id, of.address)).collect();
    all.sort();
    all
}

fn check_book(state: &State) {
    let all = all_addresses(state);
    for pair in all.windows(2) {
        assert_ne!(pair[0], pair[1], "given twice");
    }
    for network in state.networks.values() {
        let used = all.iter().filter(|(id, _)| *id == network.id);
        assert_eq!(
            used.clone().count(),
            state.address_book.in_use(&network.id) as usize
        );
        for (_, address) in used {
            let text = with_prefix(&network.summarize(), *address);
            assert_eq!(without_prefix(&text), Some(*address));
            assert!(subnets(network).any(|subnet| subnet.offers(*address)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    /// Runs random sequences of creates, updates, task exits, removals, and restores. No address
    /// may be assigned twice or leaked.
    #[test]
    fn no_address_is_given_twice_or_lost(steps in vec((0..9u8, 0..3u8, 0..4u8), 1..60)) {
        let mut state = started();
        for (index, (step, one, other)) in steps.into_iter().enumerate() {
            let (name, net) = (format!("s{one}"), format!("n{other}"));
            let targets: Vec<String> = (0..=other).map(|n| format!("n{n}")).collect();
            let targets: Vec<&str> = targets
                .iter()
                .map(String::as_str)
                .filter(|name| state.network(&format!("id-{name}")).is_some())
                .collect();
            let spec = on_networks(&name, &targets, u64::from(other) * 2);
            let _ = match step {
                0 | 1 => create(&mut state, network(&net, if other == 0 { "10.9.0.0/29" } else { "" })),
                2 => run(&mut state, create_service(&name, spec)),
                3 => run(&mut state, Op::UpdateService(UpdateService {
                    service_id: name,
                    spec: Some(spec),
                    ..UpdateService::default()
                })),
                4 => run(&mut state, Op::RemoveService(RemoveService { service_id: name, ..Default::default() })),
                5 => run(&mut state, Op::RemoveNetwork(RemoveNetwork { network_id: format!("id-{net}") })),
                6 | 7 => {
                    let task = state.tasks().nth(index % 7).cloned();
                    match task {
                        Some(task) if step == 6 => run(&mut state, report(&task.node_id, &task.id, TaskState::Failed)),
                        Some(task) => run(&mut state, change_tasks([task_change::Change::Update(TaskUpdate {
                            task_id: task.id.clone(),
                            expected_version: version_of(task.meta.as_ref()),
                            status: Some(status(TaskState::Shutdown)),
                            ..TaskUpdate::default()
                        })])),
                        None => Ok(Applied::default()),
                    }
                }
                _ => {
                    let restored = restored(&state);
                    let next = |state: &State| -> Vec<_> {
                        let networks = state.networks.values();
                        networks.map(|network| state.address_book.next_address(&network.id)).collect()
                    };
                    prop_assert_eq!(next(&restored), next(&state));
                    prop_assert_eq!(restored.snapshot(), state.snapshot());
                    for id in state.networks.keys() {
                        prop_assert!(restored.address_book.nodes(id).eq(state.address_book.nodes(id)));
                    }
                    state = restored;
                    Ok(Applied::default())
                }
            };
            settle(&mut state);
            check_book(&state);
        }
    }
}

#[test]
fn a_node_local_network_can_have_ipv6_from_level_19() {
    let bridge = |name: &str, subnet: &str| {
        let mut network = network(name, subnet);
        let spec = network.spec.as_mut().unwrap();
        spec.ipv6_enabled = true;
        spec.driver_config.get_or_insert_default().name = "bridge".into();
        network
    };
    let mut state = started();
    set_level(&mut state, crate::RELEASE_0_5_LEVEL);
    let refusal = create(&mut state, bridge("egress", "")).unwrap_err();
    assert!(refusal.to_string().contains("level 19"), "{refusal}");
    set_level(&mut state, crate::RELEASE_0_6_LEVEL);
    assert!(create(&mut state, bridge("egress", "fd00::/129")).is_err());
    assert!(create(&mut state, network("overlay", "fd00::/64")).is_err());
    create(&mut state, bridge("egress", "")).unwrap();
    create(&mut state, bridge("fixed", "fd00::/64")).unwrap();
    assert!(state.network_table()["id-egress"].spec().ipv6_enabled);
}
