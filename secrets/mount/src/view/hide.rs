//! Mounts that hide the daemon's files from tasks and make cgroups read-only.

use std::ffi::OsString;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, fstatfs, openat};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, UnmountFlags, unmount};

use crate::error::MountError;
use crate::syscalls::{self, TmpfsOptions};

/// Magic numbers of the cgroup v1 and v2 file systems (`linux/magic.h`).
const CGROUP_MAGIC: [u64; 2] = [0x0027_e0eb, 0x6367_7270];

/// Mounted over a hidden file or socket. It has no content and accepts no connections.
const EMPTY_FILE: &str = "/dev/null";

/// Mounts an empty, read-only directory over an existing directory.
pub(crate) fn directory(path: &Path) -> Result<(), MountError> {
    let failed = |error| MountError::step("hide", path, error);
    let options = TmpfsOptions {
        bytes: 4096,
        inodes: Some(1),
        mode: 0o555,
        owner: None,
        noswap: false,
        flags: syscalls::data_mount_flags() | MountAttrFlags::MOUNT_ATTR_RDONLY,
    };
    let (tree, _) = syscalls::new_tmpfs(&options).map_err(failed)?;
    syscalls::attach_at(tree.as_fd(), path).map_err(failed)
}

/// Replaces a file or socket in a tmpfs copy of its directory with an empty file. The host's file
/// is unmounted first, because a mount on top of it would disappear if the host removed it.
pub(crate) fn file(path: &Path) -> Result<(), MountError> {
    let failed = |error| MountError::step("hide", path, error);
    match unmount(path, UnmountFlags::DETACH) {
        // The host removed the file while the mirror was being built.
        Err(Errno::INVAL) => {}
        other => other.map_err(|error| failed(error.into()))?,
    }
    let tree = syscalls::clone_tree(CWD, Path::new(EMPTY_FILE), false).map_err(failed)?;
    let flags = syscalls::data_mount_flags() | MountAttrFlags::MOUNT_ATTR_RDONLY;
    syscalls::restrict(tree.as_fd(), flags, false).map_err(failed)?;
    syscalls::attach_at(tree.as_fd(), path).map_err(failed)
}

/// Makes every mounted cgroup hierarchy read-only in this mount namespace.
pub(crate) fn cgroups() -> Result<(), MountError> {
    let table = Path::new("/proc/self/mountinfo");
    let mounts = fs::read(table).map_err(|error| MountError::step("read", table, error))?;
    for path in mounts.split(|byte| *byte == b'\n').filter_map(cgroup_mount) {
        let failed =
            |error: std::io::Error| MountError::step("set the read-only flag on", &path, error);
        let mount = match openat(CWD, &path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
            // If this process can't reach the mount, neither can the task.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS) => continue,
            other => other.map_err(|error| failed(error.into()))?,
        };
        let kind = fstatfs(&mount).map_err(|error| failed(error.into()))?;
        // Skip a cgroup hierarchy that has another file system mounted over it.
        if CGROUP_MAGIC.contains(&kind.f_type.cast_unsigned()) {
            let flags = MountAttrFlags::MOUNT_ATTR_RDONLY;
            syscalls::restrict(mount.as_fd(), flags, false).map_err(failed)?;
        }
    }
    Ok(())
}

pub(crate) fn cgroup_mount(line: &[u8]) -> Option<PathBuf> {
    let mark = b" - cgroup";
    line.windows(mark.len()).position(|part| part == mark)?;
    let path = line.split(|byte| *byte == b' ').nth(4)?;
    Some(PathBuf::from(OsString::from_vec(unescape(path))))
}

/// Decodes mountinfo's three-digit octal escapes for space, tab, newline, and backslash.
fn unescape(text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, after @ ..] = rest {
        let digit = |byte: u8| {
            (b'0'..=b'7')
                .contains(&byte)
                .then(|| u32::from(byte - b'0'))
        };
        let escaped = match *after {
            [a, b, c, ..] if *first == b'\\' => digit(a)
                .zip(digit(b))
                .zip(digit(c))
                .and_then(|((a, b), c)| u8::try_from(a * 64 + b * 8 + c).ok()),
            _ => None,
        };
        match escaped {
            Some(byte) => {
                bytes.push(byte);
                rest = after.get(3..).unwrap_or_default();
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_group_hierarchies_are_found_in_mountinfo() {
        let found = |line: &str| cgroup_mount(line.as_bytes());
        assert_eq!(
            found("31 23 0:28 / /sys/fs/cgroup rw - tmpfs tmpfs rw"),
            None
        );
        assert_eq!(found(""), None);
        assert_eq!(
            found("32 31 0:29 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu"),
            Some("/sys/fs/cgroup/cpu".into())
        );
        assert_eq!(
            found(r"41 31 0:38 / /mnt/a\040b\134\09 rw shared:1 - cgroup2 none rw"),
            Some(r"/mnt/a b\\09".into())
        );
    }
}
