//! Tests when a manager listens on the port that Docker Engines use for gossip.

use std::net::{TcpListener, TcpStream};

use waxseal_cluster::objects::{
    NodeDescription, NodeObservation, NodeRole, NodeState, NodeStatus, ObserveNodes, command::Op,
};
use waxseal_manager::{Manager, NewCluster, Start, component};
use waxseal_wire::GOSSIP_PORT;

use crate::support::{DEADLINE, World, add_worker, node, wait_until};

/// The gossip port is fixed, so the manager needs an address that no other test uses.
const HOST: &str = "127.0.79.46";

async fn add_engine(manager: &Manager, id: &str, addr: &str) {
    add_worker(manager, id).await;
    let nodes = vec![NodeObservation {
        node_id: id.into(),
        description: Some(NodeDescription::default().into()),
        status: Some(NodeStatus {
            state: NodeState::Ready.into(),
            addr: addr.into(),
            ..NodeStatus::default()
        }),
        ..NodeObservation::default()
    }];
    let op = Op::ObserveNodes(ObserveNodes { nodes });
    manager.propose(component("test"), op).await.unwrap();
}

#[tokio::test]
#[ignore = "needs port 7946, which is in use on a swarm node; run tests/run"]
async fn a_busy_gossip_port_is_released_to_a_local_engine() {
    drop(TcpListener::bind((HOST, GOSSIP_PORT)).expect("the port is free"));
    let world = World::new();
    let mut config = world.config("manager", 7, 0);
    config.advertise_addr = format!("{HOST}:2377");
    let start = Start::Bootstrap(Box::new(NewCluster {
        cluster: world.cluster(),
        node: node("manager", NodeRole::Manager),
    }));
    let manager = Manager::start_on(world.disk.clone(), config, start)
        .await
        .unwrap();
    let is_open = || TcpStream::connect((HOST, GOSSIP_PORT)).is_ok();
    add_engine(&manager, "remote", "127.0.79.47").await;
    wait_until(is_open).await;
    add_engine(&manager, "local", HOST).await;
    // Each check connects to the port. These connections must not keep the manager listening.
    wait_until(|| !is_open()).await;
    manager.shutdown(DEADLINE).await;
}
