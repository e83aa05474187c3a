//! Tests that a task stays with its local volume through routine maintenance.

use anyhow::{Result, ensure};
use waxseal_tests::{Cli, EngineSwarm, eventually, node_id, scenario};

use super::{SOON, WAIT, create, say};

/// A command that uses a volume to count how many times it has started.
const DATABASE: [&str; 4] = [
    "bb:1",
    "sh",
    "-c",
    "echo >>/data/starts; echo starts=$(wc -l </data/starts); trap 'exit 0' TERM; sleep 1000 & wait",
];
const FLAGS: &str = "--network host --mount type=volume,src=data,dst=/data";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_task_keeps_its_volume_through_a_removal_and_a_reboot() -> Result<()> {
    scenario("gate-volumes", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        let docker = swarm.docker().clone();
        let manager = node_id(&swarm.managers.nodes[0].engine)?;
        let worker = node_id(&swarm.managers.nodes[1].engine)?;
        // 1. Start on the worker, and make the manager the better choice.
        say(
            &docker,
            &format!("node update --availability pause {manager}"),
        )?;
        create(&docker, "db", FLAGS, &DATABASE)?;
        create(&docker, "filler", "--network host", &WAIT)?;
        has_started(&docker, 1)?;
        say(
            &docker,
            &format!("node update --availability active {manager}"),
        )?;
        // 2. Remove the service, and create it again.
        say(&docker, "service rm db")?;
        create(&docker, "db", FLAGS, &DATABASE)?;
        has_started(&docker, 2)?;
        // 3. Reboot the worker, in the order that systemd uses.
        swarm.engines[1].stop()?;
        swarm.managers.nodes[1].stop()?;
        eventually("the task waits for its node", SOON, || {
            let state = say(
                &docker,
                &format!("node inspect -f {{{{.Status.State}}}} {worker}"),
            )?;
            ensure!(state == "down", "{state}");
            let findings = swarm.managers.nodes[0].cli.run(&["doctor"])?.out();
            ensure!(findings.contains("has the task's volume"), "{findings}");
            Ok(())
        })?;
        swarm.managers.nodes[1].up()?;
        swarm.engines[1].up()?;
        has_started(&docker, 3)
    })
}

fn has_started(docker: &Cli, count: usize) -> Result<()> {
    eventually(format!("start {count} on the same volume"), SOON, || {
        let logs = say(docker, "service logs --raw db")?;
        ensure!(logs.contains(&format!("starts={count}")), "{logs}");
        Ok(())
    })
}
