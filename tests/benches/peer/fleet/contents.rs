//! Measures the cost of delivering new secret data to running tasks. Docker has no equivalent.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use waxseal_tests::{Engine, Scene};

use super::{Host, drain_manager, raise_descriptors};
use crate::{
    clients::http,
    measure::{Measured, measure, memory_kib},
    one_manager::secrets::Creations,
    report::{self, Pairs},
    servers::server::{Server, Side},
};

/// Number of members, and the total number of tasks on them.
pub(super) const MEMBERS: usize = 100;
pub(super) const TASKS: usize = 1_000;
/// Number of timed changes per round.
const CHANGES_PER_ROUND: usize = 10;
/// Size of the secret in bytes.
const SECRET_BYTES: usize = 1024;
/// Target for the time until all tasks have a change.
const TARGET: Duration = Duration::from_secs(1);
/// Pause between changes while other secrets are being created.
const PAUSE: Duration = Duration::from_secs(1);
/// Number of secrets created in the meantime, and the number of connections that create them.
const WRITES: usize = 60_000;
const CONNECTIONS: usize = 16;
/// Minimum fraction of their normal rate that other writes should keep.
const WRITES_TARGET: f64 = 0.9;
/// Number of secrets that get new versions, the batch size, and the number of versions per secret.
const CHANGED: usize = 2_000;
const AT_ONCE: usize = 100;
const VERSIONS: usize = 9;
/// Target for the memory overhead per version in bytes, excluding its data.
const BYTES_TARGET: usize = 300;
const SETTLE: Duration = Duration::from_secs(9);
const PATIENCE: Duration = Duration::from_secs(60);
/// Intervals for polling the tasks during timed and untimed changes.
pub(super) const LOOK: Duration = Duration::from_millis(2);
const GLANCE: Duration = Duration::from_millis(100);

pub(crate) fn contents(scene: &Scene, rounds: usize) -> Result<()> {
    raise_descriptors(MEMBERS)?;
    let server = Server::start(scene, Side::Ours, "contents", false)?;
    let mut host = start_tasks(&server, &json!({ "Name": "key", "Data": data()? }))?;
    // 1. Measure the time until all tasks have the new data.
    let changes = rounds * CHANGES_PER_ROUND;
    let engine = server.engine.clone();
    let times = host.during("the secret changes", PATIENCE, move || {
        (0..changes)
            .map(|_| change(&engine, LOOK))
            .collect::<Result<Vec<_>>>()
    });
    report::times(
        &format!("new data of a secret in {TASKS} tasks on {MEMBERS} members"),
        &times?,
    );
    println!("target: < {TARGET:?}\n");
    // 2. Measure the effect on other writes.
    let mut pairs = Pairs::of(["a change each second", "none"]);
    for round in 0..rounds {
        let first = 2 * round * WRITES;
        pairs.other.push(writes(&mut host, &server, first)?);
        let over = Arc::new(AtomicBool::new(false));
        let (engine, until) = (server.engine.clone(), Arc::clone(&over));
        let changes = std::thread::spawn(move || -> Result<usize> {
            let mut changes = 0;
            while !until.load(Ordering::Relaxed) {
                let begin = Instant::now();
                change(&engine, GLANCE)?;
                changes += 1;
                std::thread::sleep(PAUSE.saturating_sub(begin.elapsed()));
            }
            Ok(changes)
        });
        let during = writes(&mut host, &server, first + WRITES);
        over.store(true, Ordering::Relaxed);
        let changes = host.during("the last change", PATIENCE, move || {
            changes.join().ok().context("a change panicked")?
        })?;
        eprintln!("  {changes} changes meanwhile");
        pairs.ours.push(during?);
    }
    report::rates("secrets created", &pairs, Some(WRITES_TARGET));
    // 3. Measure the memory used by versions.
    memory_of_versions(scene)
}

/// Creates a secret, which must be named `key`, and a fleet whose tasks all use it.
pub(super) fn start_tasks(server: &Server, secret: &Value) -> Result<Host> {
    let (mut host, prepared) = Host::new(server, MEMBERS, 1)?;
    host.fleet.runs_tasks.set(true);
    host.fleet.changes_files.set(true);
    host.join(prepared, PATIENCE)?;
    drain_manager(server)?;
    run_service(&mut host, &server.engine, secret)?;
    Ok(host)
}

