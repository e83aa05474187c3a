//! Moves a Docker Engine to the gate on its host while its containers keep running.
//!
//! An engine follows the list of managers that it is sent, but only if it trusts their root. So it
//! first receives the gate's root in addition to the cluster's, which makes it reconnect. It then
//! receives the gate as its only manager, and finally its session is closed.

use std::{ops::ControlFlow, time::Duration};

use tokio::time::sleep;
use waxseal_cluster::objects::{Cluster, EngineMove, Node};
use waxseal_wire::swarmkit::{Peer, SessionMessage, WeightedPeer};

use super::session::{Session, ToNode};
use crate::context::Core;

/// Time for an engine to reconnect after a root change. A session that lasts longer than this must
/// have started with the new root.
const ROOT_PAUSE: Duration = Duration::from_secs(2);
/// Time for an engine to apply its new list of managers.
const MANAGERS_PAUSE: Duration = Duration::from_millis(500);

/// Returns a node's root CAs: the cluster's, plus the gate's if it is moving to a gate.
pub(super) fn roots(node: &Node, cluster: &Cluster) -> Vec<u8> {
    let root = cluster.root_ca.as_ref();
    let mut roots = root.map(|root| root.ca_cert.clone()).unwrap_or_default();
    if let Some(gate) = ready(node) {
        roots.extend_from_slice(&gate.gate_root);
    }
    roots
}

/// Returns the node's pending move to a gate, once the gate's root CA is known.
fn ready(node: &Node) -> Option<&EngineMove> {
    let gate = node.engine_move.as_ref();
    gate.filter(|gate| !gate.gate_root.is_empty())
}

/// Returns the pending move of a session's node, if it is ready.
pub(super) fn for_session(core: &Core, session: &Session) -> Option<EngineMove> {
    core.read(|state| ready(state.node(&session.node_id)?).cloned())
}

/// Redirects the node to the gate, which ends its session with this manager.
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
    tracing::info!(node = %session.node_id, "moving a Docker Engine behind the Waxseal daemon on its host");
    ControlFlow::Continue(())
}
