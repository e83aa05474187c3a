//! Tests recorded, superseded, and revoked certificates with three managers.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Managers, Waxseal, eventually, node_id, scenario, standings};

const SOON: Duration = Duration::from_secs(40);
/// Time limit for a change to appear immediate to an operator, on a busy machine.
const AT_ONCE: Duration = Duration::from_secs(5);
/// How long the previous certificate stays valid after the first session with a newer one.
const GRACE: Duration = Duration::from_secs(60);

/// Returns a node's certificates as a manager lists them, newest first.
fn certificates(manager: &Waxseal, node: &str) -> Result<Vec<Value>> {
    let list = manager
        .cli
        .ok(&["cert", "ls", "--node", node, "--format", "json"])?;
    let list: Value = serde_json::from_str(&list)?;
    Ok(list["certificates"].as_array().context("no list")?.clone())
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn certificates_are_on_record_and_are_revoked_everywhere() -> Result<()> {
    scenario("revoke", |scene| {
        let group = Managers::start(scene, 3, &[])?;
        let leader = &group.nodes[group.leader(0)?];
        let follower = &group.nodes[group.followers()?[0]];
        let worker = scene.waxseal("worker")?;
        worker.join(&leader.worker_token()?, &follower.remote())?;
        let id = node_id(&worker.engine)?;
        let engine = scene.dockerd("engine")?;
        engine.join(&leader.worker_token()?, &follower.remote())?;
        let engine_id = engine.node_id()?;
        // 1. Revoking an unknown certificate or a manager's newest certificate is rejected.
        let said = leader.cli.fails(&["cert", "revoke", "00ff00ff"])?;
        ensure!(said.contains("certificate 00ff00ff not found"), "{said}");
        let manager_id = node_id(&follower.engine)?;
        let said = leader
            .cli
            .fails(&["cert", "revoke", "--node", &manager_id])?;
        ensure!(said.contains("waxseal node renew"), "{said}");
        // 2. Every manager has a record of the requester, the token, and the source address.
        let first = certificates(follower, &id)?;
        ensure!(first.len() == 1, "{first:?}");
        let joined = &first[0];
        ensure!(
            joined["origin"] == "join"
                && joined["token"] == "worker"
                && joined["standing"] == "valid"
                && text(&joined["address"]).starts_with("127.")
                && text(&joined["issuer"]).len() == 64,
            "{joined}"
        );
        let founding = certificates(leader, &node_id(&group.nodes[0].engine)?)?;
        ensure!(
            founding.iter().any(|one| one["origin"] == "founding"),
            "{founding:?}"
        );
        // 3. A renewed certificate supersedes the old one, starting with its first session.
        leader.cli.ok(&["node", "renew", &id, &engine_id])?;
        let renewed = eventually("the node uses its new certificate", SOON, || {
            let all = certificates(follower, &id)?;
            ensure!(all.len() == 2, "{all:?}");
            let former = all.iter().find(|one| one["serial"] == joined["serial"]);
            let former = former.context("the former is gone")?;
            ensure!(!former["superseded_at"].is_null(), "{all:?}");
            let newest = all.iter().find(|one| one["serial"] != joined["serial"]);
            Ok(newest.context("no newest")?.clone())
        })?;
        ensure!(renewed["origin"] == "operator", "{renewed}");
        let serial = text(&joined["serial"]);
        let standing = |serial: &str| -> Result<String> {
            let shown = follower
                .cli
                .ok(&["cert", "inspect", serial, "--format", "json"])?;
            let shown: Value = serde_json::from_str(&shown)?;
            Ok(text(&shown[0]["standing"]))
        };
        ensure!(standing(&serial[..16])? == "valid", "superseded at once");
        // Also renew the managers, which relay the nodes' calls to the leader.
        let managers = standings(&leader.engine)?;
        let managers = managers.iter().filter(|node| !node.reachability.is_empty());
        let mut renew = vec!["node", "renew"];
        renew.extend(managers.map(|manager| manager.id.as_str()));
        leader.cli.ok(&renew)?;
        sleep(GRACE);
        eventually("the former certificate is superseded", SOON, || {
            let standing = standing(&serial)?;
            ensure!(standing == "superseded", "{standing}");
            Ok(())
        })?;
        // An engine that kept its session through the renewal was disconnected once, and has
        // reconnected with its newest certificate. New tasks still reach it.
        eventually("the engine uses its new certificate", SOON, || {
            let all = certificates(follower, &engine_id)?;
            let of = |origin| all.iter().find(move |one| one["origin"] == origin);
            let (joined, newest) = (of("join"), of("operator"));
            let is_used = newest.is_some_and(|one| !one["used_at"].is_null());
            let is_past = joined.is_some_and(|one| !one["superseded_at"].is_null());
            ensure!(all.len() == 2 && is_used && is_past, "{all:?}");
            Ok(())
        })?;
        let constraint = format!("node.id=={engine_id}");
        leader.docker.ok(&[
            "service",
            "create",
            "--detach",
            "--no-resolve-image",
            "--name",
            "after",
            "--network",
            "host",
            "--constraint",
            &constraint,
            "bb:1",
            "sleep",
            "10000",
        ])?;
        eventually("the engine runs it", SOON, || {
            let running = engine.containers()?;
            ensure!(running.len() == 1, "{running:?}");
            Ok(())
        })?;
        leader.docker.ok(&["service", "rm", "after"])?;
        // 4. After a revocation, the node is disconnected, told why, and immediately marked as
        //    down.
        let serial = text(&renewed["serial"]);
        let begun = Instant::now();
        let said = follower
            .cli
            .ok(&["cert", "revoke", &serial, "--reason", "stolen host"])?;
        ensure!(
            said.contains("has lost access to the cluster") && said.contains("swarm leave"),
            "{said}"
        );
        eventually("the worker is told", AT_ONCE, || {
            let log = std::fs::read_to_string(worker.log())?;
            ensure!(log.contains("was revoked"), "no word of it");
            let info = worker.engine.get("/info")?["Warnings"].to_string();
            ensure!(info.contains("was revoked"), "{info}");
            Ok(())
        })?;
        println!(
            "the worker was told {:?} after the revocation",
            begun.elapsed()
        );
        eventually("the node is down", AT_ONCE, || {
            let all = standings(&leader.engine)?;
            let node = all.iter().find(|one| one.id == id).context("no record")?;
            ensure!(node.state == "down", "{node:?}");
            Ok(())
        })?;
        let shown = follower.cli.ok(&["cert", "inspect", &serial])?;
        ensure!(
            shown.contains("stolen host") && shown.contains("uid "),
            "{shown}"
        );
        // 5. As advised, the node leaves and joins as a new node.
        worker.docker.ok(&["swarm", "leave", "--force"])?;
        worker.join(&leader.worker_token()?, &leader.remote())?;
        ensure!(node_id(&worker.engine)? != id);
        leader.docker.ok(&["node", "rm", "--force", &id])?;
        worker.docker.ok(&["swarm", "leave"])?;
        engine.docker.ok(&["swarm", "leave"])?;
        Ok(())
    })
}
