//! Stops a stock manager that was offline while a takeover removed it from its Raft group.
//!
//! Such a manager keeps calling the other managers' addresses for votes. While it runs, it occupies
//! the port that the daemon on its host needs.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_cluster::trust::admission::is_moving_engine;
use waxseal_wire::{
    Peer,
    swarmkit::{ProcessRaftMessageRequest, ProcessRaftMessageResponse, raft_server},
};

use crate::context::Core;

/// Docker's manager stops, and erases its log, only after exactly this error.
const REMOVED: &str = "raft: member was removed from the cluster";

/// Serves swarmkit's `Raft` to stock managers whose node was taken over.
pub(crate) struct StockRaft(pub(crate) Arc<Core>);

#[async_impl]
impl raft_server::Raft for StockRaft {
    async fn process_raft_message(
        &self,
        request: Request<ProcessRaftMessageRequest>,
    ) -> Result<Response<ProcessRaftMessageResponse>, Status> {
        let (core, identity) = (&self.0, Peer::from_request(&request)?.member()?);
        let was_taken_over = identity.cluster_id == core.cluster_id
            && core.read(|state| is_moving_engine(state, identity));
        Err(if was_taken_over {
            Status::not_found(REMOVED)
        } else {
            Status::permission_denied("Waxseal manages this swarm, so Docker's managers can't")
        })
    }
}
