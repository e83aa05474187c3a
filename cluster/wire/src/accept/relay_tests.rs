//! Tests relayed calls with two servers, a leader and a follower.

mod callers;

use std::{
    collections::BTreeSet,
    future::pending,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use ::time::OffsetDateTime;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{
    Code, Request, Response, Status, Streaming, async_trait, client::Grpc, metadata::MetadataMap,
};
use waxseal_ca::{
    CertificateExpiry, Csr, ListenerTls, LiveTls, NodeCredentials, NodeIdentity, NodeKey,
    NodeProfile, Purpose, Role, RootAuthority, TlsOptions, test_util::ManualClock, verify_chain,
    x509::serial::Serial,
};

use super::{
    tests::{CLUSTER, issue},
    *,
};
use crate::{
    Credentials, ManagerChannel, Peer,
    accept::envelope,
    announced_features,
    swarmkit::{
        AssignmentsMessage, AssignmentsRequest, HeartbeatRequest, HeartbeatResponse,
        IssueNodeCertificateRequest, IssueNodeCertificateResponse, ListenSubscriptionsRequest,
        LogMessage, NodeCertificateStatusRequest, NodeCertificateStatusResponse,
        PublishLogsMessage, PublishLogsResponse, SessionMessage, SessionRequest,
        SubscriptionMessage, UpdateTaskStatusRequest, UpdateTaskStatusResponse,
        dispatcher_server::{Dispatcher, DispatcherServer},
        log_broker_server::{LogBroker, LogBrokerServer},
        node_ca_server::{NodeCa, NodeCaServer},
    },
};

/// Services that respond with the caller's identity and headers, and count open calls.
#[derive(Clone, Default)]
struct Services {
    sessions: Arc<AtomicUsize>,
    lines: Arc<AtomicUsize>,
}

/// Describes the caller and the headers that arrived with the call.
fn describe_caller<T>(request: &Request<T>) -> Result<String, Status> {
    let peer = Peer::from_request(request)?;
    let node = peer.identity.as_ref().map_or("-", |id| id.node_id.as_str());
    let relayed_by = peer.relayed_by.as_deref().unwrap_or("-");
    let claims = [
        "forwarded_cert",
        "forwarded_cert_cn",
        "redirect",
        "remote_addr",
    ];
    let metadata: &MetadataMap = request.metadata();
    let claimed = claims.iter().filter(|name| metadata.contains_key(**name));
    let sealed = metadata.contains_key("waxseal-envelope-bin");
    let features = announced_features(request)?.is_some();
    Ok(format!(
        "{node} {relayed_by} {} {} {sealed} {features}",
        peer.address.ip(),
        claimed.count()
    ))
}

struct Open(Arc<AtomicUsize>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

type Messages<T> = std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;

#[async_trait]
impl Dispatcher for Services {
    type SessionStream = Messages<SessionMessage>;
    type AssignmentsStream = ReceiverStream<Result<AssignmentsMessage, Status>>;

    async fn session(
        &self,
        request: Request<SessionRequest>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let message = SessionMessage {
            session_id: describe_caller(&request)?,
            ..Default::default()
        };
        let (sender, receiver) = mpsc::channel(1);
        let _ = sender.try_send(Ok(message));
        self.sessions.fetch_add(1, Ordering::SeqCst);
        let open = Open(Arc::clone(&self.sessions));
        let messages = ReceiverStream::new(receiver).map(move |message| {
            let _ = (&open, &sender);
            message
        });
        Ok(Response::new(Box::pin(messages)))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let mut response = Response::new(HeartbeatResponse::default());
        let caller = describe_caller(&request)?.parse().unwrap();
        response.metadata_mut().insert("caller", caller);
        Ok(response)
    }

    async fn update_task_status(
        &self,
        _: Request<UpdateTaskStatusRequest>,
    ) -> Result<Response<UpdateTaskStatusResponse>, Status> {
        Err(Status::failed_precondition("a refusal in trailers"))
    }

    async fn assignments(
        &self,
        _: Request<AssignmentsRequest>,
    ) -> Result<Response<Self::AssignmentsStream>, Status> {
        // Send two large messages, then end the stream.
        let (sender, receiver) = mpsc::channel(3);
        for count in [1, 2] {
            let message = AssignmentsMessage {
                results_in: "x".repeat(count * 3_000_000),
                ..Default::default()
            };
            let _ = sender.try_send(Ok(message));
        }
        let _ = sender.try_send(Err(Status::aborted("node must disconnect")));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

#[async_trait]
impl NodeCa for Services {
    async fn issue_node_certificate(
        &self,
        request: Request<IssueNodeCertificateRequest>,
    ) -> Result<Response<IssueNodeCertificateResponse>, Status> {
        Ok(Response::new(IssueNodeCertificateResponse {
            node_id: describe_caller(&request)?,
            ..Default::default()
        }))
    }

    async fn node_certificate_status(
        &self,
        _: Request<NodeCertificateStatusRequest>,
    ) -> Result<Response<NodeCertificateStatusResponse>, Status> {
        pending().await
    }
}

#[async_trait]
impl LogBroker for Services {
    type ListenSubscriptionsStream = ReceiverStream<Result<SubscriptionMessage, Status>>;

    async fn listen_subscriptions(
        &self,
        _: Request<ListenSubscriptionsRequest>,
    ) -> Result<Response<Self::ListenSubscriptionsStream>, Status> {
        Err(Status::unimplemented("not here"))
    }

    /// Reads messages until one has the subscription ID `stop`, and then stalls.
    async fn publish_logs(
        &self,
        request: Request<Streaming<PublishLogsMessage>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        let mut stream = request.into_inner();
        while let Some(message) = stream.next().await {
            let message = message?;
            self.lines
                .fetch_add(message.messages.len(), Ordering::SeqCst);
            if message.subscription_id == "stop" {
                return pending().await;
            }
        }
        Ok(Response::new(PublishLogsResponse {}))
    }
}

/// Verifies callers as a manager does, checking the node table first and then the chain.
struct Table {
    trust: waxseal_ca::TrustBundle,
    clock: Arc<ManualClock>,
    demoted: Mutex<BTreeSet<String>>,
}

impl CallerVerifier for Table {
    fn verify(
        &self,
        relayer: &NodeIdentity,
        claim: &RelayClaim<'_>,
    ) -> Result<Option<NodeIdentity>, Status> {
        if self.demoted.lock().contains(&relayer.node_id) {
            return Err(Status::permission_denied("no manager any more"));
        }
        if claim.chain.is_empty() {
            return Ok(None);
        }
        let verified = verify_chain(claim.chain, &self.trust, self.clock.now(), Purpose::Client);
        let verified = verified.map_err(|error| Status::unauthenticated(error.to_string()))?;
        Ok(Some(verified.identity))
    }
}

struct Server {
    address: String,
    services: Services,
    route: watch::Sender<LeaderRoute>,
    connections: Connections,
    _listening: Listening,
}

/// A leader, a manager that relays to it, and their shared state.
struct World {
    clock: Arc<ManualClock>,
    root: RootAuthority,
    table: Arc<Table>,
    leader: Server,
    follower: Server,
    over: CancellationToken,
}

impl World {
    async fn new() -> World {
        let now = OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap();
        let clock = Arc::new(ManualClock::at(now));
        let root = RootAuthority::generate(now).unwrap();
        let table = Arc::new(Table {
            trust: root.trust().clone(),
            clock: clock.clone(),
            demoted: Mutex::default(),
        });
        let leader = server(&root, &clock, &table, "leader");
        let follower = server(&root, &clock, &table, "follower");
        leader.route.send_replace(LeaderRoute::Local);
        let world = World {
            clock,
            root,
            table,
            leader,
            follower,
            over: CancellationToken::new(),
        };
        world.lead_to_leader().await;
        world
    }

    async fn lead_to_leader(&self) {
        let channel = self.dial(&self.leader, "follower", Role::Manager).await;
        let leader = RemoteLeader {
            channel,
            incarnation: 1,
            over: self.over.clone(),
        };
        self.follower
            .route
            .send_replace(LeaderRoute::Remote(Arc::new(leader)));
    }

    fn live(&self, credentials: Arc<NodeCredentials>) -> Arc<LiveTls> {
        let trust = Arc::new(self.root.trust().clone());
        LiveTls::new(trust, Some(credentials), self.clock.clone())
    }

    async fn dial(&self, server: &Server, node_id: &str, role: Role) -> ManagerChannel {
        let live = self.live(issue(&self.root, self.clock.now(), node_id, role));
        ManagerChannel::dial(&server.address, Credentials::Member(&live))
            .await
            .unwrap()
    }

    async fn joiner(&self, server: &Server) -> ManagerChannel {
        let trust = Arc::new(self.root.trust().clone());
        let clock: Arc<dyn Clock> = self.clock.clone();
        let credentials = Credentials::Join {
            trust: &trust,
            clock: &clock,
        };
        ManagerChannel::dial(&server.address, credentials)
            .await
            .unwrap()
    }
}

fn server(
    root: &RootAuthority,
    clock: &Arc<ManualClock>,
    table: &Arc<Table>,
    name: &str,
) -> Server {
    let trust = Arc::new(root.trust().clone());
    let credentials = issue(root, clock.now(), name, Role::Manager);
    let live = LiveTls::new(trust, Some(credentials), clock.clone());
    let services = Services::default();
    let (route, following) = watch::channel(LeaderRoute::Unknown);
    let connections = Connections::new();
    let acceptor = Acceptor {
        routes: Routes::new(DispatcherServer::new(services.clone()))
            .add_service(NodeCaServer::new(services.clone()))
            .add_service(LogBrokerServer::new(services.clone())),
        tls: ListenerTls::for_nodes(&live, TlsOptions::default()).unwrap(),
        clock: clock.clone(),
        connections: connections.clone(),
        relay: Relay {
            route: following,
            verifier: Arc::clone(table) as Arc<dyn CallerVerifier>,
        },
    };
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let listening = acceptor
        .serve(TcpListener::from_std(listener).unwrap())
        .unwrap();
    Server {
        address: listening.address().to_string(),
        services,
        route,
        connections,
        _listening: listening,
    }
}

fn with_headers<T>(message: T, headers: &[(&str, &str)]) -> Request<T> {
    let mut all = http::HeaderMap::new();
    for (name, value) in headers {
        let name = http::HeaderName::from_bytes(name.as_bytes()).unwrap();
        all.append(name, value.parse().unwrap());
    }
    let mut request = Request::new(message);
    *request.metadata_mut() = MetadataMap::from_headers(all);
    request
}

/// Sends a heartbeat with the given path and headers, and returns the caller that the service saw.
async fn beat(
    channel: &ManagerChannel,
    path: &str,
    headers: &[(&str, &str)],
) -> Result<String, Status> {
    let request = with_headers(HeartbeatRequest::default(), headers);
    let mut client = Grpc::new(channel.clone());
    client
        .ready()
        .await
        .map_err(|error| Status::unknown(error.to_string()))?;
    let codec = tonic_prost::ProstCodec::<HeartbeatRequest, HeartbeatResponse>::default();
    let path = path.parse::<PathAndQuery>().unwrap();
    let response = client.unary(request, path, codec).await?;
    Ok(response
        .metadata()
        .get("caller")
        .unwrap()
        .to_str()
        .unwrap()
        .to_owned())
}

const BEAT: &str = "/docker.swarmkit.v1.Dispatcher/Heartbeat";
const RELAYED_BEAT: &str = "/waxseal.v1.Relay/docker.swarmkit.v1.Dispatcher/Heartbeat";

/// Builds an envelope with these certificates, as a relaying manager would.
fn envelope_of(credentials: Option<&NodeCredentials>) -> String {
    let mut headers = http::HeaderMap::new();
    let chain = credentials
        .map(|own| own.chain().to_vec())
        .unwrap_or_default();
    let peer = Peer {
        sealing: None,
        address: "192.0.2.9:1".parse().unwrap(),
        identity: None,
        chain: chain.into(),
        relayed_by: None,
        binding: None,
    };
    envelope::add_envelope(&mut headers, &peer, 1).unwrap();
    let value = headers.values().next().unwrap();
    value.to_str().unwrap().to_owned()
}

fn code<T>(response: Result<T, Status>) -> Code {
    response.err().map_or(Code::Ok, |status| status.code())
}

async fn becomes(count: &AtomicUsize, wanted: usize) {
    let reached = async {
        while count.load(Ordering::SeqCst) != wanted {
            time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(10), reached).await.unwrap();
}

#[tokio::test]
async fn streams_and_refusals_are_relayed_unchanged() {
    let world = World::new().await;
    let channel = world.dial(&world.follower, "worker", Role::Worker).await;
    // An error status without any messages.
    let request = UpdateTaskStatusRequest::default();
    let refused = channel
        .dispatcher()
        .update_task_status(request)
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(refused.message(), "a refusal in trailers");
    // Messages larger than the receive windows, followed by a status.
    let request = AssignmentsRequest::default();
    let mut messages = channel
        .dispatcher()
        .assignments(request)
        .await
        .unwrap()
        .into_inner();
    for count in [1, 2] {
        let message = messages.next().await.unwrap().unwrap();
        assert_eq!(message.results_in.len(), count * 3_000_000);
    }
    let end = messages.next().await.unwrap().unwrap_err();
    assert_eq!(
        (end.code(), end.message()),
        (Code::Aborted, "node must disconnect")
    );
    assert!(messages.next().await.is_none());
    // A stream from the node that ends normally.
    let (sender, receiver) = mpsc::channel(4);
    let publishing = tokio::spawn({
        let mut log_broker = channel.log_broker();
        async move { log_broker.publish_logs(ReceiverStream::new(receiver)).await }
    });
    for _ in 0..100 {
        sender.send(lines("go", 1000)).await.unwrap();
    }
    drop(sender);
    publishing.await.unwrap().unwrap();
    assert_eq!(world.leader.services.lines.load(Ordering::SeqCst), 100);
}

fn lines(id: &str, bytes: usize) -> PublishLogsMessage {
    PublishLogsMessage {
        subscription_id: id.to_owned(),
        messages: vec![LogMessage {
            data: vec![b'x'; bytes],
            ..Default::default()
        }],
        close: false,
    }
}

#[tokio::test]
async fn an_unread_stream_does_not_block_the_others() {
    let world = World::new().await;
    let channel = world.dial(&world.follower, "worker", Role::Worker).await;
    let (sender, receiver) = mpsc::channel(1);
    let publishing = tokio::spawn({
        let mut log_broker = channel.log_broker();
        async move { log_broker.publish_logs(ReceiverStream::new(receiver)).await }
    });
    sender.send(lines("stop", 1)).await.unwrap();
    let mut sent = 0;
    let flood = async {
        loop {
            sender.send(lines("stop", 60_000)).await.unwrap();
            sent += 60_000;
        }
    };
    assert!(timeout(Duration::from_secs(2), flood).await.is_err());
    // The buffers of the two connections limit how much can be sent.
    assert!(sent < 8 * 1024 * 1024, "{sent} bytes were taken");
    let seen = timeout(Duration::from_secs(5), beat(&channel, BEAT, &[])).await;
    assert!(seen.unwrap().is_ok());
    let other = world.dial(&world.follower, "other", Role::Worker).await;
    let seen = timeout(Duration::from_secs(5), beat(&other, BEAT, &[])).await;
    assert!(seen.unwrap().is_ok());
    publishing.abort();
}

/// Docker Engine sends each log line in its own small DATA frame.
#[tokio::test]
async fn stalled_streams_of_short_lines_do_not_end_the_connection() {
    let world = World::new().await;
    for server in [&world.leader, &world.follower] {
        let channel = world.dial(server, "worker", Role::Worker).await;
        let flood = async || {
            let (sender, receiver) = mpsc::channel(1);
            let mut log_broker = channel.log_broker();
            let call = async move { log_broker.publish_logs(ReceiverStream::new(receiver)).await };
            let call = tokio::spawn(call);
            // Lines are accepted until every buffer along the way is full.
            let stalled = Duration::from_millis(300);
            while let Ok(sent) = timeout(stalled, sender.send(lines("stop", 120))).await {
                sent.unwrap();
                tokio::task::yield_now().await;
            }
            (call, sender)
        };
        let calls = tokio::join!(flood(), flood());
        let seen = timeout(Duration::from_secs(5), beat(&channel, BEAT, &[])).await;
        assert!(seen.unwrap().is_ok());
        assert!(!calls.0.0.is_finished() && !calls.1.0.is_finished());
    }
}

#[tokio::test]
async fn an_end_on_either_side_ends_the_other() {
    let world = World::new().await;
    let open = &world.leader.services.sessions;
    let channel = world.dial(&world.follower, "worker", Role::Worker).await;
    let session = async || {
        let response = channel
            .dispatcher()
            .session(SessionRequest::default())
            .await;
        let mut messages = response.unwrap().into_inner();
        messages.next().await.unwrap().unwrap();
        messages
    };
    // 1. The node disconnects.
    let messages = session().await;
    becomes(open, 1).await;
    drop(messages);
    becomes(open, 0).await;
    // 2. The node is removed. The leader acts immediately, before the relaying manager finds out.
    let mut messages = session().await;
    assert_eq!(
        world.leader.connections.addresses_of_node("worker").len(),
        1
    );
    assert_eq!(world.leader.connections.close_node("worker"), 1);
    let end = messages.next().await.unwrap().unwrap_err();
    assert_eq!(end.code(), Code::Unavailable);
    becomes(open, 0).await;
    assert_eq!(
        world.leader.connections.count(),
        1,
        "the relaying manager's"
    );
    // 3. The leader steps down.
    let mut messages = session().await;
    world.follower.route.send_replace(LeaderRoute::Unknown);
    world.over.cancel();
    let end = messages.next().await.unwrap().unwrap_err();
    assert_eq!(end.code(), Code::Unavailable);
    becomes(open, 0).await;
    // 4. Without a leader, every call fails.
    let response = timeout(Duration::from_secs(5), beat(&channel, BEAT, &[])).await;
    assert_eq!(code(response.unwrap()), Code::Unavailable);
}

#[tokio::test]
async fn a_relayed_call_is_not_relayed_again() {
    let world = World::new().await;
    // The leader has lost leadership to the manager that is relaying to it.
    let channel = world.dial(&world.follower, "leader", Role::Manager).await;
    let leader = RemoteLeader {
        channel,
        incarnation: 1,
        over: CancellationToken::new(),
    };
    world
        .leader
        .route
        .send_replace(LeaderRoute::Remote(Arc::new(leader)));
    let worker = world.dial(&world.follower, "worker", Role::Worker).await;
    let response = timeout(Duration::from_secs(5), beat(&worker, BEAT, &[])).await;
    assert_eq!(code(response.unwrap()), Code::Unavailable);
}

#[tokio::test]
async fn a_call_waits_briefly_for_a_leader() {
    let world = World::new().await;
    world.follower.route.send_replace(LeaderRoute::Unknown);
    let worker = world.dial(&world.follower, "worker", Role::Worker).await;
    let waiting = tokio::spawn(async move { beat(&worker, BEAT, &[]).await });
    time::sleep(Duration::from_millis(100)).await;
    assert!(!waiting.is_finished());
    world.lead_to_leader().await;
    waiting.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_nodes_budget_applies_to_relayed_calls() {
    let world = World::new().await;
    let direct = world.dial(&world.leader, "worker", Role::Worker).await;
    let relayed = world.dial(&world.follower, "worker", Role::Worker).await;
    let mut sessions = Vec::new();
    for number in 0..limits::STREAMS_PER_NODE {
        let channel = if number % 2 == 0 { &direct } else { &relayed };
        let response = channel
            .dispatcher()
            .session(SessionRequest::default())
            .await;
        sessions.push(response.unwrap());
    }
    for channel in [&direct, &relayed] {
        let response = channel
            .dispatcher()
            .session(SessionRequest::default())
            .await;
        assert_eq!(code(response), Code::ResourceExhausted);
    }
    let other = world.dial(&world.follower, "other", Role::Worker).await;
    assert!(beat(&other, BEAT, &[]).await.is_ok());
    // Size is limited too: the first manager already rejects large requests from callers without a
    // certificate.
    let joiner = world.joiner(&world.follower).await;
    let request = IssueNodeCertificateRequest {
        csr: vec![b'x'; limits::JOIN_MESSAGE_LIMIT],
        ..Default::default()
    };
    let response = joiner.node_ca().issue_node_certificate(request).await;
    assert_eq!(code(response), Code::ResourceExhausted);
}

#[tokio::test]
async fn relayed_anonymous_callers_have_their_own_slots() {
    let world = World::new().await;
    let manager = world.dial(&world.leader, "follower", Role::Manager).await;
    let sealed = envelope_of(None);
    let call = || {
        let headers = [("waxseal-envelope-bin", sealed.as_str())];
        let request = with_headers(NodeCertificateStatusRequest::default(), &headers);
        let mut client = Grpc::new(manager.clone());
        async move {
            client
                .ready()
                .await
                .map_err(|error| Status::unknown(error.to_string()))?;
            let codec = tonic_prost::ProstCodec::<
                NodeCertificateStatusRequest,
                NodeCertificateStatusResponse,
            >::default();
            let path = PathAndQuery::from_static(
                "/waxseal.v1.Relay/docker.swarmkit.v1.NodeCA/NodeCertificateStatus",
            );
            client.unary(request, path, codec).await
        }
    };
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..=limits::RELAYED_ANONYMOUS_CALLS {
        calls.spawn(call());
    }
    let first = timeout(Duration::from_secs(10), calls.join_next()).await;
    let refused = first.unwrap().unwrap().unwrap();
    assert_eq!(code(refused), Code::ResourceExhausted);
    let next = timeout(Duration::from_millis(200), calls.join_next()).await;
    assert!(next.is_err(), "the others are held");
    let worker = world.dial(&world.follower, "worker", Role::Worker).await;
    assert!(beat(&worker, BEAT, &[]).await.is_ok());
}
