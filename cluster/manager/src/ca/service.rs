//! The CA and NodeCA services.

mod limited_token;
mod signing;
mod status_calls;

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Request, Response, Status};
use waxseal_async_impl::async_impl;
use waxseal_ca::{
    CertificateExpiry, Csr, IssuanceDecision, IssuanceRefusal, IssuanceView, IssuedNode,
    JoinRequest, LiveTls, NodeRecord, NodeTable, PublicKeyDigest, Role, Serial,
    authority::rotation, decide_issuance,
};
use waxseal_cluster::{
    Record, State,
    objects::{
        Annotations, Availability, Certificate, CreateNode, IssuanceState, IssuanceStatus,
        Membership, Node, NodeRole, NodeSpec, NodeState, NodeStatus, RequestCertificate,
        RequestSource, command::Op,
    },
    random_id,
    trust::admission::{Call, role_of},
    version_of,
};
use waxseal_wire::{
    FEATURE_MANAGER, Peer, announced_features, issuance_status, limits,
    swarmkit::{
        GetRootCaCertificateRequest, GetRootCaCertificateResponse, GetUnlockKeyRequest,
        GetUnlockKeyResponse, IssueNodeCertificateRequest, IssueNodeCertificateResponse,
        NodeCertificateStatusRequest, NodeCertificateStatusResponse, ca_server, node_ca_server,
    },
};

use signing::SigningNodes;
use status_calls::check_status_caller;

use super::{
    external::ExternalError,
    health::Health,
    issuer::{Issuer, Signer},
    withdraw,
};
use crate::{
    authorize,
    context::Core,
    error::{IssuerError, propose_status},
    late_requests,
    rate_limit::{RATE_LIMIT, RejectionLimiter, try_record_call},
};

/// Maximum number of long-polling status calls from callers without a certificate. There is one for
/// each anonymous connection, because nodes that join together wait for the same log entry.
/// Additional calls return the current status immediately.
const HELD_CALLS: usize = limits::ANONYMOUS_CONNECTIONS;
/// Maximum number of long-polling status calls from cluster members. There is one for each node
/// that a root rotation can ask to renew concurrently.
const HELD_MEMBER_CALLS: usize = rotation::MAX_WINDOW;
/// Maximum number of concurrent certificate requests. This is the only limit on valid joins.
const MAX_ISSUING: usize = 256;
/// How long a request waits for a free slot. The number of waiting calls is limited per caller.
const ISSUING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a status call is held open before the caller has to retry.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(4);

/// Authorizes, records, and signs certificate requests.
pub(crate) struct Ca {
    pub(super) core: Arc<Core>,
    tls: Arc<LiveTls>,
    issuer: ArcSwap<Issuer>,
    /// Overrides the configured expiry in tests.
    expiry: Option<CertificateExpiry>,
    waiting: Mutex<HashMap<String, Arc<Notify>>>,
    held: Semaphore,
    held_members: Semaphore,
    issuing: Semaphore,
    pub(super) refusals: RejectionLimiter,
    /// Health of the external CA, if one is configured.
    pub(super) health: Health,
    signing_nodes: SigningNodes,
    /// Times of each node's recent renewal requests.
    renewals: Mutex<HashMap<String, VecDeque<Instant>>>,
    /// For each node, the serial of the new certificate that it was last disconnected to switch to.
    pub(super) moved: Mutex<HashMap<String, Serial>>,
    pub(super) tasks: TaskTracker,
    /// Cancels open calls.
    pub(super) stopped: CancellationToken,
}

