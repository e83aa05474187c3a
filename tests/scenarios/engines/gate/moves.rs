//! Tests hosts whose address changes while their engine is running.

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, scenario};

use super::{has_address, is_content, pids, warns};
use crate::networks::overlay::{create_with, meet};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_engine_follows_the_address_of_its_host() -> Result<()> {
    scenario("gate-moves", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 1, 1, &[], &[])?;
        let network = ["network", "create", "-d", "overlay", "front"];
        swarm.docker().ok(&network)?;
        // 1. An engine without tasks joins again automatically.
        swarm.switch.renumber(1, 77)?;
        has_address(&swarm, 1)?;
        let tasks = create_with(&swarm, "all", "8081", &["--mode", "global"], 2)?;
        meet(&tasks, "all")?;
        // 2. An engine with tasks switches at its next start, and the tasks keep running until
        //    then.
        let before = pids(&tasks)?;
        swarm.switch.renumber(1, 78)?;
        warns(&swarm.managers.nodes[1], &["10.99.0.77", "swarm leave"])?;
        ensure!(pids(&tasks)? == before, "a container has ended");
        swarm.engines[1].stop()?;
        swarm.engines[1].up()?;
        has_address(&swarm, 1)?;
        is_content(&swarm.managers.nodes[1])?;
        meet(&swarm.containers("all", 2)?, "all")
    })
}
