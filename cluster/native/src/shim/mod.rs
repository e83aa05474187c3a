//! The shim, a single-threaded process for each task that outlives the daemon that started it.
//!
//! The shim stays in the host's mount namespace, and its child has the task's namespaces. If the
//! shim is killed, the kernel kills the child (parent-death signal) and every process in the
//! child's PID namespace. When the last process exits, the kernel frees the mounts and the memory
//! of the task's files.
//!
//! Steps: 1. Reset signals and descriptors, and create a session. 2. If not root, enter a user
//! namespace. 3. Harden the process. 4. Create the control socket, which executors use to find the
//! shim. 5. Read the launch frame. 6. Start the child and wait until its program is running. 7.
//! Write the task's record. 8. Respond. 9. Serve until the task exits. 10. Write the exit record.

mod child;
mod serve;
mod start;
mod startup_channel;

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::process::ExitCode;

use rustix::fs::Mode;
use serde::{Deserialize, Serialize};
use waxseal_mount::{Forked, UserNamespace, View, child_status, fork, harden, signals};

use crate::cgroup;
use crate::control;
use crate::launch_frame::{self, LaunchResponse};
use crate::types::HostReport;

/// Passed instead of a task ID to request a report of the host's features.
pub(super) const PROBE: &str = "--probe";

/// The reason why a task was not started.
#[derive(Debug, Serialize, Deserialize)]
enum Fault {
    /// This node doesn't support the spec.
    Rejected(String),
    /// The task failed to start.
    Failed(String),
}

impl Fault {
    fn failed(doing: &str, error: &io::Error) -> Self {
        Self::Failed(format!("could not {doing}: {error}"))
    }
}

/// Runs one native task. This is the binary's entry point when its first argument is `shim`. Call
/// it at the start of `main`, before any thread, file, or runtime is created.
pub fn shim_main() -> ExitCode {
    if let Err(error) = reset_inherited_state() {
        // Standard error may be closed.
        let _ = writeln!(io::stderr(), "error: the shim could not start: {error}");
        return ExitCode::FAILURE;
    }
    let streams = io::stdin().as_fd().try_clone_to_owned().and_then(|input| {
        Ok((
            File::from(input),
            File::from(io::stdout().as_fd().try_clone_to_owned()?),
        ))
    });
    let Ok((input, mut output)) = streams else {
        return ExitCode::FAILURE;
    };
    let namespace = enter_user_namespace();
    let hardened = harden::null_stdio()
        .and_then(|()| harden::set_undumpable())
        .and_then(|()| harden::no_core_files());
    if std::env::args_os().nth(2).is_some_and(|word| word == PROBE) {
        let report = serde_json::to_vec(&probe(&namespace));
        let told = report.is_ok_and(|report| output.write_all(&report).is_ok());
        return if told {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        };
    }
    let begun = match (namespace, hardened) {
        (Ok(one_uid), Ok(())) => begin(&input, &output, one_uid),
        (Err(reason), _) => Err(Fault::Rejected(reason)),
        (_, Err(error)) => Err(Fault::failed("harden the shim", &error)),
    };
    let response = match &begun {
        Ok(_) => LaunchResponse::Started,
        Err(Fault::Rejected(reason)) => LaunchResponse::Rejected {
            reason: reason.clone(),
        },
        Err(Fault::Failed(what)) => LaunchResponse::Failed { what: what.clone() },
    };
    // If the daemon has exited, the task keeps running and the next daemon finds it.
    let _ = control::line(&response).and_then(|line| output.write_all(&line));
    drop((input, output));
    match begun {
        Ok(server) => server.serve(),
        Err(_) => ExitCode::FAILURE,
    }
}

