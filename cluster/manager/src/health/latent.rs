//! Looks for faults that would otherwise show only after a restart or an election: a damaged Raft
//! log, and two managers that can't connect to each other.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    problem::{Cause, Problem},
    trust::unlock_key::is_reachable,
};
use waxseal_raft::Leader;

use crate::{context::Core, replica::Replica};

/// Interval between checks while nothing is wrong.
const INTERVAL: Duration = Duration::from_secs(60);
/// Interval between checks after a failure.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A large log is read less often, so that reading takes at most 1/500 of the time.
const PAUSE_FACTOR: u32 = 500;
/// Even a log on a stalled disk is read again after this long.
const MAX_INTERVAL: Duration = Duration::from_hours(1);
/// A connection is reported after this many consecutive failures. That gives the other manager
/// enough time to restart.
const MIN_FAILURES: u32 = 3;

/// The results of the latest checks.
#[derive(Default)]
pub(crate) struct LatentFaults {
    log_damage: Mutex<Option<String>>,
    /// The number of consecutive failed connections and the latest error, by the manager's node ID.
    failed_links: Mutex<BTreeMap<String, (u32, String)>>,
}

/// Runs the checks until `stopped` is canceled.
pub(crate) async fn watch(
    core: Arc<Core>,
    raft: Replica,
    faults: Arc<LatentFaults>,
    stopped: CancellationToken,
) {
    let both = async {
        tokio::join!(
            watch_log(&raft, &faults),
            watch_links(&core, &raft, &faults)
        )
    };
    stopped.run_until_cancelled(both).await;
}

async fn watch_log(raft: &Replica, faults: &LatentFaults) {
    let mut pause = INTERVAL;
    loop {
        sleep(pause).await;
        let (log, started) = (raft.log.clone(), Instant::now());
        let damage = raft.monitor.blocking(move || log.verify()).await.err();
        // Files that were deleted have their own finding.
        let damage = damage.filter(|_| !raft.has_lost_files());
        raft.monitor
            .is_repairing
            .store(damage.is_some(), Ordering::Relaxed);
        pause = (started.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, MAX_INTERVAL);
        if damage.is_some() {
            // Replace the files with a snapshot from memory, just as removing a secret does.
            raft.monitor.last_removal.record();
            pause = RECHECK_INTERVAL;
        }
        // Omit the error's advice, because a restart would lose the intact state in memory.
        *faults.log_damage.lock() = damage.map(|error| error.to_string());
    }
}

/// Opens new connections, because a firewall may still allow the established ones.
async fn watch_links(core: &Core, raft: &Replica, faults: &LatentFaults) {
    let mut pause = INTERVAL;
    loop {
        sleep(pause).await;
        let mut failed = raft.probe_members(&core.node_id).await;
        // A manager that is down, and a missing leader, have their own findings.
        let has_leader = *raft.leader.borrow() != Leader::None;
        failed.retain(|id, _| has_leader && reachable_name(core, id).is_some());
        pause = if failed.is_empty() {
            INTERVAL
        } else {
            RECHECK_INTERVAL
        };
        let mut links = faults.failed_links.lock();
        let before = std::mem::take(&mut *links);
        for (id, error) in failed {
            let count = before
                .get(&id)
                .map_or(1, |(count, _)| count.saturating_add(1));
            links.insert(id, (count, error));
        }
    }
}

/// Returns a manager's name if the leader can reach that manager.
fn reachable_name(core: &Core, node_id: &str) -> Option<String> {
    core.read(|state| {
        Some(state.node_label(state.node(node_id).filter(|node| is_reachable(node))?))
    })
}

pub(crate) fn problems(core: &Core, faults: &LatentFaults) -> Vec<Problem> {
    let damage = faults.log_damage.lock().clone();
    let damage = damage.map(|damage| {
        Cause::LogDamaged.problem(format!(
            "this manager's Raft files are damaged, so it would fail to restart: {damage}"
        ))
    });
    let links = faults.failed_links.lock().clone();
    let links = links.into_iter().filter_map(|(id, (count, error))| {
        let name = reachable_name(core, &id).filter(|_| count >= MIN_FAILURES)?;
        Some(Cause::ManagerLinkDown.problem(format!(
            "this manager can't connect to manager {name}, so the next election may fail: {error}"
        )))
    });
    damage.into_iter().chain(links).collect()
}
