//! The shim's child process. It sets up the task's namespaces and filesystem view, then either
//! executes the task's program or becomes its init.
//!
//! Steps: 1. Arrange to die with the shim. 2. Create the namespaces. 3. Build the view, including
//! the files. 4. Lock the files' pages if necessary, and wipe their contents from this process. 5.
//! With an init, continue in a new process. 6. Set the limits, working directory, identity, and
//! capabilities. 7. Find the program. 8. Wait for the shim to move the process into its cgroup. 9.
//! Execute the program.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio, exit};

use rustix::fs::{Access, Mode, access};
use rustix::process::{Gid, Signal, Uid, WaitStatus};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use waxseal_mount::{
    CapSet, FilesTmpfs, Forked, MountError, TaskFile, View, ViewReport, child_status, fork,
    isolate, set_hostname, signals,
};
use waxseal_secrets::variables::value;
use zeroize::Zeroizing;

use super::Fault;
use super::start::NO_NOSWAP;
use super::startup_channel::{ChildEnd, Message};
use crate::launch_frame::Launch;

/// A task's initial umask, which is the conventional default.
const TASK_UMASK: u32 = 0o022;

/// The exit code that shells use for a command that couldn't be started.
const EXIT_NOT_STARTED: i32 = 127;

/// The task's ends of the pipes.
pub(super) struct Outputs {
    pub(super) stdout: OwnedFd,
    pub(super) stderr: OwnedFd,
    pub(super) outcome: OwnedFd,
}

/// Size of the init's report on how the main process exited, which holds a kind and a number.
pub(super) const OUTCOME_BYTES: usize = 5;
pub(super) const OUTCOME_EXITED: u8 = 0;
pub(super) const OUTCOME_SIGNALLED: u8 = 1;

/// The capability to signal any process (capabilities(7)).
const CAP_KILL: u32 = 5;

/// Runs in the child process and never returns.
pub(super) fn run(
    launch: &Launch,
    files: &mut Vec<TaskFile>,
    shim: ChildEnd,
    outputs: Outputs,
    one_uid: bool,
    pid_namespace: bool,
) -> ! {
    let variables = match secret_variables(launch, files) {
        Ok(variables) => variables,
        Err(fault) => fail(&shim, fault),
    };
    match prepare(launch, files, &shim, pid_namespace) {
        Ok(()) => {}
        Err(PrepareError::ProcRefused) => {
            shim.notify(&Message::ProcRefused);
            exit(EXIT_NOT_STARTED);
        }
        Err(PrepareError::Fault(fault)) => fail(&shim, fault),
    }
    if launch.init && pid_namespace {
        match fork(false) {
            Ok(Forked::Child) => {}
            Ok(Forked::Parent(main)) => {
                drop((shim, outputs.stdout, outputs.stderr, variables));
                run_init(main, outputs.outcome);
            }
            Err(error) => fail(
                &shim,
                Fault::failed("create a process for the task", &error),
            ),
        }
    }
    drop(outputs.outcome);
    let fault = become_task(
        launch,
        &variables,
        &shim,
        outputs.stdout,
        outputs.stderr,
        one_uid,
    );
    fail(&shim, fault)
}

/// A variable's name, and its value from a secret.
type Variable<'a> = (&'a str, Zeroizing<Vec<u8>>);

fn secret_variables<'a>(
    launch: &'a Launch,
    files: &[TaskFile],
) -> Result<Vec<Variable<'a>>, Fault> {
    let copy = |(name, index): (&'a String, &usize)| {
        let data = files.get(*index).and_then(|file| value(&file.data).ok());
        let data =
            data.ok_or_else(|| Fault::Rejected(format!("can't set {name} from its secret")))?;
        Ok((name.as_str(), Zeroizing::new(data.to_vec())))
    };
    launch.variables.iter().map(copy).collect()
}

fn fail(shim: &ChildEnd, fault: Fault) -> ! {
    shim.notify(&Message::Fault(fault));
    exit(EXIT_NOT_STARTED)
}

enum PrepareError {
    ProcRefused,
    Fault(Fault),
}

impl From<MountError> for PrepareError {
    fn from(error: MountError) -> Self {
        if matches!(error, MountError::ProcRefused { .. }) {
            return Self::ProcRefused;
        }
        let refusal = error.is_refusal();
        let text = match std::error::Error::source(&error) {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        };
        Self::Fault(if refusal {
            Fault::Rejected(text)
        } else {
            Fault::Failed(text)
        })
    }
}

