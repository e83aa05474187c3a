//! Writes files under leases. A process that opens a leased file blocks until the lease is
//! released.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate, fstat, ftruncate};
use rustix::io::{Errno, pwrite};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use super::error::{ChangeError, step};
use super::survive::survive;

const RETRY_INTERVAL: Duration = Duration::from_micros(200);
static ZEROES: [u8; 4096] = [0; 4096];

/// A file that is open for writing, and its new content.
pub(super) struct Rewrite<'a> {
    pub(super) file: File,
    pub(super) data: &'a [u8],
}

/// Leases on all files in one change. They are released on drop.
pub(super) struct Leases<'a>(&'a [Rewrite<'a>]);

impl<'a> Leases<'a> {
    /// Takes all leases or none, to avoid a deadlock with a process that has one file open and is
    /// opening the next. Returns `None` if a file is still in use after `timeout`.
    pub(super) fn take(
        files: &'a [Rewrite<'a>],
        timeout: Duration,
    ) -> Result<Option<Self>, ChangeError> {
        let deadline = Instant::now() + timeout;
        loop {
            let leases = Self(files);
            let take = |rewrite: &Rewrite<'_>| set_lease(rewrite.file.as_fd(), libc::F_WRLCK);
            match files.iter().try_for_each(take) {
                Ok(()) => return Ok(Some(leases)),
                Err(Errno::AGAIN) => {}
                Err(error) => return Err(step("take a lease on a file")(error)),
            }
            drop(leases);
            if Instant::now() >= deadline {
                return Ok(None);
            }
            sleep(RETRY_INTERVAL);
        }
    }
}

impl Drop for Leases<'_> {
    fn drop(&mut self) {
        for rewrite in self.0 {
            // This only fails for a file without a lease.
            let _ = set_lease(rewrite.file.as_fd(), libc::F_UNLCK);
        }
    }
}

/// Takes or releases a lease. Root in a user namespace, as in an unprivileged LXC container, can do
/// that only for its own files, so in that case this thread briefly acts as the file's owner.
fn set_lease(file: BorrowedFd<'_>, kind: i32) -> Result<(), Errno> {
    match try_set_lease(file, kind) {
        Err(Errno::ACCESS) => {}
        done => return done,
    }
    let owner = fstat(file)?.st_uid;
    // SAFETY: the call takes only an integer, and it affects only this thread.
    let own = unsafe { libc::setfsuid(owner) };
    let done = try_set_lease(file, kind);
    // SAFETY: the same as above.
    unsafe { libc::setfsuid(own.cast_unsigned()) };
    // Changing the user resets this flag for the whole process, and the host may allow core dumps.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    done
}

fn try_set_lease(file: BorrowedFd<'_>, kind: i32) -> Result<(), Errno> {
    // SAFETY: the call takes only integer arguments, and the descriptor is open.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) } {
        -1 => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)),
        _ => Ok(()),
    }
}

/// Writes all files, even if they are in use. Memory is reserved before anything is written.
pub(super) fn write_all(files: &[Rewrite<'_>]) -> Result<(), ChangeError> {
    // The kernel rejects a reservation of zero bytes.
    for Rewrite { file, data } in files.iter().filter(|rewrite| !rewrite.data.is_empty()) {
        fallocate(file, FallocateFlags::KEEP_SIZE, 0, data.len() as u64)
            .map_err(step("reserve memory for a file"))?;
    }
    // Write from a helper process, so that killing the daemon can't leave a half-written file.
    let work = || {
        let mut files = files.iter();
        files.try_for_each(|rewrite| write(rewrite.file.as_fd(), rewrite.data))
    };
    // SAFETY: `write` only makes system calls. It has no buffers on the stack, and its errors don't
    // allocate.
    let written = unsafe { survive(work) };
    written.flatten().map_err(step("write a file"))
}

/// Replaces a file's content. Any leftover old content is zeroed before the file is truncated.
fn write(file: BorrowedFd<'_>, data: &[u8]) -> io::Result<()> {
    let old_bytes = fstat(file)?.st_size.cast_unsigned();
    write_at(file, data, 0)?;
    let len = data.len() as u64;
    let mut offset = len;
    while offset < old_bytes {
        let rest = usize::try_from(old_bytes - offset).unwrap_or(usize::MAX);
        let zeroes = &ZEROES[..rest.min(ZEROES.len())];
        write_at(file, zeroes, offset)?;
        offset += zeroes.len() as u64;
    }
    Ok(ftruncate(file, len)?)
}

fn write_at(file: BorrowedFd<'_>, mut data: &[u8], mut offset: u64) -> io::Result<()> {
    while !data.is_empty() {
        match pwrite(file, data, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                data = &data[written..];
                offset += written as u64;
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
