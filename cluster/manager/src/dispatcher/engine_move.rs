//! Sends a Docker Engine to the gate of its host, with its containers running.
//!
//! An engine follows a list of managers, but only to those whose root it trusts. So it first gets the
//! gate's root beside the cluster's, for which it connects again, then the gate as its only manager, and
//! then the end of its session.

use std::{ops::ControlFlow, time::Duration};

use tokio::time::sleep;
use waxseal_cluster::objects::{Cluster, EngineMove, Node};
use waxseal_wire::swarmkit::{Peer, SessionMessage, WeightedPeer};

use super::session::{Session, ToNode};
use crate::context::Core;

/// Time in which an engine connects again because of another root. The session that lives longer has
/// begun with it.
const ROOT_PAUSE: Duration = Duration::from_secs(2);
/// Time for an engine to take its new list of managers.
const MANAGERS_PAUSE: Duration = Duration::from_millis(500);

/// The root certificates for a node: the cluster's, and that of a gate which it moves to.
pub(super) fn roots(node: &Node, cluster: &Cluster) -> Vec<u8> {
    let root = cluster.root_ca.as_ref();
    let mut roots = root.map(|root| root.ca_cert.clone()).unwrap_or_default();
    if let Some(gate) = ready(node) {
        roots.extend_from_slice(&gate.gate_root);
    }
    roots
}

/// The gate that a node moves to, once it is known.
fn ready(node: &Node) -> Option<&EngineMove> {
    let gate = node.engine_move.as_ref();
    gate.filter(|gate| !gate.gate_root.is_empty())
}

/// The gate that the node of a session moves to now.
pub(super) fn of(core: &Core, session: &Session) -> Option<EngineMove> {
    core.read(|state| ready(state.node(&session.node_id)?).cloned())
}

/// Sends the node away, which ends its session here.
pub(super) async fn send(
    gate: EngineMove,
    core: &Core,
    session: &Session,
    sender: &ToNode<SessionMessage>,
) -> ControlFlow<()> {
    tokio::select! {
        () = sleep(ROOT_PAUSE) => {}
        () = sender.closed() => return ControlFlow::Break(()),
    }
    let node = core.read(|state| state.node(&session.node_id).cloned());
    let Some(node) = node else {
        return ControlFlow::Continue(());
    };
    let root_ca = core.read(|state| state.cluster().map(|cluster| roots(&node, cluster)));
    let message = SessionMessage {
        session_id: session.id.clone(),
        managers: vec![WeightedPeer {
            peer: Some(Peer {
                node_id: gate.gate_id,
                addr: gate.gate_addr,
            }),
            weight: 10,
        }],
        root_ca: root_ca.unwrap_or_default(),
        ..SessionMessage::default()
    };
    if sender.send(Ok(Box::new(message))).await.is_ok() {
        sleep(MANAGERS_PAUSE).await;
    }
    tracing::info!(node = %session.node_id, "a Docker Engine moves behind the daemon of its host");
    ControlFlow::Continue(())
}
