//! Tests managers at two different feature levels.

use std::path::Path;

use anyhow::{Result, ensure};
use waxseal_cluster::{FEATURE_LEVEL, feature_level_plugin};
use waxseal_simulation::{Node, ROOT, simulate};
use waxseal_tests::{eventually, next_write, node_id};

use crate::scenarios::{
    health::{Code, Doctor, Warning},
    support::{FAILOVER, Managers, SOON, start_load},
};

/// The feature level of a future binary.
const NEXT: u32 = FEATURE_LEVEL + 1;

fn start_at_level(name: &str, level: u32) -> Result<Node> {
    let mut node = Node::prepare(name);
    node.feature_level = Some(level);
    node.up()?;
    Ok(node)
}

fn replaced(node: &mut Node, level: u32) -> Result<()> {
    node.feature_level = Some(level);
    node.restart()
}

/// Waits until a node's description shows this feature level.
fn describes(asked: &Node, node: &Node, level: u32) -> Result<()> {
    let path = format!("/nodes/{}", node_id(&node.engine)?);
    eventually("its level is known", SOON, || {
        let shown = asked.engine.get(&path)?["Description"]["Engine"]["Plugins"].to_string();
        ensure!(shown.contains(&feature_level_plugin(level)), "{shown}");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn managers_of_two_levels_serve_until_all_have_the_newer() -> Result<()> {
    simulate(|| {
        let levels = [FEATURE_LEVEL, NEXT, FEATURE_LEVEL];
        let mut group = Managers::with(3, &[], |index, name| start_at_level(name, levels[index]))?;
        let all = group.engines();
        let load = start_load(&all, 1)?;
        // 1. They work together under either leader, and nothing is written that the older one
        //    can't read.
        for index in [1, 0] {
            describes(&group.nodes[0], &group.nodes[index], levels[index])?;
            group.nodes[index].restart()?;
            group.settled()?;
            next_write(&all[index], &format!("mixed{index}"), FAILOVER)?;
        }
        let doctor = Doctor::on(&group.nodes[0]);
        let mixed = doctor.finds(
            Code::MixedVersions,
            Warning,
            "cluster",
            "finish the upgrade",
        )?;
        replaced(&mut group.nodes[1], FEATURE_LEVEL)?;
        group.settled()?;
        next_write(&all[1], "back", FAILOVER)?;
        // 2. Upgrade the managers one at a time. The level rises with the last one.
        let cluster =
            || -> Result<String> { Ok(all[0].get("/swarm")?["Version"]["Index"].to_string()) };
        let before = cluster()?;
        for (index, engine) in all.iter().enumerate() {
            ensure!(cluster()? == before, "it rose before the last");
            replaced(&mut group.nodes[index], NEXT)?;
            group.settled()?;
            let asked = &group.nodes[(index + 1) % 3];
            describes(asked, &group.nodes[index], NEXT)?;
            next_write(engine, &format!("newer{index}"), FAILOVER)?;
        }
        eventually("the level rises", SOON, || {
            ensure!(cluster()? != before, "the cluster is as it was");
            Ok(())
        })?;
        mixed.clears()?;
        // 3. From then on, the older binary stops with an explanation and does no harm.
        let old = group.followers()?[0];
        replaced(&mut group.nodes[old], FEATURE_LEVEL)?;
        group.nodes[old].reaches("error")?;
        let error = group.nodes[old].engine.get("/info")?["Swarm"]["Error"].to_string();
        let words = format!(
            "the cluster is at feature level {NEXT}, but this binary only supports up to \
             {FEATURE_LEVEL}"
        );
        ensure!(error.contains(&words), "{error}");
        ensure!(
            error.contains("version of Waxseal that wrote this data"),
            "{error}"
        );
        let asked = &group.nodes[(old + 1) % 3];
        next_write(&asked.engine, "without", FAILOVER)?;
        let late = start_at_level("late", FEATURE_LEVEL)?;
        let said = late.join_fails(&asked.manager_token()?, &asked.remote())?;
        let needed = format!("feature level {FEATURE_LEVEL}, but the swarm requires {NEXT}");
        ensure!(said.contains(&needed), "{said}");
        // 4. Its disk is unchanged.
        replaced(&mut group.nodes[old], NEXT)?;
        eventually("it follows again", SOON, || all[old].get("/secrets"))?;
        load.finish(&all, Path::new(ROOT))?;
        Ok(())
    })
}
