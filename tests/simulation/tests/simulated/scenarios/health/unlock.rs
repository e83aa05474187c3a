//! Tests the findings about what would happen if a manager restarted now.

use std::{fs, os::unix::fs::PermissionsExt, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_simulation::{Node, simulate};

use super::{Code, Critical, Doctor, Notice, Warning};
use crate::scenarios::support::Managers;

fn shows_peer_unlock_as_working(node: &Node) -> Result<bool> {
    let status = node.engine.get("/waxseal/v1/status")?;
    let method = &status["unlock_ways"][0];
    ensure!(method["way"] == "managers", "{status}");
    Ok(method["works"] == true)
}

/// Changes the cluster through Docker's API, as a client that doesn't fetch the unlock key.
fn update_swarm(node: &Node, query: &str, autolock: bool) -> Result<()> {
    let mut swarm = node.engine.get("/swarm")?;
    let path = format!("/swarm/update?version={}{query}", swarm["Version"]["Index"]);
    swarm["Spec"]["EncryptionConfig"] = json!({"AutoLockManagers": autolock});
    let response = node.engine.call("POST", &path, Some(&swarm["Spec"]))?;
    response.expect(200).map(drop)
}

#[test]
fn losing_autolock_or_its_key_is_a_warning() -> Result<()> {
    simulate(|| {
        let node = Node::start("node")?;
        node.init(&["--autolock"])?;
        let doctor = Doctor::on(&node);
        doctor.is_green()?;
        update_swarm(&node, "&rotateManagerUnlockKey=true", true)?;
        doctor
            .finds(
                Code::UnlockKeyUndelivered,
                Warning,
                "cluster",
                "store the key",
            )?
            .clears()?;

        update_swarm(&node, "", false)?;
        doctor
            .finds(Code::AutolockOff, Warning, "cluster", "--autolock true")?
            .clears()?;
        update_swarm(&node, "", false)?;
        node.cli.ok_line("swarm update --autolock=false")?;
        doctor
            .finds(Code::AutolockOff, Notice, "cluster", "--autolock true")?
            .clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn after_a_power_cut_the_advice_is_to_unlock_a_majority() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &["--autolock"])?;
        group.nodes[0].cli.ok_line("unlock-key peers --enable")?;
        let key = group.nodes[0].unlock_key()?;
        group.nodes.iter_mut().for_each(Node::power_off);
        for node in &mut group.nodes {
            node.up()?;
            node.reaches("locked")?;
        }
        let (first, doctor) = (&group.nodes[0], Doctor::on(&group.nodes[0]));
        let step = "unlock a majority: 2 of the 3 managers";
        let locked = doctor.finds(Code::ManagerLocked, Critical, "node m0", step)?;
        let peers = doctor.finds(
            Code::UnlockMethodFailing,
            Warning,
            "node m0",
            "waxseal unlock",
        )?;
        let status = first.cli.run(&["status"])?.out();
        ensure!(
            status.contains(step) && !status.contains("join-token"),
            "{status}"
        );
        // One unlocked manager has no session either, but that is only an effect.
        first.unlock(&key)?;
        let step = "unlock any that are locked";
        let alone = doctor.finds(Code::NoQuorum, Critical, "node m0", step)?;
        sleep(Duration::from_secs(10));
        doctor.lacks(Code::NoSession)?;
        let majority = "unlock a majority";
        let effect = doctor.finds(Code::UnlockMethodFailing, Warning, "node m0", majority)?;
        let status = first.cli.run(&["status"])?.out();
        ensure!(
            status.contains(step) && !status.contains("join-token"),
            "{status}"
        );
        group.nodes[1].unlock(&key)?;
        alone.clears()?;
        effect.clears()?;
        locked.clears()?;
        peers.says("locked too")?.clears()?;
        doctor.is_green()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn peer_unlock_is_judged_by_what_would_happen_now() -> Result<()> {
    simulate(|| {
        let group = Managers::start(2, &[])?;
        let (first, doctor) = (&group.nodes[0], Doctor::on(&group.nodes[0]));
        doctor
            .finds(Code::AutolockOff, Notice, "cluster", "--autolock true")?
            .clears()?;

        let enable = "unlock-key peers --enable";
        let manual = doctor.finds(Code::ManagerWouldStayLocked, Notice, "node m1", enable)?;
        first.cli.ok_line(enable)?;
        let step = "add managers until there are three";
        let few = doctor.finds(Code::PeerUnlockUnavailable, Warning, "cluster", step)?;
        let mut third = Node::start("m2")?;
        third.join(&first.manager_token()?, &first.remote())?;
        few.says("fewer than three managers")?.clears()?;
        manual.clears()?;
        doctor.is_green()?;
        first.cli.ok_line("unlock --check")?;
        ensure!(shows_peer_unlock_as_working(first)?);

        // While one manager is down, the others can't unlock each other.
        let (split, previous) = (
            "unlock-key split --shares 3 --threshold 2",
            first.unlock_key()?,
        );
        first.cli.ok_line(split)?;
        third.kill();
        let step = "start or add managers";
        let stuck = doctor.finds(Code::ManagerWouldStayLocked, Warning, "node m1", step)?;
        first.cli.fails(&["unlock", "--check"])?;
        ensure!(!shows_peer_unlock_as_working(first)?);
        ensure!(first.cli.ok_line("status")?.contains("peers (not ready)"));
        first.cli.ok_line("unlock-key --rotate")?;
        let found = doctor.finds(Code::UnlockSharesInvalid, Warning, "cluster", "split")?;
        first.cli.ok_line(split)?;
        found.clears()?;
        let step =
            "unlock that manager, and keep the previous key until then, because you may need it";
        let outdated = doctor.finds(Code::UnlockKeyOutdated, Warning, "node m2", step)?;
        third.up()?;
        third.reaches("locked")?;
        third.unlock(&previous)?;
        outdated.says("manager m2")?.clears()?;
        stuck.clears()?;
        doctor.is_green()
    })
}

#[test]
fn another_manager_shows_a_key_file_that_stopped_working() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &["--autolock"])?;
        let (doctor, file) = (
            Doctor::on(&group.nodes[0]),
            group.nodes[1].host.dir().join("key"),
        );
        let set_mode = |mode| fs::set_permissions(&file, fs::Permissions::from_mode(mode));
        let step = "set unlock-key-file";
        let found = doctor.finds(Code::ManagerWouldStayLocked, Notice, "node m1", step)?;
        fs::write(&file, group.nodes[0].unlock_key()?)?;
        set_mode(0o600)?;
        group.nodes[1].settings["unlock-key-file"] = json!(file);
        group.nodes[1].reload()?;
        found.clears()?;

        for (mode, is_failing) in [(0o666, true), (0o600, false), (0o666, true)] {
            set_mode(mode)?;
            // The very next check has the result.
            ensure!(doctor.lacks(Code::UnlockMethodFailing).is_err() == is_failing);
        }
        let step = "run chmod 600";
        let failing = doctor.finds(Code::UnlockMethodFailing, Warning, "node m1", step)?;
        let step = "repair its key file";
        let stuck = doctor.finds(Code::ManagerWouldStayLocked, Warning, "node m1", step)?;
        set_mode(0o600)?;
        failing.clears()?;
        stuck.clears()?;
        group.nodes[1].restart()?;
        group.nodes[1].reaches("active")
    })
}

#[test]
fn the_unlock_check_predicts_a_restart() -> Result<()> {
    const CHECK: [&str; 2] = ["unlock", "--check"];
    simulate(|| {
        let mut node = Node::start("node")?;
        node.cli.ok(&CHECK)?;
        node.init(&[])?;
        node.cli.ok(&CHECK)?;
        node.cli.ok_line("swarm update --autolock true")?;
        ensure!(node.cli.fails(&CHECK)?.contains("has no unlock method"));
        // Neither shares nor absent peers unlock a manager automatically.
        node.cli
            .ok_line("unlock-key split --shares 3 --threshold 2")?;
        node.cli.ok_line("unlock-key peers --enable")?;
        ensure!(node.cli.fails(&CHECK)?.contains("would stay locked"));

        let file = node.host.dir().join("key");
        fs::write(&file, node.unlock_key()?)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        node.settings["unlock-key-file"] = json!(file);
        node.reload()?;
        node.cli.ok(&CHECK)?;
        node.restart()?;
        node.reaches("active")?;

        fs::write(&file, "not the key")?;
        node.cli.fails(&CHECK)?;
        node.restart()?;
        node.reaches("locked")?;
        ensure!(node.cli.run(&CHECK)?.code == 4);
        Ok(())
    })
}
