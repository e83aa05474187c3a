//! Tests overlay network keys, which an engine can follow only one rotation at a time.

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, scenario};

use super::say;
use crate::networks::overlay::{create_with, meet};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn networks_outlive_changes_of_the_keys_while_a_daemon_is_away() -> Result<()> {
    scenario("gate-keys", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        say(swarm.docker(), "network create -d overlay front")?;
        let everywhere = ["--mode", "global"];
        let before = create_with(&swarm, "before", "8081", &everywhere, 2)?;
        meet(&before, "before")?;
        swarm.managers.nodes[1].stop()?;
        let rotated = swarm.managers.nodes[0]
            .cli
            .run(&["network", "rotate-keys"])?;
        let (out, err) = (rotated.out(), rotated.err());
        ensure!(out.contains("all network keys were replaced"), "{out}{err}");
        ensure!(err.contains("these nodes are offline"), "{err}");
        swarm.managers.nodes[1].up()?;
        let after = create_with(&swarm, "after", "8082", &everywhere, 2)?;
        meet(&after, "after")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_restarted_host_rejoins_its_networks_after_it_missed_key_rotations() -> Result<()> {
    scenario("gate-keys-restart", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        say(swarm.docker(), "network create -d overlay front")?;
        let everywhere = ["--mode", "global"];
        let before = create_with(&swarm, "before", "8081", &everywhere, 2)?;
        meet(&before, "before")?;
        swarm.managers.nodes[1].stop()?;
        swarm.engines[1].stop()?;
        swarm.managers.nodes[0]
            .cli
            .ok(&["network", "rotate-keys"])?;
        swarm.engines[1].up()?;
        swarm.managers.nodes[1].up()?;
        let after = create_with(&swarm, "after", "8082", &everywhere, 2)?;
        meet(&after, "after")
    })
}
