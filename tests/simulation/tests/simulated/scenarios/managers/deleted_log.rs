//! Tests managers whose Raft log is deleted while they're running.

use std::{fs, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, next_write};

use crate::scenarios::support::{FAILOVER, Managers, SOON};

/// Deletes the log's files, and waits until the manager notices.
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
    ensure!(names.iter().any(|it| it.starts_with(prefix)), "{names:?}");
    Ok(())
}

/// The old manager tries to hand over once per second, so the offsets cover every step of the join.
#[test]
fn the_only_manager_hands_over_without_interrupting_the_join() -> Result<()> {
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
        fs::read_to_string(new.log())?.contains("Me { term: 2 }"),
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
        ensure!(log.contains("Me { term"), "the write preceded the handover");
        has_secret(&group.nodes[behind], "precious")?;
        has_secret(&group.nodes[behind], "pending")
    })
}

#[test]
fn a_deleted_log_does_not_count_toward_the_quorum_of_three_managers() -> Result<()> {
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
        ensure!(write.is_err(), "a write succeeded with one intact log");
        let log = fs::read_to_string(group.nodes[damaged].log())?;
        ensure!(
            !log.contains("Me { term"),
            "the damaged manager was elected"
        );
        group.nodes[leader].up()?;
        next_write(&group.nodes[behind].engine, "later", SOON)?;
        has_secret(&group.nodes[behind], "precious")
    })
}
