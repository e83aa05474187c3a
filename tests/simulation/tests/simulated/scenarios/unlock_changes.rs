//! Tests what operators are told when the unlock key or the set of managers changes.

use std::{fs, os::unix::fs::PermissionsExt};

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_simulation::simulate;
use waxseal_tests::{
    eventually,
    fault::{Effect, Op, Rule},
};

use crate::scenarios::{
    health::{Code, Doctor, Warning},
    support::{Managers, SOON},
};

#[test]
fn a_rotation_fails_if_another_manager_cannot_save_the_key() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &["--autolock"])?;
        let file = group.nodes[1].host.dir().join("saved-key");
        fs::write(&file, group.nodes[0].unlock_key()?)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        group.nodes[1].settings["unlock-key-file"] = json!(file);
        let (first, second) = (&group.nodes[0], &group.nodes[1]);
        second.reload()?;
        second
            .faults
            .add(Rule::new(Effect::Full, Op::Write, "saved-key"));
        let rotated = first.cli.run(&["unlock-key", "--rotate", "-q"])?;
        let error = rotated.err();
        ensure!(
            rotated.code == 1 && error.contains("m1 could not save"),
            "{error}"
        );
        ensure!(rotated.out() == first.unlock_key()?, "the key is missing");
        let (doctor, step) = (Doctor::on(first), "waxseal status");
        let found = doctor.finds(Code::UnlockKeyNotSaved, Warning, "node m1", step)?;
        second.faults.clear();
        eventually("the warning disappears", SOON, || {
            let status = first.cli.ok(&["status"])?;
            ensure!(!status.contains("could not save"), "{status}");
            Ok(())
        })?;
        found.says("manager m1")?.clears()?;
        first.cli.ok_line("unlock-key --rotate").map(drop)
    })
}

#[test]
fn unlock_returns_after_a_missed_rotation_is_applied() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &["--autolock"])?;
        let previous = group.nodes[0].unlock_key()?;
        group.nodes[2].kill();
        let current = group.nodes[0].cli.ok_line("unlock-key --rotate -q")?;
        let node = &mut group.nodes[2];
        for key in [previous, current] {
            node.up()?;
            node.reaches("locked")?;
            node.unlock(&key)?;
            node.kill();
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_missed_turning_autolock_off_asks_for_the_previous_key() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &["--autolock"])?;
        group.nodes[0].cli.ok_line("unlock-key peers --enable")?;
        let previous = group.nodes[0].unlock_key()?;
        group.nodes[2].kill();
        group.nodes[0]
            .cli
            .ok_line("swarm update --autolock=false")?;
        group.nodes[2].up()?;
        for (index, hint) in [
            (0, "autolock was turned off, but manager m2"),
            (
                2,
                "autolock was turned off while this manager was offline, so it needs",
            ),
        ] {
            eventually(hint, 2 * SOON, || {
                let status = group.nodes[index].engine.get("/waxseal/v1/status")?;
                ensure!(status["warnings"].to_string().contains(hint), "{status}");
                Ok(())
            })?;
        }
        group.nodes[2].unlock(&previous)?;
        group.nodes[2].restart()?;
        group.nodes[2].reaches("active")
    })
}

#[test]
fn a_forced_recovery_keeps_autolock_and_lists_only_the_remaining_manager() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &["--autolock"])?;
        group.nodes[0].cli.ok_line("unlock-key peers --enable")?;
        let key = group.nodes[0].unlock_key()?;
        group.nodes[1].kill();
        let node = &group.nodes[0];
        let output = node.init(&["--force-new-cluster", "--autolock=false"])?;
        ensure!(output.contains("autolock stays on"), "{output}");
        ensure!(output.contains("swarm update --autolock=false"), "{output}");
        ensure!(node.unlock_key()? == key, "the key changed");
        let peers = &node.engine.get("/waxseal/v1/unlock-key/peers")?["managers"];
        ensure!(
            peers[0]["hostname"] == "m0" && peers[1].is_null(),
            "{peers}"
        );
        Ok(())
    })
}
