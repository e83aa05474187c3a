//! Tests what happens when a running manager's Raft log is deleted.

use std::{
    fs,
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, holds_for, next_write, node_id, standings};

use crate::scenarios::{
    health::{Code, Critical, Doctor},
    support::{FAILOVER, Managers, SOON},
};

/// Deletes the Raft log files and waits until the manager reports that the log is missing.
fn delete_log(node: &Node) -> Result<()> {
    for entry in fs::read_dir(node.data_root().join("swarm/raft"))? {
        let path = entry?.path();
        if path.is_file() {
            fs::remove_file(path)?;
        }
    }
    eventually("the manager reports its missing log", SOON, || {
        let status = node.cli.run(&["status"])?.out();
        ensure!(status.contains("removed or replaced"), "{status}");
        Ok(())
    })
}

fn has_secret(node: &Node, prefix: &str) -> Result<()> {
    let names = node.secret_names()?;
    ensure!(
        names.iter().any(|name| name.starts_with(prefix)),
        "{names:?}"
    );
    Ok(())
}

/// The old manager tries to transfer leadership once per second. The test delays the join by 0 to
/// 900 ms, so that those attempts occur at every step of the join.
#[test]
#[ignore = "slow; run tests/run"]
fn a_single_manager_transfers_leadership_without_interrupting_a_join() -> Result<()> {
    simulate(|| {
        for offset in (0..1_000).step_by(100) {
            join_after(offset).with_context(|| format!("join after {offset} ms"))?;
        }
        Ok(())
    })
}

fn join_after(millis: u64) -> Result<()> {
    let mut old = Node::start(&format!("old{millis}"))?;
    let mut new = Node::start(&format!("new{millis}"))?;
    old.init(&[])?;
    next_write(&old.engine, "precious", SOON)?;
    delete_log(&old)?;
    sleep(Duration::from_millis(millis));
    new.host.set_sync_delay(Duration::from_millis(150));
    new.join(&old.manager_token()?, &old.remote())?;
    next_write(&new.engine, "later", SOON)?;
    has_secret(&new, "precious")?;
    ensure!(
        fs::read_to_string(new.log())?.contains("this manager (term 2)"),
        "the new manager lost its first election"
    );
    old.kill();
    new.kill();
    Ok(())
}

