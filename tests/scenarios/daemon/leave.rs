//! Tests that native tasks get their grace period when a node without a running agent leaves.

use std::{fs, path::Path, thread, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{Waxseal, eventually, mounts_below, scenario};

const SOON: Duration = Duration::from_secs(30);

/// After receiving its stop signal, this task waits for a file named `continue` and then saves its
/// secret.
const SCRIPT: &str = "cd \"$0\"; trap 'touch stopping; until [ -e continue ]; do sleep 0.1; done; \
    cp /run/secrets/data saved; exit' TERM; touch running; while :; do sleep 0.1; done";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_locked_manager_lets_its_tasks_finish_when_it_leaves() -> Result<()> {
    scenario("leave-locked", |scene| {
        let (mut node, dir) = (scene.waxseal("node")?, scene.dir());
        start_task(&node, dir)?;
        node.restart()?;
        node.reaches("locked")?;
        let docker = node.docker.clone();
        let leaving = thread::spawn(move || docker.ok_line("swarm leave --force"));
        appears(dir, "stopping")?;
        let status = node.engine.get("/waxseal/v1/status")?.to_string();
        ensure!(!status.contains("state_appeared_late"), "{status}");
        finish_task(&node, dir)?;
        leaving.join().expect("the CLI doesn't panic").map(drop)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn tasks_can_finish_if_the_daemon_restarts_during_a_leave() -> Result<()> {
    scenario("leave-interrupted", |scene| {
        let (mut node, dir) = (scene.waxseal("node")?, scene.dir());
        start_task(&node, dir)?;
        let docker = node.docker.clone();
        let leaving = thread::spawn(move || docker.ok_line("swarm leave --force"));
        appears(dir, "stopping")?;
        node.kill()?;
        ensure!(leaving.join().expect("the CLI doesn't panic").is_err());
        node.up()?;
        // The daemon shuts down without waiting for the task. It resumes the cleanup the next time
        // it starts.
        node.restart()?;
        finish_task(&node, dir)?;
        node.init(&[]).map(drop)
    })
}

fn start_task(node: &Waxseal, dir: &Path) -> Result<()> {
    node.init(&["--autolock"])?;
    let secret = ["secret", "create", "data", "-"];
    node.docker.ok_with_input(&secret, b"value")?;
    let create = "service create --detach --no-resolve-image --network host --secret data \
                  --stop-grace-period 1h host sh -c";
    let path = dir.display().to_string();
    let create = create.split_whitespace().chain([SCRIPT, &path]);
    node.docker.ok(&create.collect::<Vec<_>>())?;
    appears(dir, "running")
}

/// Lets the task finish. Verifies that the task could still read its secret, and that its files and
/// mounts were removed.
fn finish_task(node: &Waxseal, dir: &Path) -> Result<()> {
    // Give the daemon a chance to kill the task too early.
    thread::sleep(Duration::from_secs(1));
    fs::write(dir.join("continue"), "")?;
    appears(dir, "saved")?;
    eventually("the task is removed", SOON, || {
        let mut tasks = fs::read_dir(node.exec_root().join("tasks"))?;
        ensure!(tasks.next().is_none() && mounts_below(node.dir())?.is_empty());
        Ok(())
    })?;
    ensure!(fs::read(dir.join("saved"))? == b"value");
    node.reaches("inactive")
}

fn appears(dir: &Path, name: &str) -> Result<()> {
    eventually(format!("the task creates {name}"), SOON, || {
        ensure!(dir.join(name).exists());
        Ok(())
    })
}
