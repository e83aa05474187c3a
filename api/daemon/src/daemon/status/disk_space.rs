//! Checks free space on the file systems that the daemon and its engine write to.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};
use waxseal_api::{Warning, WarningCode};

/// With less free space than this, writing the Raft log or task output can fail at any time.
pub(super) const LOW_SPACE_BYTES: u64 = 16 << 20;
/// The exec root is usually a small tmpfs, and a task needs only a few small files there.
pub(super) const LOW_EXEC_SPACE_BYTES: u64 = 256 << 10;
/// A disk is filling up with less free space than this, but the limit is kept between 5% and 15% of
/// the disk's size. That suits both a small partition and a large volume.
const FILLING_BYTES: u64 = 5 << 30;
/// Minimum interval between checks of the engine's disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A disk is reported if a check takes longer than this.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Checks the engine's disk on a separate thread, because its volumes may be on a network file
/// system that hangs.
#[derive(Default)]
pub(crate) struct EngineDisk(Mutex<LastCheck>);

#[derive(Default)]
struct LastCheck {
    started: Option<Instant>,
    is_running: bool,
    warning: Option<Warning>,
}

impl EngineDisk {
    /// Returns the last result without waiting, and starts another check if one is due.
    pub(super) fn warning(self: &Arc<Self>, root: PathBuf) -> Option<Warning> {
        let mut last = self.0.lock();
        let age = last.started.map_or(Duration::MAX, |it| it.elapsed());
        if last.is_running && age >= CHECK_TIMEOUT {
            let text = format!("the disk for {} isn't responding", root.display());
            return Some(WarningCode::LowDiskSpace.warning(text));
        }
        if !last.is_running && age >= CHECK_INTERVAL {
            let this = Arc::clone(self);
            // Unlike a blocking task, a thread that hangs doesn't delay the daemon's shutdown.
            let check = thread::Builder::new().spawn(move || {
                let dirs = [root.clone(), root.join("volumes")];
                let found = worst(dirs.map(|it| warning(&it, LOW_SPACE_BYTES)));
                let mut last = this.0.lock();
                (last.is_running, last.warning) = (false, found);
            });
            (last.started, last.is_running) = (Some(Instant::now()), check.is_ok());
        }
        last.warning.clone()
    }
}

/// Returns the first of the most serious warnings, because the directories often share a disk.
pub(super) fn worst<const N: usize>(warnings: [Option<Warning>; N]) -> Option<Warning> {
    let warnings = warnings.into_iter().flatten();
    warnings.min_by_key(|it| it.code != WarningCode::LowDiskSpace)
}

/// Returns a warning if the disk is filling up, full, or read-only.
pub(super) fn warning(dir: &Path, min_bytes: u64) -> Option<Warning> {
    let (code, problem) = problem(&statvfs(dir).ok()?, min_bytes)?;
    Some(code.warning(format!("the disk of {} is {problem}", dir.display())))
}

/// Reserved blocks don't count as space, even for root. Tasks may run as other users, and ext4
/// keeps some of those blocks from everyone.
fn problem(disk: &StatVfs, min_bytes: u64) -> Option<(WarningCode, String)> {
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        let text = "read-only, so tasks can't start".to_owned();
        return Some((WarningCode::LowDiskSpace, text));
    }
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let available = bytes(disk.f_bavail);
    let size = available.saturating_add(bytes(disk.f_blocks.saturating_sub(disk.f_bfree)));
    let full = |left: String| {
        let effect = "so task output may be lost and changes may fail";
        (
            WarningCode::LowDiskSpace,
            format!("full or almost full ({left} left), {effect}"),
        )
    };
    let filling = |left: String| {
        (
            WarningCode::DiskFilling,
            format!("filling up ({left} left)"),
        )
    };
    // Some file systems don't count inodes, and report 0 of 0.
    Some(if available < min_bytes {
        full(format!("{} KiB", available >> 10))
    } else if disk.f_files > 0 && disk.f_ffree == 0 {
        full("no inodes".to_owned())
    } else if available < FILLING_BYTES.clamp(size / 20, size / 20 * 3) {
        filling(format!("{} of {} MiB", available >> 20, size >> 20))
    } else if disk.f_ffree < disk.f_files / 20 {
        filling(format!("{} of {} inodes", disk.f_ffree, disk.f_files))
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_disk_that_is_full_or_hangs_is_reported() {
        // This file system has no free blocks.
        let (disk, root) = (Arc::<EngineDisk>::default(), || PathBuf::from("/proc"));
        assert_eq!(disk.warning(root()), None);
        while Arc::strong_count(&disk) > 1 {
            thread::yield_now();
        }
        assert!(
            disk.0
                .lock()
                .warning
                .as_ref()
                .unwrap()
                .message
                .contains("the disk of /proc is")
        );
        *disk.0.lock() = LastCheck {
            started: Some(Instant::now() - CHECK_TIMEOUT),
            is_running: true,
            warning: None,
        };
        assert!(
            disk.warning(root())
                .unwrap()
                .message
                .contains("isn't responding")
        );
    }

    /// Returns the problem of a disk with these sizes in MiB, and this percentage of free inodes.
    fn check(size: u64, free: u64, available: u64, inodes: u64) -> Option<(WarningCode, String)> {
        let mut disk = statvfs("/").unwrap();
        (disk.f_flag, disk.f_frsize) = (StatVfsMountFlags::empty(), 1 << 20);
        (disk.f_blocks, disk.f_bfree, disk.f_bavail) = (size, free, available);
        (disk.f_files, disk.f_ffree) = (100, inodes);
        problem(&disk, LOW_SPACE_BYTES)
    }

    #[test]
    fn a_full_ext4_disk_is_reported_despite_its_reserved_blocks() {
        for reserved in [16, 116] {
            let (code, text) = check(2000, reserved, 0, 50).unwrap();
            assert_eq!(code, WarningCode::LowDiskSpace);
            assert!(text.contains("(0 KiB left)"), "{text}");
        }
        let (_, text) = check(2000, 1000, 1000, 0).unwrap();
        assert!(text.contains("no inodes left"), "{text}");
    }

    #[test]
    fn a_disk_is_reported_well_before_it_is_full() {
        for (size, enough, little) in [
            (2000, 310, 290),
            (50_000, 5200, 5000),
            (1_000_000, 51_000, 49_000),
        ] {
            assert_eq!(check(size, enough, enough, 50), None);
            let (code, _) = check(size, little, little, 50).unwrap();
            assert_eq!(code, WarningCode::DiskFilling);
        }
        assert_eq!(
            check(2000, 1000, 1000, 4).unwrap().0,
            WarningCode::DiskFilling
        );
    }

    #[test]
    fn a_filling_disk_does_not_hide_a_full_one() {
        let codes = [WarningCode::DiskFilling, WarningCode::LowDiskSpace];
        assert_eq!(
            worst(codes.map(|it| Some(it.warning("")))).unwrap().code,
            codes[1]
        );
    }
}
