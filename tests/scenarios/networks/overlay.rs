//! Tests overlay networks between stock Docker Engines.
//!
//! This machine's kernel may lack IP_VS, so virtual IPs and the routing mesh are tested in `mesh`,
//! which runs under its own kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Container, EngineSwarm, eventually, holds_for, leader, scenario};

/// Timeout for engines to gossip about a task, including an engine that has just restarted.
const SOON: Duration = Duration::from_secs(90);

/// Creates a service with one task per engine, and returns the containers. Each task serves its
/// container ID on port 80 and on a host port.
fn create(swarm: &EngineSwarm, name: &str, port: &str) -> Result<Vec<Container>> {
    let engines = swarm.engines.len();
    let replicas = engines.to_string();
    let mode = ["--replicas", &replicas, "--replicas-max-per-node", "1"];
    create_with(swarm, name, port, &mode, engines)
}

/// Like `create`, with the flags in `mode`, which result in `tasks` tasks.
pub(crate) fn create_with(
    swarm: &EngineSwarm,
    name: &str,
    port: &str,
    mode: &[&str],
    tasks: usize,
) -> Result<Vec<Container>> {
    let alias = format!("name=front,alias={name}-alias");
    let published = format!("mode=host,published={port},target=80");
    let start = [
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        name,
        "--network",
        &alias,
        "--endpoint-mode",
        "dnsrr",
        "--publish",
        &published,
        "--stop-signal",
        "KILL",
    ];
    let command = ["bb:1", "busybox", "httpd", "-f", "-p", "80", "-h", "/etc"];
    swarm.docker().ok(&[&start, mode, &command].concat())?;
    swarm.containers(name, tasks)
}

/// Checks that each container can resolve all containers by every name, and gets a response from
/// each.
pub(crate) fn meet(containers: &[Container], name: &str) -> Result<()> {
    let all: BTreeSet<&str> = containers.iter().map(|one| one.id.as_str()).collect();
    eventually(format!("all of {name} reach all"), SOON, || {
        for container in containers {
            for name in [
                format!("tasks.{name}"),
                name.into(),
                format!("{name}-alias"),
            ] {
                let addresses = container.addresses(&name)?;
                let responses = addresses.iter().map(|address| {
                    let url = format!("http://{address}/hostname");
                    container.fetch(&url)
                });
                let responses: Result<BTreeSet<String>> = responses.collect();
                let responses = responses.with_context(|| format!("{name}: {addresses:?}"))?;
                let responses: BTreeSet<&str> = responses.iter().map(String::as_str).collect();
                ensure!(responses == all, "{name}: {responses:?}, not {all:?}");
            }
        }
        Ok(())
    })
}

/// Checks that the published port on each host reaches the task on that host.
fn answer_on_their_hosts(swarm: &EngineSwarm, containers: &[Container], port: &str) -> Result<()> {
    let by_engine: BTreeMap<usize, &Container> =
        containers.iter().map(|one| (one.engine, one)).collect();
    ensure!(by_engine.len() == 2, "both tasks are on one engine");
    for (engine, container) in by_engine {
        let address = swarm.engines[engine].address;
        let said = swarm.fetch_from(0, &format!("http://{address}:{port}/hostname"))?;
        ensure!(said == container.id, "{said} on {address}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn services_reach_each_other_whatever_happens_to_managers_and_engines() -> Result<()> {
    scenario("overlay", |scene| {
        let mut swarm = EngineSwarm::start(scene, 3, 2, &[])?;
        let create_network = [
            "network",
            "create",
            "-d",
            "overlay",
            "--attachable",
            "front",
        ];
        swarm.docker().ok(&create_network)?;
        let first = create(&swarm, "first", "8081")?;
        meet(&first, "first")?;
        answer_on_their_hosts(&swarm, &first, "8081")?;
        // A container can serve requests before its engine has reported its ports.
        eventually("both tasks show their port", SOON, || {
            let ports = ["service", "ps", "--format", "{{.Ports}}", "first"];
            let ports = swarm.docker().ok(&ports)?;
            ensure!(ports == "*:8081->80/tcp\n*:8081->80/tcp", "{ports}");
            Ok(())
        })?;
        // A standalone container can resolve the tasks.
        let run = [
            "run",
            "--rm",
            "--network",
            "front",
            "bb:1",
            "busybox",
            "nslookup",
            "-type=a",
        ];
        let said = swarm.engines[0]
            .docker
            .ok(&[&run[..], &["tasks.first"]].concat())?;
        ensure!(said.matches("Address: ").count() == 2, "{said}");
        // 1. Change the leader.
        let former = swarm.managers.leader(0)?;
        let others = swarm.managers.followers()?;
        swarm.managers.nodes[former].kill()?;
        leader(&swarm.managers.engines(others), 0)?;
        swarm.managers.nodes[former].up()?;
        swarm.managers.settled()?;
        meet(&first, "first")?;
        let second = create(&swarm, "second", "8082")?;
        meet(&second, "second")?;
        // 2. Rotate the root.
        swarm.docker().ok(&["swarm", "ca", "--rotate", "--quiet"])?;
        let third = create(&swarm, "third", "8083")?;
        meet(&third, "third")?;
        // 3. Reboot a worker.
        swarm.engines[1].stop()?;
        swarm.switch.reboot_stock_worker(swarm.host(1))?;
        swarm.engines[1].up()?;
        for name in ["first", "second", "third"] {
            let containers = swarm.containers(name, 2)?;
            meet(&containers, name)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn four_engines_that_join_at_once_all_reach_each_other() -> Result<()> {
    scenario("four", |scene| {
        let swarm = EngineSwarm::start(scene, 1, 4, &[])?;
        let create_network = ["network", "create", "-d", "overlay", "front"];
        swarm.docker().ok(&create_network)?;
        let tasks = create(&swarm, "web", "8081")?;
        // Engines that the manager didn't introduce would be alone until they retry after a minute.
        eventually("an engine has a peer", Duration::from_secs(45), || {
            let network = swarm.engines[0].engine.get("/networks/front")?;
            ensure!(network["Peers"].get(1).is_some(), "{network}");
            Ok(())
        })?;
        meet(&tasks, "web")
    })
}

/// The managers' gossip port, through which engines discover each other.
const GOSSIP_PORT: u16 = 7946;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn engines_find_each_other_only_through_a_manager() -> Result<()> {
    scenario("strangers", |scene| {
        let swarm = EngineSwarm::prepare(scene, 1, 2, &[])?;
        swarm.switch.close_port(0, GOSSIP_PORT)?;
        swarm.join()?;
        let create_network = ["network", "create", "-d", "overlay", "front"];
        swarm.docker().ok(&create_network)?;
        let tasks = create(&swarm, "web", "8081")?;
        holds_for("each task is alone", Duration::from_secs(5), || {
            for task in &tasks {
                let found = task.addresses("tasks.web")?;
                ensure!(found.len() == 1, "{found:?}");
            }
            Ok(())
        })?;
        // Engines retry every minute.
        swarm.switch.heal()?;
        meet(&tasks, "web")
    })
}
