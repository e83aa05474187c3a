//! Tests elections and leadership transfers on slow disks.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_api_types::{WarningCode as Code, findings::Severity::Critical};
use waxseal_simulation::simulate;
use waxseal_tests::{Engine, eventually};

use crate::scenarios::{
    health::Doctor,
    support::{Managers, SOON},
};

const LONG: Duration = Duration::from_mins(5);

fn set_delays(group: &Managers, millis: impl Fn(usize) -> u64) {
    for (index, node) in group.nodes.iter().enumerate() {
        node.host
            .set_sync_delay(Duration::from_millis(millis(index)));
    }
}

/// Waits until a write is acknowledged. One attempt can take as long as a slow disk needs.
fn next_write(engine: &Engine, name: &str, limit: Duration) -> Result<()> {
    let (engine, mut number) = (engine.clone().with_limit(limit), 0);
    eventually("a write is acknowledged", limit, || {
        number += 1;
        let body = json!({"Name": format!("{name}-{number}"), "Data": "eA=="});
        let created = engine.call("POST", "/secrets/create", Some(&body))?;
        created.expect(201).map(drop)
    })
}

/// Makes enough changes for the managers to measure their disks.
fn write_some(group: &Managers, name: &str) -> Result<()> {
    let write = |index| next_write(&group.nodes[0].engine, &format!("{name}{index}"), LONG);
    (0..16).try_for_each(write)
}

/// Kills the leader several times for each sync time. `is_slow` selects the disks with that time.
fn fails_over(managers: usize, is_slow: fn(usize) -> bool) -> Result<()> {
    simulate(move || {
        let mut group = Managers::start(managers, &[])?;
        for millis in [100, 250, 400, 450, 500, 600, 750, 900, 1_000] {
            for round in 0..3 {
                set_delays(&group, |index| if is_slow(index) { millis } else { 0 });
                let leader = group.leader(0)?;
                group.nodes[leader].kill();
                let (began, other) = (Instant::now(), &group.nodes[(leader + 1) % managers]);
                next_write(&other.engine, &format!("w{millis}-{round}"), LONG)?;
                let limit = Duration::from_millis((20 * millis).max(10_000));
                let took = began.elapsed();
                println!("{took:?} at {millis} ms per sync");
                ensure!(took <= limit, "{took:?} at {millis} ms per sync");
                set_delays(&group, |_| 0);
                group.nodes[leader].up()?;
                group.settled()?;
            }
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn three_managers_with_slow_disks_elect_a_leader() -> Result<()> {
    fails_over(3, |_| true)
}

#[test]
#[ignore = "slow; run tests/run"]
fn five_managers_with_slow_disks_elect_a_leader() -> Result<()> {
    fails_over(5, |_| true)
}

#[test]
#[ignore = "slow; run tests/run"]
fn three_managers_with_one_fast_disk_elect_a_leader() -> Result<()> {
    fails_over(3, |index| index > 0)
}

#[test]
#[ignore = "slow; run tests/run"]
fn five_managers_with_two_fast_disks_elect_a_leader() -> Result<()> {
    fails_over(5, |index| index > 1)
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_slow_leader_transfers_only_to_a_clearly_faster_manager() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let leader = group.leader(0)?;
        for (own, others) in [(550, 450), (1_000, 600), (2_500, 2_500)] {
            set_delays(&group, |index| if index == leader { own } else { others });
            write_some(&group, &format!("same{own}-"))?;
            sleep(SOON);
            ensure!(
                group.leader(0)? == leader,
                "moved from {own} to {others} ms"
            );
        }
        let fast = (leader + 2) % 3;
        set_delays(&group, |index| if index == fast { 100 } else { 900 });
        write_some(&group, "faster")?;
        sleep(SOON);
        ensure!(group.leader(0)? == fast, "the fastest manager doesn't lead");
        // A stalled disk is worse than a slow one.
        set_delays(&group, |index| if index == fast { 120_000 } else { 900 });
        for name in ["stalls", "follows"] {
            next_write(&group.nodes[leader].engine, name, Duration::from_secs(30))?;
        }
        sleep(Duration::from_secs(15));
        ensure!(group.leader(leader)? != fast, "the stalled manager leads");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn one_slow_write_does_not_move_leadership_to_an_equally_slow_disk() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let leader = group.leader(0)?;
        set_delays(&group, |_| 600);
        write_some(&group, "usual")?;
        set_delays(&group, |index| if index == leader { 1_500 } else { 600 });
        next_write(&group.nodes[leader].engine, "outlier", LONG)?;
        sleep(SOON);
        ensure!(group.leader(0)? == leader, "leadership moved");
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn leadership_moves_to_a_better_connected_manager_whose_disk_is_equally_slow() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let (leader, followers) = (group.leader(0)?, group.followers()?);
        set_delays(&group, |_| 600);
        write_some(&group, "usual")?;
        (group.nodes[leader].host).cut_to(group.nodes[followers[0]].host);
        sleep(Duration::from_secs(60));
        ensure!(group.leader(followers[1])? == followers[1], "no transfer");
        for node in &group.nodes {
            next_write(&node.engine, &node.name, SOON)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn doctor_names_the_disks_that_prevent_an_election() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let (leader, others) = (group.leader(0)?, group.followers()?);
        let (one, other) = (others[0].min(others[1]), others[0].max(others[1]));
        set_delays(&group, |_| 40_000);
        group.nodes[leader].kill();
        // The candidate's vote takes 80 seconds, and the other manager votes after that.
        sleep(Duration::from_secs(90));
        let step = format!("slow disks on m{one}, m{other} delay");
        let doctor = Doctor::on(&group.nodes[one]);
        let found = doctor.finds(Code::NoQuorum, Critical, &format!("node m{one}"), &step)?;
        set_delays(&group, |_| 0);
        next_write(&group.nodes[one].engine, "after", LONG)?;
        found.clears()
    })
}
