//! Measures refreshing secrets from Vault: what unchanged secrets cost, and how soon a changed
//! value reaches running tasks. Docker has no equivalent.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_api_types::sources::{Origins, SecretOutcome, SyncOutcome};
use waxseal_tests::{DaemonOptions, Engine, Scene, eventually};

use super::{
    contents::{LOOK, MEMBERS, TASKS, data, start_tasks, time_change},
    raise_descriptors,
};
use crate::{
    clients::http::Requests,
    report::{self, Pairs, millis},
    servers::{
        server::{Server, Side, order},
        vault::{TOKEN, VaultServer, send},
    },
};

const REFRESH: &str = "/waxseal/v1/secrets/refresh";
/// Number of unchanged secrets, each with its own path in Vault.
const SECRETS: usize = 1_000;
/// Number of secrets in one refresh request.
const BATCH: usize = 250;
/// Number of connections for direct reads. The leader reads this many paths of a source at a time.
const CONNECTIONS: usize = 8;
/// Number of timed changes per round.
const CHANGES_PER_ROUND: usize = 10;
/// Target for the time from a refresh until all tasks have the changed value.
const TARGET: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_mins(2);

pub(crate) fn sources(scene: &Scene, rounds: usize) -> Result<()> {
    raise_descriptors(MEMBERS)?;
    let vault = VaultServer::development(scene, "sources-vault", &["auth enable jwt"])?;
    let policy = r#"path "secret/data/*" { capabilities = ["read"] }"#;
    vault.write("policy.hcl", policy)?;
    vault.run("policy write waxseal policy.hcl")?;
    vault.run(
        "write auth/jwt/role/waxseal role_type=jwt user_claim=sub bound_audiences=corp \
         token_policies=waxseal",
    )?;
    unchanged(scene, &vault, rounds)?;
    changed(scene, &vault, rounds)
}

fn unchanged(scene: &Scene, vault: &VaultServer, rounds: usize) -> Result<()> {
    let metrics = SocketAddr::from((scene.address(), 9323));
    let options = DaemonOptions {
        arguments: vec![format!("--metrics-addr={metrics}")],
        ..DaemonOptions::default()
    };
    let server = Server::boot(scene, Side::Ours, "unchanged", &options)?;
    server.found(false)?;
    let engine = &server.engine;
    add_source(engine, vault)?;
    send(vault.address, CONNECTIONS, SECRETS, Paths::writes()?)?;
    let names: Vec<_> = (0..SECRETS).map(|number| format!("s{number}")).collect();
    for name in &names {
        post(engine, "/secrets/create", &secret(name, name))?;
    }
    // The leader refreshes each new secret once.
    refreshed_since(engine, &vec![Value::Null; SECRETS])?;
    // 1. Compare refreshes on request with reading the same paths directly.
    let before = log_index(metrics)?;
    let mut pairs = Pairs::of(["waxseal", "direct reads"]);
    for round in 0..rounds {
        for side in order(round) {
            let begin = Instant::now();
            if side == Side::Ours {
                refresh(engine, &names)?;
                pairs.ours.push(begin.elapsed());
            } else {
                send(vault.address, CONNECTIONS, SECRETS, Paths::reads())?;
                pairs.other.push(begin.elapsed());
            }
        }
    }
    let title = format!("refreshing {SECRETS} unchanged secrets");
    report::figure(&title, "ms", &pairs, None, |time| millis(*time));
    let entries = log_index(metrics)? - before;
    println!("Raft log entries for {rounds} refreshes on request: {entries}, target 0");
    // 2. Count the entries while the leader refreshes on its schedule.
    let schedule = json!({"refresh_secs": 5});
    post(engine, "/waxseal/v1/sources/corp/update", &schedule)?;
    let before = log_index(metrics)?;
    for _ in 0..rounds {
        refreshed_since(engine, &last_successes(engine)?)?;
    }
    let entries = log_index(metrics)? - before;
    println!("Raft log entries for {rounds} scheduled refreshes: {entries}, target 0\n");
    Ok(())
}