#[test]
fn two_managers_elect_a_leader_even_if_the_longer_log_was_deleted() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &[])?;
        let (damaged, behind) = (group.leader(0)?, group.followers()?[0]);
        next_write(&group.nodes[damaged].engine, "precious", SOON)?;
        // Let the join's last writes finish. An uncommitted write would prevent the next write from
        // reaching the log.
        sleep(Duration::from_secs(2));
        group.nodes[behind].kill();
        // This entry reaches only the leader's log.
        let write = next_write(&group.nodes[damaged].engine, "pending", Duration::ZERO);
        ensure!(write.is_err(), "a write succeeded without a quorum");
        group.nodes[damaged].kill();
        group.nodes[damaged].up()?;
        sleep(Duration::from_secs(2));
        delete_log(&group.nodes[damaged])?;
        group.nodes[behind].up()?;
        next_write(&group.nodes[behind].engine, "later", SOON)?;
        let log = fs::read_to_string(group.nodes[behind].log())?;
        ensure!(
            log.contains("this manager (term"),
            "the write succeeded before leadership was transferred"
        );
        has_secret(&group.nodes[behind], "precious")?;
        has_secret(&group.nodes[behind], "pending")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_three_manager_cluster_needs_two_intact_logs() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let (leader, followers) = (group.leader(0)?, group.followers()?);
        let (damaged, behind) = (followers[0], followers[1]);
        group.nodes[behind].stop()?;
        next_write(&group.nodes[leader].engine, "precious", SOON)?;
        delete_log(&group.nodes[damaged])?;
        group.nodes[leader].kill();
        group.nodes[behind].up()?;
        let write = next_write(&group.nodes[behind].engine, "unsafe", FAILOVER);
        ensure!(write.is_err(), "a write succeeded with only one intact log");
        let log = fs::read_to_string(group.nodes[damaged].log())?;
        ensure!(
            !log.contains("this manager (term"),
            "the manager with the deleted log was elected"
        );
        group.nodes[leader].up()?;
        next_write(&group.nodes[behind].engine, "later", SOON)?;
        has_secret(&group.nodes[behind], "precious")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_warning_against_a_restart_stays_until_the_new_manager_has_the_data() -> Result<()> {
    simulate(|| {
        let (old, new) = (Node::start("old")?, Node::start("new")?);
        old.init(&[])?;
        delete_log(&old)?;
        new.host.set_sync_delay(Duration::from_millis(400));
        let (cli, token) = (new.cli.clone(), old.manager_token()?);
        let join = format!("swarm join --token {token} {}", old.remote());
        thread::spawn(move || cli.ok_line(&join));
        eventually("the new manager is a learner", SOON, || {
            ensure!(old.cli.run(&["status"])?.out().contains(&new.remote()));
            Ok(())
        })?;
        new.pause();
        holds_for("the warning stays", Duration::from_secs(2), || {
            let status = old.cli.run(&["status"])?.out();
            ensure!(
                status.contains(&new.remote()) && !status.contains("2 of 2"),
                "{status}"
            );
            ensure!(status.contains("don't restart this manager"), "{status}");
            Ok(())
        })?;
        new.resume();
        new.host.set_sync_delay(Duration::ZERO);
        next_write(&new.engine, "later", SOON).map(drop)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_manager_with_the_only_intact_log_is_not_demoted() -> Result<()> {
    simulate(|| {
        let group = Managers::start(2, &[])?;
        let intact = &group.nodes[group.leader(0)?];
        let damaged = &group.nodes[group.followers()?[0]];
        delete_log(damaged)?;
        sleep(Duration::from_secs(1));
        let id = node_id(&intact.engine)?;
        let said = intact.cli.fails(&["node", "demote", &id])?;
        ensure!(said.contains("was deleted"), "{said}");
        holds_for("the intact manager leads", FAILOVER, || {
            let nodes = standings(&intact.engine)?;
            ensure!(
                nodes.iter().any(|status| status.id == id && status.leader),
                "{nodes:?}"
            );
            Ok(())
        })?;
        let doctor = Doctor::on(intact);
        let found = doctor.finds(
            Code::RaftLogProblem,
            Critical,
            &format!("node {}", damaged.name),
            "promote it again",
        )?;
        // The advice from `status` still works.
        intact.cli.ok(&["node", "promote", &id])?;
        intact
            .cli
            .ok(&["node", "demote", &node_id(&damaged.engine)?])?;
        eventually("the damaged manager is a worker", SOON, || {
            ensure!(damaged.engine.get("/waxseal/v1/status")?["role"] == "worker");
            let status = damaged.cli.run(&["status"])?.out();
            ensure!(!status.contains("Raft log"), "{status}");
            Ok(())
        })?;
        intact
            .cli
            .ok(&["node", "promote", &node_id(&damaged.engine)?])?;
        group.settled()?;
        found.says(&damaged.name)?.clears()?;
        next_write(&damaged.engine, "later", SOON).map(drop)
    })
}

#[test]
fn leadership_is_not_transferred_to_a_manager_with_a_deleted_log() -> Result<()> {
    simulate(|| {
        let group = Managers::start(2, &[])?;
        let leader = &group.nodes[group.leader(0)?];
        let follower = &group.nodes[group.followers()?[0]];
        delete_log(follower)?;
        delete_log(leader)?;
        sleep(FAILOVER);
        let log = fs::read_to_string(follower.log())?;
        ensure!(
            !log.contains("this manager (term"),
            "leadership was transferred"
        );
        for node in [leader, follower] {
            let status = node.cli.run(&["status"])?.out();
            ensure!(status.contains("don't restart this manager"), "{status}");
        }
        Ok(())
    })
}
