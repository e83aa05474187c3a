//! Measures the cost of attaching 10,000 tasks to three networks: the memory per address, including
//! all related task data, and the CPU time to plan the tasks, apply them, and encode them for their
//! nodes.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use prost::Message;

use time::OffsetDateTime;
use waxseal_cluster::{
    NewCluster, PlainCipher, Restorer, State, default_cluster_spec, new_cluster,
    objects::{
        Actor, Annotations, Bootstrap, ChangeTasks, Command, ContainerSpec, CreateNetwork,
        CreateNode, CreateService, IpamConfig, IpamOptions, Membership, Network,
        NetworkAttachmentConfig, NetworkSpec, Node, NodeDescription, NodeObservation, NodeRole,
        NodeSpec, NodeState, NodeStatus, ObserveNodes, ReplicatedService, RootCa, Service,
        ServiceSpec, StateSnapshot, TaskChange, TaskSpec, command::Op, service_spec::Mode,
        task_change,
    },
    plan::{check_outgoing_task, orchestrate, schedule},
    timestamp,
};

const SERVICES: usize = 200;
const TASKS_EACH: u64 = 50;
const NETWORKS: usize = 3;
const ENGINES: usize = 50;
/// Memory limit per address, in bytes.
const LIMIT_BYTES: usize = 100;

fn now() -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap()
}

fn run(state: &mut State, op: Op) {
    let command = Command::new(Actor::default(), timestamp(now()), op);
    assert_eq!(state.apply(command).unwrap().skipped, 0);
}

fn named(name: String) -> Option<Annotations> {
    Some(Annotations {
        name,
        ..Annotations::default()
    })
}

fn node(id: String, role: NodeRole) -> Option<Node> {
    Some(Node {
        id,
        role: role.into(),
        spec: Some(NodeSpec {
            desired_role: role.into(),
            membership: Membership::Accepted.into(),
            ..NodeSpec::default()
        }),
        ..Node::default()
    })
}

/// Creates a cluster of engines with networks that have 65,533 addresses each.
fn cluster(networks: usize) -> State {
    let mut state = State::new(Arc::new(PlainCipher));
    let cluster = new_cluster(NewCluster {
        id: "cluster1".into(),
        root_ca: RootCa::default(),
        spec: default_cluster_spec(),
        unlock_key: None,
    });
    let bootstrap = Bootstrap {
        cluster: Some(cluster),
        node: node("m1".into(), NodeRole::Manager),
    };
    run(&mut state, Op::Bootstrap(Box::new(bootstrap)));
    for number in 0..ENGINES {
        let id = format!("{number:025}");
        let node = node(id.clone(), NodeRole::Worker);
        run(&mut state, Op::CreateNode(Box::new(CreateNode { node })));
        let observed = NodeObservation {
            node_id: id,
            description: Some(NodeDescription::default().into()),
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                ..NodeStatus::default()
            }),
            ..NodeObservation::default()
        };
        let nodes = vec![observed];
        run(&mut state, Op::ObserveNodes(ObserveNodes { nodes }));
    }
    for number in 0..networks {
        let subnet = IpamConfig {
            subnet: format!("10.{number}.0.0/16"),
            ..IpamConfig::default()
        };
        let network = Network {
            id: format!("net{number:022}"),
            spec: Some(NetworkSpec {
                annotations: named(format!("net{number}")),
                ipam: Some(IpamOptions {
                    driver: None,
                    configs: vec![subnet],
                }),
                ..NetworkSpec::default()
            }),
            ..Network::default()
        };
        let network = Some(network);
        run(&mut state, Op::CreateNetwork(CreateNetwork { network }));
    }
    for number in 0..SERVICES {
        let networks = state.networks().map(|network| NetworkAttachmentConfig {
            target: network.id.clone(),
            aliases: vec![format!("alias{number}")],
            ..NetworkAttachmentConfig::default()
        });
        let task = TaskSpec {
            container: Some(ContainerSpec {
                image: "bb:1".into(),
                ..ContainerSpec::default()
            }),
            networks: networks.collect(),
            ..TaskSpec::default()
        };
        let spec = ServiceSpec {
            annotations: named(format!("service{number}")),
            task: Some(task.into()),
            mode: Some(Mode::Replicated(ReplicatedService {
                replicas: TASKS_EACH,
            })),
            ..ServiceSpec::default()
        };
        let service = Some(Service {
            id: format!("svc{number:022}"),
            spec: Some(spec),
            ..Service::default()
        });
        run(
            &mut state,
            Op::CreateService(Box::new(CreateService { service })),
        );
    }
    state
}

/// Returns the CPU time that this thread has used.
fn processor_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(stat.split(' ').next().unwrap().parse().unwrap())
}

/// Creates and schedules all tasks, which assigns their addresses, and then encodes them for their
/// nodes as the leader does. Returns the CPU time of each phase.
fn fan_out(state: &mut State) -> [Duration; 2] {
    let begun = processor_time();
    let mut next = 0_u64;
    loop {
        let plan = orchestrate(state, now(), &mut || {
            next += 1;
            format!("{next:025}")
        });
        let placed = schedule(state, now());
        if plan.changes.is_empty() && placed.is_empty() {
            break;
        }
        for changes in [plan.changes, placed] {
            run(state, Op::ChangeTasks(ChangeTasks { changes }));
        }
    }
    let placed = processor_time();
    for task in state.tasks() {
        let outgoing = state.task_for_node(task);
        check_outgoing_task(&outgoing).unwrap();
        let change = TaskChange {
            change: Some(task_change::Change::Create(outgoing)),
        };
        assert!(!change.encode_to_vec().is_empty());
    }
    [placed - begun, processor_time() - placed]
}

/// Heap bytes currently in use.
static IN_USE: AtomicUsize = AtomicUsize::new(0);

struct Meter;

#[global_allocator]
static METER: Meter = Meter;

#[expect(unsafe_code, reason = "implementing an allocator requires it")]
// SAFETY: every call is forwarded to the system allocator with its arguments unchanged.
unsafe impl GlobalAlloc for Meter {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        IN_USE.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        IN_USE.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Returns the heap size of a state that is restored from `snapshot`.
fn size_of(snapshot: &StateSnapshot) -> usize {
    let bytes = snapshot.encode_to_vec();
    let before = IN_USE.load(Ordering::Relaxed);
    let mut restorer = Restorer::new(Arc::new(PlainCipher));
    restorer.add(&bytes).unwrap();
    let state = restorer.finish().unwrap();
    let taken = IN_USE.load(Ordering::Relaxed) - before;
    assert_eq!(state.tasks().count(), snapshot.tasks.len());
    taken
}

#[test]
fn ten_thousand_tasks_with_addresses_are_small() {
    let mut plain = cluster(0);
    let plain_time = fan_out(&mut plain);
    let mut connected = cluster(NETWORKS);
    let connected_time = fan_out(&mut connected);
    for (what, part) in [("placed", 0), ("encoded", 1)] {
        let (connected, plain) = (connected_time[part], plain_time[part]);
        println!("{what} in {connected:?} of processor time, {plain:?} without networks");
    }
    let addresses: usize = connected.tasks().map(|task| task.addresses.len()).sum();
    assert_eq!(addresses, SERVICES * TASKS_EACH as usize * NETWORKS);
    let each = (size_of(&connected.snapshot()) - size_of(&plain.snapshot())) / addresses;
    println!("{addresses} addresses take {each} bytes each");
    assert!(each < LIMIT_BYTES, "{each}");
}
