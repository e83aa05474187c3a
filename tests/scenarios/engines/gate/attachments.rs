//! Tests standalone containers on the cluster's attachable networks.

use std::fs;

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, eventually, scenario};

use super::{SOON, say};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn containers_with_a_restart_policy_come_back_after_a_reboot_and_an_unlock() -> Result<()> {
    scenario("gate-attach", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (docker, engine) = (swarm.docker().clone(), swarm.engines[0].docker.clone());
        for network in [
            "-d overlay --attachable --subnet 10.62.0.0/24 --ip-range 10.62.0.128/25 home",
            "-d bridge --attachable --scope swarm local",
        ] {
            say(&docker, &format!("network create {network}"))?;
        }
        let run = "run -d --stop-signal KILL --restart unless-stopped --name";
        for container in [
            "fixed --network home --ip 10.62.0.53",
            "bridged --network local",
            "stopped --network home",
        ] {
            say(&engine, &format!("{run} {container} bb:1 sleep 1000"))?;
        }
        let run = "run -d --stop-signal KILL --network home --restart always --name skipped";
        say(&engine, &format!("{run} bb:1 sleep 1000"))?;
        say(&engine, "stop stopped")?;
        let are_back = || {
            eventually("the containers run again", SOON, || {
                let states = say(
                    &engine,
                    "inspect -f {{.State.Status}} fixed bridged skipped stopped",
                )?;
                ensure!(states == "running\nrunning\nrunning\nexited", "{states}");
                let address = say(&engine, "exec fixed busybox ip -o -4 addr show eth0")?;
                ensure!(address.contains("10.62.0.53/24"), "{address}");
                Ok(())
            })
        };
        are_back()?;
        say(&docker, "swarm update --autolock=true")?;
        let key = swarm.managers.nodes[0].unlock_key()?;
        let root = say(&engine, "info -f {{.DockerRootDir}}")?;
        let id = say(&engine, "inspect -f {{.Id}} skipped")?;
        say(&engine, "stop skipped")?;
        swarm.engines[0].stop()?;
        // Make the engine skip this container without an error, as it does when it starts quickly.
        let path = format!("{root}/containers/{id}/config.v2.json");
        let mut config: serde_json::Value = serde_json::from_slice(&fs::read(&path)?)?;
        config["HasBeenStartedBefore"] = false.into();
        fs::write(&path, config.to_string())?;
        swarm.managers.nodes[0].restart()?;
        swarm.managers.nodes[0].reaches("locked")?;
        // The engine serves its API only after its own attempts have failed.
        swarm.engines[0].up()?;
        ensure!(say(&engine, "ps -q")?.is_empty());
        swarm.managers.nodes[0].unlock(&key)?;
        are_back()
    })
}

/// Like Moby's `TestSwarmContainerAutoStart`. Without a bridge or firewall rules to set up, the
/// engine starts quickly enough to skip the container if the gate responds immediately.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_container_with_a_restart_policy_runs_as_soon_as_the_engine_responds() -> Result<()> {
    scenario("gate-autostart", |scene| {
        let fast = ["--iptables=false", "--bip=", "--bridge=none"];
        let mut swarm = EngineSwarm::gated(scene, 1, 0, &[], &fast)?;
        let engine = swarm.engines[0].docker.clone();
        say(
            swarm.docker(),
            "network create -d overlay --attachable home",
        )?;
        let run = "run -d --stop-signal KILL --network home --restart always bb:1 sleep 1000";
        let id = say(&engine, run)?;
        for _ in 0..2 {
            swarm.engines[0].stop()?;
            swarm.managers.nodes[0].restart()?;
            swarm.engines[0].up()?;
            let running = say(&engine, "ps -q --no-trunc")?;
            ensure!(running == id, "the engine runs {running:?}");
        }
        Ok(())
    })
}
