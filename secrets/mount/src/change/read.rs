//! Reads one of a running task's secrets or configs.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, fstat, openat};
use zeroize::Zeroizing;

use super::container::EngineTmpfs;
use super::error::{ChangeError, step};
use super::namespace::HomeNamespace;
use super::native::is_task_file_mount;
use super::on_own_thread;
use super::own_file::VerifiedFile;
use crate::files::locked_pages::Mapping;
use crate::process::running_process::RunningProcess;

/// Returns the content of the secret or config that a task sees at this path. Requires root, and
/// blocks if the path crosses a hung file system.
///
/// # Errors
/// Returns [`ChangeError::OtherFile`] if the path leads anywhere else, such as to a host's file.
pub fn read_file(process: &RunningProcess, path: &Path) -> Result<Zeroizing<Vec<u8>>, ChangeError> {
    on_own_thread(process, || {
        let home = HomeNamespace::new()?;
        let task = home.task(process)?;
        let descriptor = task
            .run(|| openat(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()))?
            .map_err(step("find the file in the task"))?;
        let device = fstat(&descriptor).map_err(step("inspect a file"))?.st_dev;
        // A task that sees the host's mounts also sees each container's whole tmpfs. Only the
        // container itself has a mount of a single file.
        let mounts = task.mounts()?;
        let mut parts = mounts.all().filter(|mount| mount.root != Path::new("/"));
        let is_own = parts
            .find(|mount| mount.device == device)
            .is_some_and(|mount| {
                is_task_file_mount(mount) || EngineTmpfs::find(&task, &[device].into()).is_ok()
            });
        let file = VerifiedFile::verify(descriptor, device, Vec::new())
            .map_err(step("inspect a file"))?
            .filter(|_| is_own)
            .ok_or_else(|| ChangeError::OtherFile { path: path.into() })?;
        read(&file).map_err(step("read the file"))
    })
}

/// Reads through a mapping, so that the [`ReadTracker`](super::ReadTracker) in the daemon sees only
/// an open, and doesn't report that the task has read the file.
pub(super) fn read(file: &VerifiedFile) -> io::Result<Zeroizing<Vec<u8>>> {
    /// Limits memory use in case a privileged task has enlarged the file.
    const MAX_BYTES: u64 = 64 << 20;
    let mut file = file.open(OFlags::RDONLY)?;
    let size = file.metadata()?.len();
    if size > MAX_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut content = Zeroizing::new(vec![0; size as usize]);
    let mapping = Mapping::new(file.as_fd(), content.len());
    let copied = mapping.and_then(|mapping| mapping.copy_to(&mut content));
    // This may be the only copy of the value, so a read that counts is better than a failure.
    if copied.is_err() || file.metadata()?.len() != size {
        file.read_exact(&mut content)?;
    }
    Ok(content)
}
