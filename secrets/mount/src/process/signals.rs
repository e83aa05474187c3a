//! Signal handling by signal number, for single-threaded processes.

use std::io;
use std::mem;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr;

/// The highest signal number on Linux.
pub const MAX_SIGNAL: i32 = 64;

/// Resets every signal to its default action and unblocks all signals, as a new program expects.
///
/// # Errors
/// Returns the OS error if the signal mask can't be set.
pub fn reset() -> io::Result<()> {
    // A kernel `sigaction` with SIG_DFL and no flags is all zeros on every architecture, and is no
    // larger than this. Going through libc would skip the two signals that libc reserves.
    let default = [0u64; 8];
    let mask_bytes = MAX_SIGNAL / 8;
    for signal in 1..=MAX_SIGNAL {
        // SAFETY: the kernel reads one `sigaction` from the array and writes nothing. No handler is
        // installed. The call fails for KILL and STOP, which always have their default action.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                ptr::null_mut::<u64>(),
                mask_bytes as usize,
            )
        };
    }
    unblock_all()
}

/// Ignores a signal. Programs started by this process inherit this until they call [`reset`].
///
/// # Errors
/// Fails if the signal doesn't exist or can't be ignored.
pub fn ignore(signal: i32) -> io::Result<()> {
    // SAFETY: no handler is installed.
    match unsafe { libc::signal(signal, libc::SIG_IGN) } {
        libc::SIG_ERR => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Unblocks all signals.
///
/// # Errors
/// Returns the OS error if the call fails.
pub fn unblock_all() -> io::Result<()> {
    set_mask(false)
}

/// Blocks all signals, so that they stay pending until [`wait`] or a [`SignalFd`] receives them.
/// Programs started by this process inherit the mask.
///
/// # Errors
/// Returns the OS error if the call fails.
pub fn block_all() -> io::Result<()> {
    set_mask(true)
}

fn full_set() -> libc::sigset_t {
    // SAFETY: the set holds only integers, and the next call fills it.
    let mut set = unsafe { mem::zeroed() };
    // SAFETY: the pointer refers to a live set.
    unsafe { libc::sigfillset(&raw mut set) };
    set
}

fn set_mask(full: bool) -> io::Result<()> {
    let set = full_set();
    let how = if full {
        libc::SIG_BLOCK
    } else {
        libc::SIG_UNBLOCK
    };
    // SAFETY: the set outlives the call, and the old set isn't requested.
    match unsafe { libc::pthread_sigmask(how, &raw const set, ptr::null_mut()) } {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Waits for the next signal and returns it. All signals must be blocked.
///
/// # Errors
/// Returns any OS error other than `EINTR`.
pub fn wait() -> io::Result<i32> {
    let set = full_set();
    loop {
        // SAFETY: the set outlives the call, and signal details aren't requested.
        match unsafe { libc::sigwaitinfo(&raw const set, ptr::null_mut()) } {
            -1 if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            -1 => return Err(io::Error::last_os_error()),
            signal => return Ok(signal),
        }
    }
}

/// Sends a signal to a process, or to a process group if `pid` is negative.
///
/// # Errors
/// Fails if there is no such process or permission is denied.
pub fn send(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: the call takes only integer arguments.
    if unsafe { libc::kill(pid, signal) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// A descriptor that is readable when a signal is pending. All signals must be blocked.
#[derive(Debug)]
pub struct SignalFd(OwnedFd);

impl SignalFd {
    /// Creates a descriptor for all signals.
    ///
    /// # Errors
    /// Returns the OS error if the call fails.
    pub fn new() -> io::Result<Self> {
        let set = full_set();
        // SAFETY: the set outlives the call, which creates a new descriptor.
        let fd =
            unsafe { libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    /// Receives the next pending signal, if any.
    ///
    /// # Errors
    /// Returns the OS error if the read fails.
    pub fn take(&self) -> io::Result<Option<i32>> {
        // SAFETY: the struct holds only integers, so all zeros is a valid value.
        let mut info: libc::signalfd_siginfo = unsafe { mem::zeroed() };
        let size = size_of::<libc::signalfd_siginfo>();
        // SAFETY: the buffer holds exactly one record, and the kernel writes only complete records.
        let got = unsafe { libc::read(self.0.as_raw_fd(), (&raw mut info).cast(), size) };
        if got.cast_unsigned() == size {
            return Ok(Some(info.ssi_signo.cast_signed()));
        }
        let error = io::Error::last_os_error();
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted => Ok(None),
            _ => Err(error),
        }
    }
}

impl AsFd for SignalFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