fn changed(scene: &Scene, vault: &VaultServer, rounds: usize) -> Result<()> {
    let server = Server::start(scene, Side::Ours, "changed", false)?;
    add_source(&server.engine, vault)?;
    let mut host = start_tasks(&server, &secret("key", "s0"))?;
    let (engine, address) = (server.engine.clone(), vault.address);
    let times = host.during("the secret changes", PATIENCE, move || {
        let changes = rounds * CHANGES_PER_ROUND;
        let mut times = Vec::new();
        for _ in 0..changes {
            send(address, 1, 1, Paths::writes()?)?;
            let request = json!({"names": ["key"]});
            times.push(time_change(&engine, REFRESH, &request, LOOK)?);
        }
        let version = &engine.get("/waxseal/v1/secrets/key/versions")?["version"];
        ensure!(*version == changes + 1, "only {version} versions");
        Ok(times)
    })?;
    let title = format!("from a refresh to the new value in {TASKS} tasks on {MEMBERS} members");
    report::times(&title, &times);
    println!("target: < {TARGET:?}\n");
    Ok(())
}

/// Adds the source `corp`, which isn't refreshed on a schedule during a run.
fn add_source(engine: &Engine, vault: &VaultServer) -> Result<()> {
    let keys = engine.get("/waxseal/v1/secrets/keys")?;
    vault.write("login.pem", keys["login_key"].as_str().context("no key")?)?;
    vault.run("write auth/jwt/config jwt_validation_pubkeys=@login.pem")?;
    let source = json!({
        "name": "corp",
        "addresses": [format!("http://{}", vault.address)],
        "jwt_role": "waxseal",
        "refresh_secs": 86_400,
    });
    post(engine, "/waxseal/v1/sources", &source).map(drop)
}

fn secret(name: &str, reference: &str) -> Value {
    json!({"Name": name, "Driver": {"Name": "corp", "Options": {"ref": reference}}})
}

fn post(engine: &Engine, path: &str, body: &Value) -> Result<Value> {
    let response = engine.call("POST", path, Some(body))?;
    ensure!(response.status.is_success(), "{path}: {:?}", response.body);
    response.json()
}

fn refresh(engine: &Engine, names: &[String]) -> Result<()> {
    for names in names.chunks(BATCH) {
        let outcomes = post(engine, REFRESH, &json!({"names": names}))?;
        let outcomes: Vec<SecretOutcome> = serde_json::from_value(outcomes)?;
        let unchanged = outcomes
            .iter()
            .filter(|one| one.outcome == SyncOutcome::Unchanged);
        ensure!(unchanged.count() == names.len(), "{outcomes:?}");
    }
    Ok(())
}

/// Returns the time of each secret's last refresh, or null.
fn last_successes(engine: &Engine) -> Result<Vec<Value>> {
    let origins: Origins = serde_json::from_value(engine.get("/waxseal/v1/secrets/origins")?)?;
    ensure!(origins.secrets.len() == SECRETS, "secrets are missing");
    let secrets = origins.secrets.iter();
    Ok(secrets.map(|one| json!(one.status.last_success)).collect())
}

/// Waits until the leader has refreshed every secret once more.
fn refreshed_since(engine: &Engine, before: &[Value]) -> Result<()> {
    eventually("every secret is refreshed", PATIENCE, || {
        let now = last_successes(engine)?;
        let left = now.iter().zip(before).filter(|(now, old)| now == old);
        ensure!(left.count() == 0, "some secrets weren't");
        Ok(())
    })
}

/// Returns the index of the latest entry in the Raft log.
fn log_index(metrics: SocketAddr) -> Result<u64> {
    let mut stream = TcpStream::connect(metrics)?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")?;
    let mut page = String::new();
    stream.read_to_string(&mut page)?;
    let name = "waxseal_raft_log_index{entry=\"last\"} ";
    let index = page.lines().find_map(|line| line.strip_prefix(name));
    Ok(index.context("no log index")?.parse()?)
}

/// Requests to the paths `s0`, `s1`, and so on.
struct Paths {
    method: &'static str,
    body: String,
}

impl Paths {
    fn reads() -> Paths {
        let (method, body) = ("GET", String::new());
        Paths { method, body }
    }

    /// Each series writes a new random value.
    fn writes() -> Result<Paths> {
        let (method, body) = ("PUT", json!({"data": {"value": data()?}}).to_string());
        Ok(Paths { method, body })
    }
}

impl Requests for Paths {
    fn write(&self, number: usize, buffer: &mut Vec<u8>) {
        let Paths { method, body } = self;
        *buffer = format!(
            "{method} /v1/secret/data/s{number} HTTP/1.1\r\nHost: vault\r\n\
             X-Vault-Token: {TOKEN}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .into_bytes();
    }

    fn status(&self) -> &'static [u8; 3] {
        b"200"
    }
}
