//! Hardening for the processes that hold secrets: the daemon and the shim.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// Applies all hardening steps at daemon startup. Makes the process non-dumpable, disables core
/// files and new privileges, and marks every inherited descriptor except 0–2 close-on-exec.
///
/// Call this before starting any threads or loading any secrets. An unprivileged process must write
/// its own `uid_map` first, because `/proc/self` is owned by root afterward.
///
/// # Errors
/// Returns the OS error from the first step that fails.
pub fn harden_process() -> io::Result<()> {
    set_undumpable()?;
    no_core_files()?;
    no_new_privileges()?;
    close_on_exec()
}

/// Allows only root to trace this process or read its memory, and disables its core files.
///
/// # Errors
/// Returns the OS error if the call fails.
pub fn set_undumpable() -> io::Result<()> {
    use rustix::process::{DumpableBehavior, set_dumpable_behavior};
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Sets the soft and hard core file limits to 0 for this process and its children.
///
/// # Errors
/// Returns the OS error if the call fails.
pub fn no_core_files() -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, setrlimit};
    Ok(setrlimit(
        Resource::Core,
        Rlimit {
            current: Some(0),
            maximum: Some(0),
        },
    )?)
}

/// Prevents programs started by this process from gaining privileges through setuid bits or file
/// capabilities.
///
/// # Errors
/// Returns the OS error if the call fails.
pub fn no_new_privileges() -> io::Result<()> {
    Ok(rustix::thread::set_no_new_privs(true)?)
}

/// Resets the OOM score adjustment that this process inherited. Unless the process is root, call
/// this before [`set_undumpable`].
///
/// # Errors
/// Returns the OS error. An unprivileged process can't always lower its score.
pub fn reset_oom_score() -> io::Result<()> {
    std::fs::write("/proc/self/oom_score_adj", "0")
}

/// Marks every open descriptor except 0–2 close-on-exec.
///
/// # Errors
/// Returns the OS error if the call fails, as it does before Linux 5.11.
pub fn close_on_exec() -> io::Result<()> {
    // SAFETY: with this flag, the call doesn't close anything.
    unsafe { close_range(libc::CLOSE_RANGE_CLOEXEC) }
}

/// Closes every descriptor except 0–2.
///
/// # Safety
/// No value in this process may own a descriptor above 2, so call this first thing in `main`.
///
/// # Errors
/// Returns the OS error if the call fails, as it does before Linux 5.9.
pub unsafe fn close_inherited() -> io::Result<()> {
    // SAFETY: the caller guarantees that nothing owns these descriptors.
    unsafe { close_range(0) }
}

/// Redirects descriptors 0–2 to `/dev/null`.
///
/// # Errors
/// Fails if `/dev/null` can't be opened.
pub fn null_stdio() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    for standard in 0..=2 {
        // SAFETY: descriptors 0–2 are the standard streams, which are used only by number and stay
        // open. Because they are open, `null` is a different descriptor.
        if unsafe { libc::dup2(null.as_raw_fd(), standard) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Applies `close_range(2)` to every descriptor except 0–2.
///
/// # Safety
/// Unless `flags` has `CLOSE_RANGE_CLOEXEC`, no value in this process may own such a descriptor.
unsafe fn close_range(flags: u32) -> io::Result<()> {
    // SAFETY: the call takes only integer arguments, and the caller guarantees the rest.
    let response = unsafe { libc::syscall(libc::SYS_close_range, 3u32, u32::MAX, flags) };
    if response == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
