//! Tests revoked and superseded certificates.

use std::{fs, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, node_id};

use crate::scenarios::support::Managers;

const SOON: Duration = Duration::from_secs(40);

#[test]
#[ignore = "slow; run tests/run"]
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
        let reason = format!("the certificate of {} was revoked", revoked.name);
        ensure!(said.contains(&reason), "{said}");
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

/// In real time, a brief stall of the leader would also end the sessions.
#[test]
#[ignore = "slow; run tests/run"]
fn superseding_certificates_does_not_end_direct_or_relayed_sessions() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let leader = &group.nodes[group.leader(0)?];
        let mut workers = Vec::new();
        for (index, manager) in group.nodes.iter().enumerate() {
            let worker = Node::start(&format!("w{index}"))?;
            worker.join(&leader.worker_token()?, &manager.remote())?;
            workers.push(worker);
        }
        let nodes = workers.iter().chain(&group.nodes);
        let ids = nodes
            .map(|node| node_id(&node.engine))
            .collect::<Result<Vec<_>>>()?;
        for id in &ids {
            leader.cli.ok(&["node", "renew", id])?;
            sleep(Duration::from_secs(1));
        }
        // A replaced certificate stays valid for one minute.
        sleep(Duration::from_secs(80));
        for id in &ids {
            let list = leader
                .cli
                .ok(&["cert", "ls", "--node", id, "--format", "json"])?;
            ensure!(list.contains(r#""superseded""#), "{list}");
        }
        for worker in &workers {
            let log = fs::read_to_string(worker.log())?;
            ensure!(
                log.contains("certificate renewed") && !log.contains("session ended"),
                "{log}"
            );
        }
        Ok(())
    })
}
