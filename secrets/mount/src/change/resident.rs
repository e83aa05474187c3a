//! Keeps containers' secrets and configs out of swap.
//!
//! A Docker Engine mounts its tmpfs without `noswap`, and a remount can't add that option. This
//! process therefore maps each file and locks its pages. The engine unmounts lazily, so the mappings
//! don't delay it.
//!
//! The table is global, because each file must be opened only once. Another open would prevent a
//! lease, and would look like the task's own open to a [`ReadTracker`](super::ReadTracker).

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::DirEntryExt;
use std::path::Path;
use std::sync::Mutex;

use rustix::fs::{CWD, Mode, OFlags, StatVfsMountFlags, fstat, fstatvfs, openat};

use super::container::ENGINE_DIRECTORY;
use super::inotify::lock;
use super::own_file::VerifiedFile;
use crate::files::locked_pages::Mapping;
use crate::mount_table::MountTable;

/// By device and inode number. A mapping keeps its file system alive, so the numbers aren't reused.
static FILES: Mutex<Files> = Mutex::new(BTreeMap::new());

/// The part of `RLIMIT_MEMLOCK` that stays free, because a manager can't start without locking a key.
const RESERVE_BYTES: usize = 32 << 10;

type Files = BTreeMap<(u64, u64), MappedFile>;

struct MappedFile {
    mapping: Mapping,
    /// False if the lock must be tried again.
    is_locked: bool,
}

/// Locks the files of all containers in an engine's data root, and releases all other files. `pid`
/// is a process in the engine's mount namespace. Call this whenever that namespace changes.
///
/// # Errors
/// Returns the first error, after it has locked as many files as possible.
pub fn lock_container_files(pid: u32, data_root: &Path) -> io::Result<()> {
    // Lock first, so that a file isn't released because it is newer than the mount table.
    let mut files = lock(&FILES);
    let mounts = MountTable::read(File::open(format!("/proc/{pid}/mountinfo"))?)?;
    let containers = data_root.join("containers");
    // The table has resolved paths, and this directory may be a link to another disk.
    let containers = [
        containers.canonicalize().unwrap_or(containers.clone()),
        containers,
    ];
    let mounts: Vec<_> = (mounts.all())
        .filter(|it| it.is_tmpfs() && it.root == Path::new("/"))
        .filter(|it| it.path.ends_with(ENGINE_DIRECTORY))
        .filter(|it| containers.iter().any(|dir| it.path.starts_with(dir)))
        .collect();
    let devices: BTreeSet<_> = mounts.iter().map(|mount| mount.device).collect();
    files.retain(|(device, _), _| devices.contains(device));
    let mut result = Ok(());
    for mount in mounts {
        let mut path = OsString::from(format!("/proc/{pid}/root"));
        path.push(&mount.path);
        match map_directory(&mut files, path.as_ref(), mount.device) {
            // The container has just been removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            mapped => result = result.and(mapped),
        }
    }
    for file in files.values_mut().filter(|file| !file.is_locked) {
        let locked = file.mapping.lock_with_reserve(RESERVE_BYTES);
        file.is_locked = locked.is_ok();
        result = result.and(locked);
    }
    result
}

/// Locks a file that no watch has seen yet, unless it is already mapped. If this fails,
/// [`lock_container_files`] tries again and reports the error.
pub(super) fn lock_once(file: &VerifiedFile) {
    let _ = map_once(&mut lock(&FILES), file);
}

/// Locks all of a file's current pages through `opened`, and then releases the previous mapping.
/// Without `opened`, it only releases the mapping.
pub(super) fn lock_through(file: &VerifiedFile, opened: Option<&File>) {
    let mut files = lock(&FILES);
    match opened.and_then(|opened| map(opened).ok()) {
        Some(mapped) => files.insert(key(file), mapped),
        None => files.remove(&key(file)),
    };
}

fn key(file: &VerifiedFile) -> (u64, u64) {
    (file.status.st_dev, file.status.st_ino)
}

fn map_directory(files: &mut Files, path: &Path, device: u64) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = openat(CWD, path, flags | OFlags::DIRECTORY, Mode::empty())?;
    // The file system is writable only while the engine or an update is writing the files.
    if !(fstatvfs(&directory)?.f_flag).contains(StatVfsMountFlags::RDONLY) {
        return Ok(());
    }
    let mut result = Ok(());
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        // On older kernels, even a lookup with `O_PATH` causes an inotify event.
        if files.contains_key(&(device, entry.ino())) {
            continue;
        }
        let descriptor = openat(&directory, entry.file_name(), flags, Mode::empty())?;
        if let Some(file) = VerifiedFile::verify(descriptor, device, Vec::new())? {
            result = result.and(map_once(files, &file));
        }
    }
    result
}

fn map_once(files: &mut Files, file: &VerifiedFile) -> io::Result<()> {
    if let Entry::Vacant(entry) = files.entry(key(file)) {
        entry.insert(map(&file.try_open(OFlags::RDONLY)?)?);
    }
    Ok(())
}

fn map(file: &File) -> io::Result<MappedFile> {
    /// Limits locked memory in case a privileged task has enlarged the file.
    const MAX_BYTES: i64 = 64 << 20;
    let len = fstat(file)?.st_size.clamp(0, MAX_BYTES) as usize;
    // An empty file has no pages, but its mapping still reserves its numbers.
    let mapping = Mapping::new(file.as_fd(), len.max(1))?;
    let is_locked = len == 0 || mapping.lock_with_reserve(RESERVE_BYTES).is_ok();
    Ok(MappedFile { mapping, is_locked })
}
