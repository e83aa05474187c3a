//! Tests the advice after a manager's certificate is revoked.

use std::{thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::simulate;
use waxseal_tests::{eventually, node_id};

use crate::scenarios::support::Managers;

const SOON: Duration = Duration::from_secs(40);

#[test]
fn a_revoked_manager_is_told_to_join_again_and_nothing_else() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let leader = &group.nodes[group.leader(0)?];
        let revoked = &group.nodes[group.followers()?[0]];
        let id = node_id(&revoked.engine)?;
        let said = leader
            .cli
            .ok(&["cert", "revoke", "--node", &id, "--force"])?;
        ensure!(said.contains(&format!("docker node demote {id}")), "{said}");
        eventually("it is told to join again", SOON, || {
            let said = revoked.cli.ok(&["status"])?;
            ensure!(
                said.contains("  run waxseal swarm leave --force on this node"),
                "{said}"
            );
            Ok(())
        })?;
        // The errors that the node gets vary between attempts, but the advice must not.
        for _ in 0..20 {
            let said = revoked.cli.ok(&["status"])?;
            ensure!(!said.contains("--force-new-cluster"), "{said}");
            sleep(Duration::from_millis(200));
        }
        let said = leader.cli.ok(&["status"])?;
        ensure!(said.contains("certificate was revoked"), "{said}");
        ensure!(!said.contains("  start "), "{said}");
        // Follow the advice from `cert revoke`.
        leader.cli.ok(&["node", "demote", &id])?;
        eventually("its record is removed", SOON, || {
            leader.cli.ok(&["node", "rm", "--force", &id]).map(drop)
        })?;
        revoked.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}
