//! Tests upgrades that skip a release. The current binary acts as the release that is too old.

use std::{collections::BTreeMap, fs, path::Path, path::PathBuf};

use anyhow::{Result, ensure};
use waxseal_cluster::FEATURE_LEVEL;
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, next_write};

use crate::scenarios::support::{FAILOVER, Managers, SOON};

/// The feature level of the release after the next one.
const LATER: u32 = FEATURE_LEVEL + 2;

fn start_at(node: &mut Node, level: u32) -> Result<()> {
    node.feature_level = Some(level);
    node.up()
}

fn stop_all(group: &mut Managers) -> Result<()> {
    next_write(&group.nodes[0].engine, "before", FAILOVER)?;
    group.nodes.iter_mut().try_for_each(Node::stop)
}

fn files(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else {
            found.insert(path.clone(), fs::read(path)?);
        }
    }
    Ok(found)
}

fn reports_old_manager(node: &Node) -> Result<()> {
    node.reaches("error")?;
    let error = node.engine.get("/info")?["Swarm"]["Error"].to_string();
    let words = ["can share a cluster only with", "upgrade them too"];
    ensure!(words.iter().all(|part| error.contains(part)), "{error}");
    ensure!(!error.contains("swarm leave"), "{error}");
    Ok(())
}

fn has_level(node: &Node, level: u32) -> Result<()> {
    eventually(format!("the feature level is {level}"), SOON, || {
        let status = node.engine.get("/waxseal/v1/status")?;
        ensure!(status["group"]["feature_level"] == level, "{status}");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_next_to_old_ones_stops_without_changing_its_files() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let node = &mut group.nodes[2];
        node.stop()?;
        let before = files(&node.data_root())?;
        start_at(node, LATER)?;
        reports_old_manager(node)?;
        next_write(&group.nodes[0].engine, "without", FAILOVER)?;
        // It can go back to its previous version.
        let node = &mut group.nodes[2];
        node.stop()?;
        ensure!(files(&node.data_root())? == before, "a file changed");
        start_at(node, FEATURE_LEVEL)?;
        group.settled()?;
        // If the operator upgrades the others instead, it starts automatically.
        for node in &mut group.nodes {
            node.stop()?;
            start_at(node, LATER)?;
        }
        for node in &group.nodes {
            has_level(node, LATER)?;
        }
        next_write(&group.nodes[0].engine, "after", FAILOVER).map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_running_manager_stops_when_an_old_one_appears() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        stop_all(&mut group)?;
        start_at(&mut group.nodes[0], LATER)?;
        eventually("it waits for a leader", SOON, || {
            let status = group.nodes[0].engine.get("/waxseal/v1/status")?;
            ensure!(status["group"]["quorum"]["voters"] == 3, "{status}");
            Ok(())
        })?;
        group.nodes[1].up()?;
        reports_old_manager(&group.nodes[0])?;
        // The level is unchanged, so the old managers still work.
        group.nodes[2].up()?;
        next_write(&group.nodes[1].engine, "old", FAILOVER)?;
        has_level(&group.nodes[1], FEATURE_LEVEL)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_quorum_is_enough_to_reach_the_oldest_supported_level() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        stop_all(&mut group)?;
        for node in &mut group.nodes[..2] {
            start_at(node, LATER)?;
        }
        has_level(&group.nodes[0], LATER - 1)?;
        next_write(&group.nodes[0].engine, "raised", FAILOVER)?;
        // The old manager stops at the new level, and doesn't stop the others.
        group.nodes[2].up()?;
        group.nodes[2].reaches("error")?;
        next_write(&group.nodes[1].engine, "still", FAILOVER)?;
        group.nodes[2].stop()?;
        start_at(&mut group.nodes[2], LATER)?;
        has_level(&group.nodes[2], LATER)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_node_cannot_join_managers_that_are_too_old() -> Result<()> {
    simulate(|| {
        let group = Managers::with(1, &[], |_, name| {
            let mut node = Node::prepare(name);
            start_at(&mut node, FEATURE_LEVEL - 2)?;
            Ok(node)
        })?;
        let old = &group.nodes[0];
        let said = Node::start("new")?.join_fails(&old.manager_token()?, &old.remote())?;
        ensure!(said.contains("upgrade the cluster's managers"), "{said}");
        let nodes = old.engine.get("/nodes")?;
        ensure!(nodes.as_array().map(Vec::len) == Some(1), "{nodes}");
        Ok(())
    })
}
