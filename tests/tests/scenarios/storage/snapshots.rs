//! Tests managers that catch up from the leader's snapshot.

use std::{ffi::OsString, fs, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{
    Acknowledged, DaemonOptions, Managers, SecretLoad, Waxseal, eventually,
    fault::{Fault, Op},
    local_scenario, next_write,
};

/// The snapshot interval and the number of entries kept for slow followers.
const ENTRIES: u64 = 20;
const SOON: Duration = Duration::from_secs(30);
/// A disk delay that lasts until the daemon is killed.
const STALL: Duration = Duration::from_secs(600);

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_is_killed_while_installing_a_snapshot_catches_up() -> Result<()> {
    local_scenario("snapshot-kill", |scene| {
        let options = DaemonOptions {
            faults: true,
            quiet: true,
            ..DaemonOptions::default()
        };
        let mut group = Managers::with(scene, vec![options; 3], &[])?;
        // The first stall comes before the snapshot has its final name. The second comes after
        // that, but before the log is purged.
        for (round, op) in [Op::Sync, Op::Read].into_iter().enumerate() {
            let (late, others) = group.nodes.split_last_mut().context("no managers")?;
            // 1. One manager misses entries that both of the others purge.
            eventually("a snapshot exists", SOON, || latest_snapshot(late))?;
            late.kill()?;
            next_write(&others[0].engine, &format!("next{round}"), SOON)?;
            eventually("the settings change", SOON, || compact_often(&others[0]))?;
            let mut written = write_until_purged(&others[0], 2 * round)?;
            written.extend(write_until_purged(&others[1], 2 * round + 1)?);
            // 2. It starts alone, so that its disk stalls before a snapshot can arrive.
            others.iter_mut().try_for_each(Waxseal::kill)?;
            late.up()?;
            late.reaches("active")?;
            Fault::on(late).delay("raft/snapshot-", op, STALL)?;
            for other in others {
                other.up()?;
            }
            eventually("the installation stalls", SOON, || {
                ensure!(Fault::on(late).hits()? > 0);
                Ok(())
            })?;
            // 3. Give a premature purge time to reach the disk, and then kill the manager.
            sleep(Duration::from_millis(500));
            late.kill()?;
            late.up()?;
            late.reaches("active")?;
            group.settled()?;
            let names = eventually("it serves reads", SOON, || group.nodes[2].secret_names())?;
            for secret in written {
                ensure!(names.contains(&secret.name), "{} is missing", secret.name);
            }
        }
        Ok(())
    })
}

/// Makes the managers take a snapshot and purge their logs every few entries.
pub(crate) fn compact_often(node: &Waxseal) -> Result<()> {
    let mut swarm = node.engine.get("/swarm")?;
    swarm["Spec"]["Raft"]["SnapshotInterval"] = ENTRIES.into();
    swarm["Spec"]["Raft"]["LogEntriesForSlowFollowers"] = ENTRIES.into();
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    let answer = node.engine.call("POST", &path, Some(&swarm["Spec"]))?;
    answer.expect(200).map(drop)
}

/// Waits until `load` has created `count` secrets.
pub(crate) fn wait_for(load: &SecretLoad, count: usize) -> Result<()> {
    eventually("the load runs", SOON, || {
        ensure!(load.count() >= count, "{} secrets", load.count());
        Ok(())
    })
}

/// Writes until the manager has taken two snapshots. It purges the log between them.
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
