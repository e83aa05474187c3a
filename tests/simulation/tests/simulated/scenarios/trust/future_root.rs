//! Tests rotations whose new root isn't valid according to the leader's clock.

use std::{thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use waxseal_api_types::ca::RootStatus;
use waxseal_simulation::{Node, simulate};
use waxseal_tests::{eventually, standings};

use super::{RECOVERY, cluster, recovers, skip_days};
use crate::scenarios::{
    health::{Code, Critical, Doctor},
    support::SOON,
};

const CORRECT: time::Duration = time::Duration::ZERO;
/// The other nodes' certificates look valid with the first offset, and expired with the second.
const AHEAD: [time::Duration; 2] = [time::Duration::days(30), time::Duration::days(200)];

fn ca(manager: &Node) -> Result<RootStatus> {
    Ok(serde_json::from_value(
        manager.engine.get("/waxseal/v1/ca")?,
    )?)
}

fn rotate_while_ahead(manager: &Node, ahead: time::Duration, flags: &str) -> Result<()> {
    manager.host.set_clock(ahead);
    sleep(SOON);
    manager
        .cli
        .ok_line(&format!("ca rotate --detach {flags}"))?;
    sleep(Duration::from_secs(8));
    ensure!(ca(manager)?.rotating);
    Ok(())
}

fn is_canceled(manager: &Node, before: &RootStatus) -> Result<()> {
    eventually("the rotation is canceled", 2 * SOON, || {
        let status = ca(manager)?;
        ensure!(!status.rotating && status.root_digest == before.root_digest);
        Ok(())
    })
}

fn follow_advice(nodes: &[&Node], restart: &str) -> Result<()> {
    let (manager, before) = (nodes[0], ca(nodes[0])?);
    let doctor = Doctor::on(manager);
    let found = doctor.finds(Code::RootRotationWaiting, Critical, "cluster", "--abort")?;
    ensure!(found.finding.fix.ends_with(restart), "{:?}", found.finding);
    manager.cli.ok_line("ca rotate --abort")?;
    manager.cli.ok_line(&format!("{restart} --detach"))?;
    found.clears()?;
    recovers(nodes)?;
    ensure!(ca(manager)?.root_digest != before.root_digest);
    Ok(())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_leader_whose_clock_is_behind_keeps_a_good_rotation() -> Result<()> {
    simulate(|| {
        let [mut manager, mut online, mut offline] = cluster(1, "")?;
        skip_days(10);
        online.kill();
        offline.kill();
        manager.cli.ok_line("ca rotate --detach")?;
        sleep(SOON);
        let target = ca(&manager)?.target_digest;
        // The leader trusts its clock after a while, both with and without a restart.
        manager.host.set_clock(time::Duration::days(-5));
        sleep(RECOVERY);
        manager.restart()?;
        online.up()?;
        sleep(RECOVERY);
        let status = ca(&manager)?;
        ensure!(status.rotating && status.target_digest == target);
        manager.host.set_clock(CORRECT);
        offline.up()?;
        recovers(&[&manager, &online, &offline])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_corrected_clock_cancels_the_rotation() -> Result<()> {
    simulate(|| {
        let [manager, worker] = cluster(1, "")?;
        let before = ca(&manager)?;
        for ahead in AHEAD {
            rotate_while_ahead(&manager, ahead, "")?;
            manager.host.set_clock(CORRECT);
            is_canceled(&manager, &before)?;
            eventually("the worker is back", SOON, || {
                let all = standings(&manager.engine)?;
                ensure!(all.iter().all(|node| node.state == "ready"), "{all:?}");
                Ok(())
            })?;
            recovers(&[&manager, &worker])?;
        }
        let audit = manager.cli.ok_line("audit ls --format json")?;
        let is_cancel = |line: &str| line.contains("\"rotation\"") && line.contains("next-root");
        ensure!(audit.lines().any(is_cancel), "{audit}");
        manager.cli.ok_line("ca rotate")?;
        recovers(&[&manager, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_restarted_leader_cancels_once_a_worker_confirms_its_clock() -> Result<()> {
    simulate(|| {
        let [mut manager, worker] = cluster(1, "")?;
        let before = ca(&manager)?;
        rotate_while_ahead(&manager, AHEAD[1], "")?;
        manager.kill();
        manager.host.set_clock(CORRECT);
        manager.up()?;
        is_canceled(&manager, &before)?;
        recovers(&[&manager, &worker])
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_compromised_rotation_waits_for_the_operator() -> Result<()> {
    simulate(|| {
        let [manager, worker] = cluster(1, "")?;
        rotate_while_ahead(&manager, AHEAD[1], "--compromised")?;
        manager.host.set_clock(CORRECT);
        sleep(SOON);
        follow_advice(&[&manager, &worker], "ca rotate --compromised")
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_root_that_other_nodes_use_waits_for_the_operator() -> Result<()> {
    simulate(|| {
        let [m0, m1, m2, worker, mut offline] = cluster(3, "")?;
        offline.kill();
        let set_clocks = |offset| {
            for node in [&m0, &m1, &m2, &worker] {
                node.host.set_clock(offset);
            }
        };
        set_clocks(AHEAD[0]);
        rotate_while_ahead(&m0, AHEAD[0], "")?;
        set_clocks(CORRECT);
        offline.up()?;
        sleep(SOON);
        follow_advice(&[&m0, &m1, &m2, &worker, &offline], "ca rotate")
    })
}
