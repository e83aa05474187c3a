//! Tests signing by an external CA: Debian's cfssl server, set to require the manager's
//! certificate.

use std::{
    fs,
    net::TcpListener,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};
use waxseal_ca::{Clock, Csr, NodeCredentials, NodeKey, Role, SystemClock, x509::serial::Serial};
use waxseal_cluster::objects::{
    Certificate, Cluster, ExternalCa, IssuanceState, NodeRole, SignerTrouble, external_ca::Protocol,
};
use waxseal_manager::{Manager, NewCluster, Start};
use waxseal_wire::swarmkit::{IssueNodeCertificateRequest, NodeCertificateStatusRequest};

use crate::support::{DEADLINE, World, add_worker, node, open_session};

/// The configuration that an operator would use for a swarm.
const GOOD: &str = r#"{"signing": {
    "default": {
        "usages": ["digital signature", "key encipherment", "server auth", "client auth"],
        "expiry": "2160h", "backdate": "1h"
    }
}}"#;
/// A configuration that issues certificates that can't be used for client authentication.
const SERVERS_ONLY: &str = r#"{"signing": {
    "default": {
        "usages": ["digital signature", "key encipherment", "server auth"],
        "expiry": "2160h", "backdate": "1h"
    }
}}"#;

/// A cfssl server that signs with the test root's key.
struct Cfssl {
    directory: TempDir,
    port: u16,
    running: Option<Child>,
}

impl Cfssl {
    fn of(world: &World, config: &str) -> Cfssl {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        write("root.pem", world.root.cert_pem());
        write("root.key", &world.root.key_pem());
        write("config.json", config);
        write("names", "subjectAltName=IP:127.0.0.1");
        let script = "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
             -keyout tls.key -subj /CN=cfssl -out tls.csr && \
             openssl x509 -req -in tls.csr -CA root.pem -CAkey root.key -CAcreateserial -days 30 \
             -extfile names -out tls.pem";
        let made = Command::new("sh")
            .args(["-c", script])
            .current_dir(&directory)
            .output()
            .unwrap();
        assert!(
            made.status.success(),
            "{}",
            String::from_utf8_lossy(&made.stderr)
        );
        let free = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = free.local_addr().unwrap().port();
        Cfssl {
            directory,
            port,
            running: None,
        }
    }

    fn url(&self) -> String {
        format!("https://127.0.0.1:{}/api/v1/cfssl/sign", self.port)
    }

