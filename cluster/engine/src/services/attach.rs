//! Attaches standalone containers to cluster networks (`docker run --network NAME`). The gate
//! forwards the engine's requests to the cluster.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};
use waxseal_wire::{
    ManagerChannel,
    swarmkit::{
        AttachNetworkRequest, AttachNetworkResponse, DetachNetworkRequest, DetachNetworkResponse,
        resource_allocator_server,
    },
};

use crate::context::GateContext;

/// How long to wait for a manager. The engine gives up after 20 s, even for containers that it
/// restarts automatically.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(15);

/// Serves swarmkit's `ResourceAllocator` to the engine.
pub(crate) struct Attachments(pub(crate) Arc<GateContext>);

impl Attachments {
    /// Returns the manager connection. Once a request has timed out waiting for it, later requests
    /// fail fast, because a starting engine doesn't serve its API until it has tried every
    /// attachment.
    async fn manager(&self) -> Result<ManagerChannel, Status> {
        let mut manager = self.0.manager.subscribe();
        if !self.0.manager_overdue.load(Ordering::Relaxed) {
            let connected = timeout(MANAGER_TIMEOUT, manager.wait_for(Option::is_some));
            let is_overdue = connected.await.is_err();
            self.0.manager_overdue.store(is_overdue, Ordering::Relaxed);
        }
        let manager = manager.borrow().clone();
        manager.ok_or_else(|| {
            Status::unavailable(
                "this node has no connection to a manager; run `waxseal status` to see the cause",
            )
        })
    }
}

#[tonic::async_trait]
impl resource_allocator_server::ResourceAllocator for Attachments {
    async fn attach_network(
        &self,
        request: Request<AttachNetworkRequest>,
    ) -> Result<Response<AttachNetworkResponse>, Status> {
        self.0.check_engine(&request)?;
        let manager = self.manager().await?;
        let request = request.into_inner();
        let attached = manager.resource_allocator().attach_network(request).await;
        let is_rejection =
            |status: &Status| matches!(status.code(), Code::NotFound | Code::PermissionDenied);
        // Schedule a restart here, since a failure such as an election may not cause a reconnect.
        if attached.as_ref().is_err_and(|status| !is_rejection(status)) {
            self.0.restart_due.notify_one();
        }
        attached
    }

    async fn detach_network(
        &self,
        request: Request<DetachNetworkRequest>,
    ) -> Result<Response<DetachNetworkResponse>, Status> {
        self.0.check_engine(&request)?;
        let manager = self.manager().await?;
        let request = request.into_inner();
        manager.resource_allocator().detach_network(request).await
    }
}
