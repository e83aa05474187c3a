//! Starts the shim's child and supervises it until its program is running.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::pipe::{PipeFlags, pipe_with};
use waxseal_mount::{Forked, LockedPages, TaskFile, child_status, fork, signals};

use super::Fault;
use super::child::{self, Outputs};
use super::startup_channel::{self, Message, ShimEnd};
use crate::cgroup;
use crate::launch_frame::Launch;

pub(super) const NO_PID_NAMESPACE: &str = "the kernel does not allow mounting a new /proc on this host, so tasks have no PID namespace; \
     their processes are killed individually when the task ends, and some may survive if the shim \
     is killed";

pub(super) const SHARED_PROC: &str = "without a PID namespace, tasks that run as the same user can read each other's memory and \
     files, including secrets, through /proc; give each service its own user, or run the daemon \
     where a new /proc can be mounted";

pub(super) const NO_NOSWAP: &str = "the kernel cannot keep a tmpfs out of swap on this host (this requires Linux 6.4 and root), \
     so the shim locks the files' pages in memory";

pub(super) struct Started {
    /// PID of the shim's child, which is either the task's init or its main process.
    pub(super) child: u32,
    /// PID of the main process.
    pub(super) main: u32,
    pub(super) stdout: OwnedFd,
    pub(super) stderr: OwnedFd,
    /// Pipe on which the init reports how the main process exited.
    pub(super) outcome: OwnedFd,
    pub(super) pid_namespace: bool,
    /// Keeps the files out of swap while the task runs.
    pub(super) pages: LockedPages,
    pub(super) notes: Vec<String>,
}

enum Attempt {
    Runs(Started),
    ProcRefused,
}

/// Starts the task. The file contents are wiped from this process's memory before this returns.
pub(super) fn start(
    launch: &Launch,
    mut files: Vec<TaskFile>,
    one_uid: bool,
    before_exec: &mut dyn FnMut(u32),
) -> Result<Started, Fault> {
    if let Attempt::Runs(started) = attempt(launch, &mut files, one_uid, true, before_exec)? {
        return Ok(started);
    }
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
        .map_err(|error| Fault::failed("become the task's subreaper", &error.into()))?;
    match attempt(launch, &mut files, one_uid, false, before_exec)? {
        Attempt::Runs(mut started) => {
            started.notes.push(NO_PID_NAMESPACE.to_owned());
            // With a single UID, each task has its own user namespace, which blocks other tasks.
            if !one_uid {
                started.notes.push(SHARED_PROC.to_owned());
            }
            Ok(started)
        }
        Attempt::ProcRefused => Err(Fault::Failed(
            "the kernel does not allow mounting /proc".to_owned(),
        )),
    }
}

fn attempt(
    launch: &Launch,
    files: &mut Vec<TaskFile>,
    one_uid: bool,
    pid_namespace: bool,
    before_exec: &mut dyn FnMut(u32),
) -> Result<Attempt, Fault> {
    let failed = |error: io::Error| Fault::failed("create pipes for the task", &error);
    let (stdout, task_stdout) = pipe_with(PipeFlags::CLOEXEC).map_err(|e| failed(e.into()))?;
    let (stderr, task_stderr) = pipe_with(PipeFlags::CLOEXEC).map_err(|e| failed(e.into()))?;
    let (outcome, task_outcome) = pipe_with(PipeFlags::CLOEXEC).map_err(|e| failed(e.into()))?;
    for end in [&stdout, &stderr] {
        let flags = fcntl_getfl(end).map_err(|e| failed(e.into()))?;
        fcntl_setfl(end, flags | OFlags::NONBLOCK).map_err(|e| failed(e.into()))?;
    }
    let (ours, theirs) = startup_channel::pair().map_err(failed)?;
    let child = match fork(pid_namespace) {
        Ok(Forked::Child) => {
            drop((stdout, stderr, outcome, ours));
            let outputs = Outputs {
                stdout: task_stdout,
                stderr: task_stderr,
                outcome: task_outcome,
            };
            child::run(launch, files, theirs, outputs, one_uid, pid_namespace)
        }
        Ok(Forked::Parent(child)) => child,
        Err(error) => return Err(Fault::failed("create a process for the task", &error)),
    };
    drop((task_stdout, task_stderr, task_outcome, theirs));
    let followed = follow(launch, &ours, child, before_exec);
    if !matches!(followed, Ok(StartupOutcome::Runs { .. })) {
        kill_child(child);
    }
    match followed? {
        StartupOutcome::ProcRefused => Ok(Attempt::ProcRefused),
        StartupOutcome::Runs { main, pages, notes } => Ok(Attempt::Runs(Started {
            child,
            main,
            stdout,
            stderr,
            outcome,
            pid_namespace,
            pages,
            notes,
        })),
    }
}

enum StartupOutcome {
    ProcRefused,
    Runs {
        main: u32,
        pages: LockedPages,
        notes: Vec<String>,
    },
}

/// Responds to the child until executing the program closes the child's end of the channel.
fn follow(
    launch: &Launch,
    ours: &ShimEnd,
    child: u32,
    before_exec: &mut dyn FnMut(u32),
) -> Result<StartupOutcome, Fault> {
    let lost = |error: io::Error| Fault::failed("monitor the task's startup", &error);
    let (mut pages, mut all_notes, mut main) = (LockedPages::default(), Vec::new(), None);
    while let Some(received) = ours.receive().map_err(lost)? {
        match received.message {
            Message::ProcRefused => return Ok(StartupOutcome::ProcRefused),
            Message::Fault(fault) => return Err(fault),
            Message::View { notes } => {
                all_notes = notes;
                if let Some(directory) = received.descriptor {
                    match LockedPages::lock(directory.as_fd()) {
                        Ok(locked) => pages = locked,
                        Err(error) => all_notes.push(format!(
                            "the task's files may be written to swap because their pages could \
                             not be locked ({error}); raise RLIMIT_MEMLOCK or turn off swap"
                        )),
                    }
                }
            }
            Message::Armed => {
                let pid = received.pid.unwrap_or(child);
                if let Some(group) = &launch.cgroup {
                    cgroup::enter(group, child)
                        .and_then(|()| cgroup::enter(group, pid))
                        .map_err(|error| Fault::failed("move the task into its cgroup", &error))?;
                }
                before_exec(pid);
                main = Some(pid);
            }
        }
        ours.proceed().map_err(lost)?;
    }
    match main {
        Some(main) => Ok(StartupOutcome::Runs {
            main,
            pages,
            notes: all_notes,
        }),
        None => Err(Fault::Failed(
            "the task's process exited before its program started".to_owned(),
        )),
    }
}

/// Kills and reaps a child that failed to start.
fn kill_child(child: u32) {
    let _ = signals::send(child.cast_signed(), libc::SIGKILL);
    while let Ok(None) = child_status(Some(child)) {
        if signals::wait().is_err() {
            return;
        }
    }
}

/// Returns an empty file for probing a tmpfs.
pub(super) fn probe_file() -> TaskFile {
    TaskFile {
        path: "/run/secrets/probe".into(),
        uid: 0,
        gid: 0,
        mode: 0o400,
        data: Vec::new().into(),
    }
}