impl Ca {
    /// Creates the CA from the cluster state.
    ///
    /// # Errors
    /// Fails if the root or the join tokens in the state can't be parsed.
    pub(crate) fn new(
        core: Arc<Core>,
        tls: Arc<LiveTls>,
        expiry: Option<CertificateExpiry>,
        tasks: TaskTracker,
        stopped: CancellationToken,
    ) -> Result<Ca, IssuerError> {
        let issuer = Ca::read_issuer(&core, &tls, expiry)?;
        let health = Health::default();
        health.set_urls(issuer.signer.urls());
        Ok(Ca {
            core,
            tls,
            issuer: ArcSwap::from_pointee(issuer),
            expiry,
            waiting: Mutex::default(),
            held: Semaphore::new(HELD_CALLS),
            held_members: Semaphore::new(HELD_MEMBER_CALLS),
            issuing: Semaphore::new(MAX_ISSUING),
            refusals: RejectionLimiter::default(),
            health,
            signing_nodes: SigningNodes::default(),
            renewals: Mutex::default(),
            moved: Mutex::default(),
            tasks,
            stopped,
        })
    }

    fn read_issuer(
        core: &Core,
        tls: &Arc<LiveTls>,
        expiry: Option<CertificateExpiry>,
    ) -> Result<Issuer, IssuerError> {
        let now = core.clock.now();
        core.read(|state| {
            let cluster = state.cluster().ok_or(IssuerError::NoRoot)?;
            Issuer::from_cluster(cluster, tls, expiry, now)
        })
    }

    /// Reloads the root, join tokens, and expiry after the cluster object changes.
    pub(crate) fn cluster_changed(&self) {
        match Ca::read_issuer(&self.core, &self.tls, self.expiry) {
            Ok(issuer) => {
                let issuer = Arc::new(issuer);
                self.issuer.store(Arc::clone(&issuer));
                self.health.set_urls(issuer.signer.urls());
            }
            Err(error) => {
                tracing::error!(%error, "cannot use the new CA settings; certificates are still issued with the \
                     previous settings");
            }
        }
    }

    /// Returns the issuer for the current state, reloading it if it is stale. A rotated join token
    /// must work as soon as the rotation returns, which can be before the change notification
    /// arrives.
    fn current_issuer(&self) -> Arc<Issuer> {
        let issuer = self.issuer.load_full();
        let version = self.core.read(|state| {
            let cluster = state.cluster();
            cluster.map(|cluster| version_of(cluster.meta.as_ref()))
        });
        let is_usable = !matches!(issuer.signer, Signer::Unusable(_))
            && self.core.clock.now() <= issuer.not_after;
        if is_usable && version.is_none_or(|version| version <= issuer.version) {
            return issuer;
        }
        self.cluster_changed();
        self.issuer.load_full()
    }

    /// Returns the current issuer, or the reason that it can't sign. Call this before recording a
    /// request, which replaces the certificate in the node's record.
    pub(super) fn usable_issuer(&self) -> Result<Arc<Issuer>, Status> {
        let issuer = self.current_issuer();
        match &issuer.signer {
            Signer::Unusable(reason) => Err(Status::unavailable(reason.clone())),
            _ => Ok(issuer),
        }
    }

