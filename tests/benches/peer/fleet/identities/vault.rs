//! Vault's PKI engine, set up to sign as fast as it can: in memory, without TLS or an audit log,
//! and without storing the certificates.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Result;
use serde_json::json;
use waxseal_tests::Scene;

use super::{Host, MEMBERS, PATIENCE, PAUSE};
use crate::{
    clients::http::Requests,
    measure::{Measured, measure_processes},
    one_manager::joins::Joiner,
    servers::vault::{self, TOKEN, VaultServer},
};

/// Commands that create a P-256 root, and a role with the profile of a task's certificate.
const SETUP: [&str; 3] = [
    "secrets enable -max-lease-ttl=87600h pki",
    "write pki/root/generate/internal common_name=root key_type=ec key_bits=256 ttl=87600h",
    "write pki/roles/task no_store=true key_type=ec key_bits=256 key_usage=DigitalSignature \
     ttl=72h allow_any_name=true allowed_uri_sans=spiffe://* use_csr_common_name=false \
     use_csr_sans=false",
];
/// Number of untimed requests, which fill Vault's caches.
const WARM_UP: usize = 500;

/// A Vault server with a PKI engine.
pub(super) struct Vault {
    server: VaultServer,
    requests: Signings,
}

/// One complete HTTP request for each key.
#[derive(Clone)]
struct Signings(Arc<[String]>);

impl Vault {
    pub(super) fn start(scene: &Scene, keys: &[Joiner]) -> Result<Vault> {
        let server = VaultServer::development(scene, "vault", &SETUP)?;
        let requests = Signings(keys.iter().map(|key| request(&key.csr)).collect());
        send(server.address, requests.clone(), WARM_UP.min(keys.len()))?;
        Ok(Vault { server, requests })
    }

    /// Signs a certificate for every key. The fleet keeps sending heartbeats meanwhile, as it does
    /// while Waxseal signs.
    pub(super) fn sign_all(&self, host: &mut Host) -> Result<Measured> {
        host.rest(PAUSE);
        let (address, requests) = (self.server.address, self.requests.clone());
        let count = requests.0.len();
        measure_processes(&[self.server.pid()], || {
            host.during("Vault signs", PATIENCE, move || {
                send(address, requests, count)
            })
        })
    }
}

impl Requests for Signings {
    fn write(&self, number: usize, buffer: &mut Vec<u8>) {
        buffer.clear();
        buffer.extend_from_slice(self.0[number].as_bytes());
    }

    fn status(&self) -> &'static [u8; 3] {
        b"200"
    }
}

/// Builds a request for the same kinds of names that a task of the service `web` gets.
fn request(csr: &str) -> String {
    let body = json!({
        "csr": csr,
        "common_name": "web",
        "alt_names": "tasks.web",
        "uri_sans": "spiffe://example.org/service/web",
    });
    let body = body.to_string();
    format!(
        "POST /v1/pki/sign/task HTTP/1.1\r\nHost: vault\r\nX-Vault-Token: {TOKEN}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn send(address: SocketAddr, requests: Signings, count: usize) -> Result<Vec<Duration>> {
    vault::send(address, MEMBERS, count, requests)
}
