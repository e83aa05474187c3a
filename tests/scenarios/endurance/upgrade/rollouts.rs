//! Tests an upgrade from 0.5.0, whose rollouts weren't safe by default and didn't wait for reads.
//!
//! The programs print their values, because reading a task's file from outside counts as a read.

use std::{collections::BTreeSet, fs, os::unix::fs::symlink, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_cluster::FEATURE_LEVEL;
use waxseal_tests::{
    EngineSwarm, GatedLayout, Output, Scene, Waxseal, eventually, holds_for, scenario,
};

use super::{SOON, program};

/// Longer than a task has to read a version, and than 0.5.0 held back the files of a failed deploy.
const QUIET: Duration = Duration::from_secs(75);
const READS_ONCE: &str = "read -r token </run/secrets/token; echo $token; exec sleep 100000";
/// The service rereads both files, and fails if the password is bad.
const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: bb:1
    command:
      - sh
      - -c
      - |
        while read -r release </run/secrets/release && read -r password </run/secrets/password; do
          test $$password != bad || exit 1
          echo $$release $$password
          sleep 1
        done
    stop_signal: KILL
    secrets: [release, password]
    networks: [host]
    deploy: {replicas: 2, placement: {constraints: [CONSTRAINT]}}
networks: {host: {external: true, name: host}}
secrets: {release: {file: release}, password: {file: password}}
"#;
const VALID: &str = "node.role==manager";
/// The manager refuses this constraint, but only after the deploy has updated the secrets.
const TYPO: &str = "node.role=manager";

#[test]
#[ignore = "needs root, Docker Engine, and tests/install/releases; run tests/run --long"]
fn a_cluster_of_6798e580_becomes_safe_without_replacing_tasks() -> Result<()> {
    scenario("upgrade-rollouts", |scene| {
        let link = program(scene, 0);
        symlink(scene.machine().release("6798e580")?, &link)?;
        let layout = GatedLayout {
            managers: 1,
            ..GatedLayout::default()
        };
        let mut swarm = EngineSwarm::gated_with(scene, layout, |_, options| {
            options.program = Some(link.clone());
        })?;
        // 1. The old release deploys the stack, and updates a file that its task never rereads.
        let node = &swarm.managers.nodes[0];
        let deployed = deploy(scene, node, "r1", VALID)?;
        ensure!(deployed.code == 0, "{}", deployed.err());
        let web = tasks_print(node, "shop_web", 2, "r1 good")?;
        let once = leave_a_version_unread(node)?;

        fs::remove_file(&link)?;
        symlink(&scene.machine().waxseal, &link)?;
        swarm.managers.nodes[0].restart()?;
        swarm.runs_containers(0)?;
        let node = &swarm.managers.nodes[0];
        eventually("the level rises", SOON, || {
            let status = node.engine.get("/waxseal/v1/status")?;
            ensure!(
                status["group"]["feature_level"] == FEATURE_LEVEL,
                "{status}"
            );
            Ok(())
        })?;

        // 2. Neither the unread version nor a failed deploy affects a task.
        let failed = deploy(scene, node, "r2", TYPO)?;
        ensure!(failed.code == 1, "the typo was accepted");
        ensure!(version(node, "shop_release")? == 2, "{}", failed.err());
        holds_for("the tasks are unchanged", QUIET, || {
            ensure!(printing(node, "shop_web", 2, "r1 good")? == web);
            ensure!(printing(node, "once", 1, "first")? == once);
            Ok(())
        })?;

        // 3. A bad value breaks one replica, whose replacement still gets the old release's file.
        let update = ["secret", "update", "shop_password", "-"];
        let said = node.cli.fails_with_input(&update, b"bad\n")?;
        ensure!(version(node, "shop_password")? == 1, "{said}");
        let now = tasks_print(node, "shop_web", 2, "r1 good")?;
        let kept = now.intersection(&web).count();
        ensure!(kept == 1, "{web:?} became {now:?}");

        // 4. The next update replaces the task that doesn't read it.
        let update = ["secret", "update", "token", "-"];
        node.cli.ok_with_input(&update, b"third\n")?;
        ensure!(printing(node, "once", 1, "third")? != once);

        // 5. The corrected deploy delivers its file.
        let deployed = deploy(scene, node, "r2", VALID)?;
        ensure!(deployed.code == 0, "{}", deployed.err());
        tasks_print(node, "shop_web", 2, "r2 good")?;
        node.docker.ok_line("swarm leave --force").map(drop)
    })
}

/// Starts a task that reads its secret only once, and updates the file in place. Returns the task.
fn leave_a_version_unread(node: &Waxseal) -> Result<BTreeSet<String>> {
    let create = ["secret", "create", "token", "-"];
    node.docker.ok_with_input(&create, b"first\n")?;
    let create = "service create --detach --no-resolve-image --stop-signal KILL --network host \
                  --secret token --name once bb:1 sh -c";
    let words = create.split(' ').chain([READS_ONCE]);
    node.docker.ok(&Vec::from_iter(words))?;
    let tasks = tasks_print(node, "once", 1, "first")?;
    let update = ["secret", "update", "--wait", "token", "-"];
    node.cli.ok_with_input(&update, b"second\n")?;
    let task = &node.engine.get("/waxseal/v1/secrets/token/versions")?["tasks"][0];
    ensure!(task["version"] == 2 && task["read"] == "unread", "{task}");
    Ok(tasks)
}

fn deploy(scene: &Scene, node: &Waxseal, release: &str, constraint: &str) -> Result<Output> {
    let file = scene.dir().join("shop.yml");
    fs::write(&file, STACK.replace("CONSTRAINT", constraint))?;
    fs::write(scene.dir().join("release"), format!("{release}\n"))?;
    fs::write(scene.dir().join("password"), "good\n")?;
    let file = file.to_str().context("the path is not UTF-8")?;
    let deploy = [
        "stack",
        "deploy",
        "--resolve-image=never",
        "-c",
        file,
        "shop",
    ];
    node.docker.run(&deploy)
}

fn version(node: &Waxseal, secret: &str) -> Result<u64> {
    let path = format!("/waxseal/v1/secrets/{secret}/versions");
    let versions = node.engine.get(&path)?;
    versions["version"].as_u64().context("no version")
}

/// Waits until [`printing`] succeeds.
fn tasks_print(
    node: &Waxseal,
    service: &str,
    count: usize,
    line: &str,
) -> Result<BTreeSet<String>> {
    eventually(format!("{service} prints {line}"), SOON, || {
        printing(node, service, count, line)
    })
}

/// Verifies that a service has `count` tasks whose last output is `line`, and returns their IDs.
fn printing(node: &Waxseal, service: &str, count: usize, line: &str) -> Result<BTreeSet<String>> {
    let list = format!("service ps --quiet --no-trunc --filter desired-state=running {service}");
    let ids = node.docker.ok_line(&list)?;
    let ids: BTreeSet<_> = ids.lines().map(str::to_owned).collect();
    ensure!(ids.len() == count, "{service} has the tasks {ids:?}");
    for id in &ids {
        let logs = format!("service logs --raw --tail 1 {id}");
        let last = node.docker.ok_line(&logs)?;
        ensure!(last == line, "task {id} of {service} printed {last:?}");
    }
    Ok(ids)
}
