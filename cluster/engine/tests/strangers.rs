//! Tests that only the engine that this daemon told to join can use the gate, not other local
//! users.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixListener, UnixStream},
    process::Command,
    sync::mpsc,
    time::{sleep, timeout},
};
use tonic::Code;
use waxseal_ca::{
    Clock, JoinToken, LiveTls, NodeCredentials, NodeKey, RootAuthority, SystemClock, TrustBundle,
};
use waxseal_engine::{Gate, GateConfig, GateStore, Membership};
use waxseal_wire::{
    Credentials, GOSSIP_PORT, ManagerChannel,
    assignments::AssignedSet,
    swarmkit::{
        AssignmentsRequest, AttachNetworkRequest, GetRootCaCertificateRequest, HeartbeatRequest,
        IssueNodeCertificateRequest, ListenSubscriptionsRequest, NodeCertificateStatusRequest,
        SessionRequest, UpdateTaskStatusRequest,
    },
};

const SOON: Duration = Duration::from_secs(10);
const INFO: &str =
    "HTTP/1.1 200 OK\r\nContent-Length: 40\r\n\r\n{\"Plugins\":{\"Authorization\":[\"policy\"]}}";
const NOBODY: u32 = 65534;

#[derive(Default)]
struct Kept(Mutex<Option<Vec<u8>>>);

impl GateStore for Kept {
    fn load(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().unwrap().clone())
    }

    fn save(&self, bytes: &[u8]) -> io::Result<()> {
        *self.0.lock().unwrap() = Some(bytes.to_vec());
        Ok(())
    }
}

/// Serves the API of an engine that isn't in a swarm. Passes each join request to the test and
/// leaves it pending, as an engine does until it has joined.
fn serve_engine(socket: &Path) -> mpsc::UnboundedReceiver<(Value, UnixStream)> {
    let listener = UnixListener::bind(socket).unwrap();
    let (joins, asked) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            // The gate also connects without a request, to get the engine's process ID.
            let Some(body) = read_body(&mut stream).await else {
                continue;
            };
            match serde_json::from_slice(&body) {
                Ok(join) => joins.send((join, stream)).unwrap(),
                Err(_) => stream.write_all(INFO.as_bytes()).await.unwrap(),
            }
        }
    });
    asked
}

async fn read_body(stream: &mut UnixStream) -> Option<Vec<u8>> {
    let mut request = Vec::new();
    loop {
        if stream.read_buf(&mut request).await.unwrap() == 0 {
            assert!(request.is_empty(), "the request is incomplete");
            return None;
        }
        let text = String::from_utf8_lossy(&request).to_lowercase();
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let mut lines = head.lines();
        let length = lines.find_map(|line| line.strip_prefix("content-length: "));
        let length = length.map_or(0, |length| length.parse().unwrap());
        if body.len() >= length {
            return Some(request.split_off(request.len() - length));
        }
    }
}

/// Returns the status codes of the calls that only the engine may make.
async fn codes(channel: &ManagerChannel) -> Vec<Code> {
    let mut dispatcher = channel.dispatcher();
    let session = dispatcher.session(SessionRequest::default()).await;
    let heartbeat = dispatcher.heartbeat(HeartbeatRequest::default()).await;
    let assignments = dispatcher.assignments(AssignmentsRequest::default()).await;
    let statuses = UpdateTaskStatusRequest::new("", Vec::new());
    let statuses = dispatcher.update_task_status(statuses).await;
    let mut logs = channel.log_broker();
    let logs = logs.listen_subscriptions(ListenSubscriptionsRequest {});
    let mut networks = channel.resource_allocator();
    let network = networks.attach_network(AttachNetworkRequest::default());
    let code = |status: Option<tonic::Status>| status.map_or(Code::Ok, |status| status.code());
    vec![
        code(session.err()),
        code(heartbeat.err()),
        code(assignments.err()),
        code(statuses.err()),
        code(logs.await.err()),
        code(network.await.err()),
    ]
}