fn prepare(
    launch: &Launch,
    files: &mut Vec<TaskFile>,
    shim: &ChildEnd,
    pid_namespace: bool,
) -> Result<(), PrepareError> {
    let failed = |doing: &'static str| {
        move |error: io::Error| PrepareError::Fault(Fault::failed(doing, &error))
    };
    die_with_parent().map_err(failed("tie the task to its shim"))?;
    isolate(launch.own_network).map_err(failed("create the task's namespaces"))?;
    if let Some(name) = &launch.hostname {
        set_hostname(name).map_err(failed("set the hostname"))?;
    }
    let mut view = View::enter()?;
    if launch.read_only {
        view.make_read_only()?;
    }
    if pid_namespace {
        view.mount_proc()?;
    }
    // Protect cgroups before adding other mounts, because bind mounts copy the existing mounts.
    view.protect_cgroups()?;
    let identity = launch.identity_dir.as_deref();
    let identity = identity.map(|dir| view.detach_directory(dir)).transpose()?;
    view.hide(&launch.hidden)?;
    view.bind(&launch.binds)?;
    view.tmpfs(&launch.tmpfs)?;
    if let Some(directory) = identity {
        view.attach_directory(directory, Path::new(waxseal_cluster::identity::DIRECTORY))?;
    }
    let tmpfs = view.files(files)?;
    // Wipe this process's copy. The shim wipes its own.
    files.clear();
    report_view(shim, view.report(), tmpfs.as_ref())
        .map_err(failed("report the mounts to the shim"))
}

/// Reports the task's mounts to the shim. If the files' pages must be locked, also passes their
/// directory so the shim can lock them. This process's own locks are released on exec.
fn report_view(shim: &ChildEnd, view: &ViewReport, tmpfs: Option<&FilesTmpfs>) -> io::Result<()> {
    let mut notes = Vec::new();
    for path in &view.mirrored {
        notes.push(format!(
            "the task sees `{}` as a tmpfs that mirrors the node's entries; files that the task \
             creates directly in it are visible only to the task",
            path.display()
        ));
    }
    let directory = match tmpfs {
        Some(tmpfs) if view.needs_locking => {
            notes.push(NO_NOSWAP.to_owned());
            Some(tmpfs.directory()?)
        }
        _ => None,
    };
    // Limit the number of warnings so that they fit in one message.
    notes.truncate(MAX_NOTES);
    shim.ask(
        &Message::View { notes },
        directory.as_ref().map(AsFd::as_fd),
    )
}

/// Number of warnings that fit in a message. Each contains a path of up to 4 KiB.
const MAX_NOTES: usize = 6;

fn die_with_parent() -> io::Result<()> {
    Ok(rustix::process::set_parent_process_death_signal(Some(
        Signal::KILL,
    ))?)
}

