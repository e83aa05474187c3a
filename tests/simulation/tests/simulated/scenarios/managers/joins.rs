//! Tests manager joins that lose responses or are canceled.

use std::{
    fs,
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, next_write, standings};

use crate::scenarios::support::{Managers, SOON};

/// Long enough for a stalled connection to time out, and for the join to be retried.
const RETRY: Duration = Duration::from_mins(2);
const LEAVE: [&str; 3] = ["swarm", "leave", "--force"];
/// Points in a join: the file that the joining node has just created, and a delay in milliseconds.
const STEPS: [(&str, u64); 6] = [
    ("raft", 0),
    ("raft", 150),
    ("raft", 300),
    ("vote-requested", 0),
    ("vote-requested", 40),
    ("vote-requested", 70),
];

/// Starts a join in the background, and returns when it reaches `step`.
fn join_until(first: &Node, node: &Node, (file, millis): (&str, u64)) -> Result<()> {
    node.host.set_sync_delay(Duration::from_millis(20));
    let (cli, token) = (node.cli.clone(), first.manager_token()?);
    let join = format!("swarm join --token {token} {}", first.remote());
    thread::spawn(move || cli.ok_line(&join));
    let begun = Instant::now();
    while !node.data_root().join("swarm").join(file).exists() {
        ensure!(begun.elapsed() < SOON, "{file} was not created");
        sleep(Duration::from_millis(1));
    }
    sleep(Duration::from_millis(millis));
    Ok(())
}

fn at_every_step(check: impl Fn(&Node, &mut Node) -> Result<()>) -> Result<()> {
    for (index, step) in STEPS.into_iter().enumerate() {
        let mut first = Node::start(&format!("first{index}"))?;
        let mut node = Node::start(&format!("node{index}"))?;
        first.init(&[])?;
        join_until(&first, &node, step)?;
        check(&first, &mut node).with_context(|| format!("at {step:?}"))?;
        first.kill();
        node.kill();
    }
    Ok(())
}

fn has_members(asked: &Node, count: usize) -> Result<()> {
    let group = asked.engine.get("/waxseal/v1/managers")?;
    let members = group["managers"].as_array().map(Vec::len);
    ensure!(
        members == Some(count) && group["quorum"]["voters"] == count,
        "{group}"
    );
    Ok(())
}

/// Tries to leave during a fault, and then ends the fault.
fn leave_keeps_quorum(first: &Node, node: &Node) -> Result<()> {
    sleep(Duration::from_secs(3));
    let status = node.cli.run(&["status"])?.out();
    let left = node.cli.run(&LEAVE)?;
    first.host.reconnect();
    if left.code == 0 {
        eventually("the learner is dropped", SOON, || has_members(first, 1))?;
    } else {
        ensure!(
            left.err().contains("count toward the quorum"),
            "{}",
            left.err()
        );
        ensure!(!status.contains("leave --force"), "{status}");
    }
    next_write(&first.engine, "later", RETRY).map(drop)
}

#[test]
#[ignore = "slow; run tests/run"]
fn leaving_after_a_lost_response_keeps_the_quorum() -> Result<()> {
    simulate(|| {
        at_every_step(|first, node| {
            first.host.lose_responses();
            leave_keeps_quorum(first, node)
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn leaving_after_a_partition_and_a_power_failure_keeps_the_quorum() -> Result<()> {
    simulate(|| {
        at_every_step(|first, node| {
            first.host.isolate();
            node.power_off();
            node.up()?;
            leave_keeps_quorum(first, node)
        })
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_canceled_join_leaves_nothing_behind() -> Result<()> {
    simulate(|| {
        at_every_step(|first, node| {
            node.cli.ok(&LEAVE)?;
            node.power_off();
            has_members(first, 1)?;
            let nodes = standings(&first.engine)?;
            ensure!(nodes.len() == 1, "{nodes:?}");
            node.up()?;
            sleep(Duration::from_secs(1));
            node.reaches("inactive")
        })
    })
}

#[test]
fn a_join_that_was_killed_during_its_first_write_can_be_repeated() -> Result<()> {
    simulate(|| {
        let (first, mut node) = (Node::start("first")?, Node::start("node")?);
        first.init(&[])?;
        node.kill();
        fs::write(node.data_root().join("swarm/node.pb.tmp"), "partial")?;
        node.up()?;
        node.join(&first.worker_token()?, &first.remote()).map(drop)
    })
}

#[test]
fn a_possible_voter_can_leave_after_a_warning() -> Result<()> {
    simulate(|| {
        let (mut first, node) = (Node::start("first")?, Node::start("node")?);
        first.init(&[])?;
        join_until(&first, &node, ("vote-requested", 0))?;
        first.kill();
        let said = node.cli.fails(&LEAVE)?;
        ensure!(said.contains("repeat this command"), "{said}");
        node.cli.ok(&LEAVE)?;
        node.reaches("inactive")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_join_continues_through_a_manager_that_it_learned_of() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let node = Node::start("node")?;
        join_until(&group.nodes[0], &node, ("vote-requested", 0))?;
        group.nodes[0].kill();
        next_write(&node.engine, "later", RETRY)?;
        has_members(&group.nodes[1], 4)
    })
}

#[test]
fn a_follower_is_not_recorded_with_a_loopback_address() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &[])?;
        // After a restart, the agent calls its own manager, which relays the call.
        group.nodes[1].restart()?;
        sleep(SOON);
        let node = group.nodes[0].engine.get("/nodes/m1")?;
        let advertised = node["ManagerStatus"]["Addr"].as_str().unwrap_or_default();
        let (host, _) = advertised.split_once(':').unwrap_or_default();
        ensure!(node["Status"]["Addr"] == host, "{node}");
        Ok(())
    })
}
