//! Handles requests from nodes that run a Docker Engine behind their daemon, to introduce that
//! engine to the others or to take over an engine that used to be a separate node.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_cluster::objects::{Actor, EngineMove, OfferGate, TakeEngine, actor, command::Op};
use waxseal_wire::{
    MAX_INTRODUCTIONS,
    waxseal::{
        OfferGateRequest, OfferGateResponse, OtherEnginesRequest, OtherEnginesResponse,
        TakeEngineRequest, TakeEngineResponse, engines_server,
    },
};

use crate::{authorize, context::Core, engines::gossip, error::propose_status};

/// The `Engines` gRPC service, which runs on every manager.
pub(crate) struct Engines(pub(crate) Arc<Core>);

impl Engines {
    /// Proposes a command for a node, which may only act on an engine assigned to that node.
    async fn propose(&self, node_id: String, op: Op) -> Result<(), Status> {
        let actor = Actor {
            who: Some(actor::Who::NodeId(node_id)),
            client: None,
        };
        let proposed = self.0.propose(actor, op).await;
        proposed.map(drop).map_err(|error| propose_status(&error))
    }
}

#[async_impl]
impl engines_server::Engines for Engines {
    async fn others(
        &self,
        request: Request<OtherEnginesRequest>,
    ) -> Result<Response<OtherEnginesResponse>, Status> {
        let identity = authorize::member(&self.0, &request)?;
        let (others, mismatched) = self.0.read(|state| {
            let own = state.node(&identity.node_id);
            let others = own.and_then(|own| gossip::others(state, own));
            (others, gossip::mismatched(state, &identity.node_id))
        });
        let is_alone = others.as_ref().is_some_and(Vec::is_empty);
        let addresses = others.unwrap_or_default().into_iter();
        let addresses = addresses.take(MAX_INTRODUCTIONS);
        Ok(Response::new(OtherEnginesResponse {
            addresses: addresses.map(|address| address.to_string()).collect(),
            is_alone,
            mismatched,
        }))
    }

    async fn offer(
        &self,
        request: Request<OfferGateRequest>,
    ) -> Result<Response<OfferGateResponse>, Status> {
        let host = authorize::member(&self.0, &request)?.node_id;
        let offer = request.into_inner();
        let op = Op::OfferGate(OfferGate {
            node_id: offer.engine_node_id,
            gate: Some(EngineMove {
                host_node_id: host.clone(),
                gate_id: offer.gate_id,
                gate_addr: offer.gate_addr,
                gate_root: offer.gate_root,
            }),
        });
        self.propose(host, op).await?;
        Ok(Response::new(OfferGateResponse {}))
    }

    async fn take(
        &self,
        request: Request<TakeEngineRequest>,
    ) -> Result<Response<TakeEngineResponse>, Status> {
        let host = authorize::member(&self.0, &request)?.node_id;
        let op = Op::TakeEngine(TakeEngine {
            node_id: request.into_inner().engine_node_id,
            host_node_id: host.clone(),
        });
        self.propose(host, op).await?;
        Ok(Response::new(TakeEngineResponse {}))
    }
}
