//! Tests root rotation with managers, Docker Engines, and Waxseal workers together.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Engine, Managers, Scene, Waxseal, eventually, require, run, scenario};

const SOON: Duration = Duration::from_secs(60);
const LIMIT: Duration = Duration::from_secs(20);

/// Returns the cluster as a manager reports it.
fn swarm(engine: &Engine) -> Result<Value> {
    engine.get("/swarm")
}

fn trust_root(engine: &Engine) -> Result<String> {
    let swarm = swarm(engine)?;
    let root = swarm["TLSInfo"]["TrustRoot"].as_str().context("no root")?;
    Ok(root.to_owned())
}

/// Returns the rotation status from `waxseal ca status`.
fn status(node: &Waxseal) -> Result<Value> {
    let text = node.cli.ok(&["ca", "status", "--format", "json"])?;
    serde_json::from_str(&text).context("no JSON")
}

fn begins(engine: &Engine) -> Result<Value> {
    let now = swarm(engine)?;
    let mut spec = now["Spec"].clone();
    let forced = spec["CAConfig"]["ForceRotate"].as_u64().unwrap_or(0);
    spec["CAConfig"]["ForceRotate"] = json!(forced + 1);
    let version = &now["Version"]["Index"];
    engine
        .call(
            "POST",
            &format!("/swarm/update?version={version}"),
            Some(&spec),
        )?
        .expect(200)?;
    swarm(engine)
}

/// Waits until `docker node ls` shows that every node has the cluster's root and issuer.
fn all_ready(node: &Waxseal, count: usize) -> Result<()> {
    eventually("every node is ready", SOON, || {
        let rows = node
            .docker
            .ok(&["node", "ls", "--format", "{{.TLSStatus}}"])?;
        let ready = rows.lines().filter(|row| *row == "Ready").count();
        ensure!(ready == count && rows.lines().count() == count, "{rows}");
        Ok(())
    })
}

/// Strictly verifies a node's chain against a root with `openssl`.
fn verifies(scene: &Scene, chain: &Path, root: &str) -> Result<()> {
    let roots = scene.dir().join("root.pem");
    fs::write(&roots, root)?;
    let output = run(
        Command::new(require("openssl", "openssl")?)
            .args(["verify", "-x509_strict", "-purpose", "sslclient", "-CAfile"])
            .arg(&roots)
            .arg("-untrusted")
            .args([chain, chain]),
        LIMIT,
    )?;
    ensure!(output.code == 0, "{} {}", output.out(), output.err());
    Ok(())
}