/// Resets inherited state. Restores the default signal actions, blocks all signals, closes all
/// descriptors above 2, sets a private umask, starts a new session, resets the OOM score, and
/// forbids new privileges.
fn reset_inherited_state() -> io::Result<()> {
    signals::reset()?;
    signals::block_all()?;
    #[expect(
        unsafe_code,
        reason = "runs at the start of main, before any descriptor is owned"
    )]
    // SAFETY: this runs at the start of `main`, so nothing owns a descriptor above 2 yet.
    unsafe {
        harden::close_inherited()?;
    }
    rustix::process::umask(Mode::from_raw_mode(0o077));
    // This fails if the process is already a session leader, which is just as good.
    let _ = rustix::process::setsid();
    // The kernel must kill tasks before the daemon. Raising the score is always allowed.
    let _ = harden::reset_oom_score();
    harden::no_new_privileges()
}

/// Enters a user namespace unless the process is root, and returns true if it did.
fn enter_user_namespace() -> Result<bool, String> {
    if rustix::process::geteuid().is_root() {
        return Ok(false);
    }
    UserNamespace::enter().map(|_| true).map_err(|error| {
        format!(
            "native tasks require user namespaces when the daemon is not root, but the kernel \
             refused to create one ({error}); enable them (sysctl user.max_user_namespaces, \
             kernel.apparmor_restrict_unprivileged_userns), or run the daemon as root"
        )
    })
}

fn begin(mut input: &File, mut output: &File, one_uid: bool) -> Result<serve::Server, Fault> {
    let listener = UnixListener::bind(control::SOCKET)
        .map_err(|error| Fault::failed("create the control socket", &error))?;
    let (mut launch, files) = launch_frame::read(input)
        .map_err(|error| Fault::failed("read the task's specification", &error))?;
    if let Some(group) = &launch.shim_cgroup {
        cgroup::enter(group, std::process::id())
            .map_err(|error| Fault::failed("enter the shims' cgroup", &error))?;
    }
    // Lets the daemon watch the files before the program can read them. If the daemon has exited,
    // both calls return immediately.
    let mut before_exec = |pid| {
        if !launch.files.is_empty() {
            let line = control::line(&LaunchResponse::Armed { pid });
            let _ =
                line.and_then(|line| output.write_all(&line).and_then(|()| input.read(&mut [0])));
        }
    };
    let started = start::start(&launch, files, one_uid, &mut before_exec)?;
    // The environment and arguments may contain secrets, and the task has its own copy.
    launch.env.clear();
    launch.argv.clear();
    serve::Server::new(launch, listener, started)
}

/// Tests the host's features in child processes.
fn probe(namespace: &Result<bool, String>) -> HostReport {
    let mut report = HostReport {
        pid_namespace: false,
        user_namespace: *namespace == Ok(true),
        noswap: false,
        limits: false,
        notes: Vec::new(),
    };
    if let Err(reason) = namespace {
        report.notes.push(reason.clone());
        return report;
    }
    report.pid_namespace = in_child(true, || {
        View::enter().is_ok_and(|mut view| view.mount_proc().is_ok())
    });
    report.noswap = in_child(false, || {
        let Ok(mut view) = View::enter() else {
            return false;
        };
        view.files(&[start::probe_file()]).is_ok() && !view.report().needs_locking
    });
    if !report.pid_namespace {
        report.notes.push(start::NO_PID_NAMESPACE.to_owned());
        if !report.user_namespace {
            report.notes.push(start::SHARED_PROC.to_owned());
        }
    }
    if !report.noswap {
        report.notes.push(start::NO_NOSWAP.to_owned());
    }
    report
}

/// Returns true if `work` succeeds in a separate process.
fn in_child(pid_namespace: bool, work: impl FnOnce() -> bool) -> bool {
    match fork(pid_namespace) {
        Ok(Forked::Child) => std::process::exit(i32::from(!work())),
        Ok(Forked::Parent(child)) => loop {
            match child_status(Some(child)) {
                Ok(Some((_, status))) => return status.exit_status() == Some(0),
                // Signals are blocked, so the child's SIGCHLD stays pending.
                Ok(None) if signals::wait().is_ok() => {}
                _ => return false,
            }
        },
        Err(_) => false,
    }
}
