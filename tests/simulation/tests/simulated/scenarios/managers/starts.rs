//! Tests managers that start with expired certificates, missing files, or an unfinished leave.

use std::{fs, thread, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::{Node, Tasks, simulate, skip};
use waxseal_tests::{eventually, next_write};

use crate::scenarios::{
    health::{Code, Critical, Doctor},
    support::{FAILOVER, Managers, SOON, certificate},
};

/// Longer than a certificate's lifetime.
const OUTAGE: Duration = Duration::from_hours(160 * 24);

#[test]
#[ignore = "slow; run tests/run"]
fn managers_whose_certificates_all_expired_elect_a_leader() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        for node in &mut group.nodes {
            node.stop()?;
        }
        skip(OUTAGE);
        for node in &mut group.nodes {
            node.up()?;
        }
        next_write(&group.nodes[0].engine, "later", SOON * 2)?;
        group.settled()?;
        Ok(())
    })
}

#[test]
fn files_that_are_deleted_right_after_startup_are_restored() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        let swarm = node.data_root().join("swarm");
        let files = ["node.pb", "certificates/swarm-node.key"].map(|name| swarm.join(name));
        node.init(&[])?;
        for moment in ["init", "a restart"] {
            files.iter().try_for_each(fs::remove_file)?;
            eventually(
                format!("the files are restored after {moment}"),
                SOON,
                || {
                    ensure!(files.iter().all(|file| file.exists()));
                    Ok(())
                },
            )?;
            node.restart()?;
            node.reaches("active")?;
        }
        next_write(&node.engine, "later", SOON)?;
        Ok(())
    })
}

#[test]
fn enabling_autolock_renews_the_certificate_even_if_the_node_file_is_missing() -> Result<()> {
    simulate(|| {
        let node = Node::start("node")?;
        node.init(&[])?;
        let before = certificate(&node)?;
        fs::remove_file(node.data_root().join("swarm/node.pb"))?;
        node.cli.ok(&["swarm", "update", "--autolock"])?;
        eventually("the certificate is renewed", SOON * 3, || {
            ensure!(certificate(&node)? != before, "it hasn't changed");
            Ok(())
        })
    })
}

#[test]
fn a_missing_log_is_damage_and_such_a_manager_does_not_vote() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let (precious, lost) = (0, 2);
        // 1. Two managers acknowledge a write. Then one of them loses its log, and the other goes
        //    down.
        group.nodes[1].kill();
        next_write(&group.nodes[precious].engine, "precious", FAILOVER)?;
        group.nodes[lost].stop()?;
        group.nodes[precious].kill();
        let log = group.nodes[lost].data_root().join("swarm/raft");
        let away = log.with_file_name("away");
        fs::rename(&log, &away)?;
        fs::create_dir(&log)?;
        group.nodes[lost].up()?;
        group.nodes[1].up()?;
        group.nodes[lost].reaches("error")?;
        let id = node_id_of_stopped(&group.nodes[lost])?;
        let said = group.nodes[lost].cli.run(&["status"])?.out();
        for part in [
            "mount the disk if it isn't mounted",
            &format!("node demote {id}"),
        ] {
            ensure!(said.contains(part), "no {part:?} in {said}");
        }
        let refused = group.nodes[1].cli.fails(&["secret", "ls"])?;
        ensure!(refused.contains("leader"), "{refused}");
        let doctor = Doctor::on(&group.nodes[lost]);
        let failed = doctor.finds(Code::NodeFailed, Critical, "node m2", "restart the daemon")?;
        // 2. With its log restored, the manager has all of its data again.
        group.nodes[lost].stop()?;
        fs::remove_dir(&log)?;
        fs::rename(&away, &log)?;
        group.nodes[lost].up()?;
        let names = || group.nodes[1].secret_names();
        eventually("it is there again", SOON, || {
            let names = names()?.join("\n");
            ensure!(names.contains("precious"), "{names}");
            Ok(())
        })?;
        group.nodes[precious].up()?;
        group.settled()?;
        failed.says("does not contain a Raft log")?.clears()
    })
}

/// Returns the node ID from a node's own certificate.
fn node_id_of_stopped(node: &Node) -> Result<String> {
    let chain = waxseal_ca::chain_from_pem(&certificate(node)?)?;
    Ok(waxseal_ca::peer_identity(&chain)?.node_id)
}

#[test]
fn the_next_start_stops_the_tasks_of_an_interrupted_leave() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        node.init(&[])?;
        let (cli, tasks) = (node.cli.clone(), node.tasks.clone());
        let has_tasks = |count| {
            ensure!(tasks.running().len() == count, "{:?}", tasks.running());
            Ok(())
        };
        let create = format!("service create --detach --name db -e {} -- db", Tasks::SLOW);
        cli.ok_line(&create)?;
        eventually("the task runs", SOON, || {
            ensure!(node.engine.get("/tasks")?[0]["Status"]["State"] == "running");
            Ok(())
        })?;
        let leaving = thread::spawn(move || cli.ok_line("swarm leave --force"));
        thread::sleep(Duration::from_secs(1));
        node.kill();
        ensure!(leaving.join().expect("the CLI doesn't panic").is_err());
        thread::sleep(SOON);
        has_tasks(1)?;
        node.up()?;
        eventually("the task has stopped", SOON, || has_tasks(0))?;
        node.reaches("inactive")
    })
}
