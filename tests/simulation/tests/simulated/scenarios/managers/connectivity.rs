//! Tests leadership during partial network failures.

use std::{fs, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_simulation::simulate;
use waxseal_tests::next_write;

use crate::scenarios::support::{FAILOVER, Managers};

/// Long enough for several transfers, if leadership were flapping.
const OBSERVATION: Duration = Duration::from_secs(70);

fn expect_transfers(group: &Managers, expected: usize) -> Result<()> {
    sleep(OBSERVATION);
    let mut count = 0;
    for node in &group.nodes {
        count += fs::read_to_string(node.log())?
            .matches("better-connected")
            .count();
    }
    ensure!(count == expected, "{count} transfers");
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_brief_failure_or_a_faulty_follower_does_not_move_leadership() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        let (leader, follower) = (group.nodes[0].host, group.nodes[1].host);
        leader.cut_to(follower);
        sleep(Duration::from_secs(8));
        leader.mend_to(follower);
        follower.lose_responses();
        expect_transfers(&group, 0)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn leadership_moves_once_to_the_manager_that_reaches_both_sides() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        group.nodes[0].host.cut_to(group.nodes[1].host);
        expect_transfers(&group, 1)?;
        for node in &group.nodes {
            next_write(&node.engine, &node.name, FAILOVER)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_leader_that_nobody_can_call_steps_down_once() -> Result<()> {
    simulate(|| {
        let group = Managers::start(5, &[])?;
        group.nodes[0].host.lose_responses();
        expect_transfers(&group, 1)?;
        for node in &group.nodes[1..] {
            next_write(&node.engine, &node.name, FAILOVER)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn leadership_does_not_move_to_a_manager_with_a_wrong_clock() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &[])?;
        group.nodes[2].host.set_clock(time::Duration::minutes(20));
        sleep(Duration::from_secs(5));
        group.nodes[1].host.cut_to(group.nodes[0].host);
        expect_transfers(&group, 0)
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_leader_without_a_quorum_releases_its_last_follower() -> Result<()> {
    simulate(|| {
        let group = Managers::start(4, &[])?;
        for node in &group.nodes[2..] {
            group.nodes[0].host.cut_to(node.host);
            node.host.cut_to(group.nodes[0].host);
        }
        next_write(&group.nodes[2].engine, "after", Duration::from_secs(20)).map(drop)
    })
}
