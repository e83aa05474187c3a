//! Tests cluster changes that an engine must not notice.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, eventually, leader, node_id, scenario, settled};

use super::{SOON, WAIT, create, pids};

/// Returns the identity files of every engine.
fn certificates(swarm: &EngineSwarm) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for engine in &swarm.engines {
        for entry in fs::read_dir(engine.dir().join("data/swarm/certificates"))? {
            let path = entry?.path();
            found.insert(path.clone(), fs::read(path)?);
        }
    }
    ensure!(found.len() == 3 * swarm.engines.len(), "{:?}", found.keys());
    Ok(found)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn containers_live_through_new_roots_leaders_and_roles() -> Result<()> {
    scenario("gate-managers", |scene| {
        let mut swarm = EngineSwarm::gated(scene, 2, 1, &["--orphan-tasks=stop"], &[])?;
        let docker = swarm.docker().clone();
        create(&docker, "web", "--mode global --network host", &WAIT)?;
        let web = swarm.containers("web", 3)?;
        let (before, identities) = (pids(&web)?, certificates(&swarm)?);
        let unchanged = |swarm: &EngineSwarm, after: &str| -> Result<()> {
            let now = pids(&swarm.containers("web", 3)?)?;
            ensure!(now == before, "after {after}: {now:?}, not {before:?}");
            ensure!(
                certificates(swarm)? == identities,
                "after {after}: another certificate"
            );
            Ok(())
        };
        let ping_says = |swarm: &EngineSwarm, role: &str| {
            eventually("a ping names the node's role", SOON, || {
                let ping = swarm.managers.nodes[2].engine.call("GET", "/_ping", None)?;
                ensure!(ping.headers["swarm"] == role, "{:?}", ping.headers);
                Ok(())
            })
        };
        // 1. Rotate the root.
        docker.ok(&["swarm", "ca", "--rotate", "--quiet"])?;
        unchanged(&swarm, "rotating the root CA")?;
        // 2. Add a manager.
        let worker = node_id(&swarm.managers.nodes[2].engine)?;
        docker.ok(&["node", "promote", &worker])?;
        swarm.managers.settled()?;
        unchanged(&swarm, "a promotion")?;
        ping_says(&swarm, "active/manager")?;
        // 3. Change the leader.
        let former = swarm.managers.leader(0)?;
        let others = swarm.managers.followers()?;
        swarm.managers.nodes[former].kill()?;
        leader(&swarm.managers.engines(others), 0)?;
        unchanged(&swarm, "the end of the leader")?;
        swarm.managers.nodes[former].up()?;
        swarm.managers.settled()?;
        unchanged(&swarm, "its return")?;
        // 4. Remove a manager.
        docker.ok(&["node", "demote", &worker])?;
        settled(&swarm.managers.engines(0..2))?;
        unchanged(&swarm, "a demotion")?;
        ping_says(&swarm, "active/worker")?;
        // 5. A drain does stop containers, but only on that host.
        let availability = |to: &str| docker.ok(&["node", "update", "--availability", to, &worker]);
        availability("drain")?;
        eventually("the host is drained", SOON, || {
            let left = swarm.engines[2].containers()?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })?;
        ensure!(
            pids(&web[..2])? == before[..2],
            "containers of other hosts ended"
        );
        availability("active")?;
        swarm.containers("web", 3)?;
        ensure!(certificates(&swarm)? == identities, "another certificate");
        // 6. A removed node stops its containers once its daemon learns of the removal.
        docker.ok(&["node", "rm", "--force", &worker])?;
        eventually("the removed node has no containers", SOON, || {
            let left = swarm.engines[2].containers()?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })?;
        ensure!(
            pids(&web[..2])? == before[..2],
            "containers of other hosts ended"
        );
        Ok(())
    })
}
