//! Measures the delivery of a secret to tasks across a fleet.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use waxseal_tests::{DaemonOptions, Scene, Waxseal};

use super::{Host, console::time_doctor, drain_manager, raise_descriptors};
use crate::{
    report::{Comparison, millis},
    servers::server::{Program, Server},
};

/// Fleet sizes. Each member gets one task.
const SMALL: usize = 1_000;
const LARGE: usize = 10_000;
/// Number of times that `waxseal doctor` runs in each cluster.
const DOCTOR_RUNS: usize = 5;
/// Number of members that join concurrently.
const AT_ONCE: usize = 250;
/// Time for activity to settle after the joins.
const SETTLE: Duration = Duration::from_secs(9);
/// Timeout for all members to receive the secret.
const PATIENCE: Duration = Duration::from_secs(60);
/// Size of the secret in bytes.
const SECRET_BYTES: usize = 1024;

/// Measures the time from creating a service until the last node has its task's secret.
pub(crate) fn fanout(scene: &Scene, programs: &[Program], rounds: usize) -> Result<()> {
    raise_descriptors(SMALL)?;
    let runs = Comparison::run(programs, rounds, |program| {
        Server::with_fresh(scene, program, |server| Ok(deliver(server, SMALL)?.1))
    })?;
    let title = format!("a service of {SMALL} tasks, until each has its secret");
    runs.costs(&title, "ms", None, |took| millis(*took));
    Ok(())
}

/// Measures how the delivery and `waxseal doctor` slow down with ten times as many nodes.
pub(crate) fn scale(scene: &Scene, rounds: usize) -> Result<()> {
    raise_descriptors(LARGE)?;
    let client = Waxseal::prepare(scene, "scale-cli", &DaemonOptions::default())?;
    let runs = Comparison::run(&[SMALL, LARGE], rounds, |size| {
        Server::with_fresh(scene, Program::Current, |server| {
            let (mut host, delivery) = deliver(server, size)?;
            let socket = format!("unix://{}", server.engine.socket().display());
            let cli = client.cli.clone();
            let timing = move || time_doctor(&cli, &socket, DOCTOR_RUNS);
            Ok((delivery, host.during("doctor runs", PATIENCE, timing)?))
        })
    })?;
    runs.costs("delivery, by number of nodes", "ms", None, |run| {
        millis(run.0)
    });
    runs.costs("waxseal doctor, by number of nodes", "ms", None, |run| {
        millis(run.1)
    });
    Ok(())
}

pub(super) fn deliver(server: &Server, size: usize) -> Result<(Host, Duration)> {
    let mut host = Host::gathered(server, size, AT_ONCE, 1)?;
    drain_manager(server)?;
    let data = STANDARD.encode([7; SECRET_BYTES]);
    let secret = json!({ "Name": "key", "Data": data });
    let response = server
        .engine
        .call("POST", "/secrets/create", Some(&secret))?;
    let created = response.expect(201)?.json()?;
    host.rest(SETTLE);
    let spec = service(&created["ID"], size);
    let engine = server.engine.clone();
    let begin = Instant::now();
    let creating = std::thread::spawn(move || {
        let response = engine.call("POST", "/services/create", Some(&spec))?;
        response.expect(201).map(drop)
    });
    host.until("each task has its secret", PATIENCE, |fleet| {
        Ok(fleet.supplied() == size)
    })?;
    creating.join().map_err(|_| anyhow!("it panicked"))??;
    let last = host.fleet.last_supplied.get().context("nobody has it")?;
    Ok((host, last - begin))
}

fn service(secret_id: &Value, replicas: usize) -> Value {
    let file = json!({ "Name": "key", "UID": "0", "GID": "0", "Mode": 0o444 });
    let secrets = json!([{ "SecretID": secret_id, "SecretName": "key", "File": file }]);
    json!({
        "Name": "web",
        "TaskTemplate": { "ContainerSpec": { "Image": "none:1", "Secrets": secrets } },
        "Mode": { "Replicated": { "Replicas": replicas } },
    })
}
