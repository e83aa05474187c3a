//! Checks free space on the file systems that the daemon writes to.

use std::path::Path;

use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};

/// With less free space than this, writing the Raft log or task output can fail at any time.
pub(super) const LOW_SPACE_BYTES: u64 = 16 << 20;
/// The exec root is usually a small tmpfs, and a task needs only a few small files there.
pub(super) const LOW_EXEC_SPACE_BYTES: u64 = 256 << 10;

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