#[tokio::test]
#[ignore = "needs root; run tests/run"]
async fn only_the_engine_of_this_host_is_served() {
    let dir = tempfile::tempdir().unwrap();
    let docker = dir.path().join("docker.sock");
    let mut joins = serve_engine(&docker);
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let gate = Gate::start(GateConfig {
        clock: Arc::clone(&clock),
        store: Arc::new(Kept::default()),
        docker,
        exec_root: dir.path().to_owned(),
        allow_tls12: false,
    });
    let gate = gate.unwrap();
    gate.set_membership(Some(Membership {
        node_id: "node".to_owned(),
        addresses: Some(waxseal_engine::EngineAddresses {
            listen: [127, 0, 0, 1].into(),
            advertise: [203, 0, 113, 1].into(),
            data_path: Some([198, 51, 100, 1].into()),
        }),
    }));
    // 1. The engine receives a token and exchanges it for a certificate.
    let (join, _open) = timeout(SOON, joins.recv()).await.unwrap().unwrap();
    assert_eq!(join["ListenAddr"], "127.0.0.1:2377");
    assert_eq!(join["AdvertiseAddr"], "203.0.113.1");
    assert_eq!(join["DataPathAddr"], "198.51.100.1");
    assert_eq!(gate.status().borrow().authorization_plugins, ["policy"]);
    let address = join["RemoteAddrs"][0].as_str().unwrap();
    let token = join["JoinToken"].as_str().unwrap();
    let stranger = ManagerChannel::dial(address, Credentials::FetchRoot);
    let stranger = stranger.await.unwrap();
    let mut ca = stranger.ca();
    let root = ca.get_root_ca_certificate(GetRootCaCertificateRequest {});
    let root = root.await.unwrap().into_inner().certificate;
    JoinToken::parse(token)
        .unwrap()
        .check_bundle(&root)
        .unwrap();
    let key = NodeKey::generate().unwrap();
    let request = |token: &str| IssueNodeCertificateRequest {
        csr: key.csr_pem().unwrap().into_bytes(),
        token: token.as_bytes().to_vec(),
        ..IssueNodeCertificateRequest::default()
    };
    let other = if token.ends_with('x') { 'y' } else { 'x' };
    let wrong = format!("{}{other}", &token[..token.len() - 1]);
    let mut node_ca = stranger.node_ca();
    let refused = node_ca.issue_node_certificate(request(&wrong)).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    let issued = node_ca.issue_node_certificate(request(token)).await;
    let node_id = issued.unwrap().into_inner().node_id;
    let status = node_ca.node_certificate_status(NodeCertificateStatusRequest { node_id });
    let certificate = status.await.unwrap().into_inner().certificate.unwrap();
    // 2. The token is now spent, and nothing else is served without a certificate.
    let refused = node_ca.issue_node_certificate(request(token)).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(codes(&stranger).await, [Code::Unauthenticated; 6]);
    // 3. The engine's calls are served.
    let trust = TrustBundle::from_pem(&root, clock.now()).unwrap();
    let credentials = NodeCredentials::new(&certificate.certificate, key, &trust, clock.now());
    let tls = LiveTls::new(Arc::new(trust), Some(credentials.unwrap()), clock);
    let engine = ManagerChannel::dial(address, Credentials::Member(&tls));
    let engine = engine.await.unwrap();
    let mut dispatcher = engine.dispatcher();
    let session = dispatcher.session(SessionRequest::default());
    let mut messages = session.await.unwrap().into_inner();
    let first = messages.message().await.unwrap().unwrap();
    let heartbeat = HeartbeatRequest {
        report: None,
        session_id: first.session_id,
        is_released: false,
    };
    dispatcher.heartbeat(heartbeat).await.unwrap();
    // 4. On the gossip port, another user is disconnected while root's connection stays open.
    let (host, _) = address.split_once(':').unwrap();
    let of_root = TcpStream::connect((host, GOSSIP_PORT)).await.unwrap();
    let read_to_end = format!("cat </dev/tcp/{host}/{GOSSIP_PORT}");
    let mut user = Command::new("bash");
    user.args(["-c", &read_to_end]).current_dir("/").uid(NOBODY);
    assert!(user.status().await.unwrap().success());
    let mut of_root = of_root.into_std().unwrap();
    let still_open = io::Read::read(&mut of_root, &mut [0]).unwrap_err();
    assert_eq!(still_open.kind(), io::ErrorKind::WouldBlock);
    // 5. An expected engine has also arrived if it connects with a certificate from the gate.
    gate.expect("node", "node", &root).unwrap();
    assert!(!gate.has_adopted("node"));
    let arrived = timeout(SOON, gate.arrived("node"));
    let (arrived, session) = tokio::join!(arrived, dispatcher.session(SessionRequest::default()));
    session.unwrap();
    arrived.unwrap();
    assert!(gate.has_adopted("node") && !gate.has_adopted("other"));
    let offer = gate.expect_unless_adopted("node", "node", &root).unwrap();
    assert!(offer.is_none() && !gate.is_engine_moving());
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root; run tests/run"]
async fn an_expected_engine_has_time_to_arrive_even_if_its_tasks_are_assigned_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Gate::start(GateConfig {
        clock: Arc::new(SystemClock),
        store: Arc::new(Kept::default()),
        docker: dir.path().join("docker.sock"),
        exec_root: dir.path().to_owned(),
        allow_tls12: false,
    });
    let gate = gate.unwrap();
    sleep(Duration::from_secs(60)).await;
    let root = RootAuthority::generate(SystemClock.now()).unwrap();
    gate.expect("node", "node", root.cert_pem().as_bytes())
        .unwrap();
    gate.assign(AssignedSet::default());
    // If this process stalls, the engine still gets the full time to connect.
    tokio::time::advance(Duration::from_secs(10)).await;
    sleep(Duration::from_secs(60)).await;
    assert!(!gate.status().borrow().is_lost);
    sleep(Duration::from_mins(5)).await;
    assert!(gate.status().borrow().is_lost);
}
