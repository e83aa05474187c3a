//! Moves a Docker Engine to the gate on its host while its containers keep running.
//!
//! An engine follows the list of managers that it is sent, but only if it trusts their root. So it
//! first receives the gate's root in addition to the cluster's, which makes it reconnect. It then
//! receives the gate as its only manager, and finally its session is closed.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use futures::{Stream, stream};
use tokio::time::sleep;
use tonic::{Request, Status};
use waxseal_ca::Role;
use waxseal_cluster::{
    awaits_own_engine,
    objects::{Cluster, EngineMove, Node},
    trust::admission::is_moving_engine,
};
use waxseal_wire::{
    Peer as Caller,
    swarmkit::{Peer, SessionMessage, SessionRequest, WeightedPeer},
};

use super::session::{Session, ToNode};
use crate::context::Core;

/// How long a stock manager's engine keeps the session that redirects it. If the session ends at
/// once, the engine may count it as a failure, and wait up to 8 s before it connects to the gate.
const REDIRECT_PAUSE: Duration = Duration::from_millis(500);

/// Time for an engine to reconnect after a root change. A session that lasts longer than this must
/// have started with the new root.
const ROOT_PAUSE: Duration = Duration::from_secs(2);
/// Time for an engine to apply its new list of managers.
const MANAGERS_PAUSE: Duration = Duration::from_millis(500);

/// Returns a node's root CAs: the cluster's, plus the gate's if it is moving to a gate.
pub(super) fn roots(node: &Node, cluster: &Cluster) -> Vec<u8> {
    let mut roots = cluster.trusted_roots();
    if let Some(gate) = ready(node) {
        roots.extend_from_slice(&gate.gate_root);
    }
    roots
}

/// Returns the pending move of the engine that owns the node's session, once the gate's root CA is
/// known. After a takeover, the session belongs to the daemon, which must not be redirected.
fn ready(node: &Node) -> Option<&EngineMove> {
    let gate = node
        .engine_move
        .as_ref()
        .filter(|_| !awaits_own_engine(node));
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
        managers: only_manager(gate.gate_id, gate.gate_addr),
        root_ca: root_ca.unwrap_or_default(),
        ..SessionMessage::default()
    };
    if sender.send(Ok(Box::new(message))).await.is_ok() {
        sleep(MANAGERS_PAUSE).await;
    }
    tracing::info!(node = %session.node_id, "moving a Docker Engine behind the Waxseal daemon on its host");
    ControlFlow::Continue(())
}

/// If the caller is the engine of a stock manager that was taken over, returns the only message that
/// its session gets. The node's real session belongs to the daemon on that host.
pub(super) fn redirect_stock_manager(
    core: &Core,
    request: &Request<SessionRequest>,
) -> Option<SessionMessage> {
    let identity = Caller::from_request(request).ok()?.member().ok()?;
    core.read(|state| {
        if identity.cluster_id != core.cluster_id || !is_moving_engine(state, identity) {
            return None;
        }
        let node = state.node(&identity.node_id)?;
        let gate = node.engine_move.clone()?;
        let root_ca = [roots(node, state.cluster()?), gate.gate_root].concat();
        Some(SessionMessage {
            session_id: "takeover".to_owned(),
            managers: only_manager(gate.gate_id, gate.gate_addr),
            root_ca,
            ..SessionMessage::default()
        })
    })
}

/// Returns a session that sends one message, and ends after a pause.
pub(super) fn linger(
    message: SessionMessage,
) -> impl Stream<Item = Result<SessionMessage, Status>> {
    stream::unfold(Some(message), async |message| {
        if message.is_none() {
            sleep(REDIRECT_PAUSE).await;
        }
        Some((Ok(message?), None))
    })
}

/// Returns how long to delay the rejection of such an engine's other calls. They end its session.
pub(crate) fn delay_for_stock_manager<B>(
    core: &Core,
    request: &http::Request<B>,
) -> Option<Duration> {
    let identity = request.extensions().get::<Arc<Caller>>()?.member().ok()?;
    let is_delayed = identity.role == Role::Manager
        && !request.uri().path().ends_with("/Session")
        && core.read(|state| is_moving_engine(state, identity));
    is_delayed.then_some(REDIRECT_PAUSE)
}

fn only_manager(node_id: String, addr: String) -> Vec<WeightedPeer> {
    let peer = Some(Peer { node_id, addr });
    vec![WeightedPeer { peer, weight: 10 }]
}
