//! Thin wrappers around the system calls that create detached mounts and attach them by descriptor.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
    fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount,
    open_tree, unmount,
};

/// The source name of every tmpfs that this crate creates, as shown by `mount`.
pub(crate) const SOURCE: &str = "waxseal";

pub(crate) struct TmpfsOptions {
    /// Size limit in bytes, which the kernel rounds up to pages. 0 uses the kernel's default.
    pub(crate) bytes: u64,
    /// Maximum number of inodes, including the root. `None` uses the kernel's default.
    pub(crate) inodes: Option<u64>,
    /// Permission bits of the root directory.
    pub(crate) mode: u32,
    /// Owner and group of the root directory.
    pub(crate) owner: Option<(u32, u32)>,
    /// Requests that the pages never be swapped out.
    pub(crate) noswap: bool,
    pub(crate) flags: MountAttrFlags,
}

/// Creates a detached tmpfs. Also returns whether the kernel accepted `noswap`, which requires
/// Linux 6.4 and fails with EINVAL in a user namespace.
pub(crate) fn new_tmpfs(options: &TmpfsOptions) -> io::Result<(OwnedFd, bool)> {
    let fs = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let set = |key: &str, value: String| fsconfig_set_string(fs.as_fd(), key, value);
    set("source", SOURCE.to_owned())?;
    if options.bytes > 0 {
        set("size", options.bytes.to_string())?;
    }
    if let Some(inodes) = options.inodes {
        set("nr_inodes", inodes.to_string())?;
    }
    set("mode", format!("{:o}", options.mode))?;
    if let Some((uid, gid)) = options.owner {
        set("uid", uid.to_string())?;
        set("gid", gid.to_string())?;
    }
    let noswap = options.noswap && fsconfig_set_flag(fs.as_fd(), "noswap").is_ok();
    fsconfig_create(fs.as_fd())?;
    let mount = fsmount(fs.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, options.flags)?;
    Ok((mount, noswap))
}

/// Returns a detached copy of the mount at `path`, with all mounts below it if `recursive`.
pub(crate) fn clone_tree(dir: BorrowedFd<'_>, path: &Path, recursive: bool) -> io::Result<OwnedFd> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_NO_AUTOMOUNT
        | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
    if recursive {
        flags |= OpenTreeFlags::AT_RECURSIVE;
    }
    Ok(open_tree(dir, path, flags)?)
}

/// Returns a detached copy of the file or directory that a descriptor refers to, without the mounts
/// below it.
pub(crate) fn clone_mount(source: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    Ok(open_tree(source, "", flags)?)
}

/// Attaches a detached tree over the file or directory that a descriptor refers to.
pub(crate) fn attach_over(tree: BorrowedFd<'_>, target: BorrowedFd<'_>) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(tree, "", target, "", flags)?)
}

/// Attaches a detached tree at `path`, relative to `dir`, without following symbolic links.
pub(crate) fn attach(tree: BorrowedFd<'_>, dir: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    Ok(move_mount(
        tree,
        "",
        dir,
        path,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?)
}

/// Attaches a detached tree at an absolute path.
pub(crate) fn attach_at(tree: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    attach(tree, CWD, path)
}

/// Detaches a mount without affecting its clones. Changes the working directory to `/`.
pub(crate) fn detach(mount: BorrowedFd<'_>) -> io::Result<()> {
    rustix::process::fchdir(mount)?;
    unmount(".", UnmountFlags::DETACH)?;
    Ok(rustix::process::chdir("/")?)
}

/// Adds restrictions to a mount, and to all mounts below it if `recursive`.
pub(crate) fn restrict(
    mount: BorrowedFd<'_>,
    flags: MountAttrFlags,
    recursive: bool,
) -> io::Result<()> {
    set_attributes(mount, u64::from(flags.bits()), 0, recursive)
}

/// Makes a detached mount writable.
pub(crate) fn allow_writing(mount: BorrowedFd<'_>) -> io::Result<()> {
    let read_only = MountAttrFlags::MOUNT_ATTR_RDONLY;
    set_attributes(mount, 0, u64::from(read_only.bits()), false)
}

fn set_attributes(mount: BorrowedFd<'_>, set: u64, clear: u64, recursive: bool) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: set,
        attr_clr: clear,
        propagation: 0,
        userns_fd: 0,
    };
    let mut at = libc::AT_EMPTY_PATH;
    if recursive {
        at |= libc::AT_RECURSIVE;
    }
    // SAFETY: the path is a NUL-terminated literal, the attributes outlive the call, and their size
    // is passed with them.
    let response = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            at,
            &raw const attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    if response == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Returns the restrictions for mounts that hold only data.
pub(crate) fn data_mount_flags() -> MountAttrFlags {
    MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC
}
