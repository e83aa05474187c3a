//! A descriptor that is known to refer to one of a task's own files.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, FileType, Mode, OFlags, Stat, fstat, openat};
use rustix::io::Errno;

use super::LEASE_TIMEOUT;

/// Interval between attempts to open a file on which another process holds a lease.
const OPEN_INTERVAL: Duration = Duration::from_millis(1);

/// A regular file in the tmpfs with a task's secrets and configs.
pub(super) struct VerifiedFile {
    /// An `O_PATH` descriptor, which doesn't block leases, on a mount that the task can't reach.
    descriptor: OwnedFd,
    pub(super) status: Stat,
    /// The paths where the task sees the file. Empty if the file is hidden.
    pub(super) paths: Vec<PathBuf>,
}

impl VerifiedFile {
    /// Returns `None` unless the descriptor refers to a regular file on `device`.
    pub(super) fn verify(
        descriptor: OwnedFd,
        device: u64,
        paths: Vec<PathBuf>,
    ) -> io::Result<Option<Self>> {
        let status = fstat(&descriptor)?;
        let is_regular = FileType::from_raw_mode(status.st_mode) == FileType::RegularFile;
        Ok((is_regular && status.st_dev == device).then_some(Self {
            descriptor,
            status,
            paths,
        }))
    }

    pub(super) fn open(&self, access: OFlags) -> io::Result<File> {
        let deadline = Instant::now() + LEASE_TIMEOUT;
        loop {
            match self.try_open(access) {
                Err(Errno::AGAIN) if Instant::now() < deadline => sleep(OPEN_INTERVAL),
                opened => return Ok(opened?),
            }
        }
    }

    /// Fails if a task holds a lease on its file. A blocking call would wait 45 seconds.
    pub(super) fn try_open(&self, access: OFlags) -> Result<File, Errno> {
        let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
        openat(CWD, descriptor_path(self.as_fd()), flags, Mode::empty()).map(File::from)
    }
}

impl AsFd for VerifiedFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

/// Returns a path to an open file that doesn't involve any of a task's paths.
pub(super) fn descriptor_path(file: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
