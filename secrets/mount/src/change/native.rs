//! Finds the files of a native task in the tmpfs that [`View::files`](crate::View::files) created.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, FileType, Mode, OFlags, fstat, fstatvfs, openat};
use rustix::mount::{
    FsPickFlags, fsconfig_reconfigure, fsconfig_set_flag, fsconfig_set_string, fspick,
};

use super::NewContent;
use super::error::{ChangeError, step};
use super::namespace::Namespace;
use super::own_file::VerifiedFile;
use crate::files::files_tmpfs::{MAX_FILES, tmpfs_size_for};
use crate::mount_table::{Mount, MountTable};
use crate::syscalls;

pub(super) struct NativeTmpfs {
    /// A writable mount of part of the tmpfs that is private to this process.
    mount: OwnedFd,
    /// True if the kernel keeps the files out of swap. Otherwise, the shim locks them in memory.
    pub(super) noswap: bool,
}

/// Returns the tmpfs, and its files in the order of `contents`.
///
/// The task may be able to rename directories, so a path doesn't identify a file. Inode numbers do:
/// a tmpfs assigns them in ascending order, and the files were created in the order of `contents`.
pub(super) fn open(
    task: &Namespace<'_>,
    mounts: &MountTable,
    contents: &[NewContent],
) -> Result<(NativeTmpfs, Vec<VerifiedFile>), ChangeError> {
    if !task.is_privileged().map_err(step("inspect a namespace"))? {
        return Err(ChangeError::UserNamespace);
    }
    let parts = mounts.visible(is_task_file_mount);
    let (mut tmpfs, mut files) = (None, Vec::new());
    for part in &parts {
        let found = task.find(&part.path)?;
        if found.device != parts[0].device {
            return Err(ChangeError::Hidden {
                path: part.path.clone(),
            });
        }
        let mount = task
            .run(|| syscalls::clone_mount(found.descriptor.as_fd()))?
            .map_err(step("clone a file's mount"))?;
        syscalls::allow_writing(mount.as_fd()).map_err(step("make a mount writable"))?;
        let copy = mount
            .try_clone()
            .map_err(step("duplicate a file descriptor"))?;
        collect(copy, found.device, part.path.clone(), &mut files)
            .map_err(step("list the task's files"))?;
        let noswap = part.has_option("noswap");
        tmpfs.get_or_insert(NativeTmpfs { mount, noswap });
    }
    files.sort_by_key(|file| file.status.st_ino);
    files.dedup_by(|duplicate, file| {
        let is_same = duplicate.status.st_ino == file.status.st_ino;
        if is_same {
            file.paths.append(&mut duplicate.paths);
        }
        is_same
    });
    match tmpfs {
        Some(tmpfs) if files.len() == contents.len() => Ok((tmpfs, files)),
        _ => {
            let mut paths = contents.iter().map(|new| &new.path);
            let missing = paths.find(|path| !files.iter().any(|file| file.paths.contains(path)));
            Err(ChangeError::Hidden {
                path: missing.cloned().unwrap_or_default(),
            })
        }
    }
}

/// Returns true for a mounted file (`/f0`) or directory (`/d0`) of the tmpfs. The task's other
/// tmpfs mounts are rooted at `/`.
pub(super) fn is_task_file_mount(mount: &Mount) -> bool {
    let root = mount.root.as_os_str().as_bytes();
    mount.is_ours
        && matches!(root, [b'/', b'f' | b'd', number @ ..] if number.iter().all(u8::is_ascii_digit))
}

/// Adds `top` if it is a file, or else all files under it. The task sees `top` at `path`.
fn collect(
    top: OwnedFd,
    device: u64,
    path: PathBuf,
    files: &mut Vec<VerifiedFile>,
) -> io::Result<()> {
    let mut pending = vec![(top, path)];
    while let Some((descriptor, path)) = pending.pop() {
        if FileType::from_raw_mode(fstat(&descriptor)?.st_mode) != FileType::Directory {
            files.extend(VerifiedFile::verify(descriptor, device, vec![path])?);
            continue;
        }
        let listing = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        for entry in Dir::new(openat(&descriptor, ".", listing, Mode::empty())?)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            if files.len() + pending.len() > MAX_FILES {
                return Err(rustix::io::Errno::TOOBIG.into());
            }
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let below = path.join(Path::new(OsStr::from_bytes(name.to_bytes())));
            pending.push((openat(&descriptor, name, flags, Mode::empty())?, below));
        }
    }
    Ok(())
}

impl NativeTmpfs {
    /// Raises the size limit so that files of these sizes fit in addition to the existing ones.
    pub(super) fn grow_to_fit(&self, sizes: impl Iterator<Item = u64>) -> io::Result<()> {
        let total = fstatvfs(&self.mount)?;
        let used = (total.f_blocks - total.f_bfree) * total.f_frsize;
        let size = (used + tmpfs_size_for(sizes)).max(total.f_blocks * total.f_frsize);
        let flags = FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC;
        let system = fspick(&self.mount, "", flags)?;
        fsconfig_set_string(system.as_fd(), "size", size.to_string())?;
        if self.noswap {
            fsconfig_set_flag(system.as_fd(), "noswap")?;
        }
        Ok(fsconfig_reconfigure(system.as_fd())?)
    }
}
