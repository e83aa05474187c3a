//! A handle to a task's process that is safe against PID reuse.

use std::{io, os::fd::OwnedFd, sync::mpsc, thread, time::Duration};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};

use crate::process::{is_alive, signal_target, signals, start_time};

/// Timeout for inspecting a program. Reading its memory blocks if that memory is backed by a file
/// on a hung mount.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A process that was running when this was created. Its PID isn't reused as long as
/// [`RunningProcess::is_alive`] returns true.
#[derive(Debug)]
pub struct RunningProcess {
    pub(crate) pid: u32,
    identity: Identity,
}

#[derive(Debug)]
enum Identity {
    Descriptor(OwnedFd),
    /// Clock ticks since boot, for kernels without pidfd_open(2), which Linux 5.3 added.
    StartTime(u64),
}

impl RunningProcess {
    /// Opens a process.
    ///
    /// # Errors
    /// Fails if no process has this PID.
    pub fn open(pid: u32) -> io::Result<Self> {
        let raw = Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?;
        let identity = match pidfd_open(raw, PidfdFlags::empty()) {
            Err(Errno::NOSYS) => {
                Identity::StartTime(start_time(pid).ok_or(io::ErrorKind::NotFound)?)
            }
            opened => Identity::Descriptor(opened?),
        };
        Ok(Self { pid, identity })
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Opens a process that started at this time, in clock ticks since boot.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn open_started(pid: u32, started: u64) -> io::Result<Self> {
        let process = Self::open(pid)?;
        if start_time(pid) == Some(started) && process.is_alive() {
            Ok(process)
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    /// Returns true if the process is still running.
    pub fn is_alive(&self) -> bool {
        match &self.identity {
            Identity::Descriptor(descriptor) => {
                let mut ended = [PollFd::new(descriptor, PollFlags::IN)];
                let polled =
                    rustix::io::retry_on_intr(|| poll(&mut ended, Some(&Timespec::default())));
                polled == Ok(0)
            }
            Identity::StartTime(started) => is_alive(self.pid, *started),
        }
    }

    /// Sends a signal only if the program handles it, waits for it, or reads it from a signalfd.
    /// Otherwise, the signal would either do nothing or kill the program. If this process is an
    /// init, such as tini, the program is its child. Returns false if the signal was not sent.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn signal_if_handled(&self, signal: i32) -> io::Result<bool> {
        let (sender, receiver) = mpsc::channel();
        let first = self.pid;
        thread::Builder::new().spawn(move || {
            let target = signal_target::find(first, signal).map(Self::open);
            let _ = sender.send(target);
        })?;
        let target = receiver.recv_timeout(INSPECTION_TIMEOUT).ok().flatten();
        if !self.is_alive() {
            return Err(Errno::SRCH.into());
        }
        match target {
            Some(target) => target?.send(signal).map(|()| true),
            None => Ok(false),
        }
    }

    fn send(&self, signal: i32) -> io::Result<()> {
        match &self.identity {
            Identity::Descriptor(descriptor) => {
                let signal = Signal::from_named_raw(signal).ok_or(io::ErrorKind::InvalidInput)?;
                Ok(pidfd_send_signal(descriptor, signal)?)
            }
            Identity::StartTime(_) => signals::send(self.pid.cast_signed(), signal),
        }
    }
}
