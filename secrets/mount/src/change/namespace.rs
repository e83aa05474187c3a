//! Operates inside other mount namespaces without trusting or blocking on their file systems.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, makedev, openat, openat2, statx,
};
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use super::error::{ChangeError, step};
use crate::mount_table::MountTable;
use crate::process::running_process::RunningProcess;

/// Maximum attempts at a cache-only path lookup, which can fail during any mount on the host.
const LOOKUP_ATTEMPTS: u32 = 50;
const LOOKUP_INTERVAL: Duration = Duration::from_millis(1);

/// The thread's original mount namespace.
pub(super) struct HomeNamespace {
    namespace: File,
    /// This thread's directory in the host's `/proc`, because a task's `/proc` can't be trusted.
    thread: File,
}

/// A mount namespace that this thread can enter.
pub(super) struct Namespace<'h> {
    pub(super) home: &'h HomeNamespace,
    file: File,
}

/// An `O_PATH` descriptor. Check what it refers to before you use it.
pub(super) struct PathHandle {
    pub(super) descriptor: OwnedFd,
    pub(super) device: u64,
    pub(super) inode: u64,
}

impl HomeNamespace {
    /// Prepares this thread to enter other mount namespaces. The thread must exit afterward.
    pub(super) fn new() -> Result<Self, ChangeError> {
        // SAFETY: this only gives the thread its own root and working directory, which the kernel
        // requires before it changes its mount namespace.
        unsafe { unshare_unsafe(UnshareFlags::FS) }.map_err(step("prepare a thread"))?;
        let open = |path: &str| File::open(path).map_err(step("open a mount namespace"));
        Ok(Self {
            namespace: open("/proc/thread-self/ns/mnt")?,
            thread: open("/proc/thread-self")?,
        })
    }

    /// Opens the mount namespace of an entry in `/proc`.
    pub(super) fn namespace_of(&self, entry: &Path) -> io::Result<Namespace<'_>> {
        let file = File::open(entry.join("ns/mnt"))?;
        Ok(Namespace { home: self, file })
    }

    pub(super) fn task(&self, process: &RunningProcess) -> Result<Namespace<'_>, ChangeError> {
        // An exited thread has no namespace, and the main thread may exit before the others.
        let threads = fs::read_dir(format!("/proc/{}/task", process.pid));
        let opened = threads
            .map_err(step("list the task's threads"))?
            .flatten()
            .map(|thread| self.namespace_of(&thread.path()))
            .find(
                |opened| !matches!(opened, Err(error) if error.kind() == io::ErrorKind::NotFound),
            );
        // Confirm that the task is still alive. Otherwise, its PID may have been reused, and the
        // namespace could belong to another process.
        let opened = opened.filter(|_| process.is_alive());
        opened
            .ok_or(ChangeError::Ended)?
            .map_err(step("open a mount namespace"))
    }

    /// Runs `work` in a private copy of this namespace.
    pub(super) fn in_private_copy<T>(
        &self,
        work: impl FnOnce() -> Result<T, ChangeError>,
    ) -> Result<T, ChangeError> {
        // SAFETY: a new mount namespace changes only how paths resolve in this thread, which has
        // its own root and working directory. It doesn't affect memory.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.map_err(step("create a mount namespace"))?;
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        let done = mount_change("/", private)
            .map_err(step("make mounts private"))
            .and_then(|()| work());
        enter(&self.namespace)?;
        done
    }
}

impl Namespace<'_> {
    pub(super) fn run<T>(&self, work: impl FnOnce() -> T) -> Result<T, ChangeError> {
        enter(&self.file)?;
        let done = work();
        enter(&self.home.namespace)?;
        Ok(done)
    }

    /// Returns a number that is unique among existing namespaces.
    pub(super) fn id(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.ino())
    }

    /// Returns true if mounting in this namespace requires the daemon's privileges. Any user can
    /// create a user namespace and imitate our mounts in it.
    pub(super) fn is_privileged(&self) -> io::Result<bool> {
        // SAFETY: this request takes no argument and returns a new descriptor.
        let owner = unsafe { libc::ioctl(self.file.as_raw_fd(), libc::NS_GET_USERNS) };
        if owner < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        let owner = unsafe { File::from_raw_fd(owner) };
        Ok(owner.metadata()?.ino() == fs::metadata("/proc/self/ns/user")?.ino())
    }

    /// Reads all mounts, including those outside the task's chroot.
    pub(super) fn mounts(&self) -> Result<MountTable, ChangeError> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        self.run(|| openat(&self.home.thread, "mountinfo", flags, Mode::empty()))?
            .map_err(io::Error::from)
            .and_then(|mountinfo| MountTable::read(File::from(mountinfo)))
            .map_err(step("read the task's mounts"))
    }

    /// Looks up a mount point, or a file in one of our mounts, without opening it.
    ///
    /// Such paths are always in the kernel's cache. Using only the cache means that a hung file
    /// system can't block this thread.
    pub(super) fn find(&self, path: &Path) -> Result<PathHandle, ChangeError> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::CACHED | ResolveFlags::NO_SYMLINKS;
        let (doing, path) = ("look up a file in the task", path.to_owned());
        for _ in 0..LOOKUP_ATTEMPTS {
            match self.run(|| openat2(CWD, &path, flags, Mode::empty(), resolve))? {
                Ok(descriptor) => return PathHandle::new(descriptor).map_err(step(doing)),
                Err(Errno::AGAIN) => sleep(LOOKUP_INTERVAL),
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {
                    return Err(ChangeError::Hidden { path });
                }
                Err(Errno::INVAL) => return Err(ChangeError::OldKernel { doing }),
                Err(error) => return Err(step(doing)(error)),
            }
        }
        Err(ChangeError::Remote { path })
    }

    /// Unmounts the mount that a descriptor refers to, wherever it is now.
    pub(super) fn unmount(&self, mount: BorrowedFd<'_>) -> Result<(), ChangeError> {
        self.run(|| {
            rustix::process::fchdir(&self.home.thread)?;
            unmount(format!("fd/{}", mount.as_raw_fd()), UnmountFlags::DETACH)
        })?
        .map_err(step("remove the mount over a file"))
    }
}

impl PathHandle {
    fn new(descriptor: OwnedFd) -> Result<Self, Errno> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let status = statx(&descriptor, "", flags, StatxFlags::INO)?;
        Ok(Self {
            descriptor,
            device: makedev(status.stx_dev_major, status.stx_dev_minor),
            inode: status.stx_ino,
        })
    }
}

fn enter(namespace: &File) -> Result<(), ChangeError> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))
        .map_err(step("enter a mount namespace"))
}
