//! The daemon's handle on a running task and its shim.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags, openat};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};
use waxseal_mount::{is_alive, signals};

use crate::cgroup;
use crate::check::{millis, parse_stop_signal};
use crate::control::{self, MAX_LINE_BYTES, Reply, Request};
use crate::records::{self, ExitRecord, Meta, TaskDirs};
use crate::shims::Shim;
use crate::types::Exit;

/// Time limit for an answer of a running shim.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for a killed process to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for the status of a shim; only one that is still starting exceeds it.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between checks of a state that is about to change. It doubles where the change may take
/// long.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for a shim to restore its socket.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(1);

/// Exit message of a task whose shim left no exit record.
const SHIM_KILLED: &str = "the task's shim was killed, and the task with it";

/// Exit message if the directory for the record was deleted.
const UNKNOWN_END: &str = "how the task ended is not known: its records were deleted while it ran";

/// A task started by an earlier daemon process.
#[derive(Debug)]
pub enum Adopted {
    /// It is still running.
    Running(RunningTask),
    /// It ended while no daemon was running, or an earlier daemon did not call `remove`.
    Ended {
        /// The task's id.
        task_id: String,
        /// Its exit status, returned by every adoption until `remove`.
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
    /// While it is open, the shim knows that a daemon manages it.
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

    /// A task whose shim is running, or has just ended.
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

    /// The task's id.
    pub fn task_id(&self) -> &str {
        &self.connection.task.meta.task_id
    }

    /// Pid of the main process in the host's pid namespace.
    pub fn pid(&self) -> u32 {
        self.connection.task.meta.pid
    }

    /// Missing protections of this task, one sentence each.
    pub fn notes(&self) -> &[String] {
        &self.connection.task.meta.notes
    }

    /// Waits until the task ends. May be called any number of times, also afterwards. Cancel-safe.
    pub async fn wait(&self) -> Exit {
        self.connection.task.wait().await.into()
    }

    /// Sends `signal` (a name or number; `None`: the task's own, else SIGTERM), and SIGKILL after
    /// `grace` (`None`: the task's own, else 10 s). Returns once the shim has accepted the request,
    /// not when the task ends.
    ///
    /// # Errors
    /// `InvalidInput` for an invalid signal; else when a running shim does not answer.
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

    /// Kills the task. Returns once the shim has accepted the request, not when the task ends.
    ///
    /// # Errors
    /// When a living shim does not answer.
    pub async fn kill(&self) -> io::Result<()> {
        self.connection.task.send(Request::Kill).await
    }
}

impl ShimTask {
    pub(crate) fn is_shim_alive(&self) -> bool {
        self.is_of_this_boot() && is_alive(self.meta.shim_pid, self.meta.shim_start)
    }

    /// After a reboot the same pids and start times belong to other processes.
    fn is_of_this_boot(&self) -> bool {
        records::boot_id().is_ok_and(|boot| boot == self.meta.boot_id)
    }

    /// Connects to a shim that has just reported its task as running. A short task may have ended
    /// by now; then its record has the exit status.
    pub(crate) async fn connect_unless_ended(self) -> io::Result<RunningTask> {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        loop {
            let error = match RunningTask::connect(self.clone()).await {
                Ok(running) => return Ok(running),
                Err(error) => error,
            };
            if self.recorded().is_some() || !self.is_shim_alive() {
                return Ok(RunningTask::new(self, None));
            }
            if Instant::now() >= deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a request. It succeeds if the task has already ended.
    async fn send(&self, what: Request) -> io::Result<()> {
        let answered = async {
            let mut stream = self.connect_or_restore().await?;
            timeout(REPLY_TIMEOUT, request(&mut stream, &what)).await?
        };
        match answered.await {
            Ok(Reply::Stopping | Reply::Ended(_)) => Ok(()),
            Ok(_) => Err(ErrorKind::InvalidData.into()),
            // The task has ended, or is ending and its shim no longer answers.
            Err(_) if self.recorded().is_some() || !self.is_shim_alive() => Ok(()),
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

    /// Connects to the shim, which restores its socket if that was deleted.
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

    /// Controls a shim without a socket by signals: SIGTERM stops its task as usual, and killing
    /// the main process ends the task at once.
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

    /// Waits until the task ends, and returns its exit record.
    pub(crate) async fn wait(&self) -> ExitRecord {
        let mut pause = POLL_INTERVAL;
        loop {
            if let Some(record) = self.recorded() {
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
                return match self.recorded() {
                    Some(record) => record,
                    None => self.clean_up_lost().await,
                };
            }
            sleep(pause).await;
            pause = (pause * 2).min(MAX_POLL_INTERVAL);
        }
    }

    fn recorded(&self) -> Option<ExitRecord> {
        match self.dirs.exit() {
            Ok(record) => record,
            // The record may be incomplete or from another release, so the process decides.
            Err(_) if self.is_shim_alive() => None,
            Err(error) => Some(ExitRecord::lost(&format!(
                "the task ended, and its exit record cannot be read: {error}"
            ))),
        }
    }

    /// Kills the rest of a task whose shim is gone, and records its end.
    async fn clean_up_lost(&self) -> ExitRecord {
        if let Some(group) = &self.cgroup {
            let _ = cgroup::kill(group);
        }
        let Meta { pid, pid_start, .. } = self.meta;
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.is_of_this_boot() && is_alive(pid, pid_start) && Instant::now() < deadline {
            let _ = signals::send(pid.cast_signed(), libc::SIGKILL);
            sleep(POLL_INTERVAL).await;
        }
        if let Some(group) = &self.cgroup {
            let _ = cgroup::remove(group);
        }
        let lost = ExitRecord::lost(match self.dirs.state.exists() {
            true => SHIM_KILLED,
            false => UNKNOWN_END,
        });
        match records::write_exit(&self.dirs.state, &lost) {
            Ok(()) => self.recorded().unwrap_or(lost),
            Err(_) => lost,
        }
    }

    /// Ends the task and its shim by all means.
    ///
    /// # Errors
    /// `TimedOut` when the shim survives SIGKILL, as a process stuck in the kernel does.
    pub(crate) async fn end(&self) -> io::Result<()> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.is_shim_alive() && Instant::now() < deadline {
            // Once its record is on disk, the shim ends by itself.
            if self.recorded().is_none() {
                let _retried_on_failure = self.send(Request::Kill).await;
            }
            sleep(POLL_INTERVAL).await;
        }
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.is_shim_alive() {
            if Instant::now() >= deadline {
                let text = format!(
                    "the task's shim, process {}, still runs after SIGKILL",
                    self.meta.shim_pid
                );
                return Err(io::Error::new(ErrorKind::TimedOut, text));
            }
            let _ = signals::send(self.meta.shim_pid.cast_signed(), libc::SIGKILL);
            sleep(POLL_INTERVAL).await;
        }
        if self.recorded().is_none() {
            self.clean_up_lost().await;
        }
        Ok(())
    }
}

/// Returns true if no process listens or the socket does not exist.
fn is_unreachable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused
    )
}

/// State of a shim, as seen through its socket.
pub(crate) enum ShimState {
    /// Its task is running. While the stream is open, the shim knows that a daemon manages it.
    Running(UnixStream),
    /// It does not answer yet, because its task is still starting.
    Starting,
    /// It cannot be reached.
    Unreachable,
}

/// Connects to a shim and asks for its status.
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

/// Sends a request and waits for the reply.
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
