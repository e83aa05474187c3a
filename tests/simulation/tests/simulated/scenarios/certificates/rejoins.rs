//! Tests nodes whose certificates expired or whose root changed while they were offline.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_simulation::{Node, simulate, skip};
use waxseal_tests::{eventually, node_id};

use crate::scenarios::support::read_leaf;

const SOON: Duration = Duration::from_secs(60);
/// Longer than the lifetime of a one-hour certificate.
const LATER: Duration = Duration::from_mins(90);

/// Returns the warnings that a node reports.
fn warnings(node: &Node) -> Result<String> {
    let status = node.engine.get("/waxseal/v1/status")?;
    Ok(status["warnings"].to_string())
}

fn seen(manager: &Node, id: &str) -> Result<Value> {
    manager.engine.get(&format!("/nodes/{id}"))
}

fn serial(node: &Node) -> Result<String> {
    read_leaf(node, |leaf| leaf.raw_serial_as_string())
}

/// Gives a node a one-hour certificate. Later certificates get the normal lifetime.
fn shorten(manager: &Node, id: &str) -> Result<()> {
    manager
        .cli
        .ok(&["swarm", "update", "--cert-expiry", "1h"])?;
    manager.cli.ok(&["node", "renew", id])?;
    manager
        .cli
        .ok(&["swarm", "update", "--cert-expiry", "2160h"])?;
    Ok(())
}

/// Keeps a node offline until its certificate has expired.
fn miss(manager: &Node, node: &mut Node, id: &str) -> Result<()> {
    shorten(manager, id)?;
    manager.engine.sees_ready(id)?;
    node.stop()?;
    skip(LATER);
    eventually("it is known to be away", SOON, || {
        let seen = seen(manager, id)?;
        let message = seen["Status"]["Message"].as_str().unwrap_or_default();
        ensure!(message.contains("its certificate expired"), "{seen}");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_whose_certificate_expired_returns_to_the_others() -> Result<()> {
    simulate(|| {
        let first = Node::start("first")?;
        first.init(&[])?;
        let token = first.cli.ok(&["swarm", "join-token", "-q", "manager"])?;
        let second = Node::start("second")?;
        second.join(&token, &first.remote())?;
        let mut third = Node::start("third")?;
        third.join(&token, &first.remote())?;
        let id = node_id(&third.engine)?;
        miss(&first, &mut third, &id)?;
        first
            .cli
            .ok_with_input(&["secret", "create", "meanwhile", "-"], b"x")?;
        third.up()?;
        first.engine.sees_ready(&id)?;
        eventually("it is reached, and has what was written", SOON, || {
            let node = seen(&first, &id)?;
            let reached = node["ManagerStatus"]["Reachability"] == "reachable";
            ensure!(reached, "{}", node["ManagerStatus"]);
            let secrets = third.engine.get("/secrets")?;
            let secrets = secrets.as_array().context("no list")?;
            ensure!(secrets.len() == 1, "{secrets:?}");
            Ok(())
        })
    })
}

/// Rotates the root without waiting for offline nodes.
fn rotate(manager: &Node, more: &[&str]) -> Result<String> {
    let mut words = vec!["ca", "rotate", "--deadline", "3s"];
    words.extend(["--laggards", "quarantine"]);
    words.extend(more);
    manager.cli.ok(&words)?;
    let swarm = manager.engine.get("/swarm")?;
    let root = swarm["TLSInfo"]["TrustRoot"].as_str();
    Ok(root.context("no root")?.to_owned())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_that_missed_rotations_returns_unless_the_root_was_compromised() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let mut worker = Node::start("worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let id = node_id(&worker.engine)?;
        manager.engine.sees_ready(&id)?;
        let root = worker
            .data_root()
            .join("swarm/certificates/swarm-root-ca.crt");
        let held = || fs::read_to_string(&root);

        // 1. After two rotations, the node follows the chain of roots to the current one.
        let old = serial(&worker)?;
        worker.stop()?;
        let first = rotate(&manager, &[])?;
        let second = rotate(&manager, &[])?;
        ensure!(first != second && held()? != second, "no other root");
        worker.up()?;
        manager.engine.sees_ready(&id)?;
        ensure!(serial(&worker)? != old, "{old}");
        ensure!(node_id(&worker.engine)? == id, "another node");
        eventually("it trusts the present root", SOON, || {
            ensure!(held()? == second, "another root");
            Ok(())
        })?;

        // 2. A certificate from a compromised root proves nothing. The node still follows the trust
        //    history, so that it stops trusting whoever has that root's key.
        worker.stop()?;
        let third = rotate(&manager, &["--compromised"])?;
        worker.up()?;
        eventually("it is told to rejoin with a token", SOON, || {
            let warnings = warnings(&worker)?;
            ensure!(warnings.contains("waxseal node rejoin"), "{warnings}");
            Ok(())
        })?;
        ensure!(held()? == third, "it still trusts the compromised root");
        let state = seen(&manager, &id)?["Status"]["State"].clone();
        ensure!(state != "ready", "it is {state}");
        Ok(())
    })
}
