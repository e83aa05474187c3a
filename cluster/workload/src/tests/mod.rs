//! Tests that talk to an endpoint through its socket, and the fixtures that all tests share.

mod calls;
mod clients;
mod connections;
pub(crate) mod frames;
mod memory;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures::future::{BoxFuture, pending};
use parking_lot::Mutex;
use tempfile::TempDir;
use time::OffsetDateTime;
use tokio::sync::watch;
use waxseal_ca::{
    Clock, Csr, NodeKey, SystemClock,
    service::{Bundle, Claims, JwtKey, ServiceCa, ServiceProfile, SpiffeId, Svid, TrustDomain},
};

use crate::{Endpoint, Held, SOCKET_NAME, TokenError, TokenSigner};

const DOMAIN: &str = "example.internal";
const WEB: &str = "spiffe://example.internal/service/web";
const DB: &str = "spiffe://example.internal/service/db";
pub(crate) const LIFETIME: Duration = Duration::from_hours(1);

/// A wall clock that starts at the real time, since third-party clients check expiration.
#[derive(Debug)]
pub(crate) struct TestClock(pub(crate) Mutex<OffsetDateTime>);

impl Clock for TestClock {
    fn now(&self) -> OffsetDateTime {
        *self.0.lock()
    }
}

#[derive(Clone)]
pub(crate) enum Behavior {
    Sign,
    Fail(TokenError),
    Hang,
}

/// Signs tokens for the service `web`.
pub(crate) struct Signer {
    key: JwtKey,
    pub(crate) clock: Arc<TestClock>,
    pub(crate) behavior: Mutex<Behavior>,
    pub(crate) generation: AtomicU64,
    requests: AtomicUsize,
}

impl Signer {
    pub(crate) fn new() -> Arc<Signer> {
        Arc::new(Signer {
            key: JwtKey::generate().unwrap(),
            clock: Arc::new(TestClock(Mutex::new(SystemClock.now()))),
            behavior: Mutex::new(Behavior::Sign),
            generation: AtomicU64::new(0),
            requests: AtomicUsize::new(0),
        })
    }

    pub(crate) fn requests(&self) -> usize {
        self.requests.load(SeqCst)
    }

    fn token(&self, subject: &str, audiences: &[String]) -> String {
        let claims = Claims {
            issuer: "https://issuer.example",
            subject: &SpiffeId::parse(subject).unwrap(),
            audiences,
            lifetime: LIFETIME,
            service: "web",
            service_id: "service1",
            stack: None,
            task_id: "task1",
            node_id: "node1",
        };
        self.key.sign(&claims, self.clock.now()).unwrap()
    }
}

impl TokenSigner for Signer {
    fn sign(&self, audiences: Vec<String>) -> BoxFuture<'_, Result<String, TokenError>> {
        self.requests.fetch_add(1, SeqCst);
        let behavior = self.behavior.lock().clone();
        Box::pin(async move {
            tokio::task::yield_now().await;
            match behavior {
                Behavior::Sign => Ok(self.token(WEB, &audiences)),
                Behavior::Fail(error) => Err(error),
                Behavior::Hang => pending().await,
            }
        })
    }

    fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }
}

/// A task of the service `web`, with a running endpoint.
struct Task {
    ca: ServiceCa,
    signer: Arc<Signer>,
    held: watch::Sender<Held>,
    endpoint: Option<Endpoint>,
    directory: TempDir,
}

impl Task {
    fn start() -> Task {
        let (ca, root) = root();
        let signer = Signer::new();
        let bundle = Bundle {
            trust_domain: TrustDomain::parse(DOMAIN).unwrap(),
            roots: vec![root],
            jwt_keys: vec![signer.key.public_key()],
            sequence: 1,
        };
        let held = watch::Sender::new(Held {
            svid: issue(&ca),
            bundle: Arc::new(bundle),
        });
        let mut task = Task {
            ca,
            signer,
            held,
            endpoint: None,
            directory: tempfile::tempdir().unwrap(),
        };
        task.listen();
        task
    }

    fn serve(&self, directory: &std::path::Path) -> std::io::Result<Endpoint> {
        let (signer, clock) = (self.signer.clone(), self.signer.clock.clone());
        Endpoint::serve(directory, self.held.subscribe(), signer, clock)
    }

    /// Starts a new endpoint, and then drops the previous one.
    fn listen(&mut self) {
        self.endpoint = Some(self.serve(self.directory.path()).unwrap());
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join(SOCKET_NAME)
    }

    fn address(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    fn held(&self) -> Held {
        self.held.borrow().clone()
    }

    fn renew(&self) {
        self.held.send_modify(|held| held.svid = issue(&self.ca));
    }

    fn change_bundle(&self, change: impl FnOnce(&mut Bundle)) {
        self.held
            .send_modify(|held| change(Arc::make_mut(&mut held.bundle)));
    }
}

/// Lets the other tasks finish their work. A paused clock jumps even if a socket has just become
/// ready, so one sleep isn't enough.
async fn settle() {
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns a new root and its DER certificate.
fn root() -> (ServiceCa, Vec<u8>) {
    let ca = ServiceCa::generate(&TrustDomain::parse(DOMAIN).unwrap(), SystemClock.now()).unwrap();
    let info = waxseal_ca::service::CertificateInfo::from_pem(ca.cert_pem().as_bytes());
    (ca, info.unwrap().der)
}

fn issue(ca: &ServiceCa) -> Arc<Svid> {
    let key = NodeKey::generate().unwrap();
    let profile = ServiceProfile {
        id: &SpiffeId::parse(WEB).unwrap(),
        common_name: "web",
        dns_names: &["web".to_owned()],
        lifetime: LIFETIME,
    };
    let request = Csr::parse(key.csr_pem().unwrap().as_bytes()).unwrap();
    let certificate = ca.issue(&profile, &request, SystemClock.now()).unwrap();
    Arc::new(Svid::new(key, vec![certificate.der]).unwrap())
}
