//! Changes the content of a running task's files.
//!
//! Each file keeps its inode and its mount. Its content is written under a lease, so a process that
//! opens and reads it gets either the old or the new content. A file that a process keeps open or
//! mapped can't be leased. In that case, a *cover* with the new content is mounted over it during
//! the write.
//!
//! A task's file system is untrusted. Files are found through the kernel's mount table. A path in
//! the task is resolved without blocking, the descriptor is verified, and only that descriptor is
//! used afterward.
//!
//! If the daemon is killed during a change, the files stay intact, but a cover may be left behind.
//! The next change cleans it up, even if the content is the same.

mod container;
mod cover;
mod error;
mod inotify;
mod lease;
mod namespace;
mod native;
mod own_file;
mod read;
mod reads;
mod resident;
mod survive;

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use rustix::fs::OFlags;
use zeroize::Zeroizing;

use crate::process::running_process::RunningProcess;
use crate::process::signals;
use cover::Cover;
pub use error::ChangeError;
use error::step;
pub use inotify::{Access, FileWatch, WatchError, watch_problem};
use lease::{Leases, Rewrite};
use namespace::{HomeNamespace, Namespace};
use native::NativeTmpfs;
use own_file::VerifiedFile;
pub use read::read_file;
pub use reads::{Opens, ReadTracker, Rewrites};
pub use resident::lock_container_files;

/// How long to wait for leases. A reader in a tight loop delays them by a few milliseconds.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The smallest Linux page size. If a file needs no extra pages of this size, it needs no larger
/// ones.
const SMALLEST_PAGE_BYTES: u64 = 4096;

/// New content for one of a task's files.
#[derive(Default)]
pub struct NewContent {
    /// The file's absolute path in the task, for error messages.
    pub path: PathBuf,
    /// The ID of the secret or config. In a container's tmpfs, the file is named `ID` or `ID.TASK`.
    pub name: String,
    /// The new content, which is wiped on drop.
    pub data: Zeroizing<Vec<u8>>,
}

/// The creator of the file system that holds the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileOrigin {
    /// This crate, for a native task.
    NativeTask,
    /// A Docker Engine, for a container.
    Container,
}

type Outdated<'a> = (&'a VerifiedFile, &'a NewContent);

/// Replaces the content of a task's files. All are written before a process can open any of them.
/// Returns false if they were already up to date. Requires root and may block for a few seconds.
///
/// For a native task, pass all of its files, in the order that [`View::files`](crate::View::files)
/// received them.
///
/// # Errors
/// Returns a [`ChangeError`]. Each file then has either its old or its new content.
pub fn change_files(
    process: &RunningProcess,
    files_of: FileOrigin,
    files: &[NewContent],
    reads: &ReadTracker,
) -> Result<bool, ChangeError> {
    if files.is_empty() {
        return Ok(false);
    }
    reads.prepare();
    on_own_thread(process, || change(process, files_of, files, reads))
}

/// Returns whether each of a task's files differs from the given content, without changing it.
///
/// # Errors
/// Returns a [`ChangeError`] if the files can't be found or read.
pub fn differing_files(
    process: &RunningProcess,
    files_of: FileOrigin,
    contents: &[NewContent],
    reads: &ReadTracker,
) -> Result<Vec<bool>, ChangeError> {
    let files = open_files(process, files_of, contents, reads)?;
    let differs = |(file, new): Outdated<'_>| {
        let is_same = reads.compare(file, &new.name, &new.data);
        Ok(!is_same.map_err(step("read a file"))?)
    };
    files.iter().zip(contents).map(differs).collect()
}

