//! Tests that each host is a single node that runs both containers and native tasks.

use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_tests::{EngineSwarm, eventually, node_id, scenario};

use super::{SOON, create, nothing_runs, tasks_are};
use crate::networks::overlay::{create_with, meet};

const SECRET: &[u8] = b"s3cret for a container\n";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_host_is_one_node_with_containers_and_native_tasks() -> Result<()> {
    scenario("gate-services", |scene| {
        let declared = ["--node-generic-resource=gpu=2"];
        let of_engine = [
            "--node-generic-resource=gpu=2",
            "--node-generic-resource=ssd=1",
        ];
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &declared, &of_engine)?;
        one_node_per_host(&swarm)?;
        secret_on_the_manager(&swarm)?;
        networks(&swarm)?;
        logs(&swarm)?;
        long_log(&swarm)?;
        new_address(&mut swarm)?;
        // Leaving the swarm stops both native tasks and containers.
        for (daemon, engine) in swarm.managers.nodes.iter().zip(&swarm.engines).rev() {
            daemon.docker.ok(&["swarm", "leave", "--force"])?;
            nothing_runs(engine)?;
        }
        Ok(())
    })
}

fn one_node_per_host(swarm: &EngineSwarm) -> Result<()> {
    let docker = swarm.docker();
    let nodes = docker.ok(&["node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}"])?;
    let mut nodes: Vec<&str> = nodes.lines().map(str::trim).collect();
    nodes.sort_unstable();
    ensure!(nodes == ["Ready", "Ready Leader"], "{nodes:?}");
    // A resource that both the daemon and the engine declare is counted once.
    for daemon in &swarm.managers.nodes {
        let id = node_id(&daemon.engine)?;
        let node = swarm.managers.nodes[0]
            .engine
            .get(&format!("/nodes/{id}"))?;
        let offered = &node["Description"]["Resources"]["GenericResources"];
        let number =
            |kind: &str, value: u8| json!({"DiscreteResourceSpec": {"Kind": kind, "Value": value}});
        ensure!(
            *offered == json!([number("gpu", 2), number("ssd", 1)]),
            "{offered}"
        );
    }
    Ok(())
}

fn secret_on_the_manager(swarm: &EngineSwarm) -> Result<()> {
    let docker = swarm.docker();
    docker.ok_with_input(&["secret", "create", "key", "-"], SECRET)?;
    let words = "--secret key --constraint node.role==manager --stop-signal KILL --network host";
    let show = ["bb:1", "sh", "-c", "cat /run/secrets/key; sleep 1000"];
    create(docker, "web", words, &show)?;
    let container = &swarm.containers("web", 1)?[0];
    ensure!(container.engine == 0, "the worker runs it");
    eventually("the secret is shown", SOON, || {
        let said = swarm.engines[0].docker.ok(&["logs", &container.id])?;
        ensure!(said.as_bytes() == SECRET.trim_ascii_end(), "{said}");
        Ok(())
    })
}

/// Checks overlay networking between two hosts, including standalone containers.
fn networks(swarm: &EngineSwarm) -> Result<()> {
    let network = [
        "network",
        "create",
        "-d",
        "overlay",
        "--attachable",
        "front",
    ];
    swarm.docker().ok(&network)?;
    let tasks = create_with(swarm, "all", "8081", &["--mode", "global"], 2)?;
    meet(&tasks, "all")?;
    for engine in &swarm.engines {
        let look = "run --rm --network front bb:1 busybox nslookup -type=a tasks.all";
        let said = engine.docker.ok(&look.split(' ').collect::<Vec<_>>())?;
        ensure!(said.matches("Address: ").count() == 2, "{said}");
    }
    Ok(())
}

/// Restarts a worker's host with a different address.
fn new_address(swarm: &mut EngineSwarm) -> Result<()> {
    swarm.engines[1].stop()?;
    swarm.managers.nodes[1].stop()?;
    swarm.switch.renumber(1, 77)?;
    swarm.managers.nodes[1].up()?;
    swarm.engines[1].up()?;
    let tasks = swarm.containers("all", 2)?;
    meet(&tasks, "all")
}

/// Checks the logs of containers and native tasks on both hosts.
fn logs(swarm: &EngineSwarm) -> Result<()> {
    let docker = swarm.docker();
    for (name, image) in [("contained", "bb:1"), ("native", "host")] {
        let say = [image, "sh", "-c", "echo hello; sleep 1000"];
        create(
            docker,
            name,
            "--mode global --network host --stop-signal KILL",
            &say,
        )?;
        tasks_are(
            docker,
            name,
            "{{.DesiredState}} {{.Error}}",
            &["Running", "Running"],
        )?;
        eventually(format!("the output of {name}"), SOON, || {
            let said = docker.ok(&["service", "logs", "--raw", name])?;
            ensure!(said == "hello\nhello", "{said}");
            Ok(())
        })?;
    }
    eventually("one list has all", SOON, || {
        let listed = docker.ok(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"])?;
        let expected = ["contained 2/2", "native 2/2", "all 2/2", "web 1/1"];
        let is_listed = |row: &&str| listed.lines().any(|found| found == *row);
        ensure!(expected.iter().all(is_listed), "{listed}");
        Ok(())
    })
}

/// Checks that a reader that starts late gets every line of a long log, with the log driver's
/// attributes.
fn long_log(swarm: &EngineSwarm) -> Result<()> {
    const LINES: usize = 30_000;
    let docker = swarm.docker();
    let flags = "--constraint node.role==worker --network host --stop-signal KILL \
                 --log-driver json-file --log-opt env=TIER --env TIER=a,b";
    let script = format!("busybox seq {LINES}; exec sleep 1000");
    create(docker, "long", flags, &["bb:1", "sh", "-c", &script])?;
    eventually("the container has written all lines", SOON, || {
        let last = docker.ok(&["service", "logs", "--raw", "--tail", "1", "long"])?;
        ensure!(last == LINES.to_string(), "{last}");
        Ok(())
    })?;
    let mut socket = UnixStream::connect(swarm.managers.nodes[0].engine.socket())?;
    socket.set_read_timeout(Some(SOON))?;
    socket.write_all(b"GET /services/long/logs?stdout=1&details=1 HTTP/1.0\r\n\r\n")?;
    // Let all buffers between the engine and the reader fill up.
    thread::sleep(Duration::from_secs(2));
    let mut response = Vec::new();
    socket.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    let count = response.matches("TIER=a%2Cb,com.docker.swarm.").count();
    ensure!(count == LINES, "{count} lines");
    ensure!(response.ends_with(&format!(" {LINES}\n")));
    docker.ok(&["service", "rm", "long"]).map(drop)
}
