//! Mirrored directories, which let a task's view add entries to a host directory.
//!
//! Mount points must not be created on the host's disk. Instead, a tmpfs replaces the directory in
//! the task's view, every entry of the host directory is bind-mounted into it, and the new entry is
//! created in the tmpfs. Files that the task creates directly in such a directory are not written
//! to the host.

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Stat, Uid, chownat, fchmod, fstat, mkdirat,
    openat, readlinkat, statat, symlinkat,
};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

use crate::error::MountError;
use crate::syscalls::{self, TmpfsOptions};

/// Maximum number of entries in a mirrored directory. Each uses one mount in the task's namespace,
/// where the kernel allows 100,000 by default.
pub const MAX_MIRROR_ENTRIES: usize = 4096;

/// Maximum total size in bytes of the files that a task creates directly in a mirrored directory.
pub const MIRROR_BYTES: u64 = 16 << 20;

/// Maximum number of files that a task can create directly in a mirrored directory.
const MIRROR_INODES: u64 = 4096;

/// A directory that is replaced by a tmpfs.
#[derive(Debug)]
pub(crate) struct Mirror {
    /// The directory's path in the task.
    pub(crate) path: PathBuf,
    /// The root of the tmpfs.
    pub(crate) root: OwnedFd,
    /// The device number of the tmpfs, which identifies the directories in it.
    pub(crate) device: u64,
}

impl Mirror {
    /// Mounts a tmpfs over the canonical `path` and bind-mounts the host's entries into it. For
    /// `/`, the tmpfs becomes the process's root.
    pub(crate) fn build(path: &Path) -> Result<Self, MountError> {
        let failed = |doing| move |error: io::Error| MountError::step(doing, path, error);
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let host = openat(CWD, path, flags, Mode::empty())
            .map_err(|error| MountError::step("read the directory", path, error))?;
        let names = entries(&host, path)?;
        let meta = fstat(&host).map_err(|error| MountError::step("stat", path, error))?;

        let root = tmpfs_matching_dir(&meta, names.len()).map_err(failed("create a tmpfs for"))?;
        let device = fstat(&root)
            .map_err(|error| MountError::step("stat", path, error))?
            .st_dev;
        // A mount on `/` is reachable only through its descriptor until it becomes the root.
        syscalls::attach_at(root.as_fd(), path).map_err(failed("mount over"))?;
        for name in &names {
            let name = Path::new(OsStr::from_bytes(name.to_bytes()));
            copy_entry(host.as_fd(), root.as_fd(), name)
                .map_err(|error| MountError::step("bind", path.join(name), error))?;
        }
        if path == Path::new("/") {
            become_root(root.as_fd()).map_err(failed("change"))?;
        }
        Ok(Self {
            path: path.to_owned(),
            root,
            device,
        })
    }
}

fn entries(host: &OwnedFd, path: &Path) -> Result<Vec<std::ffi::CString>, MountError> {
    let failed = |error: Errno| MountError::step("list", path, error);
    let mut names = Vec::new();
    for entry in Dir::read_from(host).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name: &CStr = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        if names.len() == MAX_MIRROR_ENTRIES {
            let limit = MAX_MIRROR_ENTRIES;
            return Err(MountError::TooManyEntries {
                path: path.to_owned(),
                limit,
            });
        }
        names.push(name.to_owned());
    }
    Ok(names)
}

/// Creates a tmpfs whose root has the directory's mode and, if it is mapped in this user namespace,
/// the directory's owner.
fn tmpfs_matching_dir(meta: &Stat, entries: usize) -> io::Result<OwnedFd> {
    let mut options = TmpfsOptions {
        bytes: MIRROR_BYTES,
        inodes: Some(entries as u64 + MIRROR_INODES),
        mode: meta.st_mode & 0o7777,
        owner: Some((meta.st_uid, meta.st_gid)),
        noswap: false,
        flags: MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV,
    };
    if let Ok((mount, _)) = syscalls::new_tmpfs(&options) {
        return Ok(mount);
    }
    options.owner = None;
    syscalls::new_tmpfs(&options).map(|(mount, _)| mount)
}

/// Bind-mounts one entry into the mirror, or copies it if it is a symbolic link. Skips entries that
/// have been removed in the meantime.
fn copy_entry(host: BorrowedFd<'_>, mirror: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    let meta = match statat(host, name, flags) {
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };
    match FileType::from_raw_mode(meta.st_mode) {
        FileType::Symlink => {
            let target = readlinkat(host, name, Vec::new())?;
            symlinkat(target, mirror, name)?;
            // The owner may be unmapped in a user namespace, but a link's owner doesn't affect
            // access.
            let (uid, gid) = (Uid::from_raw(meta.st_uid), Gid::from_raw(meta.st_gid));
            let _ = chownat(
                mirror,
                name,
                Some(uid),
                Some(gid),
                AtFlags::SYMLINK_NOFOLLOW,
            );
            return Ok(());
        }
        FileType::Directory => make_directory(mirror, name)?,
        _ => make_file(mirror, name)?,
    }
    match syscalls::clone_tree(host, name, true) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // The host removed the entry in the meantime, which leaves an empty placeholder.
            Ok(())
        }
        tree => syscalls::attach(tree?.as_fd(), mirror, name),
    }
}

/// Creates a directory with mode 755, regardless of the umask.
pub(crate) fn make_directory(dir: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
    mkdirat(dir, name, Mode::from_raw_mode(0o755))?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = openat(dir, name, flags, Mode::empty())?;
    Ok(fchmod(&opened, Mode::from_raw_mode(0o755))?)
}

/// Creates an empty file as a mount point.
pub(crate) fn make_file(dir: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    openat(dir, name, flags, Mode::from_raw_mode(0o400))?;
    Ok(())
}

/// Makes a mount on top of `/` this process's root, and detaches the old root.
fn become_root(root: BorrowedFd<'_>) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let old = openat(CWD, "/", flags, Mode::empty())?;
    rustix::process::fchdir(root)?;
    match rustix::process::pivot_root(".", ".") {
        Ok(()) => syscalls::detach(old.as_fd()),
        // pivot_root fails on the initial ramfs, so the new root stays on top of it.
        Err(Errno::INVAL) => {
            rustix::process::chroot(".")?;
            Ok(rustix::process::chdir("/")?)
        }
        Err(error) => Err(error.into()),
    }
}