    fn start(&mut self) {
        let log = fs::File::create(self.directory.path().join("log")).unwrap();
        let child = Command::new("cfssl")
            .args([
                "serve",
                "-address",
                "127.0.0.1",
                "-port",
                &self.port.to_string(),
            ])
            .args([
                "-ca",
                "root.pem",
                "-ca-key",
                "root.key",
                "-config",
                "config.json",
            ])
            .args(["-tls-cert", "tls.pem", "-tls-key", "tls.key"])
            .args(["-mutual-tls-ca", "root.pem"])
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        self.running = Some(child.expect("cfssl, of the package golang-cfssl"));
        let end = std::time::Instant::now() + DEADLINE;
        while std::net::TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            assert!(
                std::time::Instant::now() < end,
                "cfssl does not listen: {}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn stop(&mut self) {
        if let Some(mut child) = self.running.take() {
            // The server may have already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Cfssl {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Creates a cluster whose root key is held only by the external CA.
pub(crate) async fn found(world: &World, url: String) -> Manager {
    let mut cluster: Cluster = world.cluster();
    cluster.root_ca.as_mut().unwrap().ca_key.clear();
    let settings = cluster.spec.as_mut().unwrap().ca_config.as_mut().unwrap();
    settings.external_cas = vec![ExternalCa {
        protocol: Protocol::Cfssl.into(),
        url,
        ..ExternalCa::default()
    }];
    let new = NewCluster {
        cluster,
        node: node("manager", NodeRole::Manager),
    };
    let manager = world.start(Start::Bootstrap(Box::new(new))).await.unwrap();
    add_worker(&manager, "w1").await;
    manager
}

/// Sends a join request, and returns the node's ID and key.
pub(crate) async fn ask(world: &World, manager: &Manager) -> (String, NodeKey) {
    let key = NodeKey::generate().unwrap();
    let request = IssueNodeCertificateRequest {
        csr: key.csr_pem().unwrap().into_bytes(),
        token: world.tokens.token(Role::Worker).expose_text().into(),
        ..Default::default()
    };
    let joiner = world.joiner(manager).await;
    let response = joiner.node_ca().issue_node_certificate(request).await;
    (response.unwrap().into_inner().node_id, key)
}

pub(crate) async fn certificate(world: &World, manager: &Manager, node_id: &str) -> Certificate {
    let joiner = world.joiner(manager).await;
    let request = NodeCertificateStatusRequest {
        node_id: node_id.to_owned(),
    };
    let mut node_ca = joiner.node_ca();
    let response = timeout(DEADLINE, node_ca.node_certificate_status(request));
    response
        .await
        .unwrap()
        .unwrap()
        .into_inner()
        .certificate
        .unwrap()
}

pub(crate) fn state(certificate: &Certificate) -> IssuanceState {
    certificate.status.as_ref().unwrap().state()
}

pub(crate) fn trouble(manager: &Manager) -> Option<SignerTrouble> {
    manager.read(|state| state.cluster()?.signer_trouble.clone())
}

pub(crate) async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let end = Instant::now() + DEADLINE;
    while !holds() {
        assert!(Instant::now() < end, "not in time: {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs cfssl and openssl; run tests/run"]
async fn cfssl_signs_and_the_cluster_runs_while_it_is_down() {
    let world = World::at(SystemClock.now());
    let mut cfssl = Cfssl::of(&world, GOOD);
    cfssl.start();
    let manager = found(&world, cfssl.url()).await;

    // 1. A node joins and gets its certificate from cfssl, and the serial number is recorded.
    let (node_id, key) = ask(&world, &manager).await;
    let issued = certificate(&world, &manager, &node_id).await;
    assert_eq!(
        state(&issued),
        IssuanceState::Issued,
        "{:?} {}",
        issued.status,
        cfssl.log()
    );
    let now = world.clock.now();
    let credentials =
        NodeCredentials::new(&issued.certificate, key, world.root.trust(), now).unwrap();
    assert_eq!(credentials.identity().node_id, node_id);
    assert_eq!(credentials.identity().role, Role::Worker);
    let recorded = Serial::from_bytes(&issued.serial).unwrap();
    assert_eq!(credentials.identity().serial, recorded);
    assert!(trouble(&manager).is_none());
    let member = world.dial(&manager, Arc::clone(&credentials)).await;
    let (_messages, _) = open_session(&member).await.unwrap();

    // 2. While the CA is down, requests wait, the failure is recorded, and members keep working.
    cfssl.stop();
    let (waiting, _) = ask(&world, &manager).await;
    eventually("the trouble is on record", || trouble(&manager).is_some()).await;
    let text = trouble(&manager).unwrap().error;
    assert!(
        text.starts_with("unable to perform certificate signing request: https://"),
        "{text}"
    );
    let held = certificate(&world, &manager, &waiting).await;
    assert_eq!(state(&held), IssuanceState::Pending);
    open_session(&member).await.unwrap();

    // 3. When the CA is back, pending requests are signed without being resent, and the recorded
    //    failure is cleared.
    cfssl.start();
    let is_issued = || {
        manager.read(|state| {
            let node = state.node(&waiting)?;
            Some(self::state(node.certificate.as_ref()?) == IssuanceState::Issued)
        })
    };
    eventually("the request is signed", || is_issued() == Some(true)).await;
    eventually("the record is clean", || trouble(&manager).is_none()).await;
    manager.shutdown(DEADLINE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs cfssl and openssl; run tests/run"]
async fn a_certificate_that_violates_the_profile_is_not_stored() {
    let world = World::at(SystemClock.now());
    let mut cfssl = Cfssl::of(&world, SERVERS_ONLY);
    cfssl.start();
    let manager = found(&world, cfssl.url()).await;
    let (node_id, _) = ask(&world, &manager).await;
    let refused = certificate(&world, &manager, &node_id).await;
    let status = refused.status.clone().unwrap();
    assert_eq!(status.state(), IssuanceState::Failed);
    assert!(
        status
            .err
            .starts_with("the certificate's extKeyUsage does not match"),
        "{}",
        status.err
    );
    assert!(refused.certificate.is_empty());
    manager.shutdown(DEADLINE).await;
}

/// Checks the harness itself: cfssl doesn't sign for callers without a manager's certificate.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs cfssl and openssl; run tests/run"]
async fn cfssl_refuses_callers_without_a_certificate() {
    let world = World::at(SystemClock.now());
    let mut cfssl = Cfssl::of(&world, GOOD);
    cfssl.start();
    let key = NodeKey::generate().unwrap();
    let pem = key.csr_pem().unwrap();
    Csr::parse(pem.as_bytes()).unwrap();
    let asked = Command::new("openssl")
        .args(["s_client", "-connect", &format!("127.0.0.1:{}", cfssl.port)])
        .args(["-CAfile", "root.pem", "-brief"])
        .current_dir(&cfssl.directory)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&asked.stderr).into_owned() + &cfssl.log();
    assert!(said.contains("certificate"), "{said}");
    assert!(
        said.contains("didn't provide a certificate")
            || said.contains("bad certificate")
            || said.contains("certificate required"),
        "{said}"
    );
}