    async fn issue(
        self: &Arc<Self>,
        peer: &Peer,
        managers_allowed: bool,
        request: IssueNodeCertificateRequest,
    ) -> Result<IssueNodeCertificateResponse, Status> {
        let _place = self.issuing_permit().await?;
        let now = self.core.clock.now();
        let issuer = self.usable_issuer()?;
        // 1. Check the certificate again, because a connection can outlive it. A certificate with a
        //    different role is accepted, since this call replaces it.
        if let Some(identity) = &peer.identity {
            authorize::caller(&self.core, peer, Call::Certificate)?;
            self.core
                .read(|state| late_requests::check_renewal(state, identity, now))?;
            self.check_renewal_rate(&identity.node_id)?;
        }
        // 2. Check that the clock is reliable enough to date a certificate.
        if let Some(trouble) = self.core.leader_client.time().signing_blocked() {
            tracing::error!(%trouble, "certificate signing is blocked");
            return Err(Status::failed_precondition(format!(
                "{trouble}; check the manager's clock and correct it if it is wrong, or wait 2 min"
            )));
        }
        // 3. Enforce a limited token's restrictions, but only if its secret is correct.
        let address = peer.address.ip().to_canonical();
        let limited = match &peer.identity {
            Some(_) => None,
            None => self.limited_token(&request.token, address)?,
        };
        // 4. Decide whether to issue the certificate.
        let decision = self.core.read(|state| {
            let view = IssuanceView {
                cluster_id: &issuer.cluster_id,
                tokens: &issuer.tokens,
                limited_role: limited.as_ref().map(|token| token.role),
                nodes: &Nodes(state),
                managers_allowed,
                caught_up: true,
            };
            // Treat a token that isn't UTF-8 as invalid.
            let token = std::str::from_utf8(&request.token).unwrap_or_default();
            let request = JoinRequest {
                csr_pem: &request.csr,
                token,
            };
            decide_issuance(&request, peer.identity.as_ref(), &view, now)
        });
        let (node, csr) = match decision {
            IssuanceDecision::Issue { node, csr } => (node, csr),
            IssuanceDecision::Wait(_) => {
                return Err(Status::unavailable(
                    "the manager has not caught up; try again",
                ));
            }
            IssuanceDecision::Refuse(refusal) => return Err(self.refusal(peer, &refusal)),
        };
        // 5. With an external CA, reject requests with fields that the CA would have to interpret.
        if matches!(issuer.signer, Signer::External(_)) && !csr.has_only_key() {
            return Err(Status::invalid_argument(
                ExternalError::MoreThanAKey.to_string(),
            ));
        }
        // 6. Record the request and its serial number before signing anything.
        let availability = request.availability();
        let token = match (&peer.identity, limited) {
            (Some(_), _) => String::new(),
            (None, Some(limited)) => limited.id,
            (None, None) => limited_token::cluster_token_name(&node).to_owned(),
        };
        let source = RequestSource {
            address: address.to_string(),
            token,
        };
        let recorded = self.record(node, request.csr, &csr, availability, source);
        let node_id = recorded.await?;
        // 7. Sign and store the certificate in a separate task. The status call waits for it.
        self.spawn_signing(node_id.clone(), csr);
        Ok(IssueNodeCertificateResponse {
            node_id,
            node_membership: Membership::Accepted.into(),
        })
    }

