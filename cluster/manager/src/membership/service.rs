//! Authorizes incoming Raft calls, which only managers may make, and passes them to Raft.

mod admission;

use std::{net::IpAddr, sync::Arc};

use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};
use waxseal_async_impl::async_impl;
use waxseal_ca::NodeIdentity;
use waxseal_raft::next_part;
use waxseal_raft_store::Member;
use waxseal_wire::{
    Peer, peer_text,
    waxseal::{
        AppendRequest, AppendResponse, BeatRequest, BeatResponse, CampaignRequest,
        CampaignResponse, JoinRequest, JoinResponse, MoveRequest, ProbeRequest, ProbeResponse,
        RaftHeader, RaftVote, ReachRequest, ReachResponse, SnapshotRequest, VoteRequest,
        VoteResponse, raft_server, snapshot_request::Part,
    },
};

use self::admission::{Call, check_vote_sender};
use super::{JoinStep, clones::AddressReport};
use crate::{context::Core, replica::Replica};

/// Maximum address length, which is enough for a DNS name and a port.
const MAX_ADDR: usize = 260;

/// The `Raft` gRPC service.
pub(crate) struct RaftService {
    core: Arc<Core>,
    replica: Replica,
    tasks: TaskTracker,
}

impl RaftService {
    pub(crate) fn new(core: Arc<Core>, replica: Replica, tasks: TaskTracker) -> RaftService {
        RaftService {
            core,
            replica,
            tasks,
        }
    }

    fn check_candidate(&self, request: &Request<VoteRequest>) -> Result<(), Status> {
        let VoteRequest { header, vote, .. } = request.get_ref();
        self.admit(request, header.as_ref(), Call::Candidate)?;
        check_vote_sender(header.as_ref(), vote.as_ref())?;
        header.as_ref().map_or(Ok(()), |header| {
            self.replica.check_candidate(header.from, header.process)
        })
    }

    async fn add(
        &self,
        request: Request<JoinRequest>,
        step: JoinStep,
    ) -> Result<JoinResponse, Status> {
        let identity = self.admit(&request, request.get_ref().header.as_ref(), Call::Newcomer)?;
        let join = request.into_inner();
        let raft_id = join.header.map_or(0, |header| header.from);
        let member = Member {
            node_id: identity.node_id,
            addr: validate_addr(&join.addr)?,
        };
        self.replica
            .handle_join(&self.core, raft_id, member, join.feature_level, step)
            .await
    }

    fn check_leader<T>(
        &self,
        request: &Request<T>,
        header: Option<&RaftHeader>,
        vote: Option<&RaftVote>,
    ) -> Result<(), Status> {
        self.admit(request, header, Call::Leader)?;
        check_vote_sender(header, vote)
    }
}

#[async_impl]
impl raft_server::Raft for RaftService {
    async fn append(
        &self,
        request: Request<AppendRequest>,
    ) -> Result<Response<AppendResponse>, Status> {
        let call = request.get_ref();
        self.check_leader(&request, call.header.as_ref(), call.vote.as_ref())?;
        let (_, extensions, call) = request.into_parts();
        let caller = Request::from_parts(Default::default(), extensions, ());
        let sealing = Peer::from_request(&caller)?.sealing()?;
        let appended = self.replica.receive_entries(call, sealing).await;
        appended.map(Response::new)
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteResponse>, Status> {
        self.check_candidate(&request)?;
        let response = self.replica.receive_vote(request.into_inner()).await;
        response.map(Response::new)
    }

    async fn poll(&self, request: Request<VoteRequest>) -> Result<Response<VoteResponse>, Status> {
        self.check_candidate(&request)?;
        let response = self.replica.receive_poll(request.into_inner()).await;
        response.map(Response::new)
    }

    async fn beat(&self, request: Request<BeatRequest>) -> Result<Response<BeatResponse>, Status> {
        let call = request.get_ref();
        self.check_leader(&request, call.header.as_ref(), call.vote.as_ref())?;
        let response = self.replica.receive_heartbeat(request.into_inner()).await;
        response.map(Response::new)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotRequest>>,
    ) -> Result<Response<VoteResponse>, Status> {
        let (metadata, extensions, mut parts) = request.into_parts();
        let Some(Part::Begin(begin)) = next_part(&mut parts).await? else {
            return Err(Status::invalid_argument(
                "the snapshot does not start with its metadata",
            ));
        };
        let request = Request::from_parts(metadata, extensions, ());
        self.check_leader(&request, begin.header.as_ref(), begin.vote.as_ref())?;
        let sealing = Peer::from_request(&request)?.sealing()?;
        let installed = self.replica.receive_snapshot(begin, parts, sealing).await;
        installed.map(Response::new)
    }

    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let call = request.get_ref();
        self.check_leader(&request, call.header.as_ref(), call.vote.as_ref())?;
        self.replica.receive_transfer(request.into_inner()).await?;
        Ok(Response::new(CampaignResponse {}))
    }