/// Starts watching the files that `reads` doesn't watch yet. `so_far` is [`Access::Never`] only if
/// the task's program hasn't started.
///
/// # Errors
/// Returns a [`ChangeError`] if the files can't be found.
pub fn watch_files(
    process: &RunningProcess,
    files_of: FileOrigin,
    reads: &ReadTracker,
    so_far: Access,
) -> Result<(), ChangeError> {
    let empty = |name: &String| NewContent {
        name: name.clone(),
        ..NewContent::default()
    };
    let contents: Vec<_> = reads.names.iter().map(empty).collect();
    for (file, new) in open_files(process, files_of, &contents, reads)?
        .iter()
        .zip(&contents)
    {
        reads.watch(file, &new.name, so_far);
    }
    Ok(())
}

fn open_files(
    process: &RunningProcess,
    files_of: FileOrigin,
    contents: &[NewContent],
    reads: &ReadTracker,
) -> Result<Vec<VerifiedFile>, ChangeError> {
    reads.prepare();
    on_own_thread(process, || {
        let home = HomeNamespace::new()?;
        let task = home.task(process)?;
        let mounts = task.mounts()?;
        reads.look_up(|| match files_of {
            FileOrigin::NativeTask => Ok(native::open(&task, &mounts, contents)?.1),
            FileOrigin::Container => Ok(container::open(&task, &mounts, contents)?.1),
        })
    })
}

/// Runs `work` on a new thread, because a thread that has entered other namespaces can't be reused.
fn on_own_thread<T: Send>(
    process: &RunningProcess,
    work: impl FnOnce() -> Result<T, ChangeError> + Send,
) -> Result<T, ChangeError> {
    let outcome = thread::scope(|scope| {
        let working = thread::Builder::new()
            .spawn_scoped(scope, work)
            .map_err(step("start a thread"))?;
        working.join().unwrap_or(Err(ChangeError::Ended))
    });
    // Any step can fail if the task exits, because its mounts disappear with it.
    outcome.map_err(|error| {
        if process.is_alive() {
            error
        } else {
            ChangeError::Ended
        }
    })
}

fn change(
    process: &RunningProcess,
    files_of: FileOrigin,
    contents: &[NewContent],
    reads: &ReadTracker,
) -> Result<bool, ChangeError> {
    // The kernel sends this signal when another process opens a leased file.
    signals::ignore(libc::SIGIO).map_err(step("ignore a signal"))?;
    let home = HomeNamespace::new()?;
    let task = home.task(process)?;
    let mounts = cover::remove_leftovers(&task)?;
    match files_of {
        FileOrigin::NativeTask => {
            let (tmpfs, files) = reads.look_up(|| native::open(&task, &mounts, contents))?;
            let outdated = outdated(&files, contents, reads)?;
            if !outdated.is_empty() {
                write_native(&task, &tmpfs, &outdated, reads)?;
            }
            Ok(!outdated.is_empty())
        }
        FileOrigin::Container => {
            let (tmpfs, files) = reads.look_up(|| container::open(&task, &mounts, contents))?;
            let outdated = outdated(&files, contents, reads)?;
            let written = if outdated.is_empty() {
                Ok(false)
            } else {
                tmpfs.make_writable()?;
                write_container(&task, &outdated, reads).map(|()| true)
            };
            // Always do this, because an interrupted change may have left the tmpfs writable.
            let restored = tmpfs.make_read_only();
            written.and_then(|is_changed| restored.map(|()| is_changed))
        }
    }
}

/// Selects the files that differ. A file that the task can't see is an error only if it differs.
fn outdated<'a>(
    files: &'a [VerifiedFile],
    contents: &'a [NewContent],
    reads: &ReadTracker,
) -> Result<Vec<Outdated<'a>>, ChangeError> {
    let mut outdated = Vec::new();
    for (file, new) in files.iter().zip(contents) {
        let is_same = reads.compare(file, &new.name, &new.data);
        if is_same.map_err(step("read a file"))? {
            continue;
        }
        if file.paths.is_empty() {
            return Err(ChangeError::Hidden {
                path: new.path.clone(),
            });
        }
        outdated.push((file, new));
    }
    Ok(outdated)
}

