//! Tests root rotations that have a deadline, or that follow each other quickly.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{Engine, eventually, holds_for};

const SOON: Duration = Duration::from_secs(60);

fn trust_root(engine: &Engine) -> Result<String> {
    let swarm = engine.get("/swarm")?;
    let root = swarm["TLSInfo"]["TrustRoot"].as_str().context("no root")?;
    Ok(root.to_owned())
}

/// Returns the rotation status from `waxseal ca status`.
fn status(node: &Node) -> Result<Value> {
    let text = node.cli.ok(&["ca", "status", "--format", "json"])?;
    serde_json::from_str(&text).context("no JSON")
}

/// Waits until every node has the cluster's root and issuer.
fn all_trust_the_root(manager: &Node, count: usize) -> Result<()> {
    eventually("every node trusts the root", SOON, || {
        let cluster = manager.engine.get("/swarm")?;
        let nodes = manager.engine.get("/nodes")?;
        let nodes = nodes.as_array().context("the response is not a list")?;
        let is_current = |node: &Value| node["Description"]["TLSInfo"] == cluster["TLSInfo"];
        ensure!(
            nodes.len() == count && nodes.iter().all(is_current),
            "{nodes:?}"
        );
        Ok(())
    })
}

/// Creates a manager with one running worker and one killed worker.
fn one_is_away() -> Result<(Node, Node, Node)> {
    let manager = Node::start("manager")?;
    manager.init(&[])?;
    let mut away = Node::start("away")?;
    let here = Node::start("here")?;
    for node in [&away, &here] {
        node.join(&manager.worker_token()?, &manager.remote())?;
    }
    all_trust_the_root(&manager, 3)?;
    away.kill();
    Ok((manager, away, here))
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_deadline_ends_it_without_those_who_are_away() -> Result<()> {
    simulate(|| {
        let (manager, mut away, _here) = one_is_away()?;
        let old_root = trust_root(&manager.engine)?;
        eventually("it is known to be away", SOON, || {
            let plan = manager.cli.ok(&["ca", "rotate", "--plan"])?;
            ensure!(plan.contains("1 of them can't right now"), "{plan}");
            Ok(())
        })?;
        let contradiction =
            manager
                .cli
                .fails(&["ca", "rotate", "--laggards", "wait", "--deadline", "5s"])?;
        ensure!(
            contradiction.contains("a deadline has no effect"),
            "{contradiction}"
        );

        manager.cli.ok(&["ca", "rotate", "--deadline", "3s"])?;
        ensure!(trust_root(&manager.engine)? != old_root, "not rotated");
        let status = status(&manager)?;
        let nodes = status["nodes"].as_array().context("no nodes")?;
        let out = nodes
            .iter()
            .filter(|node| node["progress"] == "quarantined");
        ensure!(out.count() == 1, "{status}");
        // The node's certificate is no longer accepted, so it rejoins by proving that it has its
        // old key.
        away.up()?;
        all_trust_the_root(&manager, 3)?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn laggards_are_removed_at_the_deadline_if_the_operator_says_so() -> Result<()> {
    simulate(|| {
        let (manager, mut away, _here) = one_is_away()?;
        let old_root = trust_root(&manager.engine)?;
        // 1. The rotation renews one node at a time, and would wait indefinitely.
        let paced = ["ca", "rotate", "--detach", "--pace", "1"];
        manager.cli.ok(&paced)?;
        eventually("only one is missing", SOON, || {
            let status = status(&manager)?;
            ensure!(
                status["pace"] == 1 && status["laggards"] == "wait",
                "{status}"
            );
            ensure!(status["nodes_done"] == 2, "{status}");
            Ok(())
        })?;
        // 2. Each change keeps the other settings.
        (manager.cli).ok_line("ca rotate --running --detach --laggards evict --deadline 1h")?;
        let mut expected = status(&manager)?;
        ensure!(expected["pace"] == 1, "{expected}");
        (manager.cli).ok_line("ca rotate --running --detach --pace 2")?;
        expected["pace"] = 2.into();
        let changed = status(&manager)?;
        for field in ["pace", "laggards", "deadline"] {
            ensure!(changed[field] == expected[field], "{changed}");
        }
        // 3. With an earlier deadline, the rotation finishes, and the offline node is evicted.
        manager.cli.ok_line("ca rotate --running --deadline 1s")?;
        ensure!(trust_root(&manager.engine)? != old_root, "not rotated");
        all_trust_the_root(&manager, 2)?;
        away.up()?;
        holds_for("it is no member any more", Duration::from_secs(3), || {
            let rows = manager.cli.ok(&["node", "ls", "--quiet"])?;
            ensure!(rows.lines().count() == 2, "{rows}");
            Ok(())
        })?;
        all_trust_the_root(&manager, 2)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn canceling_a_compromised_rotation_warns_about_the_leaked_key() -> Result<()> {
    simulate(|| {
        let (manager, _away, _here) = one_is_away()?;
        for (flags, is_leaked) in [("", false), (" --compromised", true)] {
            manager.cli.ok_line(&format!("ca rotate --detach{flags}"))?;
            let output = manager.cli.run(&["ca", "rotate", "--abort"])?;
            let stderr = String::from_utf8(output.stderr)?;
            ensure!(
                String::from_utf8(output.stdout)?.contains("was canceled"),
                "{stderr}"
            );
            ensure!(stderr.contains("leaked key") == is_leaked, "{stderr}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn quick_rotations_do_not_use_up_the_session_limit() -> Result<()> {
    simulate(|| {
        let (manager, worker) = (Node::start("manager")?, Node::start("worker")?);
        manager.init(&[])?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        for _ in 0..6 {
            manager.cli.ok_line("ca rotate")?;
        }
        all_trust_the_root(&manager, 2)?;
        for node in [&manager, &worker] {
            let log = fs::read_to_string(node.log())?;
            ensure!(log.contains("certificate renewed"), "{log}");
            ensure!(!log.contains("exceeded rate limit"), "{log}");
        }
        Ok(())
    })
}
