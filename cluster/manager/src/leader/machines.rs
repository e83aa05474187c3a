//! Unlocks managers that restarted: each gets the managers' half of what opens its unlock key, if its
//! machine proves itself, no other process runs as the node, and the policy allows it.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tonic::{Code, Request, Response, Status};
use waxseal_ca::machine::{MachineProofError, MachineStatement};
use waxseal_cluster::{
    objects::{MachineRecord, NodeState, UnlockMachine, command::Op},
    trust::peer_unlock,
};
use waxseal_wire::{
    Peer,
    waxseal::{UnlockMachineRequest, UnlockMachineResponse, machines_server},
};

use crate::{ca::Refusals, context::Core, dispatcher::Sessions, error::propose_status};

/// Within this time a new leader has a session with each node that runs.
const SETTLING_TIME: Duration = Duration::from_secs(8);

/// Serves `Machines`, on the leader.
pub(crate) struct Machines {
    core: Arc<Core>,
    sessions: Arc<Sessions>,
    refusals: Refusals,
    /// Since when this manager leads.
    since: Instant,
}

impl Machines {
    pub(crate) fn new(core: Arc<Core>, sessions: Arc<Sessions>) -> Machines {
        Machines {
            core,
            sessions,
            refusals: Refusals::default(),
            since: Instant::now(),
        }
    }

    /// Checks that the caller has the machine's key, on this connection and hardware.
    fn check_proof(&self, peer: &Peer, request: &UnlockMachineRequest) -> Result<Vec<u8>, Status> {
        let binding = peer.binding.as_ref().ok_or_else(|| {
            Status::failed_precondition("a machine proves itself over TLS 1.3 only")
        })?;
        // The secret stays in the state.
        let known = self.core.read(|state| {
            let machine = state.node(&request.node_id)?.machine.as_ref()?;
            Some((machine.public_key.clone(), machine.hardware.clone()))
        });
        let unknown = || {
            Status::permission_denied(
                "this machine is not on record as that of a manager, or managers do not unlock \
                 each other; `waxseal unlock-key peers` on an unlocked one shows the policy",
            )
        };
        let (public_key, hardware) = known.ok_or_else(unknown)?;
        if hardware != request.hardware {
            return Err(Status::permission_denied(
                "this is other hardware than that on which the manager ran",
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

    /// Refuses while a process runs as this node, as the caller is a copy then.
    fn check_absent(&self, node_id: &str) -> Result<(), Status> {
        let session = self.sessions.of_node(node_id);
        if session.is_some_and(|session| session.is_alive()) {
            return Err(Status::already_exists(
                "this node runs elsewhere, or its end was not noticed yet; it is unlocked once that \
                 one is gone",
            ));
        }
        let is_down = self.core.read(|state| {
            let node = state.node(node_id);
            let status = node.and_then(|node| node.status.as_ref());
            status.is_some_and(|status| status.state() == NodeState::Down)
        });
        match is_down || self.since.elapsed() >= SETTLING_TIME {
            true => Ok(()),
            false => Err(Status::unavailable(
                "a new leader does not know yet which nodes run; try again",
            )),
        }
    }

    async fn unlock(&self, peer: &Peer, request: UnlockMachineRequest) -> Result<Vec<u8>, Status> {
        let public_key = self.check_proof(peer, &request)?;
        self.check_absent(&request.node_id)?;
        let node_id = request.node_id;
        let addr = peer.address.ip().to_canonical().to_string();
        // The policy counts when a majority of the managers has this on record.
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
            Status::aborted("the record of this machine changed meanwhile; try again")
        })?;
        tracing::warn!(node = %node_id, %addr, "a locked manager was unlocked by the others");
        Ok(secret)
    }
}

#[tonic::async_trait]
impl machines_server::Machines for Machines {
    async fn unlock(
        &self,
        request: Request<UnlockMachineRequest>,
    ) -> Result<Response<UnlockMachineResponse>, Status> {
        let peer = Peer::of(&request)?.clone();
        let address: IpAddr = peer.address.ip();
        if let Some(wait) = self.refusals.wait(address, Instant::now()) {
            return Err(Status::resource_exhausted(format!(
                "too many refused machines from {address}; try again in {} ms",
                wait.as_millis()
            )));
        }
        let request = request.into_inner();
        let node = waxseal_wire::peer_text(&request.node_id);
        match Machines::unlock(self, &peer, request).await {
            Ok(secret) => Ok(Response::new(UnlockMachineResponse { secret })),
            Err(status) => {
                // The others are over soon, and the caller asks again.
                if matches!(
                    status.code(),
                    Code::PermissionDenied | Code::FailedPrecondition
                ) {
                    self.refusals.note(address, Instant::now());
                }
                let reason = status.message();
                tracing::info!(%node, %address, %reason, "a locked manager is not unlocked");
                Err(status)
            }
        }
    }
}
