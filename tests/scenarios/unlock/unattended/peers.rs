//! Tests managers that unlock each other.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use waxseal_tests::{
    DaemonOptions, Managers, Scene, Switch, Waxseal, eventually, manager_token, run, scenario,
};

use super::SOON;

/// Starts three managers that unlock each other, each on its own host, plus a spare host.
pub(super) fn helpful(scene: &Scene) -> Result<(Switch, Managers)> {
    helpful_with(scene, &[])
}

/// Like `helpful`, with a command prefix for the third manager.
fn helpful_with(scene: &Scene, third: &[String]) -> Result<(Switch, Managers)> {
    let switch = Switch::new(scene, 4)?;
    let mut options: Vec<DaemonOptions> = (0..3).map(|host| quiet(&switch, host)).collect();
    options[2].wrapper.extend_from_slice(third);
    let group = Managers::with(scene, options, &["--autolock"])?;
    let said = group.nodes[0].cli.ok(&["unlock-key", "peers"])?;
    ensure!(said.contains("do not unlock each other"), "{said}");
    let enable = [
        "unlock-key",
        "peers",
        "--enable",
        "--max-absence",
        "1h",
        "--per-day",
        "20",
    ];
    group.nodes[1].cli.ok(&enable)?;
    // The command returns only when every manager has enrolled.
    let policy = group.nodes[1].engine.get("/waxseal/v1/unlock-key/peers")?;
    ensure!(policy["managers"][2].is_object(), "{policy}");
    Ok((switch, group))
}

fn quiet(switch: &Switch, host: u8) -> DaemonOptions {
    DaemonOptions {
        quiet: true,
        faults: true,
        ..switch.options(host)
    }
}

/// Returns a command prefix that runs a program with the hardware ID in the file `id`.
fn on_hardware(id: &Path) -> [String; 7] {
    let script = format!(
        "mount -t tmpfs class /sys/class && mkdir -p /sys/class/dmi/id && \
         cp {} /sys/class/dmi/id/product_uuid && exec \"$@\"",
        id.display()
    );
    ["unshare", "--mount", "--", "sh", "-c", &script, "sh"].map(str::to_owned)
}

fn unlocks_itself(node: &Waxseal) -> Result<()> {
    eventually("the others unlock it", SOON, || node.reaches("active"))
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_copied_disk_stays_shut_and_a_full_outage_needs_somebody() -> Result<()> {
    scenario("unlock-copied", |scene| {
        let (switch, mut group) = helpful(scene)?;
        let key = group.nodes[0].unlock_key()?;
        let sealed = fs::read(group.nodes[2].data_root().join("swarm/machine.key"))?;
        let plain = STANDARD_NO_PAD.decode(key.trim_start_matches("SWMKEY-1-"))?;
        let is_open = sealed.windows(plain.len()).any(|part| part == plain);
        ensure!(!is_open, "the unlock key lies open on the disk");
        // 1. A manager's disk is started on another host.
        group.nodes[2].stop()?;
        let mut copy = Waxseal::prepare(scene, "copy", &quiet(&switch, 3))?;
        let mut cp = Command::new("cp");
        cp.arg("-a").arg(group.nodes[2].data_root());
        let copying = run(cp.arg(copy.data_root()), SOON)?;
        ensure!(copying.code == 0, "cp: {}", copying.err());
        copy.up()?;
        copy.reaches("locked")?;
        copy.engine.warns("are not allowed for this manager")?;
        // 2. The original manager starts again, and is distinguished from its copy.
        group.nodes[2].up()?;
        unlocks_itself(&group.nodes[2])?;
        copy.restart()?;
        copy.reaches("locked")?;
        copy.engine.warns("is running elsewhere")?;
        copy.kill()?;
        // 3. If all managers are down, none unlocks automatically until a majority is unlocked.
        for node in &mut group.nodes {
            node.kill()?;
        }
        for node in &mut group.nodes {
            node.up()?;
            node.reaches("locked")?;
        }
        group.nodes[0]
            .engine
            .warns("no other manager is reachable")?;
        group.nodes[0].unlock(&key)?;
        group.nodes[1].unlock(&key)?;
        unlocks_itself(&group.nodes[2])?;
        group.settled()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_disk_in_other_hardware_stays_shut() -> Result<()> {
    scenario("unlock-hardware", |scene| {
        let id = scene.dir().join("hardware");
        fs::write(&id, "4c4c4544-0042\n")?;
        let (_switch, mut group) = helpful_with(scene, &on_hardware(&id))?;
        group.nodes[2].stop()?;
        fs::write(&id, "4c4c4544-0043\n")?;
        group.nodes[2].up()?;
        group.nodes[2].reaches("locked")?;
        group.nodes[2].engine.warns("this hardware differs")?;
        // Move the disk back to its own hardware.
        group.nodes[2].stop()?;
        fs::write(&id, "4c4c4544-0042\n")?;
        group.nodes[2].up()?;
        unlocks_itself(&group.nodes[2])?;
        // An operator can unlock the manager on new hardware, which is then recorded.
        let key = group.nodes[0].unlock_key()?;
        group.nodes[2].stop()?;
        fs::write(&id, "4c4c4544-0043\n")?;
        group.nodes[2].up()?;
        group.nodes[2].unlock(&key)?;
        group.settled()?;
        group.nodes[2].engine.can_unlock()?;
        group.nodes[2].restart()?;
        unlocks_itself(&group.nodes[2])
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_new_manager_can_be_restarted_immediately() -> Result<()> {
    scenario("unlock-new-manager", |scene| {
        let (switch, group) = helpful(scene)?;
        let first = &group.nodes[0];
        let mut new = Waxseal::start(scene, "new", &quiet(&switch, 3))?;
        new.join(&manager_token(first)?, &first.remote())?;
        new.kill()?;
        new.up()?;
        unlocks_itself(&new)?;
        let id = new.docker.ok(&["info", "--format", "{{.Swarm.NodeID}}"])?;
        eventually("it is demoted", SOON, || {
            first.docker.ok(&["node", "demote", &id])
        })?;
        eventually("it is a worker", SOON, || {
            let status = new.engine.get("/waxseal/v1/status")?;
            ensure!(status["role"] == "worker", "{status}");
            let state =
                first
                    .docker
                    .ok(&["node", "inspect", "--format", "{{.Status.State}}", &id])?;
            ensure!(state == "ready", "{state}");
            Ok(())
        })?;
        first.docker.ok(&["node", "promote", &id])?;
        new.kill()?;
        new.up()?;
        unlocks_itself(&new)
    })
}
