//! Tests a manager whose disk is also running on a second host.

use std::process::Command;

use anyhow::{Result, ensure};
use waxseal_tests::{
    DaemonOptions, Managers, Switch, Waxseal, eventually, next_write, node_id, run, scenario,
};

use super::{FAILOVER, SOON, host};

/// Timeout for a copy to take over, which requires the original host to be marked as down first.
const TAKE_OVER: std::time::Duration = std::time::Duration::from_secs(60);

fn status(node: &Waxseal) -> Result<String> {
    node.cli.ok(&["status"])
}

/// Returns the address at which one manager reaches another.
fn address(asked: &Waxseal, id: &str) -> Result<String> {
    let shown = asked.engine.get(&format!("/nodes/{id}"))?["ManagerStatus"]["Addr"].clone();
    Ok(shown.as_str().unwrap_or_default().to_owned())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_copied_manager_takes_the_first_ones_place_only_when_that_has_left() -> Result<()> {
    scenario("copied-manager", |scene| {
        let switch = Switch::new(scene, 4)?;
        let options = |index: usize| DaemonOptions {
            quiet: true,
            ..switch.options(host(index))
        };
        let mut group = Managers::with(scene, (0..3).map(options).collect(), &[])?;
        let first = group.followers()?[0];
        let id = node_id(&group.nodes[first].engine)?;
        // 1. A copy of a manager's disk starts on another host while the original is running.
        group.nodes[first].stop()?;
        let mut copy = Waxseal::prepare(scene, "copy", &options(3))?;
        let mut cp = Command::new("cp");
        cp.arg("-a").arg(group.nodes[first].data_root());
        let copying = run(cp.arg(copy.data_root()), SOON)?;
        ensure!(copying.code == 0, "cp: {}", copying.err());
        let image = scene.dir().join("image");
        let mut cp = Command::new("cp");
        let copying = run(cp.arg("-a").arg(copy.data_root()).arg(&image), SOON)?;
        ensure!(copying.code == 0, "cp: {}", copying.err());
        group.nodes[first].up()?;
        group.settled()?;
        copy.up()?;
        eventually("the copy says why it has no leader", SOON, || {
            let said = status(&copy)?;
            ensure!(
                said.contains("may be a copy")
                    && said.contains("run waxseal swarm leave --force on this "),
                "{said}"
            );
            Ok(())
        })?;
        eventually("the first one names the copy", SOON, || {
            let said = status(&group.nodes[first])?;
            let at = switch.address(3).to_string();
            ensure!(
                said.contains("may have been cloned") && said.contains(&at),
                "{said}"
            );
            Ok(())
        })?;
        // 2. The copy leaves, and nothing changes for the original.
        copy.docker.ok(&["swarm", "leave", "--force"])?;
        group.settled()?;
        let leader = group.leader(0)?;
        ensure!(address(&group.nodes[leader], &id)? == group.nodes[first].remote());
        // 3. The copy starts again and the original leaves. The swarm still has three managers.
        copy.stop()?;
        std::fs::remove_dir_all(copy.data_root())?;
        let copying = run(
            Command::new("cp")
                .arg("-a")
                .arg(&image)
                .arg(copy.data_root()),
            SOON,
        )?;
        ensure!(copying.code == 0, "cp: {}", copying.err());
        copy.up()?;
        eventually("the copy is refused again", SOON, || {
            let said = status(&copy)?;
            ensure!(said.contains("may be a copy"), "{said}");
            Ok(())
        })?;
        let left = group.nodes.remove(first);
        left.docker.ok(&["swarm", "leave", "--force"])?;
        next_write(&group.nodes[0].engine, "left", FAILOVER)?;
        eventually("the copy has its place", TAKE_OVER, || {
            let at = address(&group.nodes[0], &id)?;
            ensure!(at == copy.remote(), "{at}");
            Ok(())
        })?;
        group.nodes.push(copy);
        group.settled()
    })
}
