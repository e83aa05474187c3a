//! Finds a container's files in the tmpfs that its Docker Engine created.
//!
//! The engine mounts the entire tmpfs in its data directory, with one file per secret or config ID.
//! Opening the files there avoids resolving the container's paths, and also works on older kernels.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags, StatVfsMountFlags, fstat, fstatvfs, openat};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};

use super::NewContent;
use super::error::{ChangeError, step};
use super::namespace::Namespace;
use super::own_file::VerifiedFile;
use crate::mount_table::{Mount, MountTable};
use crate::process::processes;

/// Suffix of the path where an engine mounts the tmpfs.
pub(super) const ENGINE_DIRECTORY: &str = "mounts/secrets";
/// Maximum attempts to remount the tmpfs read-only, which fails while a file is open for writing.
const READ_ONLY_ATTEMPTS: u32 = 50;
const READ_ONLY_INTERVAL: Duration = Duration::from_millis(2);

/// The engine's own mount of the tmpfs.
pub(super) struct EngineTmpfs<'h> {
    namespace: Namespace<'h>,
    directory: OwnedFd,
    device: u64,
}

/// Returns the tmpfs, and its files in the order of `contents`.
pub(super) fn open<'h>(
    task: &Namespace<'h>,
    mounts: &MountTable,
    contents: &[NewContent],
) -> Result<(EngineTmpfs<'h>, Vec<VerifiedFile>), ChangeError> {
    let root_of = |new: &NewContent| Path::new("/").join(&new.name);
    let roots: HashSet<PathBuf> = contents.iter().map(root_of).collect();
    let is_file =
        |mount: &Mount| mount.is_tmpfs() && roots.contains(&mount.root.with_extension(""));
    let candidates = mounts.all().filter(|mount| is_file(mount));
    let tmpfs = EngineTmpfs::find(task, &candidates.map(|mount| mount.device).collect())?;

    let mut paths: HashMap<PathBuf, Vec<PathBuf>> = HashMap::new();
    for mount in mounts.visible(|mount| mount.device == tmpfs.device) {
        let seen_at = paths.entry(mount.root.clone()).or_default();
        seen_at.push(mount.path.clone());
    }
    // A file's name can have the task's ID as an extension.
    let own = mounts.all().filter(|mount| mount.device == tmpfs.device);
    let names: HashMap<PathBuf, &OsStr> = own
        .filter_map(|mount| Some((mount.root.with_extension(""), mount.root.file_name()?)))
        .collect();
    let files = contents.iter().map(|new| {
        let name = names.get(&root_of(new)).copied();
        let name = name.unwrap_or(new.name.as_ref());
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let descriptor =
            openat(&tmpfs.directory, name, flags, Mode::empty()).map_err(step("open a file"))?;
        let paths = paths.remove(&Path::new("/").join(name)).unwrap_or_default();
        VerifiedFile::verify(descriptor, tmpfs.device, paths)
            .map_err(step("inspect a file"))?
            .ok_or_else(|| ChangeError::Hidden {
                path: new.path.clone(),
            })
    });
    let files = files.collect::<Result<_, _>>()?;
    Ok((tmpfs, files))
}

impl<'h> EngineTmpfs<'h> {
    /// Searches for an engine's mount of one of `devices`, starting in this process's namespace.
    pub(super) fn find(task: &Namespace<'h>, devices: &HashSet<u64>) -> Result<Self, ChangeError> {
        let pids = processes().map_err(step("list processes"))?;
        let others = pids.into_iter().map(|pid| format!("/proc/{pid}"));
        let mut seen = HashSet::new();
        for entry in ["/proc/thread-self".to_owned()].into_iter().chain(others) {
            // Skip processes that have exited since they were listed.
            let Ok(namespace) = task.home.namespace_of(Path::new(&entry)) else {
                continue;
            };
            let is_new = namespace.id().is_ok_and(|id| seen.insert(id));
            if !is_new || !namespace.is_privileged().unwrap_or(false) {
                continue;
            }
            let Ok(mounts) = File::open(format!("{entry}/mountinfo")).and_then(MountTable::read)
            else {
                continue;
            };
            let whole = mounts.visible(|mount| {
                devices.contains(&mount.device)
                    && mount.root == Path::new("/")
                    && mount.path.ends_with(ENGINE_DIRECTORY)
            });
            let Some(mount) = whole.first() else {
                continue;
            };
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            if let Ok(directory) =
                namespace.run(|| openat(CWD, &mount.path, flags, Mode::empty()))?
                && fstat(&directory).is_ok_and(|status| status.st_dev == mount.device)
            {
                return Ok(Self {
                    namespace,
                    directory,
                    device: mount.device,
                });
            }
        }
        Err(ChangeError::NoFileSystem)
    }

    /// Makes the tmpfs writable for the host. The container's mounts stay read-only.
    pub(super) fn make_writable(&self) -> Result<(), ChangeError> {
        self.remount(MountFlags::empty())?
            .map_err(step("make a file system writable"))
    }

    /// Makes the tmpfs read-only again, as the engine had it.
    pub(super) fn make_read_only(&self) -> Result<(), ChangeError> {
        let mut attempts = 1;
        loop {
            match self.remount(MountFlags::RDONLY)? {
                Err(Errno::BUSY) if attempts < READ_ONLY_ATTEMPTS => sleep(READ_ONLY_INTERVAL),
                done => return done.map_err(step("make a file system read-only")),
            }
            attempts += 1;
        }
    }

    fn remount(&self, mut flags: MountFlags) -> Result<Result<(), Errno>, ChangeError> {
        self.namespace.run(|| {
            // A remount clears any restrictions that aren't specified again.
            let current = fstatvfs(&self.directory)?.f_flag;
            for (restriction, flag) in [
                (StatVfsMountFlags::NOSUID, MountFlags::NOSUID),
                (StatVfsMountFlags::NODEV, MountFlags::NODEV),
                (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
            ] {
                flags.set(flag, current.contains(restriction));
            }
            rustix::process::fchdir(&self.directory)?;
            mount_remount(".", flags, "")
        })
    }
}