/// Creates a secret named `key` and a service that uses it, and waits until all tasks run.
pub(super) fn run_service(host: &mut Host, engine: &Engine, secret: &Value) -> Result<()> {
    let response = engine.call("POST", "/secrets/create", Some(secret))?;
    let id = response.expect(201)?.json()?["ID"].clone();
    let file = json!({ "Name": "key", "UID": "0", "GID": "0", "Mode": 0o444 });
    let secrets = json!([{ "SecretID": id, "SecretName": "key", "File": file }]);
    let spec = json!({
        "Name": "web",
        // This measures only delivery, so there is no trial. Simulated tasks never report a read.
        "Labels": { "waxseal.secrets": "inplace", "waxseal.secrets.failure-action": "continue" },
        "TaskTemplate": { "ContainerSpec": { "Image": "none:1", "Secrets": secrets } },
        "Mode": { "Replicated": { "Replicas": TASKS } },
    });
    let response = engine.call("POST", "/services/create", Some(&spec))?;
    response.expect(201)?;
    host.until("all tasks run", PATIENCE, |fleet| {
        Ok(fleet.running.get() >= TASKS)
    })?;
    host.rest(SETTLE);
    Ok(())
}

pub(super) fn data() -> Result<String> {
    let mut data = [0; SECRET_BYTES];
    getrandom::fill(&mut data).ok().context("no random bytes")?;
    Ok(STANDARD.encode(data))
}

/// Updates the secret, and returns the time until the manager reports that every task has the new
/// data.
fn change(engine: &Engine, look: Duration) -> Result<Duration> {
    let body = json!({ "changes": [{ "name": "key", "data": data()? }] });
    time_change(engine, "/waxseal/v1/secrets/versions", &body, look)
}

/// Sends a request that returns the secret's new version, and returns the time until every task has
/// that version.
pub(super) fn time_change(
    engine: &Engine,
    path: &str,
    body: &Value,
    look: Duration,
) -> Result<Duration> {
    let begin = Instant::now();
    let response = engine.call("POST", path, Some(body))?;
    let version = response.expect(200)?.json()?[0]["version"].clone();
    loop {
        let known = engine.get("/waxseal/v1/secrets/key/versions")?;
        if tasks_with(&known, &version) == TASKS {
            return Ok(begin.elapsed());
        }
        ensure!(begin.elapsed() < PATIENCE, "not all tasks have it");
        std::thread::sleep(look);
    }
}

fn tasks_with(known: &Value, version: &Value) -> usize {
    let tasks = known["tasks"].as_array().into_iter().flatten();
    tasks.filter(|task| task["version"] == *version).count()
}

fn writes(host: &mut Host, server: &Server, first: usize) -> Result<Measured> {
    let creations = Creations::from(first)?;
    let socket = server.engine.socket().to_owned();
    measure(&[server], || {
        host.during("secrets are created", PATIENCE, move || {
            http::run(&socket, CONNECTIONS, WRITES, creations)
        })
    })
}

fn memory_of_versions(scene: &Scene) -> Result<()> {
    let server = Server::start(scene, Side::Ours, "versions", false)?;
    http::run(
        server.engine.socket(),
        CONNECTIONS,
        CHANGED,
        Creations::from(0)?,
    )?;
    let secrets = server.engine.get("/secrets")?;
    let names: Vec<_> = secrets
        .as_array()
        .context("not a list")?
        .iter()
        .map(|secret| secret["ID"].clone())
        .collect();
    // Skip the first round, because it also grows memory that is later reused.
    let mut before = 0;
    for version in 0..VERSIONS {
        for names in names.chunks(AT_ONCE) {
            let changes = names
                .iter()
                .map(|name| Ok(json!({ "name": name, "data": data()? })))
                .collect::<Result<Vec<_>>>()?;
            let body = json!({ "changes": changes });
            let response =
                server
                    .engine
                    .call("POST", "/waxseal/v1/secrets/versions", Some(&body))?;
            response.expect(200)?;
        }
        if version == 0 {
            std::thread::sleep(SETTLE);
            before = memory_kib(server.pid()?, "VmRSS")?;
        }
    }
    std::thread::sleep(SETTLE);
    let grown = memory_kib(server.pid()?, "VmRSS")?.saturating_sub(before) * 1024;
    let each = grown as f64 / (CHANGED * (VERSIONS - 1)) as f64;
    println!(
        "memory for a version beside its {SECRET_BYTES} bytes: {:.0}, target < {BYTES_TARGET}\n",
        each - SECRET_BYTES as f64
    );
    Ok(())
}