/// Replaces this process with the task's program. Returns only on failure.
fn become_task(
    launch: &Launch,
    variables: &[Variable<'_>],
    shim: &ChildEnd,
    stdout: OwnedFd,
    stderr: OwnedFd,
    one_uid: bool,
) -> Fault {
    let program = match set_up_process(launch, one_uid) {
        Ok(program) => program,
        Err(fault) => return fault,
    };
    let ready = shim
        .ask(&Message::Armed, None)
        .and_then(|()| signals::unblock_all());
    if let Err(error) = ready {
        return Fault::failed("contact the shim", &error);
    }
    let [name, args @ ..] = &launch.argv[..] else {
        return Fault::Rejected("there is no command".to_owned());
    };
    let error = Command::new(program)
        .arg0(name)
        .args(args)
        .env_clear()
        .envs(launch.env.iter().map(|(name, value)| (name, value)))
        .envs(
            variables
                .iter()
                .map(|(name, value)| (name, OsStr::from_bytes(value))),
        )
        .stdin(Stdio::null())
        .stdout(stdout)
        .stderr(stderr)
        .exec();
    Fault::Failed(format!("exec: \"{name}\": {}", describe(&error)))
}

/// Finishes setting up the process after its mounts are ready. Returns the program's path.
fn set_up_process(launch: &Launch, one_uid: bool) -> Result<PathBuf, Fault> {
    let failed = |doing: &'static str| move |error: io::Error| Fault::failed(doing, &error);
    let _ = rustix::process::setsid();
    if launch.oom_score_adj != 0 {
        OpenOptions::new()
            .write(true)
            .open("/proc/self/oom_score_adj")
            .and_then(|mut file| file.write_all(launch.oom_score_adj.to_string().as_bytes()))
            .map_err(failed("set oom_score_adj"))?;
    }
    for limit in &launch.ulimits {
        limit.apply().map_err(|error| {
            Fault::Failed(format!("could not set ulimit {}: {error}", limit.name))
        })?;
    }
    rustix::process::umask(Mode::from_raw_mode(TASK_UMASK));
    rustix::process::chdir(&launch.dir).map_err(|error| {
        let text = describe(&error.into());
        Fault::Failed(format!("chdir to \"{}\": {text}", launch.dir.display()))
    })?;
    let capabilities = CapSet::from_bits(launch.capabilities);
    capabilities
        .limit_bounding_set()
        .map_err(failed("drop capabilities"))?;
    if !one_uid {
        become_user(launch).map_err(failed("switch to the task's user"))?;
    }
    if launch.identity.uid == 0 {
        capabilities
            .set_own_capabilities()
            .map_err(failed("drop capabilities"))?;
    }
    let program = find_program(launch)?;
    // Set the parent-death signal again, because the kernel clears it when the user changes.
    die_with_parent().map_err(failed("tie the task to its shim"))?;
    Ok(program)
}

fn become_user(launch: &Launch) -> io::Result<()> {
    let identity = &launch.identity;
    let groups: Vec<_> = identity
        .groups
        .iter()
        .map(|gid| Gid::from_raw(*gid))
        .collect();
    set_thread_groups(&groups)?;
    let gid = Gid::from_raw(identity.gid);
    set_thread_res_gid(gid, gid, gid)?;
    let uid = Uid::from_raw(identity.uid);
    Ok(set_thread_res_uid(uid, uid, uid)?)
}

/// Finds the program as execvp(3) does, using the task's own PATH.
fn find_program(launch: &Launch) -> Result<PathBuf, Fault> {
    let name = launch.argv.first().map_or("", String::as_str);
    let failed = |text: &str| Fault::Failed(format!("exec: \"{name}\": {text}"));
    if name.contains('/') {
        return match runnable(Path::new(name)) {
            Ok(()) => Ok(PathBuf::from(name)),
            Err(error) => Err(failed(&describe(&error))),
        };
    }
    let path = launch
        .env
        .iter()
        .find(|(key, _)| key == "PATH")
        .map_or("", |(_, path)| path);
    let mut denied = false;
    for dir in path.split(':').filter(|dir| !dir.is_empty()) {
        let candidate = Path::new(dir).join(name);
        match runnable(&candidate) {
            Ok(()) => return Ok(candidate),
            Err(error) => denied |= error.kind() == ErrorKind::PermissionDenied,
        }
    }
    Err(failed(if denied {
        "permission denied"
    } else {
        "executable file not found in $PATH"
    }))
}

fn runnable(path: &Path) -> io::Result<()> {
    if path.metadata()?.is_dir() {
        return Err(ErrorKind::IsADirectory.into());
    }
    Ok(access(path, Access::EXEC_OK)?)
}

/// Describes an error without its error number.
fn describe(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::NotFound => "no such file or directory".to_owned(),
        ErrorKind::PermissionDenied => "permission denied".to_owned(),
        ErrorKind::IsADirectory => "is a directory".to_owned(),
        ErrorKind::ArgumentListTooLong => {
            "the variables and arguments are too large in total; use \
                                           fewer or smaller variables"
                .to_owned()
        }
        _ => error.to_string(),
    }
}

/// Runs as PID 1 in the task's PID namespace. Forwards signals to the main process, reaps children,
/// and exits with the main process, after which the kernel kills any remaining processes.
fn run_init(main: u32, outcome: OwnedFd) -> ! {
    let _ = rustix::thread::set_name(c"waxseal-init");
    let _ = rustix::process::chdir("/");
    // The only privileged operation still needed is signaling another user's process.
    let _ = CapSet::from_bits(1 << CAP_KILL).set_own_capabilities();
    loop {
        let Ok(signal) = signals::wait() else {
            exit(EXIT_NOT_STARTED)
        };
        if signal != libc::SIGCHLD {
            let _ = signals::send(main.cast_signed(), signal);
            continue;
        }
        while let Ok(Some((pid, status))) = child_status(None) {
            if pid == main {
                exit(report(status, outcome));
            }
        }
    }
}

/// Reports to the shim how the main process exited, which the exit code alone can't convey. Returns
/// the exit code.
fn report(status: WaitStatus, outcome: OwnedFd) -> i32 {
    let (kind, number, code) = match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => (OUTCOME_EXITED, code, code),
        (None, Some(signal)) => (OUTCOME_SIGNALLED, signal, 128 + signal),
        (None, None) => return EXIT_NOT_STARTED,
    };
    let [a, b, c, d] = number.to_le_bytes();
    let _ = rustix::io::write(outcome, &[kind, a, b, c, d]);
    code
}
