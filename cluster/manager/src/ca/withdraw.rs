//! Removes a node's record immediately after a failed join.

use std::{sync::Arc, time::Duration};

use prost_types::Timestamp;
use tonic::Status;
use waxseal_ca::NodeIdentity;
use waxseal_cluster::{
    objects::{Node, NodeRole, NodeSpec, RemoveNode, UpdateNode, command::Op},
    plan::is_rejected_join,
    timestamp,
};

use crate::{
    authorize,
    context::Core,
    error::{ProposeError, propose_status},
};

/// How long to spend removing the record of a rejected join before responding. If this times out,
/// the leader removes the record later.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Removes a node at its own request, provided that it has never had a session.
///
/// # Errors
/// Returns `FailedPrecondition` if the node has had a session, or the usual authorization errors.
pub(super) async fn withdraw(core: Arc<Core>, identity: NodeIdentity) -> Result<(), Status> {
    let now = core.clock.now();
    let node = core.read(|state| {
        authorize::check_identity(state, &core.cluster_id, now, &identity).cloned()
    })?;
    if node.first_session_at.is_some() || node.manager_status.is_some() {
        return Err(Status::failed_precondition(
            "this node has already joined; run `docker swarm leave` on it",
        ));
    }
    let removed = remove(&core, &node).await;
    removed.map_err(|error| propose_status(&error))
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
    let update = |update: UpdateNode| {
        Op::UpdateNode(UpdateNode {
            node_id: node.id.clone(),
            ..update
        })
    };
    let mut steps = Vec::new();
    let spec = node.spec.clone().unwrap_or_default();
    if spec.desired_role() == NodeRole::Manager {
        steps.push(update(UpdateNode {
            spec: Some(NodeSpec {
                desired_role: NodeRole::Worker.into(),
                ..spec
            }),
            ..UpdateNode::default()
        }));
    }
    if node.role() == NodeRole::Manager {
        steps.push(update(UpdateNode {
            role: Some(NodeRole::Worker.into()),
            ..UpdateNode::default()
        }));
    }
    let certificate = node.certificate.as_ref();
    steps.push(Op::RemoveNode(RemoveNode {
        node_id: node.id.clone(),
        force: true,
        // The node may have no certificate, and a ban without a date would never expire.
        ban_expires_at: certificate
            .and_then(|certificate| certificate.not_after)
            .or(Some(now)),
    }));
    steps
}
