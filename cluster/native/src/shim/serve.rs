//! The main loop of a running task's shim. It writes output to the log, responds to daemons, and
//! waits for the task to exit.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_peercred;
use rustix::process::WaitStatus;
use waxseal_ca::{Clock, SystemClock};
use waxseal_mount::{LockedPages, child_status, children, signals, start_time};

use super::Fault;
use super::child::{OUTCOME_BYTES, OUTCOME_SIGNALLED};
use super::start::Started;
use crate::cgroup;
use crate::control::{self, MAX_LINE_BYTES, Reply, Request};
use crate::launch_frame::Launch;
use crate::logs::{LineBuffer, LogStream, LogWriter};
use crate::records::{self, ExitRecord, Meta, RECORD_FORMAT};

/// Maximum number of concurrent connections. A daemon only needs a few.
const MAX_CLIENTS: usize = 64;

/// How long to drain output after the task exits, since another process may hold the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Size of a read from a pipe, in bytes. This matches a pipe's capacity.
const CHUNK_BYTES: usize = 64 << 10;

/// Timeout for killing the processes of a task that has no PID namespace.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between attempts to report lost log records, since the disk may still be full.
const LOSS_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The longest poll(2) timeout that all kernels accept.
const MAX_POLL_TIMEOUT: Duration = Duration::from_hours(1);

struct Output {
    pipe: OwnedFd,
    stream: LogStream,
    lines: LineBuffer,
    open: bool,
}

struct Client {
    stream: UnixStream,
    line: Vec<u8>,
    waits: bool,
    open: bool,
}

pub(super) struct Server {
    launch: Launch,
    listener: UnixListener,
    signal_fd: signals::SignalFd,
    child: u32,
    pid_namespace: bool,
    outcome: OwnedFd,
    outputs: [Output; 2],
    log: LogWriter,
    meta: Meta,
    /// Device and inode of the socket file.
    socket: (u64, u64),
    clients: Vec<Client>,
    kill_at: Option<Instant>,
    /// When a daemon was last connected.
    last_contact: Instant,
    orphaned: bool,
    /// Time of the last attempt to report lost log records.
    last_loss_report: Instant,
    _pages: LockedPages,
}

impl Server {
    /// Takes over a child whose program is running and writes the task's record.
    pub(super) fn new(
        launch: Launch,
        listener: UnixListener,
        started: Started,
    ) -> Result<Self, Fault> {
        let child = started.child;
        Self::try_new(launch, listener, started).map_err(|error| {
            let _ = signals::send(child.cast_signed(), libc::SIGKILL);
            Fault::failed("write the task's record", &error)
        })
    }

