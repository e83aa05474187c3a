//! Retries a failed start after the clock is set, a disk is mounted, disk space is freed, or an
//! older manager has stopped.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use waxseal_ca::Clock;
use waxseal_mount::{Mount, MountTable};

use crate::{daemon::Daemon, storage::NodeStorage};

/// Polling interval for clock changes and new mounts.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Retry interval for failures whose cause can be checked only by trying again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A jump larger than this, relative to the monotonic clock, means the wall clock was adjusted.
const MIN_CLOCK_STEP: time::Duration = time::Duration::MINUTE;

/// Simultaneous readings of the wall clock and the monotonic clock.
struct ClockReference {
    wall: time::OffsetDateTime,
    since: Instant,
}

impl ClockReference {
    fn new(clock: &dyn Clock) -> ClockReference {
        ClockReference {
            wall: clock.now(),
            since: Instant::now(),
        }
    }

    fn was_set(&self, clock: &dyn Clock) -> bool {
        (clock.now() - self.wall - self.since.elapsed()).abs() > MIN_CLOCK_STEP
    }
}

/// Returns the mounts under the data root. Only mounts trigger a retry, because they make all files
/// appear together. Copied files arrive one at a time, and a node must not start with only some of
/// them.
fn mounts(storage: &NodeStorage) -> Vec<Mount> {
    let table = MountTable::own().unwrap_or_default();
    let root = storage.root.path();
    mounts_below(&table, &root.canonicalize().unwrap_or(root.to_owned()))
}

fn mounts_below(table: &MountTable, root: &Path) -> Vec<Mount> {
    // Ignore a mount on the data root itself, which would hide this daemon's lock file.
    let is_below = |mount: &&Mount| mount.path.starts_with(root) && mount.path != root;
    table.all().filter(is_below).cloned().collect()
}

impl Daemon {
    /// Retries a failed start when the clock is set, which may make certificates valid, or when a
    /// disk is mounted. With `is_periodic`, also retries periodically.
    pub(crate) fn resume_when_repaired(self: &Arc<Daemon>, is_periodic: bool) {
        let daemon = Arc::downgrade(self);
        let (clock, stopped) = (Arc::clone(&self.context.clock), self.stopped.clone());
        let reference = ClockReference::new(&*clock);
        let before = mounts(&self.context.storage);
        tokio::spawn(async move {
            loop {
                let pause = tokio::time::sleep(POLL_INTERVAL);
                if stopped.run_until_cancelled(pause).await.is_none() {
                    return;
                }
                let Some(daemon) = daemon.upgrade() else {
                    return;
                };
                let is_repaired =
                    reference.was_set(&*clock) || mounts(&daemon.context.storage) != before;
                if is_repaired || (is_periodic && reference.since.elapsed() >= RETRY_INTERVAL) {
                    tracing::info!(
                        "restarting the node because the cause of its failure may be fixed"
                    );
                    return daemon.resume_failed().await;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use waxseal_ca::test_util::ManualClock;

    use super::*;

    #[test]
    fn only_mounts_below_the_data_root_are_watched() {
        let table = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     40 22 8:2 / /var/lib/wax\\040seal/swarm/raft rw - ext4 /dev/sdb1 rw\n\
                     41 22 8:3 / /var/lib/wax\\040seal2 rw - ext4 /dev/sdc1 rw\n";
        let root = Path::new("/var/lib/wax seal");
        let below = |table: &str| mounts_below(&MountTable::parse(table.as_bytes()), root);
        let found = below(table);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].path, root.join("swarm/raft"));
        assert_ne!(below(&table.replace("raft rw", "raft ro")), found);
    }

    #[test]
    fn a_running_clock_was_not_set() {
        let clock = ManualClock::at(time::OffsetDateTime::UNIX_EPOCH);
        let reference = ClockReference::new(&clock);
        clock.advance(time::Duration::SECOND * 30);
        assert!(!reference.was_set(&clock));
        clock.advance(time::Duration::DAY);
        assert!(reference.was_set(&clock));
        clock.advance(-time::Duration::DAY * 2);
        assert!(reference.was_set(&clock));
    }
}
