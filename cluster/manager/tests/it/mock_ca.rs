//! A mock external CA. By default, it responds like the cfssl server (`api/signhandler`,
//! `api.HandleError`).

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rcgen::{CertificateParams, Issuer, KeyPair, SanType};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject},
};
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_rustls::TlsAcceptor;
use waxseal_ca::{
    CertificateExpiry, Clock, Csr, NodeProfile, Role, RootAuthority, test_util::ManualClock,
    x509::serial::Serial,
};

use crate::support::World;

/// The response to a signing request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Sign,
    /// Rejects the request, as cfssl does if it can't parse it or isn't allowed to sign it.
    Refuse,
    /// Responds with status 500 and an HTML page.
    Fail,
    Silence,
}

/// A request as the CA received it.
#[derive(Clone, Debug)]
pub(crate) struct Asked {
    pub(crate) node_id: String,
    pub(crate) headers: HeaderMap,
}

struct MockState {
    root: RootAuthority,
    clock: Arc<ManualClock>,
    usual: Mutex<Reply>,
    for_nodes: Mutex<HashMap<String, Reply>>,
    asked: Mutex<Vec<Asked>>,
}

/// A CA that signs with the test root's key. Dropping it stops the server.
pub(crate) struct MockCa {
    shared: Arc<MockState>,
    port: u16,
    serving: JoinHandle<()>,
}

impl MockCa {
    pub(crate) async fn of(world: &World) -> MockCa {
        let now = world.clock.now();
        let (cert, key) = (world.root.cert_pem(), world.root.key_pem());
        let root = RootAuthority::from_pem(cert.as_bytes(), key.as_bytes(), now).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(server(&root, now)));
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let shared = Arc::new(MockState {
            root,
            clock: Arc::clone(&world.clock),
            usual: Mutex::new(Reply::Sign),
            for_nodes: Mutex::default(),
            asked: Mutex::default(),
        });
        let serving = tokio::spawn({
            let shared = Arc::clone(&shared);
            async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let (acceptor, shared) = (acceptor.clone(), Arc::clone(&shared));
                    tokio::spawn(async move {
                        let Ok(stream) = acceptor.accept(stream).await else {
                            return;
                        };
                        let response = service_fn(|request| shared.respond(request));
                        let server = hyper::server::conn::http1::Builder::new();
                        let _ = server
                            .serve_connection(TokioIo::new(stream), response)
                            .await;
                    });
                }
            }
        });
        MockCa {
            shared,
            port,
            serving,
        }
    }

    /// Returns the CA's URL, with `credentials` before the host.
    pub(crate) fn url(&self, credentials: &str) -> String {
        format!(
            "https://{credentials}127.0.0.1:{}/api/v1/cfssl/sign",
            self.port
        )
    }

    /// Sets the default response for nodes that don't have their own.
    pub(crate) fn responds(&self, usual: Reply) {
        *self.shared.usual.lock() = usual;
    }

    pub(crate) fn responds_for(&self, node_id: &str, response: Reply) {
        let mut for_nodes = self.shared.for_nodes.lock();
        for_nodes.insert(node_id.to_owned(), response);
    }

    /// Returns all requests received so far.
    pub(crate) fn asked(&self) -> Vec<Asked> {
        self.shared.asked.lock().clone()
    }

    pub(crate) fn asked_for(&self, node_id: &str) -> usize {
        let asked = self.asked();
        asked
            .iter()
            .filter(|asked| asked.node_id == node_id)
            .count()
    }
}

impl Drop for MockCa {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// Returns a TLS configuration with a certificate that the root issued for this host.
fn server(root: &RootAuthority, now: time::OffsetDateTime) -> ServerConfig {
    let der = CertificateDer::from_pem_slice(root.cert_pem().as_bytes()).unwrap();
    let issuer = Issuer::from_ca_cert_der(&der, KeyPair::from_pem(&root.key_pem()).unwrap());
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::default();
    params.not_before = now - time::Duration::HOUR;
    params.not_after = now + time::Duration::DAY;
    params.subject_alt_names = vec![SanType::IpAddress([127, 0, 0, 1].into())];
    let cert = params.signed_by(&key, &issuer.unwrap()).unwrap();
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let provider = Arc::new(waxseal_key_exchange::classical_provider());
    ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap()
}

impl MockState {
    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
        let headers = request.headers().clone();
        let body = request.into_body().collect().await.unwrap().to_bytes();
        let body: Value = serde_json::from_slice(&body).unwrap();
        let node_id = body["subject"]["CN"].as_str().unwrap().to_owned();
        let reply = self.for_nodes.lock().get(&node_id).copied();
        let reply = reply.unwrap_or(*self.usual.lock());
        let number = {
            let mut asked = self.asked.lock();
            asked.push(Asked { node_id, headers });
            asked.len()
        };
        let (status, text) = match reply {
            Reply::Sign => (200, self.sign(&body, number)),
            Reply::Refuse => (400, refusal()),
            Reply::Fail => (500, "<h1>Internal Server Error</h1>".to_owned()),
            Reply::Silence => {
                tokio::time::sleep(Duration::from_secs(60)).await;
                (504, String::new())
            }
        };
        let response = Response::builder().status(status);
        Ok(response.body(Full::new(text.into())).unwrap())
    }

    /// Signs a request. The serial number is derived from `number`, so that it is unique.
    fn sign(&self, body: &Value, number: usize) -> String {
        let subject = &body["subject"];
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let profile = NodeProfile {
            cluster_id: text(&subject["names"][0]["O"]),
            node_id: text(&subject["CN"]),
            role: match subject["names"][0]["OU"].as_str() {
                Some("swarm-manager") => Role::Manager,
                _ => Role::Worker,
            },
            expiry: CertificateExpiry::DEFAULT,
        };
        let csr = Csr::parse(text(&body["certificate_request"]).as_bytes()).unwrap();
        let mut random = [9; 20];
        random[12..].copy_from_slice(&number.to_be_bytes());
        let serial = Serial::from_random(random).unwrap();
        let issued = self.root.issue(&profile, &csr, serial, self.clock.now());
        let result = json!({ "certificate": issued.unwrap().pem });
        json!({"success": true, "result": result, "errors": [], "messages": []}).to_string()
    }
}

fn refusal() -> String {
    let error = json!({"code": 9003, "message": "x509: cannot parse URI \"http://[bad\""});
    json!({"success": false, "result": null, "errors": [error], "messages": []}).to_string()
}