    fn try_new(launch: Launch, listener: UnixListener, started: Started) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let log = LogWriter::create(&launch.log_dir)?;
        let shim = std::process::id();
        let meta = Meta {
            format: RECORD_FORMAT,
            task_id: launch.task_id.clone(),
            shim_pid: shim,
            shim_start: start_time(shim).ok_or(ErrorKind::NotFound)?,
            pid: started.main,
            // If the process has already exited, use a start time that no process has.
            pid_start: start_time(started.main).unwrap_or_default(),
            boot_id: records::boot_id()?,
            notes: started.notes,
            grace_ms: Some(launch.grace_ms),
        };
        let socket = device_and_inode(control::SOCKET)?;
        records::write_meta(Path::new("."), &meta)?;
        let output = |pipe, stream| Output {
            pipe,
            stream,
            lines: LineBuffer::default(),
            open: true,
        };
        Ok(Self {
            outputs: [
                output(started.stdout, LogStream::Stdout),
                output(started.stderr, LogStream::Stderr),
            ],
            signal_fd: signals::SignalFd::new()?,
            child: started.child,
            pid_namespace: started.pid_namespace,
            outcome: started.outcome,
            _pages: started.pages,
            launch,
            listener,
            log,
            meta,
            socket,
            clients: Vec::new(),
            kill_at: None,
            last_contact: Instant::now(),
            orphaned: false,
            last_loss_report: Instant::now(),
        })
    }

    /// Serves requests until the task has exited and its exit record is on disk.
    pub(super) fn serve(mut self) -> ExitCode {
        let status = loop {
            if let Some(status) = self.reap() {
                break status;
            }
            let wake = self.next_wake();
            if self.poll_once(wake).is_err() {
                // The shim can't work without poll, and the task must not run without a shim.
                self.kill();
            }
            self.handle_deadlines();
        };
        self.kill_remaining();
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.outputs.iter().any(|output| output.open) && Instant::now() < deadline {
            if self.poll_once(Some(deadline)).is_err() {
                break;
            }
        }
        for output in &mut self.outputs {
            let log = &mut self.log;
            output
                .lines
                .finish(|line| log.add(output.stream, SystemClock.now(), line));
        }
        self.log.flush();
        self.log.report_lost(SystemClock.now());
        let record = self.record(status);
        if let Some(group) = &self.launch.cgroup {
            let _ = cgroup::remove(group);
        }
        let written = records::write_exit(Path::new("."), &record).or_else(|_| {
            self.restore()?;
            records::write_exit(Path::new("."), &record)
        });
        if written.is_err() {
            return ExitCode::FAILURE;
        }
        for client in self.clients.iter_mut().filter(|client| client.waits) {
            client.reply(&Reply::Ended(record.clone()));
        }
        ExitCode::SUCCESS
    }

    /// Reaps all exited processes. Returns the child's status if it is among them.
    fn reap(&self) -> Option<WaitStatus> {
        let mut ended = None;
        while let Ok(Some((pid, status))) = child_status(None) {
            if pid == self.child {
                ended = Some(status);
            }
        }
        ended
    }

    /// Waits for events until `wake` and handles them.
    fn poll_once(&mut self, wake: Option<Instant>) -> io::Result<()> {
        let ready = self.poll(wake)?;
        let [signals_ready, connects, outputs @ ..] = &ready.fixed;
        if *signals_ready {
            self.take_signals()?;
        }
        for (output, ready) in self.outputs.iter_mut().zip(outputs) {
            if *ready {
                output.read(&mut self.log);
            }
        }
        self.log.flush();
        for index in ready.clients {
            self.handle_requests(index);
        }
        let before = self.clients.len();
        self.clients.retain(|client| client.open);
        if before != 0 {
            self.last_contact = Instant::now();
        }
        if *connects {
            self.accept();
        }
        Ok(())
    }

    fn poll(&self, wake: Option<Instant>) -> io::Result<Ready> {
        let wanted = |open: bool| {
            if open {
                PollFlags::IN
            } else {
                PollFlags::empty()
            }
        };
        let mut fds = vec![
            PollFd::from_borrowed_fd(self.signal_fd.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(self.listener.as_fd(), PollFlags::IN),
        ];
        // Don't poll a closed pipe, which would always be ready.
        for output in self.outputs.iter().filter(|output| output.open) {
            fds.push(PollFd::from_borrowed_fd(output.pipe.as_fd(), PollFlags::IN));
        }
        for client in &self.clients {
            fds.push(PollFd::from_borrowed_fd(
                client.stream.as_fd(),
                wanted(client.open),
            ));
        }
        let timeout = wake.map(|wake| {
            let left = wake
                .saturating_duration_since(Instant::now())
                .min(MAX_POLL_TIMEOUT);
            Timespec::try_from(left).unwrap_or_default()
        });
        match poll(&mut fds, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut happened = fds.iter().map(|fd| !fd.revents().is_empty());
        let mut next = || happened.next().unwrap_or_default();
        let (signals, connects) = (next(), next());
        let [first, second] = &self.outputs;
        let first = first.open && next();
        let second = second.open && next();
        let clients = (0..self.clients.len()).filter(|_| next()).collect();
        Ok(Ready {
            fixed: [signals, connects, first, second],
            clients,
        })
    }

    fn next_wake(&self) -> Option<Instant> {
        let note = self
            .log
            .has_unreported_loss()
            .then(|| Instant::now() + LOSS_REPORT_INTERVAL);
        [self.kill_at, self.orphan_deadline(), note]
            .into_iter()
            .flatten()
            .min()
    }

    fn orphan_deadline(&self) -> Option<Instant> {
        let after = Duration::from_millis(self.launch.orphan_stop_ms?);
        if self.orphaned || !self.clients.is_empty() {
            return None;
        }
        self.last_contact.checked_add(after)
    }

    fn handle_deadlines(&mut self) {
        let now = Instant::now();
        if self.log.has_unreported_loss()
            && now.duration_since(self.last_loss_report) >= LOSS_REPORT_INTERVAL
        {
            self.last_loss_report = now;
            self.log.report_lost(SystemClock.now());
        }
        if self.kill_at.is_some_and(|at| at <= now) {
            self.kill_at = None;
            self.kill();
        }
        if self.orphan_deadline().is_some_and(|at| at <= now) {
            self.orphaned = true;
            self.stop(None, None);
        }
    }

    fn take_signals(&mut self) -> io::Result<()> {
        while let Some(signal) = self.signal_fd.take()? {
            // `reap` handles SIGCHLD. A request to terminate the shim stops the task.
            if signal == libc::SIGTERM || signal == libc::SIGINT {
                self.stop(None, None);
            }
            // A daemon sends SIGHUP when it can't find our records, and checks the result itself.
            if signal == libc::SIGHUP {
                let _ = self.restore();
            }
        }
        Ok(())
    }

    /// Restores the directory, socket, and record if they were deleted, for example by a cleanup of
    /// `/run`.
    fn restore(&mut self) -> io::Result<()> {
        records::create_private(&self.launch.state_dir)?;
        rustix::process::chdir(&self.launch.state_dir)?;
        if device_and_inode(control::SOCKET).ok() != Some(self.socket) {
            let _ = std::fs::remove_file(control::SOCKET);
            let listener = UnixListener::bind(control::SOCKET)?;
            listener.set_nonblocking(true)?;
            self.socket = device_and_inode(control::SOCKET)?;
            self.listener = listener;
        }
        records::write_meta(Path::new("."), &self.meta)
    }

    fn accept(&mut self) {
        let Ok((stream, _)) = self.listener.accept() else {
            return;
        };
        let ours = rustix::process::geteuid();
        let same = socket_peercred(&stream).is_ok_and(|peer| peer.uid == ours);
        if !same || self.clients.len() >= MAX_CLIENTS || stream.set_nonblocking(true).is_err() {
            return;
        }
        self.last_contact = Instant::now();
        self.clients.push(Client {
            stream,
            line: Vec::new(),
            waits: false,
            open: true,
        });
    }

    fn handle_requests(&mut self, index: usize) {
        let requests = match self.clients.get_mut(index) {
            Some(client) => client.requests(),
            None => return,
        };
        for request in requests {
            let reply = match request {
                None => Some(Reply::Refused),
                Some(Request::Status) => Some(Reply::Running),
                Some(Request::Stop { signal, grace_ms }) => {
                    self.stop(signal, grace_ms.map(Duration::from_millis));
                    Some(Reply::Stopping)
                }
                Some(Request::Kill) => {
                    self.kill();
                    Some(Reply::Stopping)
                }
                Some(Request::Wait) => None,
            };
            let Some(client) = self.clients.get_mut(index) else {
                return;
            };
            match reply {
                Some(reply) => client.reply(&reply),
                None => client.waits = true,
            }
        }
    }

    fn stop(&mut self, signal: Option<i32>, grace: Option<Duration>) {
        let signal = signal.unwrap_or(self.launch.stop_signal);
        if signal == libc::SIGKILL {
            return self.kill();
        }
        let _ = signals::send(self.child.cast_signed(), signal);
        let grace = grace.unwrap_or(Duration::from_millis(self.launch.grace_ms));
        let at = Instant::now().checked_add(grace);
        // A later request can shorten the grace period but not extend it.
        self.kill_at = match (self.kill_at, at) {
            (Some(old), Some(new)) => Some(old.min(new)),
            (old, new) => old.or(new),
        };
    }

    fn kill(&self) {
        if let Some(group) = &self.launch.cgroup {
            let _ = cgroup::kill(group);
        }
        let _ = signals::send(self.child.cast_signed(), libc::SIGKILL);
    }

    /// Kills the task's remaining processes. Without a PID namespace, they have become the shim's
    /// children.
    fn kill_remaining(&self) {
        if let Some(group) = &self.launch.cgroup {
            let _ = cgroup::kill(group);
        }
        let deadline = Instant::now() + KILL_TIMEOUT;
        while !self.pid_namespace && Instant::now() < deadline {
            let left = children().unwrap_or_default();
            if left.is_empty() {
                return;
            }
            for pid in left {
                let _ = signals::send(pid.cast_signed(), libc::SIGKILL);
            }
            std::thread::sleep(Duration::from_millis(5));
            let _ = self.reap();
        }
    }

    fn record(&self, status: WaitStatus) -> ExitRecord {
        let mut outcome = [0; OUTCOME_BYTES];
        let got = rustix::io::read(&self.outcome, &mut outcome);
        let [kind, number @ ..] = outcome;
        let number = i32::from_le_bytes(number);
        let (code, signal) = match got {
            Ok(OUTCOME_BYTES) if kind == OUTCOME_SIGNALLED => (128 + number, Some(number)),
            Ok(OUTCOME_BYTES) => (number, None),
            _ => match (status.exit_status(), status.terminating_signal()) {
                (Some(code), _) => (code, None),
                (None, signal) => (128 + signal.unwrap_or_default(), signal),
            },
        };
        let oom = self
            .launch
            .cgroup
            .as_deref()
            .is_some_and(cgroup::out_of_memory);
        let message = oom.then(|| "the task was killed because it ran out of memory".to_owned());
        ExitRecord {
            format: RECORD_FORMAT,
            code,
            signal,
            oom,
            message,
        }
    }
}

fn device_and_inode(path: &str) -> io::Result<(u64, u64)> {
    let meta = std::fs::symlink_metadata(path)?;
    Ok((meta.dev(), meta.ino()))
}

struct Ready {
    /// Readiness of the signal descriptor, the listener, standard output, and standard error.
    fixed: [bool; 4],
    clients: Vec<usize>,
}

impl Output {
    fn read(&mut self, log: &mut LogWriter) {
        let mut chunk = vec![0; CHUNK_BYTES];
        match rustix::io::read(&self.pipe, &mut chunk) {
            Ok(0) => self.open = false,
            Ok(got) => {
                let (stream, now) = (self.stream, SystemClock.now());
                self.lines
                    .push(&chunk[..got], |line| log.add(stream, now, line));
            }
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => {}
            Err(_) => self.open = false,
        }
    }
}

impl Client {
    /// Returns the complete requests received so far, with `None` for each unrecognized request.
    fn requests(&mut self) -> Vec<Option<Request>> {
        let mut chunk = [0; MAX_LINE_BYTES];
        match self.stream.read(&mut chunk) {
            Ok(0) => self.open = false,
            Ok(got) => self.line.extend_from_slice(&chunk[..got]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => self.open = false,
        }
        let mut requests = Vec::new();
        while let Some(end) = self.line.iter().position(|byte| *byte == b'\n') {
            requests.push(serde_json::from_slice(&self.line[..end]).ok());
            self.line.drain(..=end);
        }
        if self.line.len() > MAX_LINE_BYTES {
            self.open = false;
        }
        requests
    }

    fn reply(&mut self, reply: &Reply) {
        let sent = control::line(reply).and_then(|line| self.stream.write_all(&line));
        self.open &= sent.is_ok();
    }
}
