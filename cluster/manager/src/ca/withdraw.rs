//! Removes a node's record immediately after a failed join.

use std::{sync::Arc, time::Duration};

use prost_types::Timestamp;
use tonic::Status;
use waxseal_ca::NodeIdentity;
use waxseal_cluster::{
    objects::{Node, NodeRole, RemoveNode, UpdateNode, command::Op},
    plan::{is_rejected_join, request_role},
    timestamp,
};

use crate::{
    context::Core,
    error::{ProposeError, propose_status},
};

/// How long to spend removing the record of a rejected join before responding. If this times out,
/// the leader removes the record later.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the role loop to take a manager out of the Raft group.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Removes a node at its own request. A manager can have a session before its join is complete, but
/// a worker can't.
///
/// # Errors
/// Returns `FailedPrecondition` if a worker has had a session.
pub(super) async fn withdraw(core: Arc<Core>, identity: NodeIdentity) -> Result<(), Status> {
    let node = core.read(|state| state.node(&identity.node_id).map(|node| Node::clone(node)));
    let mut node = node.ok_or_else(|| waxseal_wire::unknown_node_status(&identity.node_id))?;
    if node.role() == NodeRole::Manager {
        node = demote(&core, &node).await?;
    } else if node.first_session_at.is_some() {
        return Err(Status::failed_precondition(
            "this node has already joined; run `docker swarm leave` on it",
        ));
    }
    let removed = remove(&core, &node).await;
    removed.map_err(|error| propose_status(&error))
}

/// Demotes a manager, and returns its record once it is out of the Raft group.
async fn demote(core: &Core, node: &Node) -> Result<Node, Status> {
    if let Some(op) = request_role(node, NodeRole::Worker) {
        let requested = core.propose_as("ca", op).await;
        requested.map_err(|error| propose_status(&error))?;
    }
    let waiting = async {
        loop {
            match core.read(|state| state.node(&node.id).cloned()) {
                None => return Err(Status::not_found("the node was already removed")),
                Some(node) if node.role() == NodeRole::Worker => return Ok(Node::clone(&node)),
                Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let demoted = tokio::time::timeout(DEMOTION_TIMEOUT, waiting).await;
    demoted.map_err(|_| Status::unavailable("the node is still in the Raft group"))?
}

/// Removes the record, if any, of a joining node whose certificate request was rejected.
pub(super) async fn remove_rejected_join(core: &Core, node_id: &str) {
    let node = core.read(|state| state.node(node_id).cloned());
    let Some(node) = node.filter(|node| is_rejected_join(node)) else {
        return;
    };
    let removed = tokio::time::timeout(REMOVAL_TIMEOUT, remove(core, &node)).await;
    if !matches!(removed, Ok(Ok(()))) {
        tracing::debug!(node = %node_id, ?removed, "could not remove the record of a rejected join yet");
    }
}

async fn remove(core: &Core, node: &Node) -> Result<(), ProposeError> {
    for op in removal_commands(node, timestamp(core.clock.now())) {
        core.propose_as("ca", op).await?;
    }
    tracing::info!(node = %node.id, "removed a node whose join failed");
    Ok(())
}

/// Returns the commands that remove a node. A manager is demoted first, in its spec and then in its
/// record.
fn removal_commands(node: &Node, now: Timestamp) -> Vec<Op> {
    let mut steps = Vec::from_iter(request_role(node, NodeRole::Worker));
    if node.role() == NodeRole::Manager {
        steps.push(Op::UpdateNode(UpdateNode {
            node_id: node.id.clone(),
            role: Some(NodeRole::Worker.into()),
            ..UpdateNode::default()
        }));
    }
    steps.push(Op::RemoveNode(RemoveNode {
        node_id: node.id.clone(),
        force: true,
        // The node may have no certificate, and a ban without a date would never expire.
        ban_expires_at: node.certificate().not_after.or(Some(now)),
        is_failed_join: true,
    }));
    steps
}
