//! The service that managers use to call the leader.

use std::{pin::Pin, sync::Arc};

use futures::StreamExt;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_cluster::{Wiped, audit::Stored, objects::NodeReport, trust::admission::Call};
use waxseal_wire::{
    Peer,
    waxseal::{
        AuditRecordsRequest, AuditRecordsResponse, HeldIdentitiesRequest, IdentityReport,
        LogsRequest, LogsResponse, Member, MembersRequest, MembersResponse, NodeReportsRequest,
        NodeReportsResponse, ProposeRequest, ProposeResponse, ReadIndexRequest, ReadIndexResponse,
        RefreshSecretsRequest, RefreshSecretsResponse, TestUnlockRequest, UnlockKeyRequest,
        UnlockKeyResponse, control_server,
    },
};

use crate::{
    authorize, config::UnlockTest, context::Core, leader::LeaderSlot, leader_client::wire_result,
    log_lines::IncompleteLogs, replica::Replica,
};

/// The `Control` gRPC service.
pub(crate) struct ControlService {
    pub(crate) core: Arc<Core>,
    pub(crate) replica: Replica,
    pub(crate) slot: LeaderSlot,
    pub(crate) unlock_test: UnlockTest,
}

impl ControlService {
    /// Rejects callers that aren't currently managers or that belong to another incarnation.
    fn check<T>(&self, request: &Request<T>, incarnation: u64) -> Result<(), Status> {
        let caller = authorize::caller(&self.core, Peer::from_request(request)?, Call::Manager)?;
        self.replica.contacts.record_forwarded(caller.node_id);
        self.core
            .read(|state| authorize::check_incarnation(state, incarnation))
    }
}

fn not_leader_status() -> Status {
    Status::unavailable("this manager is not the swarm leader")
}

#[async_impl]
impl control_server::Control for ControlService {
    type LogsStream = Pin<Box<dyn Stream<Item = Result<LogsResponse, Status>> + Send>>;

    async fn propose(
        &self,
        mut request: Request<ProposeRequest>,
    ) -> Result<Response<ProposeResponse>, Status> {
        self.check(&request, request.get_ref().incarnation)?;
        let sealed = std::mem::take(&mut request.get_mut().command);
        let encoded = Peer::from_request(&request)?.sealing()?.open(sealed)?;
        let encoded = self.core.leader_client.stamped_unless_repeated(&encoded);
        let encoded = encoded.map_err(|error| {
            Status::failed_precondition(format!("the command cannot be proposed: {error}"))
        })?;
        // A caller that is still waiting looks up the outcome in its own state.
        let encoded =
            encoded.ok_or_else(|| Status::already_exists("the object was already created"))?;
        let outcome = self.core.leader_client.propose_locally(encoded).await;
        Ok(Response::new(ProposeResponse {
            version: self.core.read(|state| state.version()),
            outcome: Some(wire_result::to_wire(outcome)),
        }))
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        self.check(&request, request.get_ref().incarnation)?;
        // Check this first, so that no manager has shown a newer version.
        if !self.core.leader_client.is_current_leader().await {
            return Err(not_leader_status());
        }
        let version = self.core.read(|state| state.version());
        Ok(Response::new(ReadIndexResponse { version }))
    }