    /// Waits for a free slot to process a certificate request.
    pub(super) async fn issuing_permit(&self) -> Result<SemaphorePermit<'_>, Status> {
        match tokio::time::timeout(ISSUING_TIMEOUT, self.issuing.acquire()).await {
            Ok(Ok(place)) => Ok(place),
            _ => Err(Status::resource_exhausted(
                "too many concurrent certificate requests; try again in 1 s",
            )),
        }
    }

    /// Rate-limits renewals, which cost two log entries and a signature each.
    fn check_renewal_rate(&self, node_id: &str) -> Result<(), Status> {
        let mut renewals = self.renewals.lock();
        if !try_record_call(
            renewals.entry(node_id.to_owned()).or_default(),
            Instant::now(),
            RATE_LIMIT,
        ) {
            return Err(Status::resource_exhausted(
                "this node is requesting new certificates too often; try again in 8 s",
            ));
        }
        Ok(())
    }

    /// Drops the renewal state of a removed node.
    pub(crate) fn forget(&self, node_id: &str) {
        let mut renewals = self.renewals.lock();
        renewals.remove(node_id);
        let mut moved = self.moved.lock();
        moved.remove(node_id);
    }

    /// Builds the response to a rejected request. After too many rejections, the response only asks
    /// the caller to wait. Valid requests are never throttled, even from the same address.
    fn refusal(&self, peer: &Peer, refusal: &IssuanceRefusal) -> Status {
        let address = peer.address.ip();
        let now = Instant::now();
        if peer.identity.is_none() {
            if let Some(wait) = self.refusals.wait(address, now) {
                let millis = wait.as_millis();
                return Status::resource_exhausted(format!(
                    "too many rejected joins from {address}; try again in {millis} ms"
                ));
            }
            self.refusals.record(address, now);
        }
        tracing::info!(%address, %refusal, "certificate request rejected");
        issuance_status(refusal)
    }

    /// Records a new node, or a new request from an existing node. Returns the node ID.
    async fn record(
        &self,
        node: IssuedNode,
        csr_pem: Vec<u8>,
        csr: &Csr,
        availability: Availability,
        source: RequestSource,
    ) -> Result<String, Status> {
        let mut certificate = unsigned_certificate(csr_pem, csr, source)?;
        let (node_id, op) = match node {
            IssuedNode::New { role } => {
                let node_id = random_id(getrandom::fill)
                    .map_err(|_| Status::internal("failed to get random bytes from the system"))?;
                certificate.role = node_role(role).into();
                certificate.cn.clone_from(&node_id);
                certificate.status = status(IssuanceState::Pending);
                let node = Node {
                    id: node_id.clone(),
                    spec: Some(NodeSpec {
                        annotations: Some(Annotations::default()),
                        desired_role: node_role(role).into(),
                        membership: Membership::Accepted.into(),
                        availability: availability.into(),
                    }),
                    status: Some(NodeStatus {
                        state: NodeState::Unknown.into(),
                        ..NodeStatus::default()
                    }),
                    certificate: Some(certificate),
                    role: node_role(role).into(),
                    ..Node::default()
                };
                (
                    node_id,
                    Op::CreateNode(Box::new(CreateNode { node: Some(node) })),
                )
            }
            IssuedNode::Existing { node_id, role } => {
                certificate.role = node_role(role).into();
                certificate.cn.clone_from(&node_id);
                let request = RequestCertificate {
                    node_id: node_id.clone(),
                    certificate: Some(certificate),
                };
                (node_id, Op::RequestCertificate(request))
            }
        };
        self.core
            .propose_as("ca", op)
            .await
            .map_err(|error| propose_status(&error))?;
        Ok(node_id)
    }
}

/// Exposes the nodes in the state to the issuance decision.
struct Nodes<'a>(&'a State);

impl NodeTable for Nodes<'_> {
    fn node(&self, node_id: &str) -> Option<NodeRecord> {
        self.0.node(node_id).map(|node| record_of(node))
    }

    fn node_by_public_key(&self, key: &PublicKeyDigest) -> Option<NodeRecord> {
        self.0
            .node_by_public_key(key.as_bytes())
            .map(|node| record_of(node))
    }

    fn is_removed(&self, node_id: &str) -> bool {
        self.0.is_banned(node_id)
    }
}

fn record_of(node: &Node) -> NodeRecord {
    let created = node.meta().created_at;
    let digest = node.certificate().public_key_digest.as_slice();
    NodeRecord {
        node_id: node.id.clone(),
        role: role_of(node.role()),
        accepted: node.spec().membership() == Membership::Accepted,
        was_manager: node.ever_manager || node.role() == NodeRole::Manager,
        public_key: digest.try_into().ok().map(PublicKeyDigest::from_bytes),
        created_at: created
            .and_then(|at| OffsetDateTime::from_unix_timestamp(at.seconds).ok())
            .unwrap_or(OffsetDateTime::UNIX_EPOCH),
        had_session: node.first_session_at.is_some(),
    }
}

fn node_role(role: Role) -> NodeRole {
    match role {
        Role::Worker => NodeRole::Worker,
        Role::Manager => NodeRole::Manager,
    }
}

/// Returns the record of the node's newest certificate, if that certificate is issued and unused.
pub(crate) fn newest_unused(state: &State, node_id: &str) -> Option<Arc<Record>> {
    let node = state.node(node_id)?;
    let record = state.certificate(&node.certificate.as_ref()?.serial)?;
    (issuance_state(node) == IssuanceState::Issued && record.used_at == 0)
        .then(|| Arc::clone(record))
}

