//! Mounts that hide the daemon's files from tasks and make cgroups read-only.

use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, fstatfs, openat};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, UnmountFlags, unmount};

use crate::error::MountError;
use crate::mount_table::{Mount, MountTable};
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
    let table = Path::new(MountTable::OWN_PATH);
    let mounts = MountTable::own().map_err(|error| MountError::step("read", table, error))?;
    for Mount { path, .. } in mounts.all().filter(|mount| mount.is_cgroup()) {
        let failed =
            |error: std::io::Error| MountError::step("set the read-only flag on", path, error);
        let mount = match openat(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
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
