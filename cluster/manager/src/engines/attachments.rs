//! Attaches standalone containers to the cluster's networks.
//!
//! When an engine doesn't recognize the network in `docker run --network NAME`, it calls a manager
//! and shows the response to the user.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_cluster::{
    Lookup, Refusal, network_name,
    objects::{Actor, AttachContainer, DetachContainer, actor, command::Op},
    random_id,
};
use waxseal_wire::{
    peer_text,
    swarmkit::{
        AttachNetworkRequest, AttachNetworkResponse, DetachNetworkRequest, DetachNetworkResponse,
        resource_allocator_server,
    },
};

use crate::{
    authorize,
    context::Core,
    error::{ProposeError, propose_status},
    late_requests::CANCELLATION_WAIT,
};

/// How long a request for a fixed address waits for another container on the node to release it. An
/// engine releases the address in the background, so `docker rm` can return before that.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of attempts while other requests keep replacing the same attachment.
const MAX_ATTEMPTS: usize = 3;

/// swarmkit's `ResourceAllocator` gRPC service, which runs on every manager.
pub(crate) struct ResourceAllocator(pub(crate) Arc<Core>);

#[async_impl]
impl resource_allocator_server::ResourceAllocator for ResourceAllocator {
    async fn attach_network(
        &self,
        request: Request<AttachNetworkRequest>,
    ) -> Result<Response<AttachNetworkResponse>, Status> {
        let identity = authorize::member(&self.0, &request)?;
        let request = request.into_inner();
        let mut asked = request.config.unwrap_or_default();
        let found = self.0.read(|state| state.find_network(&asked.target));
        let Lookup::Found(network) = found else {
            return Err(Status::not_found(format!(
                "network {} not found",
                peer_text(&asked.target)
            )));
        };
        if !network.spec().attachable {
            return Err(Status::permission_denied(format!(
                "network {} not manually attachable",
                network_name(&network)
            )));
        }
        let is_cleartext = self.0.read(|state| {
            let node = state.node(&identity.node_id);
            node.is_some_and(|node| state.would_send_cleartext(&network, node))
        });
        if is_cleartext {
            return Err(Status::failed_precondition(format!(
                "this node's Docker Engine is too old to encrypt network {} on the cluster's data \
                 path port",
                network_name(&network)
            )));
        }
        asked.target.clone_from(&network.id);
        let task_id = random_id(getrandom::fill)
            .map_err(|_| Status::internal("failed to get random bytes"))?;
        let op = AttachContainer {
            task_id: task_id.clone(),
            node_id: identity.node_id.clone(),
            container_id: request.container_id,
            network: Some(asked),
            replaces: None,
        };
        let released = async {
            while self.0.read(|state| state.is_address_held_on_node(&op)) {
                sleep(RELEASE_INTERVAL).await;
            }
        };
        // If the address is still in use, the command is rejected with that reason.
        let _ = timeout(RELEASE_TIMEOUT, released).await;
        self.attach(op).await.map_err(|error| rejection(&error))?;
        Ok(Response::new(AttachNetworkResponse {
            attachment_id: task_id,
        }))
    }

    async fn detach_network(
        &self,
        request: Request<DetachNetworkRequest>,
    ) -> Result<Response<DetachNetworkResponse>, Status> {
        let identity = authorize::member(&self.0, &request)?;
        let task_id = request.into_inner().attachment_id;
        if task_id.is_empty() {
            return Err(Status::invalid_argument("invalid argument"));
        }
        let op = Op::DetachContainer(DetachContainer {
            task_id: task_id.clone(),
            node_id: identity.node_id.clone(),
        });
        let detached = self.propose(identity.node_id, op).await;
        detached.map_err(|error| rejection(&error))?;
        Ok(Response::new(DetachNetworkResponse {}))
    }
}

impl ResourceAllocator {
    /// Attaches a container without letting a late request replace a newer attachment. A command
    /// that is overtaken on its way to the leader is repeated only if its caller is still waiting.
    async fn attach(&self, mut op: AttachContainer) -> Result<(), ProposeError> {
        for _ in 0..MAX_ATTEMPTS {
            let current = self.0.read(|state| {
                let replaced = state.replaced_attachments(&op);
                replaced.first().map(|task| task.id.clone())
            });
            if current.is_some() {
                sleep(CANCELLATION_WAIT).await;
            }
            op.replaces = Some(current.unwrap_or_default());
            match self
                .propose(op.node_id.clone(), Op::AttachContainer(op.clone()))
                .await
            {
                Err(ProposeError::Refused(Refusal::Stale)) => {}
                outcome => return outcome,
            }
            let caught_up = self.0.leader_client.linearize().await;
            caught_up.map_err(|_| ProposeError::NoLeader)?;
        }
        Err(Refusal::Stale.into())
    }

    async fn propose(&self, node_id: String, op: Op) -> Result<(), ProposeError> {
        let actor = Actor {
            who: Some(actor::Who::NodeId(node_id)),
            client: None,
        };
        self.0.propose(actor, op).await.map(drop)
    }
}

fn rejection(error: &ProposeError) -> Status {
    match error {
        ProposeError::Refused(Refusal::NotFound { kind, id }) => {
            Status::not_found(format!("{kind} {} not found", peer_text(id)))
        }
        ProposeError::Refused(refusal) => Status::permission_denied(refusal.to_string()),
        _ => propose_status(error),
    }
}
