//! The daemon's handle to a running task and its shim.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags, openat};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};
use waxseal_cluster::Backoff;
use waxseal_mount::{is_alive, signals};

use crate::cgroup;
use crate::check::{millis, parse_stop_signal};
use crate::control::{self, MAX_LINE_BYTES, Reply, Request};
use crate::records::{self, ExitRecord, Meta, TaskDirs};
use crate::shims::Shim;
use crate::types::Exit;

/// Timeout for a response from a running shim.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a status request. Only a shim that is still starting takes longer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Initial polling interval. It doubles after each poll while waiting for a task to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for a shim to restore its socket.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(1);

/// Exit message for a task whose shim left no exit record.
const SHIM_KILLED: &str = "the task was killed because its shim was killed";

/// Exit message for a task whose state directory was deleted.
const UNKNOWN_EXIT: &str =
    "the task's exit status is unknown because its records were deleted while it was running";

/// A task started by an earlier daemon process.
#[derive(Debug)]
pub enum Adopted {
    /// The task is still running.
    Running(RunningTask),
    /// The task exited while no daemon was running, or an earlier daemon didn't call `remove`.
    Ended {
        /// The task ID.
        task_id: String,
        /// The exit status. It is reported again after each daemon restart until `remove` is
        /// called.
        exit: Exit,
    },
}

/// A running task. Dropping it does not affect the task.
#[derive(Debug, Clone)]
pub struct RunningTask {
    connection: Arc<ShimConnection>,
}

#[derive(Debug)]
struct ShimConnection {
    task: ShimTask,
    /// An open connection that signals to the shim that a daemon is managing it.
    _presence: Option<UnixStream>,
}

/// A task with its directories and its record.
#[derive(Debug, Clone)]
pub(crate) struct ShimTask {
    pub(crate) dirs: TaskDirs,
    pub(crate) meta: Meta,
    pub(crate) cgroup: Option<std::path::PathBuf>,
}

impl RunningTask {
    /// Connects to the shim of a running task.
    pub(crate) async fn connect(task: ShimTask) -> io::Result<Self> {
        let mut presence = connect(&task.dirs.state).await?;
        let reply = timeout(REPLY_TIMEOUT, request(&mut presence, &Request::Status)).await??;
        if reply != Reply::Running {
            return Err(ErrorKind::InvalidData.into());
        }
        Ok(Self::new(task, Some(presence)))
    }

    /// Creates a handle for a task whose shim is running or has just exited.
    pub(crate) fn new(task: ShimTask, presence: Option<UnixStream>) -> Self {
        Self {
            connection: Arc::new(ShimConnection {
                task,
                _presence: presence,
            }),
        }
    }

    pub(crate) fn meta(&self) -> &Meta {
        &self.connection.task.meta
    }

    /// Returns the task ID.
    pub fn task_id(&self) -> &str {
        &self.connection.task.meta.task_id
    }

    /// Returns the PID of the main process in the host's PID namespace.
    pub fn pid(&self) -> u32 {
        self.connection.task.meta.pid
    }

    /// Returns a warning for each isolation feature that is unavailable to this task.
    pub fn notes(&self) -> &[String] {
        &self.connection.task.meta.notes
    }

    /// Returns the task's stop grace period, if its shim recorded it.
    pub fn grace(&self) -> Option<Duration> {
        self.meta().grace_ms.map(Duration::from_millis)
    }

    /// Waits until the task exits. May be called repeatedly, even after the exit. Cancel-safe.
    pub async fn wait(&self) -> Exit {
        self.connection.task.wait().await.into()
    }

    /// Sends `signal` (a name or number), then SIGKILL after `grace`. Both default to the task's
    /// settings, or else to SIGTERM and 10 s. Returns once the shim has accepted the request,
    /// without waiting for the task to exit.
    ///
    /// # Errors
    /// Returns `InvalidInput` for an invalid signal. Also fails if a running shim doesn't respond.
    pub async fn stop(&self, signal: Option<&str>, grace: Option<Duration>) -> io::Result<()> {
        let signal = signal.map(parse_stop_signal).transpose();
        let signal = signal.map_err(|text| io::Error::new(ErrorKind::InvalidInput, text))?;
        self.connection
            .task
            .send(Request::Stop {
                signal,
                grace_ms: grace.map(millis),
            })
            .await
    }