pub(crate) fn issuance_state(node: &Node) -> IssuanceState {
    node.certificate().status().state()
}

fn status(state: IssuanceState) -> Option<IssuanceStatus> {
    Some(IssuanceStatus {
        state: state.into(),
        err: String::new(),
    })
}

/// Builds the record of a renewal request, with a new serial number.
pub(super) fn unsigned_certificate(
    csr_pem: Vec<u8>,
    csr: &Csr,
    source: RequestSource,
) -> Result<Certificate, Status> {
    Ok(Certificate {
        csr: csr_pem,
        serial: new_serial()?.as_bytes().to_vec(),
        public_key_digest: csr.public_key_digest().as_bytes().to_vec(),
        status: status(IssuanceState::Renew),
        source: Some(source),
        ..Certificate::default()
    })
}

pub(super) fn new_serial() -> Result<Serial, Status> {
    let mut random = [0u8; 20];
    getrandom::fill(&mut random)
        .ok()
        .and_then(|()| Serial::from_random(random).ok())
        .ok_or_else(|| Status::internal("failed to get random bytes from the system"))
}

/// The `CA` gRPC service, which runs on every manager.
pub(crate) struct CaService(pub(crate) Arc<Core>);

#[async_impl]
impl ca_server::Ca for CaService {
    async fn get_root_ca_certificate(
        &self,
        _request: Request<GetRootCaCertificateRequest>,
    ) -> Result<Response<GetRootCaCertificateResponse>, Status> {
        let certificate = self.0.read(|state| Some(state.cluster()?.trusted_roots()));
        let certificate = certificate
            .ok_or_else(|| Status::unavailable("the manager has not caught up; try again"))?;
        Ok(Response::new(GetRootCaCertificateResponse { certificate }))
    }

    async fn get_unlock_key(
        &self,
        _request: Request<GetUnlockKeyRequest>,
    ) -> Result<Response<GetUnlockKeyResponse>, Status> {
        Err(Status::unimplemented(
            "Docker's managers can't join Waxseal's",
        ))
    }
}

/// The `NodeCA` gRPC service.
pub(crate) struct NodeCaService(pub(crate) Arc<Ca>);

#[async_impl]
impl node_ca_server::NodeCa for NodeCaService {
    async fn issue_node_certificate(
        &self,
        request: Request<IssueNodeCertificateRequest>,
    ) -> Result<Response<IssueNodeCertificateResponse>, Status> {
        let peer = Peer::from_request(&request)?.clone();
        if request.get_ref().csr.is_empty() {
            return Err(Status::invalid_argument("InvalidArgument"));
        }
        let features = announced_features(&request)?.unwrap_or_default();
        let can_manage = features.iter().any(|feature| feature == FEATURE_MANAGER);
        self.0
            .issue(&peer, can_manage, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn node_certificate_status(
        &self,
        request: Request<NodeCertificateStatusRequest>,
    ) -> Result<Response<NodeCertificateStatusResponse>, Status> {
        let peer = Peer::from_request(&request)?.clone();
        let node_id = request.into_inner().node_id;
        if node_id.is_empty() {
            return Err(Status::invalid_argument("InvalidArgument"));
        }
        let Ca {
            core,
            held,
            held_members,
            ..
        } = &*self.0;
        check_status_caller(core, &peer, &node_id)?;
        let places = match peer.identity {
            Some(_) => held_members,
            None => held,
        };
        // An error would abort a Docker Engine's join, so a caller over the limit gets the current
        // status immediately and retries.
        let place = places.try_acquire();
        let hold = place.as_ref().map_or(Duration::ZERO, |_| STATUS_TIMEOUT);
        let response = self.0.wait_final(&node_id, hold).await?;
        let state = response.status.as_ref().map(IssuanceStatus::state);
        if state == Some(IssuanceState::Failed) {
            withdraw::remove_rejected_join(core, &node_id).await;
        }
        Ok(Response::new(response))
    }
}
