//! Checks free space on the file systems that the daemon and its engine write to.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};

/// With less free space than this, writing the Raft log or task output can fail at any time.
pub(super) const LOW_SPACE_BYTES: u64 = 16 << 20;
/// The exec root is usually a small tmpfs, and a task needs only a few small files there.
pub(super) const LOW_EXEC_SPACE_BYTES: u64 = 256 << 10;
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
    warning: Option<String>,
}

impl EngineDisk {
    /// Returns the last result without waiting, and starts another check if one is due.
    pub(super) fn warning(self: &Arc<Self>, root: PathBuf) -> Option<String> {
        let mut last = self.0.lock();
        let age = last.started.map_or(Duration::MAX, |it| it.elapsed());
        if last.is_running && age >= CHECK_TIMEOUT {
            return Some(format!("the disk for {} isn't responding", root.display()));
        }
        if !last.is_running && age >= CHECK_INTERVAL {
            let this = Arc::clone(self);
            // Unlike a blocking task, a thread that hangs doesn't delay the daemon's shutdown.
            let check = thread::Builder::new().spawn(move || {
                let dirs = [&root, &root.join("volumes")];
                let found = dirs.iter().find_map(|it| warning(it, LOW_SPACE_BYTES));
                let mut last = this.0.lock();
                (last.is_running, last.warning) = (false, found);
            });
            (last.started, last.is_running) = (Some(Instant::now()), check.is_ok());
        }
        last.warning.clone()
    }
}

/// Returns a warning if the disk is full, almost full, or read-only.
pub(crate) fn warning(dir: &Path, min_bytes: u64) -> Option<String> {
    let room = statvfs(dir).ok()?;
    if room.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Some(format!(
            "the disk of {} is read-only, so tasks can't start; repair it, and mount it again",
            dir.display()
        ));
    }
    let left = low_space(&room, min_bytes, rustix::process::geteuid().is_root())?;
    Some(format!(
        "the disk of {} is full or almost full ({left}), so task output is being lost and changes \
         may fail; free up disk space",
        dir.display()
    ))
}

/// Describes the remaining space if it is low. Reserved blocks are available to root.
fn low_space(room: &StatVfs, min_bytes: u64, is_root: bool) -> Option<String> {
    let blocks = if is_root { room.f_bfree } else { room.f_bavail };
    let bytes = blocks.saturating_mul(room.f_frsize);
    if bytes < min_bytes {
        return Some(format!("{} KiB left", bytes >> 10));
    }
    // Some file systems do not count inodes and report 0 of 0.
    (room.f_files > 0 && room.f_ffree == 0).then(|| "no inodes left".to_owned())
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
                .contains("the disk of /proc is")
        );
        *disk.0.lock() = LastCheck {
            started: Some(Instant::now() - CHECK_TIMEOUT),
            is_running: true,
            warning: None,
        };
        assert!(disk.warning(root()).unwrap().contains("isn't responding"));
    }

    #[test]
    fn low_space_is_reported_with_its_size() {
        let room = |free, available, files, free_files| {
            let mut room = statvfs("/").unwrap();
            (room.f_frsize, room.f_bfree, room.f_bavail) = (4096, free, available);
            (room.f_files, room.f_ffree) = (files, free_files);
            room
        };
        let left = |room, is_root| low_space(&room, LOW_SPACE_BYTES, is_root);
        assert_eq!(left(room(10, 0, 0, 0), true).unwrap(), "40 KiB left");
        let kept_back = || room(1 << 20, 0, 100, 5);
        assert!(left(kept_back(), false).is_some());
        assert_eq!(left(kept_back(), true), None);
        let no_inode = room(1 << 20, 1 << 20, 100, 0);
        assert_eq!(left(no_inode, false).unwrap(), "no inodes left");
        assert_eq!(left(room(1 << 20, 1 << 20, 0, 0), false), None);
    }
}
