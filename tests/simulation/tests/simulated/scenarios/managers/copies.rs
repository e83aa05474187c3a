//! Tests a manager whose disk is also running on a second host.

use std::{fs, path::Path, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, ROOT, simulate};
use waxseal_tests::{eventually, next_write, node_id};

use crate::scenarios::{
    health::{Code, Critical, Doctor},
    support::{FAILOVER, Managers, SOON, copy_dir},
};

/// Timeout for a copy to take over, which requires the original host to be marked as down first.
const TAKE_OVER: Duration = Duration::from_secs(60);

fn status(node: &Node) -> Result<String> {
    node.cli.ok(&["status"])
}

/// Returns the address at which one manager reaches another.
fn address(asked: &Node, id: &str) -> Result<String> {
    let shown = asked.engine.get(&format!("/nodes/{id}"))?["ManagerStatus"]["Addr"].clone();
    Ok(shown.as_str().unwrap_or_default().to_owned())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_copied_manager_takes_the_first_ones_place_only_when_that_has_left() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let first = group.followers()?[0];
        let id = node_id(&group.nodes[first].engine)?;
        // 1. A copy of a manager's disk starts on another host while the original is running.
        group.nodes[first].stop()?;
        let mut copy = Node::prepare("copy");
        copy_dir(&group.nodes[first].data_root(), &copy.data_root())?;
        let image = Path::new(ROOT).join("image");
        copy_dir(&copy.data_root(), &image)?;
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
            let at = copy.host.address().to_string();
            ensure!(
                said.contains("may have been cloned") && said.contains(&at),
                "{said}"
            );
            Ok(())
        })?;
        // 2. The copy leaves, and nothing changes for the original.
        let (doctor, step) = (Doctor::on(&copy), "to keep the other host");
        let found = doctor.finds(Code::ManagerIdentityInUse, Critical, "node copy", step)?;
        copy.cli.ok(&["swarm", "leave", "--force"])?;
        found.clears()?;
        group.settled()?;
        let leader = group.leader(0)?;
        ensure!(address(&group.nodes[leader], &id)? == group.nodes[first].remote());
        // 3. The copy starts again and the original leaves. The swarm still has three managers.
        copy.stop()?;
        fs::remove_dir_all(copy.data_root())?;
        copy_dir(&image, &copy.data_root())?;
        copy.up()?;
        eventually("the copy is refused again", SOON, || {
            let said = status(&copy)?;
            ensure!(said.contains("may be a copy"), "{said}");
            Ok(())
        })?;
        let left = group.nodes.remove(first);
        left.cli.ok(&["swarm", "leave", "--force"])?;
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
