//! Sends SIGKILL at every step of an unlock key rotation. The next start must still be unattended.

use std::{fs, os::unix::fs::PermissionsExt, thread, time::Duration};

use anyhow::{Result, anyhow, ensure};
use waxseal_tests::{
    Cli, DaemonOptions, Scene, Waxseal, eventually,
    fault::{Fault, Op},
    local_scenario, scenario,
};

use super::{SOON, options, peers, write};

/// Longer than the test, so that the step is blocked until the daemon is killed.
const HELD: Duration = Duration::from_mins(10);

/// The disk operations in order: the saved key, the manager's key file, and the log under a new
/// key.
const STEPS: [(&str, Op); 8] = [
    ("saved.tmp", Op::Write),
    ("/saved", Op::Rename),
    ("swarm-node.key.tmp", Op::Write),
    ("swarm-node.key.tmp", Op::Sync),
    ("certificates/swarm-node.key", Op::Rename),
    ("swarm/certificates", Op::SyncDir),
    ("raft/snapshot-", Op::Write),
    ("raft/vote", Op::Write),
];

#[test]
fn a_rotation_that_is_killed_locks_nobody_out_with_a_file() -> Result<()> {
    local_scenario("unlock-killed-file", |scene| {
        let file = scene.dir().join("saved");
        write(&file, "", 0o600)?;
        let file = file.display().to_string();
        alone(scene, &options(&["--unlock-key-file", &file]), &STEPS)
    })
}

#[test]
fn a_rotation_that_is_killed_locks_nobody_out_with_a_command() -> Result<()> {
    local_scenario("unlock-killed-command", |scene| {
        let path = |name: &str| scene.dir().join(name);
        let (vault, fetch, store) = (path("vault"), path("fetch"), path("store"));
        let text = format!("#!/bin/sh\nexec cat {}\n", vault.display());
        write(&fetch, &text, 0o700)?;
        write(&store, "#!/bin/sh\ncat >$1.$$ && mv $1.$$ $1\n", 0o700)?;
        let fetch = fetch.display().to_string();
        let store = format!("{} {}", store.display(), vault.display());
        let words = [
            "--unlock-key-command",
            &fetch,
            "--unlock-key-save-command",
            &store,
        ];
        let steps = [&[("/vault", Op::Sync)], &STEPS[2..]].concat();
        alone(scene, &options(&words), &steps)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_rotation_that_is_killed_locks_nobody_out_with_other_managers() -> Result<()> {
    scenario("unlock-killed-peers", |scene| {
        let (_switch, mut group) = peers::helpful(scene)?;
        let leader = group.nodes[group.leader(0)?].docker.clone();
        // One follower is killed before its key file is replaced, and the other afterward. A
        // manager that is still finishing an earlier rotation would hit the fault before it has
        // enrolled for this one, and would count as offline.
        for (follower, step) in group.followers()?.into_iter().zip([STEPS[2], STEPS[5]]) {
            killed_at_each_step(&mut group.nodes[follower], &leader, &[step])?;
            group.settled()?;
        }
        Ok(())
    })
}

/// A kill can leave a key in a file that was renamed but not synced. If the next start encrypted
/// anything with that key, a power failure could erase the key but leave the encrypted data.
#[test]
fn a_restart_syncs_a_key_before_it_encrypts_with_it() -> Result<()> {
    local_scenario("unlock-unsynced", |scene| {
        fs::create_dir(scene.dir().join("store"))?;
        let file = scene.dir().join("store/saved");
        write(&file, "", 0o600)?;
        let options = DaemonOptions {
            faults: true,
            ..options(&["--unlock-key-file", &file.display().to_string()])
        };
        let mut node = Waxseal::start(scene, "node", &options)?;
        node.init(&["--autolock"])?;
        let cli = node.cli.clone();
        for (directory, encrypted) in [
            ("/store", "certificates/swarm-node.key"),
            ("swarm/certificates", "raft/vote"),
        ] {
            node.engine.can_unlock()?;
            kill_at(&mut node, &cli, directory, Op::SyncDir)?;
            let path = scene.dir().join("node/data/swarm").join(encrypted);
            let before = fs::read(&path)?;
            // The daemon stays locked until the key file is private again.
            fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
            node.up()?;
            let fault = Fault::on(&node);
            fault.delay(directory, Op::SyncDir, HELD)?;
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
            reaches_fault(&fault, directory, Op::SyncDir)?;
            ensure!(fs::read(&path)? == before, "{encrypted} was written first");
            node.kill()?;
            node.up()?;
            eventually("it unlocks itself", SOON, || node.reaches("active"))?;
        }
        Ok(())
    })
}

/// Runs the steps on a cluster's only manager.
fn alone(scene: &Scene, options: &DaemonOptions, steps: &[(&str, Op)]) -> Result<()> {
    let options = DaemonOptions {
        faults: true,
        ..options.clone()
    };
    let mut node = Waxseal::start(scene, "node", &options)?;
    node.init(&["--autolock"])?;
    node.engine.can_unlock()?;
    let cli = node.cli.clone();
    killed_at_each_step(&mut node, &cli, steps)?;
    node.cli.ok(&["swarm", "leave", "--force"])?;
    Ok(())
}

/// Rotates the key once for each step, and kills the daemon at that step.
fn killed_at_each_step(node: &mut Waxseal, cli: &Cli, steps: &[(&str, Op)]) -> Result<()> {
    for (part, op) in steps {
        kill_at(node, cli, part, *op)?;
        node.up()?;
        eventually(
            format!("it unlocks itself after {op:?} of {part}"),
            SOON,
            || node.reaches("active"),
        )?;
        node.engine.can_unlock()?;
    }
    Ok(())
}

/// Starts a rotation, and kills the daemon just before a disk operation.
fn kill_at(node: &mut Waxseal, cli: &Cli, part: &str, op: Op) -> Result<()> {
    let fault = Fault::on(node);
    fault.delay(part, op, HELD)?;
    thread::scope(|scope| {
        // The kill interrupts this command.
        let rotating = scope.spawn(move || drop(cli.run(&["swarm", "unlock-key", "--rotate"])));
        let reached = reaches_fault(&fault, part, op);
        node.kill()?;
        let ended = rotating.join();
        reached.and(ended.map_err(|_| anyhow!("the client panicked")))
    })
}

fn reaches_fault(fault: &Fault, part: &str, op: Op) -> Result<()> {
    eventually(format!("{op:?} of {part}"), SOON, || {
        ensure!(
            fault.hits()? > 0,
            "the rotation hasn't reached this step yet"
        );
        Ok(())
    })
}
