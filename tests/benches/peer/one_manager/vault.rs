//! Compares writing 1 KiB secrets with Vault. Both servers use Raft storage on the same disk, and
//! receive the requests on a unix socket.

use std::{fmt, time::Duration};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::json;
use waxseal_tests::{Scene, eventually};

use super::secrets::{CONCURRENT, Creations, Load, SINGLE, WARM_UP};
use crate::{
    clients::http,
    measure::{Measured, measure_processes},
    report::Comparison,
    servers::{
        server::Program,
        vault::{self, VaultServer},
    },
};

/// The workloads, each with the minimum ratio of Waxseal's rate to the audited Vault's.
const LOADS: [(Load, f64); 2] = [(SINGLE, 6.0), (CONCURRENT, 15.0)];
const AUDITED: &str = "vault KV 2 audit";
/// Timeout for a new KV engine to accept writes.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Store {
    Waxseal,
    /// KV version 2 with a file audit device. Like Waxseal, it keeps versions and an audit log.
    Audited,
    /// KV version 1 without an audit device, which is Vault's fastest setup.
    Fastest,
}

impl fmt::Display for Store {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Store::Waxseal => "waxseal",
            Store::Audited => AUDITED,
            Store::Fastest => "vault KV 1",
        })
    }
}

pub(crate) fn compare(scene: &Scene, rounds: usize) -> Result<()> {
    println!("{}", vault::version()?);
    let stores = [Store::Waxseal, Store::Audited, Store::Fastest];
    for (load, target) in LOADS {
        let runs = Comparison::run(&stores, rounds, |store| match store {
            Store::Waxseal => load.run(scene, Program::Current),
            Store::Audited | Store::Fastest => run(scene, load, store == Store::Audited),
        })?;
        runs.rates(&load.title(), Some((AUDITED, target)));
    }
    Ok(())
}

/// Runs a workload on a new Vault server.
fn run(scene: &Scene, load: Load, is_audited: bool) -> Result<Measured> {
    let setup: &[&str] = if is_audited {
        &[
            "secrets enable -version=2 kv",
            "audit enable file file_path=audit.log",
        ]
    } else {
        &["secrets enable -version=1 kv"]
    };
    let server = VaultServer::raft(scene, setup)?;
    // KV version 2 rejects writes until it has prepared its storage.
    eventually("the KV engine is ready", PATIENCE, || {
        server.run("kv put -mount=kv ready value=1")
    })?;
    let devices = server.run("read -format=json sys/audit")?;
    ensure!(
        devices.contains("audit.log") == is_audited,
        "Vault has the wrong audit devices: {devices}"
    );
    let socket = server.socket();
    http::run(&socket, 16, WARM_UP, writes(&server, is_audited, 0)?)?;
    let writes = writes(&server, is_audited, WARM_UP)?;
    let measured = measure_processes(&[server.pid()], || {
        http::run(&socket, load.connections, load.count, writes)
    })?;
    server.remove()?;
    Ok(measured)
}

/// Returns requests that write 1 KiB of text to distinct keys, numbered from `first`.
fn writes(server: &VaultServer, is_versioned: bool, first: usize) -> Result<Creations> {
    let mut random = [0; 768];
    getrandom::fill(&mut random)
        .ok()
        .context("no random bytes")?;
    let secret = json!({"value": STANDARD.encode(random)});
    let (prefix, body, status) = if is_versioned {
        ("kv/data", json!({"data": secret}).to_string(), b"200")
    } else {
        ("kv", secret.to_string(), b"204")
    };
    Creations::raw(first, status, |name| {
        format!(
            "PUT /v1/{prefix}/{name} HTTP/1.1\r\nHost: vault\r\nX-Vault-Token: {}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            server.token,
            body.len()
        )
    })
}
