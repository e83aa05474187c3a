//! Unlocks managers after a restart. A locked manager receives the cluster's half of the secret
//! that decrypts its unlock key. The machine must prove its identity, no other process may be
//! running as that node, and the policy must allow the unlock.
//!
//! Until it is unlocked, the manager also asks here which of its tasks it must stop.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tonic::{Code, Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_ca::node::machine::{MachineProofError, MachineStatement};
use waxseal_cluster::{
    objects::{MachineRecord, NodeState, UnlockMachine, command::Op},
    plan::Fence,
    trust::peer_unlock,
};
use waxseal_wire::{
    Peer,
    waxseal::{
        FenceRequest, FenceResponse, UnlockMachineRequest, UnlockMachineResponse, machines_server,
    },
};

use crate::{
    context::Core, dispatcher::Sessions, error::propose_status, rate_limit::RejectionLimiter,
};

/// Time for a new leader to establish a session with every running node.
const SETTLING_TIME: Duration = Duration::from_secs(8);

/// The `Machines` gRPC service, which runs on the leader.
pub(crate) struct Machines {
    core: Arc<Core>,
    sessions: Arc<Sessions>,
    refusals: RejectionLimiter,
    /// When this manager became the leader.
    since: Instant,
}

impl Machines {
    pub(crate) fn new(core: Arc<Core>, sessions: Arc<Sessions>) -> Machines {
        Machines {
            core,
            sessions,
            refusals: RejectionLimiter::default(),
            since: Instant::now(),
        }
    }

    /// Checks that the caller proved possession of the machine key for this connection and
    /// hardware.
    fn check_proof(&self, peer: &Peer, request: &UnlockMachineRequest) -> Result<Vec<u8>, Status> {
        let binding = peer.binding.as_ref().ok_or_else(|| {
            Status::failed_precondition("a machine can only prove its identity over TLS 1.3")
        })?;
        // Copy only these fields, so that the machine's secret stays in the state.
        let known = self.core.read(|state| {
            let machine = state.node(&request.node_id)?.machine.as_ref()?;
            Some((machine.public_key.clone(), machine.hardware.clone()))
        });
        let unknown = || {
            Status::permission_denied(
                "this machine is not enrolled as a manager, or managers are not allowed to unlock \
                 each other; run `waxseal unlock-key peers` on an unlocked manager to see the \
                 policy",
            )
        };
        let (public_key, hardware) = known.ok_or_else(unknown)?;
        if hardware != request.hardware {
            return Err(Status::permission_denied(
                "this hardware differs from the hardware that the manager ran on",
            ));
        }
        let statement = MachineStatement {
            binding,
            cluster_id: &self.core.cluster_id,
            node_id: &request.node_id,
            hardware: &request.hardware,
            unix_seconds: request.unix_seconds,
        };
        let proof = statement.check(&request.signature, &public_key, self.core.clock.now());
        proof.map_err(|error| match error {
            MachineProofError::Signature => Status::permission_denied(format!(
                "{error}; this disk may be a copy from before the unlock key was rotated"
            )),
            _ => Status::permission_denied(error.to_string()),
        })?;
        Ok(public_key)
    }

    /// Fails while another process is running as this node, because the caller must then be a copy.
    fn check_absent(&self, node_id: &str) -> Result<(), Status> {
        let session = self.sessions.for_node(node_id);
        if session.is_some_and(|session| session.is_alive()) {
            return Err(Status::already_exists(
                "this node is running elsewhere, or its shutdown has not been detected yet; it \
                 will be unlocked once the other instance is gone",
            ));
        }
        let is_down = self.core.read(|state| {
            let node = state.node(node_id);
            node.is_some_and(|node| node.status().state() == NodeState::Down)
        });
        if is_down || self.since.elapsed() >= SETTLING_TIME {
            Ok(())
        } else {
            Err(Status::unavailable(
                "the new leader has not yet determined which nodes are running; try again",
            ))
        }
    }

    async fn unlock(&self, peer: &Peer, request: UnlockMachineRequest) -> Result<Vec<u8>, Status> {
        let public_key = self.check_proof(peer, &request)?;
        self.check_absent(&request.node_id)?;
        let node_id = request.node_id;
        let addr = peer.address.ip().to_canonical().to_string();
        // The policy is enforced when a majority of managers commit this command.
        let op = Op::UnlockMachine(UnlockMachine {
            node_id: node_id.clone(),
            public_key: public_key.clone(),
            addr: addr.clone(),
        });
        let allowed = self.core.propose_as("machines", op).await;
        allowed.map_err(|error| propose_status(&error))?;
        let secret = self.core.read(|state| {
            let machine = peer_unlock::enrollment(state.node(&node_id)?);
            let is_its = |machine: &&MachineRecord| machine.public_key == public_key;
            machine.filter(is_its).map(|machine| machine.secret.clone())
        });
        let secret = secret.ok_or_else(|| {
            Status::aborted("this machine's record changed during the request; try again")
        })?;
        tracing::warn!(node = %node_id, %addr, "a locked manager was unlocked by its peers");
        Ok(secret)
    }
}

#[async_impl]
impl machines_server::Machines for Machines {
    async fn fence(
        &self,
        request: Request<FenceRequest>,
    ) -> Result<Response<FenceResponse>, Status> {
        let caller = Peer::from_request(&request)?.address.ip();
        // A deposed leader's state may lack the node's newest tasks.
        if !self.core.leader_client.is_current_leader().await {
            return Err(Status::unavailable(
                "the manager can't find a leader; try again",
            ));
        }
        let FenceRequest {
            node_id,
            task_ids,
            incarnation,
        } = request.get_ref();
        // A node with a session stops its own tasks, so the caller must be something else.
        if self
            .sessions
            .for_node(node_id)
            .is_some_and(|session| session.is_alive())
        {
            return Ok(Response::new(FenceResponse::default()));
        }
        let orders = self.core.read(|state| {
            // A node that has created its own cluster ignores this cluster's instructions.
            state
                .cluster()
                .filter(|cluster| cluster.incarnation >= *incarnation)?;
            let list = |fence: &mut Fence, now| fence.list(state, (node_id, caller), task_ids, now);
            self.sessions.with_fence(list)
        });
        let orders = orders.ok_or_else(|| Status::unavailable("ask another manager"))?;
        let stop = orders.stop.into_iter();
        Ok(Response::new(FenceResponse {
            stop: stop.map(|(id, grace)| (id, grace.as_secs())).collect(),
            unknown: orders.unknown,
        }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockMachineRequest>,
    ) -> Result<Response<UnlockMachineResponse>, Status> {
        let peer = Peer::from_request(&request)?.clone();
        let address: IpAddr = peer.address.ip();
        if let Some(wait) = self.refusals.wait(address, Instant::now()) {
            return Err(Status::resource_exhausted(format!(
                "too many rejected unlock requests from {address}; try again in {} ms",
                wait.as_millis()
            )));
        }
        let request = request.into_inner();
        let node = waxseal_wire::peer_text(&request.node_id);
        match Machines::unlock(self, &peer, request).await {
            Ok(secret) => Ok(Response::new(UnlockMachineResponse { secret })),
            Err(status) => {
                // Don't rate-limit other errors. They are temporary, and the caller retries.
                if matches!(
                    status.code(),
                    Code::PermissionDenied | Code::FailedPrecondition
                ) {
                    self.refusals.record(address, Instant::now());
                }
                let reason = status.message();
                tracing::info!(%node, %address, %reason, "rejected an unlock request from a locked manager");
                Err(status)
            }
        }
    }
}
