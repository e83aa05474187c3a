//! Covers: temporary mounts that show a file's new content while the file is rewritten.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use super::error::{ChangeError, step};
use super::inotify::{Access, FileWatch};
use super::namespace::Namespace;
use super::own_file::VerifiedFile;
use super::reads::ReadTracker;
use crate::error::MountError;
use crate::files::files_tmpfs::{FilesTmpfs, TmpfsFile};
use crate::mount_table::MountTable;
use crate::syscalls;

/// The file's name in its own tmpfs. A restarted daemon uses it to recognize the mount.
const COVER: &str = "waxseal-cover";

/// A mount over a file. It stays until it is removed, even if this value is dropped.
pub(super) struct Cover {
    mount: OwnedFd,
    /// Keeps the content out of swap.
    _tmpfs: FilesTmpfs,
}

impl Cover {
    /// Mounts `data` over `file`, which the task sees at `path`, with the same owner and mode.
    /// Also returns a watch for the task's reads of the cover.
    pub(super) fn mount(
        task: &Namespace<'_>,
        file: &VerifiedFile,
        path: &Path,
        data: &[u8],
        reads: &ReadTracker,
    ) -> Result<(Self, Option<FileWatch>), ChangeError> {
        let target = reads.look_up(|| task.find(path))?;
        if (target.device, target.inode) != (file.status.st_dev, file.status.st_ino) {
            return Err(ChangeError::Hidden {
                path: path.to_owned(),
            });
        }
        let cover = task.home.in_private_copy(|| {
            let contents = [TmpfsFile {
                name: PathBuf::from(COVER),
                target: path,
                uid: file.status.st_uid,
                gid: file.status.st_gid,
                mode: file.status.st_mode,
                data,
            }];
            let tmpfs = FilesTmpfs::build(&contents)
                .map_err(|error| match error {
                    MountError::Step { source, .. } => source,
                    other => io::Error::other(other),
                })
                .map_err(step("replace a file that the task keeps open"))?;
            // Kernels before 6.15 can clone only attached mounts, so attach the tmpfs. It is
            // unmounted when this temporary namespace is destroyed.
            syscalls::attach_at(tmpfs.mount(), Path::new("/")).map_err(step("attach a file"))?;
            Ok(Self {
                mount: tmpfs
                    .part(Path::new(COVER))
                    .map_err(step("clone a mount"))?,
                _tmpfs: tmpfs,
            })
        })?;
        let watch = reads.add(cover.mount.as_fd(), Access::Never);
        task.run(|| syscalls::attach_over(cover.mount.as_fd(), target.descriptor.as_fd()))?
            .map_err(step("mount over a file"))?;
        Ok((cover, watch))
    }

    pub(super) fn remove(self, task: &Namespace<'_>) -> Result<(), ChangeError> {
        task.unmount(self.mount.as_fd())
    }
}

/// Removes temporary mounts left by an interrupted change, and returns the remaining mounts.
pub(super) fn remove_leftovers(task: &Namespace<'_>) -> Result<MountTable, ChangeError> {
    let mounts = task.mounts()?;
    let covers = mounts.visible(|mount| mount.is_ours && mount.root == Path::new("/").join(COVER));
    if covers.is_empty() {
        return Ok(mounts);
    }
    for cover in covers {
        let found = task.find(&cover.path)?;
        if found.device == cover.device {
            task.unmount(found.descriptor.as_fd())?;
        }
    }
    task.mounts()
}