    async fn reach(
        &self,
        request: Request<ReachRequest>,
    ) -> Result<Response<ReachResponse>, Status> {
        self.admit(&request, request.get_ref().header.as_ref(), Call::Leader)?;
        Ok(Response::new(self.replica.receive_survey().await))
    }

    async fn probe(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<ProbeResponse>, Status> {
        let identity = self.admit(&request, request.get_ref().header.as_ref(), Call::Newcomer)?;
        let host = Peer::from_request(&request)?.address.ip().to_canonical();
        let probe = request.into_inner();
        let from = probe.header.as_ref().map_or(0, |header| header.from);
        let replica = &self.replica;
        if !probe.addr.is_empty() && probe.addr.len() <= MAX_ADDR {
            let arrival = arrival(probe.header, identity, probe.addr, host);
            let (replica, core) = (replica.clone(), Arc::clone(&self.core));
            // Finish even if the caller disconnects, so that its retry can use the result.
            let placing = self.tasks.spawn(async move {
                replica.check_holder(&core, &arrival).await?;
                replica
                    .peers
                    .override_address(arrival.raft_id, &arrival.addr);
                Ok::<_, Status>(())
            });
            placing
                .await
                .map_err(|_| Status::unavailable("the manager is stopping"))??;
        }
        Ok(Response::new(ProbeResponse {
            feature_level: self.core.feature_level,
            audit_gap_end: replica.audit_gap_end(&self.core),
            ..replica.describe(from)
        }))
    }

    async fn learn(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.add(request, JoinStep::Learner)
            .await
            .map(Response::new)
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.add(request, JoinStep::Voter).await.map(Response::new)
    }

    async fn r#move(
        &self,
        request: Request<MoveRequest>,
    ) -> Result<Response<JoinResponse>, Status> {
        let identity = self.admit(&request, request.get_ref().header.as_ref(), Call::Newcomer)?;
        let host = Peer::from_request(&request)?.address.ip().to_canonical();
        let moved = request.into_inner();
        let addr = validate_addr(&moved.addr)?;
        let arrival = arrival(moved.header, identity, addr, host);
        let response = self.replica.update_address(&self.core, arrival);
        response.await.map(Response::new)
    }
}

fn arrival(
    header: Option<RaftHeader>,
    identity: NodeIdentity,
    addr: String,
    host: IpAddr,
) -> AddressReport {
    let header = header.unwrap_or_default();
    AddressReport {
        raft_id: header.from,
        process: header.process,
        identity,
        addr,
        host,
    }
}

fn validate_addr(text: &str) -> Result<String, Status> {
    let is_address = text.len() <= MAX_ADDR
        && text
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if is_address {
        Ok(text.to_owned())
    } else {
        Err(Status::invalid_argument(format!(
            "{} is not a valid manager address (expected host:port)",
            peer_text(text)
        )))
    }
}
