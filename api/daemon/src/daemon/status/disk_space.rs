//! Checks free space on the data root's file system.

use std::path::Path;

use rustix::fs::{StatVfs, statvfs};

/// With less free space than this, writing the Raft log or task output can fail at any time.
const LOW_SPACE_BYTES: u64 = 16 << 20;

/// Returns a warning if the disk is full or almost full.
pub(crate) fn warning(data_root: &Path) -> Option<String> {
    let room = statvfs(data_root).ok()?;
    let left = low_space(&room, rustix::process::geteuid().is_root())?;
    Some(format!(
        "the disk of {} is full or almost full ({left}), so task output is being lost and changes \
         may fail; free up disk space",
        data_root.display()
    ))
}

/// Describes the remaining space if it is low. Reserved blocks are available to root.
fn low_space(room: &StatVfs, is_root: bool) -> Option<String> {
    let blocks = if is_root { room.f_bfree } else { room.f_bavail };
    let bytes = blocks.saturating_mul(room.f_frsize);
    if bytes < LOW_SPACE_BYTES {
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
        let left = |room, is_root| low_space(&room, is_root);
        assert_eq!(left(room(10, 0, 0, 0), true).unwrap(), "40 KiB left");
        let kept_back = || room(1 << 20, 0, 100, 5);
        assert!(left(kept_back(), false).is_some());
        assert_eq!(left(kept_back(), true), None);
        let no_inode = room(1 << 20, 1 << 20, 100, 0);
        assert_eq!(left(no_inode, false).unwrap(), "no inodes left");
        assert_eq!(left(room(1 << 20, 1 << 20, 0, 0), false), None);
    }
}
