//! Checks that the managers reach the gossip of every Docker Engine.
//!
//! Where a firewall drops it, tasks start and look healthy, and nothing passes between nodes.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    State, node_name,
    objects::{Node, NodeState},
    plan::nodes_without_ingress,
    runs_containers,
};
use waxseal_wire::GOSSIP_PORT;

use crate::{context::Core, engines::gossip, warning::WarningKind};

/// Interval between checks. An engine that has just joined is named at the second one.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Warnings for the operator about nodes that overlay networks do not reach.
pub(crate) fn warnings(core: &Core) -> Vec<(String, WarningKind)> {
    let closed: Vec<String> = core.closed_ports.lock().iter().cloned().collect();
    let without_mesh = core.read(|state| {
        let nodes = nodes_without_ingress(state).into_iter();
        nodes.map(str::to_owned).collect::<Vec<_>>()
    });
    let closed = (!closed.is_empty()).then(|| {
        format!(
            "this manager does not reach the Docker Engine of {} on TCP port 7946, so that \
             containers there may have no connection to other nodes: open TCP and UDP 7946, and \
             UDP 4789, between all nodes",
            closed.join(", ")
        )
    });
    let without_mesh = (!without_mesh.is_empty()).then(|| {
        format!(
            "the ingress network is full, so that published ports do not answer on {}: remove it \
             and create it again with a larger subnet (docker network create --ingress)",
            without_mesh.join(", ")
        )
    });
    let closed = closed.map(|text| (text, WarningKind::PortsClosed));
    let without_mesh = without_mesh.map(|text| (text, WarningKind::IngressFull));
    closed.into_iter().chain(without_mesh).collect()
}

/// Checks all engines again and again.
pub(crate) async fn check_engine_ports(core: Arc<Core>, stopped: CancellationToken) {
    let checking = async {
        let mut suspects = BTreeSet::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let mut failed = BTreeSet::new();
            for (name, address) in core.read(engines) {
                let connecting = TcpStream::connect((address, GOSSIP_PORT));
                if !matches!(timeout(CONNECT_TIMEOUT, connecting).await, Ok(Ok(_))) {
                    failed.insert(name);
                }
            }
            *core.closed_ports.lock() = failed.intersection(&suspects).cloned().collect();
            suspects = failed;
        }
    };
    stopped.run_until_cancelled(checking).await;
}

/// Names and addresses of connected engines that have keys, and so take part in the gossip.
fn engines(state: &State) -> Vec<(String, IpAddr)> {
    let is_connected = |node: &Node| {
        let status = node.status.as_ref();
        status.is_some_and(|status| status.state() == NodeState::Ready)
            && node.network_keys_seen != 0
            && runs_containers(node)
    };
    let nodes = state.nodes().filter(|node| is_connected(node));
    nodes
        .filter_map(|node| Some((node_name(node).to_owned(), gossip::address_of(node)?)))
        .collect()
}
