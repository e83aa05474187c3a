//! Forks processes and inspects running processes.

pub(crate) mod capabilities;
pub mod harden;
pub(crate) mod namespaces;
pub(crate) mod running_process;
pub(crate) mod signal_target;
pub mod signals;

use std::fs;
use std::io;
use std::time::Duration;

use rustix::process::{Pid, WaitOptions, WaitStatus, wait, waitpid};

/// The side of a fork that the caller is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forked {
    /// The new process.
    Child,
    /// The parent process, with the child's PID as seen from the parent's PID namespace.
    Parent(u32),
}

/// Returns the time since the host booted, including any time that it was suspended. Unlike an
/// `Instant`, it can be stored and compared by another process.
pub fn time_since_boot() -> Duration {
    // SAFETY: a `timespec` holds only integers, so all zeros is a valid value.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes one `timespec`, which outlives it. It can't fail for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), nanos)
}

/// Forks this process, which must be single-threaded. If `pid_namespace` is set, the child is PID 1
/// in a new PID namespace.
///
/// # Errors
/// Returns `InvalidInput` if the process has multiple threads, because their locks would stay held
/// in the child. Otherwise returns the OS error.
pub fn fork(pid_namespace: bool) -> io::Result<Forked> {
    // This call is a no-op that fails with EINVAL if and only if there are other threads.
    // SAFETY: without other threads, the call changes nothing.
    if unsafe { libc::unshare(libc::CLONE_THREAD) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let mut flags = libc::SIGCHLD as libc::c_ulong;
    if pid_namespace {
        flags |= libc::CLONE_NEWPID as libc::c_ulong;
    }
    let none = 0 as libc::c_ulong;
    // SAFETY: without CLONE_VM or a new stack, this is fork(2), so the child runs on a copy of this
    // memory. The process is single-threaded, so no other thread holds a lock. The argument order
    // differs between architectures, but all arguments after the flags are zero.
    match unsafe { libc::syscall(libc::SYS_clone, flags, none, none, none, none) } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(Forked::Child),
        pid => Ok(Forked::Parent(
            u32::try_from(pid).map_err(io::Error::other)?,
        )),
    }
}

/// Reaps the given child, or any child if `pid` is `None`, and returns its exit status. Returns
/// `Ok(None)` if there is no such child or it is still running.
///
/// # Errors
/// Returns any OS error other than `ECHILD`.
pub fn child_status(pid: Option<u32>) -> io::Result<Option<(u32, WaitStatus)>> {
    let pid = pid.and_then(|pid| Pid::from_raw(pid.cast_signed()));
    loop {
        // Use `wait` for any child, because `waitpid(None)` covers only this process group.
        let ended = match pid {
            Some(pid) => waitpid(Some(pid), WaitOptions::NOHANG),
            None => wait(WaitOptions::NOHANG),
        };
        match ended {
            Ok(ended) => return Ok(ended.map(|(pid, status)| (pid_number(pid), status))),
            Err(rustix::io::Errno::CHILD) => return Ok(None),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn pid_number(pid: Pid) -> u32 {
    pid.as_raw_nonzero().get().cast_unsigned()
}

/// Lists the processes in `/proc`.
///
/// # Errors
/// Fails if `/proc` can't be read.
pub fn processes() -> io::Result<Vec<u32>> {
    let mut pids = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let name = entry?.file_name();
        pids.extend(name.to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    Ok(pids)
}

/// Lists this process's children by scanning `/proc`.
///
/// # Errors
/// Fails if `/proc` can't be read.
pub fn children() -> io::Result<Vec<u32>> {
    children_of(std::process::id())
}

/// Lists a process's children by scanning `/proc`.
///
/// # Errors
/// Fails if `/proc` can't be read.
pub fn children_of(parent: u32) -> io::Result<Vec<u32>> {
    let mut children = processes()?;
    children.retain(|pid| parent_of(*pid) == Some(parent));
    Ok(children)
}

/// Returns a process's parent, or `None` if there is no such process.
pub fn parent_of(pid: u32) -> Option<u32> {
    // Use `status`, because reading `stat` blocks if the process hangs in execve(2).
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    field(&String::from_utf8_lossy(&status), "PPid")?
        .parse()
        .ok()
}

/// Returns the value of a `name: value` line in a file under `/proc`.
pub(crate) fn field<'t>(text: &'t str, name: &str) -> Option<&'t str> {
    let mut lines = text.lines();
    lines.find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
}

/// Returns a process's start time in clock ticks since boot (field 22 of `/proc/PID/stat`), or
/// `None` if there is no such process. Together with the PID, it identifies a process until the
/// machine reboots.
pub fn start_time(pid: u32) -> Option<u64> {
    stat_field(pid, 22)?.parse().ok()
}

/// A moment in time, and the containers that hadn't executed their programs by then.
pub struct StartLine {
    since_boot: Duration,
    /// The processes that were still running runc's code.
    in_runtime: Vec<u32>,
}

impl StartLine {
    /// Marks the current moment. This reads the name of every process.
    pub fn now() -> Self {
        let since_boot = time_since_boot();
        let mut in_runtime = processes().unwrap_or_default();
        // The newest processes are the ones that are about to execute their programs.
        in_runtime.reverse();
        in_runtime.retain(|pid| {
            fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with(b"runc:["))
        });
        Self {
            since_boot,
            in_runtime,
        }
    }

    /// Returns true if a container's main process certainly executed its program after this moment.
    pub fn precedes_program(&self, pid: u32) -> bool {
        /// Linux reports start times in hundredths of a second, rounded down.
        const TICK_MILLIS: u64 = 10;
        let started = start_time(pid).map(|at| at.saturating_mul(TICK_MILLIS));
        self.in_runtime.contains(&pid)
            || started.is_some_and(|millis| Duration::from_millis(millis) > self.since_boot)
    }
}

/// Returns true if the process with this PID and start time exists and is not a zombie.
pub fn is_alive(pid: u32, started: u64) -> bool {
    let state = stat_field(pid, 3);
    state.is_some_and(|state| state != "Z" && state != "X") && start_time(pid) == Some(started)
}

/// Returns a field of `/proc/PID/stat`, numbered from 1 as in proc(5). `number` must be at least 3.
fn stat_field(pid: u32, number: usize) -> Option<String> {
    let text = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let text = String::from_utf8_lossy(&text);
    // The name in parentheses may contain any character, even parentheses.
    let (_, fields) = text.rsplit_once(')')?;
    fields
        .split_ascii_whitespace()
        .nth(number.checked_sub(3)?)
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_with_several_threads_cannot_fork() {
        let (release, held) = std::sync::mpsc::channel::<()>();
        let other = std::thread::spawn(move || held.recv());
        assert_eq!(fork(false).unwrap_err().raw_os_error(), Some(libc::EINVAL));
        drop(release);
        let _ = other.join();
    }

    #[test]
    fn a_process_is_identified_by_its_start_time() {
        let me = std::process::id();
        let started = start_time(me).unwrap();
        assert!(is_alive(me, started));
        assert!(!is_alive(me, started + 1));
        assert_eq!(start_time(u32::MAX), None);
    }
}