fn chain_of(data_root: &Path) -> std::path::PathBuf {
    data_root.join("swarm/certificates/swarm-node.crt")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn managers_an_engine_and_our_worker_rotate_with_a_task_running() -> Result<()> {
    scenario("rotation", |scene| {
        let group = Managers::start(scene, 3, &[])?;
        let asked = &group.nodes[1];
        let worker = scene.waxseal("worker")?;
        worker.join(&asked.worker_token()?, &asked.remote())?;
        let engine = scene.dockerd("engine")?;
        engine.join(&asked.worker_token()?, &asked.remote())?;
        all_ready(asked, 5)?;
        let create = [
            "service",
            "create",
            "--no-resolve-image",
            "--name",
            "web",
            "--network",
            "host",
            "--constraint",
            "node.role==worker",
            "--mode",
            "global",
            "bb:1",
            "sleep",
            "10000",
        ];
        asked.docker.ok(&create)?;
        let containers = eventually("the task runs", SOON, || {
            let found = engine.containers()?;
            ensure!(found.len() == 1, "{found:?}");
            Ok(found)
        })?;
        let (old_root, old_token) = (trust_root(&asked.engine)?, asked.worker_token()?);

        // 1. The Docker CLI waits for the rotation and prints the new root.
        let said = asked.docker.ok(&["swarm", "ca", "--rotate"])?;
        let root = trust_root(&asked.engine)?;
        ensure!(root != old_root, "the root is the old one");
        ensure!(said.ends_with(root.trim_end()), "{said}");
        ensure!(said.contains("desired root digest: sha256:"), "{said}");
        ensure!(asked.docker.ok(&["swarm", "ca"])? == root.trim_end());
        all_ready(asked, 5)?;

        // 2. Tasks weren't affected. Both tokens are new, and the old ones no longer work.
        ensure!(engine.containers()? == containers, "the task was restarted");
        ensure!(asked.worker_token()? != old_token);
        let late = scene.waxseal("late")?;
        let refused =
            late.docker
                .fails(&["swarm", "join", "--token", &old_token, &asked.remote()])?;
        ensure!(!refused.is_empty());

        // 3. Any verifier can validate the chains against both roots.
        let mut chains: Vec<_> = group
            .nodes
            .iter()
            .map(|node| chain_of(node.data_root()))
            .collect();
        chains.push(chain_of(worker.data_root()));
        chains.push(chain_of(&engine.dir().join("data")));
        for chain in &chains {
            verifies(scene, chain, &root)?;
            verifies(scene, chain, &old_root)?;
        }

        // 4. The cluster works as before: a node can join, and a secret can be created.
        late.join(&asked.worker_token()?, &asked.remote())?;
        all_ready(asked, 6)?;
        verifies(scene, &chain_of(late.data_root()), &root)?;
        asked
            .docker
            .ok_with_input(&["secret", "create", "after", "-"], b"x")?;
        group.settled()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_rotation_outlives_its_leader_a_second_one_and_an_abort() -> Result<()> {
    scenario("rotation-again", |scene| {
        let mut group = Managers::start(scene, 3, &[])?;
        let leader = group.leader(0)?;
        let (asked, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let mut worker = scene.waxseal("worker")?;
        let node = &group.nodes[asked];
        worker.join(&node.worker_token()?, &node.remote())?;
        all_ready(node, 4)?;
        let old_root = trust_root(&node.engine)?;
        worker.stop()?;

        // 1. An offline node blocks the rotation, and the status names it.
        let first = begins(&node.engine)?;
        ensure!(first["RootRotationInProgress"] == true, "{first}");
        ensure!(trust_root(&node.engine)? == old_root, "trust comes last");
        eventually("only one is missing", SOON, || {
            let status = status(node)?;
            ensure!(status["nodes_done"] == 3, "{status}");
            Ok(())
        })?;
        // 2. A second rotation replaces the first.
        let second = begins(&node.engine)?;
        let key = "CertIssuerPublicKey";
        ensure!(second["TLSInfo"][key] != first["TLSInfo"][key]);
        // 3. A node can join during the rotation with the existing tokens.
        let late = scene.waxseal("late")?;
        late.join(&node.worker_token()?, &node.remote())?;
        verifies(scene, &chain_of(late.data_root()), &old_root)?;
        // 4. After an abort, every node gets a certificate from the trusted root again.
        node.cli.ok(&["ca", "rotate", "--abort"])?;
        eventually("all hold certificates of the old root", SOON, || {
            let status = status(node)?;
            ensure!(status["rotating"] == false, "{status}");
            ensure!(status["nodes_done"].as_u64() >= Some(4), "{status}");
            Ok(())
        })?;
        ensure!(trust_root(&node.engine)? == old_root);
        // 5. The leader is killed during the next rotation, which finishes once all nodes are
        //    online.
        node.cli.ok(&["ca", "rotate", "--detach"])?;
        group.nodes[leader].kill()?;
        let node = &group.nodes[asked];
        eventually("the others go on", SOON, || {
            let status = status(node)?;
            ensure!(status["nodes_done"].as_u64() >= Some(3), "{status}");
            Ok(())
        })?;
        group.nodes[leader].up()?;
        worker.up()?;
        let node = &group.nodes[asked];
        eventually("it is finished", SOON, || {
            let status = status(node)?;
            ensure!(status["rotating"] == false, "{status}");
            Ok(())
        })?;
        ensure!(trust_root(&node.engine)? != old_root);
        all_ready(&group.nodes[other], 5)?;
        group.settled()
    })
}