    async fn logs(
        &self,
        request: Request<LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        self.check(&request, 0)?;
        let LogsRequest { selector, options } = request.into_inner();
        let leading = self.slot.leading().ok_or_else(not_leader_status)?;
        let (selector, options) = (selector.unwrap_or_default(), options.unwrap_or_default());
        let lines = leading.subscriptions.subscribe(selector, options);
        let lines = lines.map_err(|error| Status::resource_exhausted(error.to_string()))?;
        let responses = lines.map(|batch| match batch {
            Ok(messages) => Ok(LogsResponse {
                messages,
                incomplete_nodes: Vec::new(),
            }),
            Err(IncompleteLogs::Nodes(incomplete_nodes)) => Ok(LogsResponse {
                messages: Vec::new(),
                incomplete_nodes,
            }),
            Err(IncompleteLogs::Interrupted) => Err(not_leader_status()),
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn unlock_key(
        &self,
        request: Request<UnlockKeyRequest>,
    ) -> Result<Response<UnlockKeyResponse>, Status> {
        self.check(&request, 0)?;
        self.core
            .leader_client
            .linearize()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        // Check again, because the caller may have been demoted in the meantime.
        self.check(&request, 0)?;
        let sealing = Peer::from_request(&request)?.sealing()?;
        let (mut unlock_key, version) = self.core.read(|state| {
            let cluster = state.cluster();
            let key = cluster.and_then(|cluster| cluster.unlock_key.clone());
            let meta = cluster.and_then(|cluster| cluster.meta.as_ref());
            (key, waxseal_cluster::version_of(meta))
        });
        if let Some(record) = &mut unlock_key
            && !record.key.is_empty()
        {
            let key = Wiped::new(std::mem::take(&mut record.key));
            record.key = sealing.seal(&key);
        }
        Ok(Response::new(UnlockKeyResponse {
            unlock_key,
            version,
        }))
    }

    async fn audit_records(
        &self,
        request: Request<AuditRecordsRequest>,
    ) -> Result<Response<AuditRecordsResponse>, Status> {
        let AuditRecordsRequest { incarnation, end } = *request.get_ref();
        self.check(&request, incarnation)?;
        let stored = self.replica.audit_records(end.saturating_sub(1), 0..end);
        match stored.await {
            Ok(Stored::Records(excerpt)) if excerpt.records.end == end => {
                Ok(Response::new(AuditRecordsResponse {
                    first: excerpt.start.size(),
                    edge: excerpt.start.edge().to_vec(),
                    lines: excerpt.lines,
                }))
            }
            Ok(_) => Err(Status::not_found("this manager doesn't have these records")),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn held_identities(
        &self,
        request: Request<HeldIdentitiesRequest>,
    ) -> Result<Response<IdentityReport>, Status> {
        self.check(&request, request.get_ref().incarnation)?;
        let leading = self.slot.leading().ok_or_else(not_leader_status)?;
        let tasks = leading.identities.held(&request.get_ref().service_id);
        Ok(Response::new(IdentityReport { tasks }))
    }

    async fn node_reports(
        &self,
        request: Request<NodeReportsRequest>,
    ) -> Result<Response<NodeReportsResponse>, Status> {
        self.check(&request, request.get_ref().incarnation)?;
        let leading = self.slot.leading().ok_or_else(not_leader_status)?;
        let reports = leading.sessions.health_reports();
        Ok(Response::new(NodeReportsResponse { reports }))
    }

    async fn test_unlock(
        &self,
        request: Request<TestUnlockRequest>,
    ) -> Result<Response<NodeReport>, Status> {
        self.check(&request, 0)?;
        let report = self.unlock_test.run().await.map(Response::new);
        report.ok_or_else(|| Status::unavailable("this manager is starting or stopping"))
    }

    async fn refresh_secrets(
        &self,
        request: Request<RefreshSecretsRequest>,
    ) -> Result<Response<RefreshSecretsResponse>, Status> {
        self.check(&request, request.get_ref().incarnation)?;
        let leading = self.slot.leading().ok_or_else(not_leader_status)?;
        let reports = leading.refresher.serve(request.into_inner()).await;
        let reports = reports.ok_or_else(not_leader_status)?;
        Ok(Response::new(RefreshSecretsResponse { reports }))
    }

    async fn members(
        &self,
        request: Request<MembersRequest>,
    ) -> Result<Response<MembersResponse>, Status> {
        self.check(&request, 0)?;
        if !self.core.leader_client.leads() {
            return Err(not_leader_status());
        }
        let members = self.replica.members().into_iter().map(|member| Member {
            raft_id: member.raft_id,
            node_id: member.node_id,
            addr: member.addr,
            voter: member.voter,
            leader: member.leader,
            reachable: member.reachable,
        });
        Ok(Response::new(MembersResponse {
            members: members.collect(),
        }))
    }
}
