//! Measures the time from `swarm init` or `swarm join` to the first running container.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Engine, EngineSwarm, GatedLayout, Scene, Switch, eventually};

use crate::report::{self, Pairs};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A host's address, the socket that an operator uses, and its engine's own socket.
struct Host<'a> {
    address: String,
    api: &'a Engine,
    engine: &'a Engine,
}

/// Uses two hosts through their Waxseal daemons, and two others through their engines.
pub(crate) fn first_container(scene: &Scene, rounds: usize) -> Result<()> {
    let layout = GatedLayout {
        managers: 1,
        workers: 3,
        ..GatedLayout::default()
    };
    let swarm = EngineSwarm::prepare_gated(scene, Switch::new(scene, 4)?, layout, |_| {})?;
    let hosts = [0_u8, 1, 2, 3].map(|number| {
        let index = usize::from(number);
        let (daemon, engine) = (
            &swarm.managers.nodes[index].engine,
            &swarm.engines[index].engine,
        );
        Host {
            address: swarm.switch.address(number).to_string(),
            api: if number < 2 { daemon } else { engine },
            engine,
        }
    });
    let mut times = Pairs::of(["waxseal", "stock"]);
    for round in 0..rounds {
        for side in [round % 2, (round + 1) % 2] {
            let runs = [&mut times.ours, &mut times.other];
            runs[side].push(run(&hosts[2 * side], &hosts[2 * side + 1])?);
        }
    }
    for (index, command) in ["init", "join"].into_iter().enumerate() {
        let title = format!("from swarm {command} to the first running container");
        report::figure(&title, "ms", &times, None, |took| {
            report::millis(took[index])
        });
    }
    println!("target of both: ratio ≤ 1×\n");
    Ok(())
}

/// Returns the times for the manager and for the worker, and then removes the cluster.
fn run(manager: &Host<'_>, worker: &Host<'_>) -> Result<[Duration; 2]> {
    let begin = Instant::now();
    let init = json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": manager.address});
    post(manager, "/swarm/init", &init)?;
    let container = json!({"Image": "bb:1", "Args": ["sleep", "1000"], "StopSignal": "KILL"});
    let service = json!({"TaskTemplate": {"ContainerSpec": container}, "Mode": {"Global": {}}});
    post(manager, "/services/create", &service)?;
    let initialized = until_running(manager, begin)?;

    let swarm = manager.api.get("/swarm")?;
    let join = json!({
        "ListenAddr": "0.0.0.0:2377",
        "AdvertiseAddr": worker.address,
        "RemoteAddrs": [format!("{}:2377", manager.address)],
        "JoinToken": swarm["JoinTokens"]["Worker"].as_str().context("no token")?,
    });
    let begin = Instant::now();
    post(worker, "/swarm/join", &join)?;
    let joined = until_running(worker, begin)?;

    for host in [worker, manager] {
        post(host, "/swarm/leave?force=true", &json!({}))?;
        eventually("the engine has left", TIMEOUT, || {
            let info = host.engine.get("/info")?;
            let state = &info["Swarm"]["LocalNodeState"];
            ensure!(
                state == "inactive" && info["ContainersRunning"] == 0,
                "{state}"
            );
            Ok(())
        })?;
    }
    Ok([initialized, joined])
}

fn post(host: &Host<'_>, path: &str, body: &Value) -> Result<()> {
    let response = host.api.connect()?.call("POST", path, Some(body))?;
    let status = if path == "/services/create" { 201 } else { 200 };
    response.expect(status).map(drop)
}

fn until_running(host: &Host<'_>, begin: Instant) -> Result<Duration> {
    while host.engine.get("/containers/json")?[0].is_null() {
        ensure!(begin.elapsed() < TIMEOUT, "no container has started");
        sleep(POLL_INTERVAL);
    }
    Ok(begin.elapsed())
}