fn write_native(
    task: &Namespace<'_>,
    tmpfs: &NativeTmpfs,
    files: &[Outdated<'_>],
    reads: &ReadTracker,
) -> Result<(), ChangeError> {
    let mut timeout = LEASE_TIMEOUT;
    if !tmpfs.noswap {
        // Without `noswap`, the shim maps the files to keep them out of swap. Its mappings prevent
        // leases and lock only existing pages, so the files can't grow.
        timeout = Duration::ZERO;
        let pages = |bytes: u64| bytes.div_ceil(SMALLEST_PAGE_BYTES);
        for (file, new) in files {
            if pages(new.data.len() as u64) > pages(file.status.st_size.cast_unsigned()) {
                return Err(ChangeError::Swap {
                    path: new.path.clone(),
                });
            }
        }
    }
    tmpfs
        .grow_to_fit(files.iter().map(|(_, new)| new.data.len() as u64))
        .map_err(step("enlarge a file system"))?;
    write(task, files, &open_all(files, reads)?, timeout, reads)
}

/// Writes a container's files, whose pages stay locked throughout.
fn write_container(
    task: &Namespace<'_>,
    files: &[Outdated<'_>],
    reads: &ReadTracker,
) -> Result<(), ChangeError> {
    let rewrites = open_all(files, reads)?;
    // A mapping prevents a lease unless both come from the same open file.
    for ((file, _), rewrite) in files.iter().zip(&rewrites) {
        resident::lock_through(file, Some(&rewrite.file));
    }
    let written = write(task, files, &rewrites, LEASE_TIMEOUT, reads);
    // Lock any new pages, and stop using the writable files, which would prevent a remount.
    for (file, _) in files {
        resident::lock_through(file, reads.open(file, OFlags::RDONLY).ok().as_ref());
    }
    written
}

fn open_all<'a>(
    files: &[Outdated<'a>],
    reads: &ReadTracker,
) -> Result<Vec<Rewrite<'a>>, ChangeError> {
    let mut rewrites = Vec::with_capacity(files.len());
    for (file, new) in files {
        rewrites.push(Rewrite {
            file: reads
                .open(file, OFlags::RDWR)
                .map_err(step("open a file for writing"))?,
            data: &new.data,
        });
    }
    Ok(rewrites)
}

fn write(
    task: &Namespace<'_>,
    files: &[Outdated<'_>],
    rewrites: &[Rewrite<'_>],
    timeout: Duration,
    reads: &ReadTracker,
) -> Result<(), ChangeError> {
    if let Some(_leases) = Leases::take(rewrites, timeout)? {
        let written = lease::write_all(rewrites);
        // No process has the files open, so the watches see exactly the reads of the new data.
        for (file, _) in files {
            reads.restart(file, Access::Never, Vec::new());
        }
        return written;
    }
    // A file is in use, so mount the new content over each file while it is rewritten. Only a
    // process that already has a file open can see a partial write.
    let (mut covers, mut watches) = (Vec::new(), Vec::new());
    let covered = files.iter().try_for_each(|(file, new)| {
        let watches = watches.push_mut(Vec::new());
        file.paths.iter().try_for_each(|path| {
            let (cover, watch) = Cover::mount(task, file, path, &new.data, reads)?;
            covers.push(cover);
            watches.extend(watch);
            Ok(())
        })
    });
    if covered.is_ok() {
        // If the write fails, the temporary mounts stay until the next change.
        let _leases = Leases::take(rewrites, timeout).inspect_err(|_| reads.doubt())?;
        let written = lease::write_all(rewrites);
        for ((file, _), covers) in files.iter().zip(watches) {
            reads.restart(file, Access::Possible, covers);
        }
        written?;
    } else if !covers.is_empty() {
        reads.doubt();
    }
    let removed = covers.into_iter().try_for_each(|cover| cover.remove(task));
    covered.and(removed)
}
