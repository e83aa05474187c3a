//! The life of a cluster from start to finish, using only the `waxseal` CLI.

use std::time::Duration;

use anyhow::{Result, ensure};
use waxseal_tests::{Managers, Scene, Waxseal, eventually, local_scenario, standings};

const SOON: Duration = Duration::from_secs(30);
/// Exit code of a command that a locked manager can't serve.
const LOCKED: i32 = 4;

#[test]
fn a_cluster_is_joined_locked_unlocked_and_rotated() -> Result<()> {
    local_scenario("lifecycle", |scene| {
        let mut group = Managers::start(scene, 3, &["--autolock"])?;
        let worker = scene.waxseal("worker")?;
        worker.join(&group.nodes[0].worker_token()?, &group.nodes[1].remote())?;
        all_are_ready(&group.nodes[0], 4)?;
        let create = ["secret", "create", "db_password", "-"];
        group.nodes[2].cli.ok_with_input(&create, b"hunter2")?;

        let key = group.nodes[0].unlock_key()?;
        restart_locked(&mut group)?;
        unlock(&group, &key)?;

        rotate_root(scene, &group, &worker)?;

        let rotate = ["swarm", "unlock-key", "--rotate", "--quiet"];
        let new_key = group.nodes[0].cli.ok(&rotate)?;
        ensure!(new_key != key, "the unlock key did not change");
        let manager = &mut group.nodes[0];
        manager.restart()?;
        manager.reaches("locked")?;
        ensure!(manager.unlock(&key).is_err(), "the old key still works");
        manager.unlock(&new_key)?;
        group.settled()?;

        for manager in &group.nodes {
            ensure!(manager.secret_names()? == ["db_password"]);
        }
        all_are_ready(&group.nodes[0], 4)
    })
}

fn all_are_ready(manager: &Waxseal, count: usize) -> Result<()> {
    eventually(format!("{count} nodes are ready"), SOON, || {
        let nodes = standings(&manager.engine)?;
        let ready = nodes.iter().filter(|node| node.state == "ready");
        ensure!(ready.count() == count, "{nodes:?}");
        Ok(())
    })
}

/// Kills all managers, starts them again, and checks that they are locked.
fn restart_locked(group: &mut Managers) -> Result<()> {
    for manager in &mut group.nodes {
        manager.kill()?;
    }
    for manager in &mut group.nodes {
        manager.up()?;
        manager.reaches("locked")?;
        let output = manager.cli.run(&["secret", "ls"])?;
        ensure!(output.code == LOCKED, "{}", output.err());
    }
    Ok(())
}

fn unlock(group: &Managers, key: &str) -> Result<()> {
    for manager in &group.nodes {
        manager.unlock(key)?;
    }
    group.settled()
}

/// Rotates the root CA. Every node must switch to the new root, and only a new token may join.
fn rotate_root(scene: &Scene, group: &Managers, worker: &Waxseal) -> Result<()> {
    let manager = &group.nodes[0];
    let (old_root, old_token) = (trusted_root(manager)?, manager.worker_token()?);
    manager.cli.ok(&["ca", "rotate"])?;
    eventually("every node trusts only the new root", SOON, || {
        let root = trusted_root(manager)?;
        ensure!(!root.contains(old_root.trim()), "the old root is trusted");
        for node in group.nodes.iter().chain([worker]) {
            ensure!(trusted_root(node)? == root, "{}", node.dir().display());
        }
        Ok(())
    })?;
    let late = scene.waxseal("late")?;
    let joined = late.join(&old_token, &manager.remote());
    ensure!(joined.is_err(), "a token for the old root still works");
    late.join(&manager.worker_token()?, &manager.remote())?;
    all_are_ready(manager, 5)?;
    late.cli.ok(&["swarm", "leave"]).map(drop)
}

fn trusted_root(node: &Waxseal) -> Result<String> {
    let path = node
        .data_root()
        .join("swarm/certificates/swarm-root-ca.crt");
    Ok(std::fs::read_to_string(path)?)
}
