//! Tests managers that catch up from the leader's snapshot.

use std::{ffi::OsString, fs, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{
    Acknowledged, DaemonOptions, Managers, Scene, SecretLoad, Waxseal, eventually,
    fault::{Effect, Fault, Op, Rule},
    local_scenario, next_write,
};

/// The snapshot interval and the number of entries kept for slow followers.
const ENTRIES: u64 = 20;
const SOON: Duration = Duration::from_secs(30);
/// A disk delay that lasts until the daemon is killed.
const STALL: Duration = Duration::from_mins(10);

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_is_killed_while_installing_a_snapshot_catches_up() -> Result<()> {
    local_scenario("snapshot-kill", |scene| {
        let mut group = start(scene)?;
        // The first round stalls before the snapshot file is renamed. The second round stalls after
        // the rename but before the log is purged.
        for (round, op) in [Op::Rename, Op::Read].into_iter().enumerate() {
            let written = send_snapshot(&mut group, round, Effect::Delay(STALL), op)?;
            // Wait long enough for any premature purge to reach the disk.
            sleep(Duration::from_millis(500));
            group.nodes[2].kill()?;
            group.nodes[2].up()?;
            check_caught_up(&group, &written)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_without_space_for_a_snapshot_catches_up_once_it_has_space() -> Result<()> {
    local_scenario("snapshot-full", |scene| {
        let mut group = start(scene)?;
        // In the first round, the disk fills up at the start of the transfer. In the second, it
        // fills up at the end.
        for (round, op) in [Op::Write, Op::Sync].into_iter().enumerate() {
            let written = send_snapshot(&mut group, round, Effect::Full, op)?;
            let late = &group.nodes[2];
            eventually(
                "the leader retries and only one warning is logged",
                SOON,
                || {
                    ensure!(Fault::on(late).hits()? > 3);
                    let log = fs::read_to_string(late.log())?;
                    let warnings = log.matches("space for the leader's snapshot").count();
                    ensure!(warnings == round + 1, "{warnings} warnings");
                    ensure!(!log.contains("the node is not running"));
                    Ok(())
                },
            )?;
            Fault::on(late).clear()?;
            check_caught_up(&group, &written)?;
        }
        Ok(())
    })
}

fn start(scene: &Scene) -> Result<Managers> {
    let options = DaemonOptions {
        faults: true,
        quiet: true,
        ..DaemonOptions::default()
    };
    Managers::with(scene, vec![options; 3], &[])
}

/// Makes the leader send a snapshot to the last manager, and waits until the snapshot triggers the
/// given disk fault. Returns the secrets that the manager missed.
fn send_snapshot(
    group: &mut Managers,
    round: usize,
    effect: Effect,
    op: Op,
) -> Result<Vec<Acknowledged>> {
    let (late, others) = group.nodes.split_last_mut().context("no managers")?;
    // 1. While the manager is offline, the other two write new entries and then purge them.
    eventually("a snapshot exists", SOON, || latest_snapshot(late))?;
    late.kill()?;
    next_write(&others[0].engine, &format!("next{round}"), SOON)?;
    eventually("the settings change", SOON, || compact_often(&others[0]))?;
    let mut written = write_until_purged(&others[0], 2 * round)?;
    written.extend(write_until_purged(&others[1], 2 * round + 1)?);
    // Restore a long interval, so that no local snapshot can trigger the next round's fault.
    eventually("the settings change", SOON, || {
        set_interval(&others[0], 10_000)
    })?;
    // 2. Start only this manager, so that the fault is in place before a snapshot can arrive.
    others.iter_mut().try_for_each(Waxseal::kill)?;
    late.up()?;
    late.reaches("active")?;
    let fault = Fault::on(late);
    fault.set(&Rule::new(effect, op, "raft/snapshot-"))?;
    others.iter_mut().try_for_each(Waxseal::up)?;
    eventually("the snapshot triggers the fault", SOON, || {
        ensure!(fault.hits()? > 0);
        Ok(())
    })?;
    Ok(written)
}

fn check_caught_up(group: &Managers, written: &[Acknowledged]) -> Result<()> {
    group.nodes[2].reaches("active")?;
    group.settled()?;
    let names = eventually("it serves reads", SOON, || group.nodes[2].secret_names())?;
    for secret in written {
        ensure!(names.contains(&secret.name), "{} is missing", secret.name);
    }
    Ok(())
}

/// Makes the managers take a snapshot and purge their logs every few entries.
pub(crate) fn compact_often(node: &Waxseal) -> Result<()> {
    set_interval(node, ENTRIES)
}

fn set_interval(node: &Waxseal, entries: u64) -> Result<()> {
    let mut swarm = node.engine.get("/swarm")?;
    swarm["Spec"]["Raft"]["SnapshotInterval"] = entries.into();
    swarm["Spec"]["Raft"]["LogEntriesForSlowFollowers"] = ENTRIES.into();
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    let response = node.engine.call("POST", &path, Some(&swarm["Spec"]))?;
    response.expect(200).map(drop)
}

/// Waits until `load` has created `count` secrets.
pub(crate) fn wait_for(load: &SecretLoad, count: usize) -> Result<()> {
    eventually("the load runs", SOON, || {
        ensure!(load.count() >= count, "{} secrets", load.count());
        Ok(())
    })
}

/// Writes until the manager has taken two snapshots. The manager purges its log between them.
pub(crate) fn write_until_purged(node: &Waxseal, round: usize) -> Result<Vec<Acknowledged>> {
    let load = SecretLoad::start(&node.engine, &format!("purge{round}"), 1);
    wait_for(&load, 2 * ENTRIES as usize)?;
    for _ in 0..2 {
        let before = eventually("a snapshot exists", SOON, || latest_snapshot(node))?;
        eventually("a snapshot is taken", SOON, || {
            ensure!(latest_snapshot(node)? != before);
            Ok(())
        })?;
    }
    Ok(load.finish())
}

fn latest_snapshot(node: &Waxseal) -> Result<OsString> {
    let entries = fs::read_dir(node.data_root().join("swarm/raft"))?;
    let names = entries.flatten().map(|entry| entry.file_name());
    let snapshots = names.filter(|name| name.to_string_lossy().ends_with(".snap"));
    snapshots.max().context("no snapshot")
}