    /// Kills the task. Returns once the shim has accepted the request, without waiting for the
    /// exit.
    ///
    /// # Errors
    /// Fails if a running shim doesn't respond.
    pub async fn kill(&self) -> io::Result<()> {
        self.connection.task.send(Request::Kill).await
    }
}

impl ShimTask {
    pub(crate) fn is_shim_alive(&self) -> bool {
        self.is_from_this_boot() && is_alive(self.meta.shim_pid, self.meta.shim_start)
    }

    /// Returns false after a reboot, when the recorded PIDs may belong to other processes.
    fn is_from_this_boot(&self) -> bool {
        records::boot_id().is_ok_and(|boot| boot == self.meta.boot_id)
    }

    /// Connects to a shim that has just reported its task as running. A short-lived task may have
    /// already exited, in which case its record has the exit status.
    pub(crate) async fn connect_unless_ended(self) -> io::Result<RunningTask> {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        loop {
            let error = match RunningTask::connect(self.clone()).await {
                Ok(running) => return Ok(running),
                Err(error) => error,
            };
            if self.exit_record().is_some() || !self.is_shim_alive() {
                return Ok(RunningTask::new(self, None));
            }
            if Instant::now() >= deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a request. Also succeeds if the task has already exited.
    async fn send(&self, what: Request) -> io::Result<()> {
        let responded = async {
            let mut stream = self.connect_or_restore().await?;
            timeout(REPLY_TIMEOUT, request(&mut stream, &what)).await?
        };
        match responded.await {
            Ok(Reply::Stopping | Reply::Ended(_)) => Ok(()),
            Ok(_) => Err(ErrorKind::InvalidData.into()),
            // The task has exited, or is exiting and its shim no longer responds.
            Err(_) if self.exit_record().is_some() || !self.is_shim_alive() => Ok(()),
            Err(error) if is_unreachable(&error) => self.signal(&what),
            Err(error) => Err(error),
        }
    }

    fn shim(&self) -> Shim {
        Shim {
            pid: self.meta.shim_pid,
            start: self.meta.shim_start,
        }
    }

    /// Connects to the shim, asking it to restore its socket if the socket was deleted.
    async fn connect_or_restore(&self) -> io::Result<UnixStream> {
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        let mut was_asked = false;
        loop {
            match connect(&self.dirs.state).await {
                Err(error) if is_unreachable(&error) && self.is_shim_alive() => {
                    if Instant::now() >= deadline {
                        return Err(error);
                    }
                }
                connected => return connected,
            }
            if !was_asked {
                self.shim().request_records();
                was_asked = true;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Uses signals to control a shim that has no socket. SIGTERM stops its task gracefully, and
    /// killing the main process ends the task immediately.
    fn signal(&self, what: &Request) -> io::Result<()> {
        let Meta { pid, pid_start, .. } = self.meta;
        match what {
            Request::Kill if is_alive(pid, pid_start) => {
                signals::send(pid.cast_signed(), libc::SIGKILL)
            }
            Request::Kill => {
                self.shim().kill();
                Ok(())
            }
            Request::Stop { .. } => signals::send(self.meta.shim_pid.cast_signed(), libc::SIGTERM),
            Request::Status | Request::Wait => Ok(()),
        }
    }

    /// Waits until the task exits and returns its exit record.
    pub(crate) async fn wait(&self) -> ExitRecord {
        let mut backoff = Backoff::new(POLL_INTERVAL, MAX_POLL_INTERVAL);
        loop {
            if let Some(record) = self.exit_record() {
                return record;
            }
            let asked = async {
                let mut stream = self.connect_or_restore().await?;
                request(&mut stream, &Request::Wait).await
            };
            if let Ok(Reply::Ended(record)) = asked.await {
                return record;
            }
            if !self.is_shim_alive() {
                // The shim may have written its record after the first check.
                return match self.exit_record() {
                    Some(record) => record,
                    None => self.clean_up_lost().await,
                };
            }
            sleep(backoff.advance()).await;
        }
    }

    fn exit_record(&self) -> Option<ExitRecord> {
        match self.dirs.exit() {
            Ok(record) => record,
            // The record may be incomplete or from another release, so trust the live process.
            Err(_) if self.is_shim_alive() => None,
            Err(error) => Some(ExitRecord::lost(&format!(
                "the task exited, but its exit record cannot be read: {error}"
            ))),
        }
    }

    /// Kills the remaining processes of a task whose shim is gone, and writes an exit record.
    async fn clean_up_lost(&self) -> ExitRecord {
        if let Some(group) = &self.cgroup {
            let _ = cgroup::kill(group);
        }
        let Meta { pid, pid_start, .. } = self.meta;
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.is_from_this_boot() && is_alive(pid, pid_start) && Instant::now() < deadline {
            let _ = signals::send(pid.cast_signed(), libc::SIGKILL);
            sleep(POLL_INTERVAL).await;
        }
        if let Some(group) = &self.cgroup {
            let _ = cgroup::remove(group);
        }
        let lost = ExitRecord::lost(if self.dirs.state.exists() {
            SHIM_KILLED
        } else {
            UNKNOWN_EXIT
        });
        match records::write_exit(&self.dirs.state, &lost) {
            Ok(()) => self.exit_record().unwrap_or(lost),
            Err(_) => lost,
        }
    }

    /// Forcibly terminates the task and its shim.
    ///
    /// # Errors
    /// Returns `TimedOut` if the shim survives SIGKILL, as a process stuck in the kernel does.
    pub(crate) async fn end(&self) -> io::Result<()> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.is_shim_alive() && Instant::now() < deadline {
            // The shim exits on its own once its record is on disk.
            if self.exit_record().is_none() {
                let _retried_on_failure = self.send(Request::Kill).await;
            }
            sleep(POLL_INTERVAL).await;
        }
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.is_shim_alive() {
            if Instant::now() >= deadline {
                let text = format!(
                    "the task's shim (process {}) is still running after SIGKILL",
                    self.meta.shim_pid
                );
                return Err(io::Error::new(ErrorKind::TimedOut, text));
            }
            let _ = signals::send(self.meta.shim_pid.cast_signed(), libc::SIGKILL);
            sleep(POLL_INTERVAL).await;
        }
        if self.exit_record().is_none() {
            self.clean_up_lost().await;
        }
        Ok(())
    }
}

/// Returns true if no process is listening or the socket doesn't exist.
fn is_unreachable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused
    )
}

/// State of a shim, as seen through its socket.
pub(crate) enum ShimState {
    /// The task is running. The open stream signals to the shim that a daemon is managing it.
    Running(UnixStream),
    /// The shim isn't responding yet because its task is still starting.
    Starting,
    Unreachable,
}

pub(crate) async fn query_shim(state: &Path) -> ShimState {
    let Ok(mut stream) = connect(state).await else {
        return ShimState::Unreachable;
    };
    match timeout(STATUS_TIMEOUT, request(&mut stream, &Request::Status)).await {
        Ok(Ok(Reply::Running)) => ShimState::Running(stream),
        Ok(_) => ShimState::Unreachable,
        Err(_timed_out) => ShimState::Starting,
    }
}

/// Connects to a shim's socket, through a path that fits the length limit of socket addresses.
async fn connect(state: &Path) -> io::Result<UnixStream> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let dir: OwnedFd = openat(CWD, state, flags, Mode::empty())?;
    let path = format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), control::SOCKET);
    let stream = UnixStream::connect(path).await?;
    let peer = stream.peer_cred()?.uid();
    if peer != rustix::process::geteuid().as_raw() {
        return Err(ErrorKind::PermissionDenied.into());
    }
    Ok(stream)
}

async fn request(stream: &mut UnixStream, request: &Request) -> io::Result<Reply> {
    stream.write_all(&control::line(request)?).await?;
    let mut line = Vec::new();
    let mut reader = BufReader::new(stream).take(MAX_LINE_BYTES as u64);
    reader.read_until(b'\n', &mut line).await?;
    if line.last() != Some(&b'\n') {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_slice(&line)?)
}
