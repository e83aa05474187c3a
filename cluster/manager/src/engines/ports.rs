//! Checks that the managers can reach the gossip port of every Docker Engine.
//!
//! If a firewall blocks the port, tasks start and look healthy, but no traffic flows between nodes.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    State, node_name,
    objects::{Node, NodeState},
    plan::nodes_without_ingress,
    problem::{Cause, Problem},
    runs_containers,
};
use waxseal_wire::GOSSIP_PORT;

use crate::{context::Core, engines::gossip};

/// Interval between checks. An engine is reported only after it fails two checks in a row.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval while an engine is reported, so that the finding clears soon after a fix.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The Docker Engines whose gossip port is unreachable.
pub(crate) type ClosedPorts = Arc<Mutex<BTreeSet<Engine>>>;

/// A connected engine. A failed check doesn't apply to a node that has since left, moved, or joined
/// again.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Engine {
    node_id: String,
    name: String,
    address: IpAddr,
}

/// Reports the nodes that overlay networks can't reach.
pub(crate) fn problems(core: &Core, closed: &ClosedPorts) -> Vec<Problem> {
    let mut closed = closed.lock().clone();
    if !closed.is_empty() {
        closed = &closed & &core.read(|state| engines(core, state));
    }
    let closed = closed
        .iter()
        .map(|it| format!("{} ({})", it.name, it.address));
    let closed: Vec<String> = closed.collect();
    let without_mesh = core.read(nodes_without_ingress);
    let closed = (!closed.is_empty()).then(|| {
        Cause::OverlayPortsClosed.problem(format!(
            "this manager cannot reach the Docker Engine on {} at TCP port 7946, so containers \
             there may be cut off from other nodes",
            closed.join(", ")
        ))
    });
    let without_mesh = (!without_mesh.is_empty()).then(|| {
        Cause::IngressFull.problem(format!(
            "the ingress network is full, so published ports do not work on {}",
            without_mesh.join(", ")
        ))
    });
    closed.into_iter().chain(without_mesh).collect()
}

/// Checks all engines periodically.
pub(crate) async fn check_engine_ports(
    core: Arc<Core>,
    closed: ClosedPorts,
    stopped: CancellationToken,
) {
    let checking = async {
        let mut suspects = BTreeSet::new();
        loop {
            let is_reported = !closed.lock().is_empty();
            sleep(if is_reported {
                RECHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            })
            .await;
            let mut failed = BTreeSet::new();
            for engine in core.read(|state| engines(&core, state)) {
                let connecting = TcpStream::connect((engine.address, GOSSIP_PORT));
                if !matches!(timeout(CONNECT_TIMEOUT, connecting).await, Ok(Ok(_))) {
                    failed.insert(engine);
                }
            }
            *closed.lock() = failed.intersection(&suspects).cloned().collect();
            suspects = failed;
        }
    };
    stopped.run_until_cancelled(checking).await;
}

/// Returns the connected engines that have received gossip keys.
fn engines(core: &Core, state: &State) -> BTreeSet<Engine> {
    let is_connected = |node: &Node| {
        node.status().state() == NodeState::Ready
            && node.network_keys_seen != 0
            && runs_containers(node)
    };
    let nodes = state.nodes().filter(|node| is_connected(node));
    // Behind NAT, a host may be unable to reach its own public address.
    let own = |node: &Node| core.private_addr.filter(|_| node.id == core.node_id);
    let address = |node: &Node| own(node).or_else(|| gossip::engine_address(node));
    nodes
        .filter_map(|node| {
            Some(Engine {
                node_id: node.id.clone(),
                name: node_name(node).to_owned(),
                address: address(node)?,
            })
        })
        .collect()
}
