//! `waxseal demo`: the main features on this machine, with the same daemons and calls as on real
//! hosts.
//!
//! Everything is in one temporary directory: state, sockets, logs. It is always removed at the end,
//! in this order: members leave (their tasks end), daemons stop, the directory is deleted. Every
//! wait has a timeout.

mod check;
mod engine;
mod kept;
mod leftovers;
mod member;
mod step_log;
mod steps;

use std::path::{Path, PathBuf};

use leftovers::Leftovers;
use member::Member;
use step_log::StepLog;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    failure::{Exit, Failure, no_runtime},
    output,
};

/// Prefix of the directories.
const DIR_PREFIX: &str = "waxseal-demo-";
/// Limit for the directory's name that leaves enough for a socket's name in it.
const MAX_DIR_BYTES: usize = 80;

/// Try Waxseal on this machine: a cluster, a secret, a task, lock and unlock; nothing is left behind
///
/// Starts a manager and a worker on 127.0.0.1 with directories of their own, creates a sealed
/// cluster, and runs a service that reads a secret from /run/secrets. Needs no set-up and no
/// root; without root, the kernel must allow user namespaces. Prints each step with its time and
/// the docker command that does the same.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Keep the daemons' logs also after success
    #[arg(long)]
    keep_logs: bool,

    /// Leave the cluster running to try commands on, and print how to reach and remove it
    #[arg(long, conflicts_with = "keep_logs")]
    keep: bool,

    /// Show one node and one socket with this host's Docker Engine, which runs a container; the engine
    /// must be in no swarm. Needs root
    #[arg(long, value_name = "SOCKET", num_args = 0..=1, default_missing_value = "auto", conflicts_with_all = ["keep", "remove"])]
    engine: Option<String>,

    /// Image of that container, with sh and sha256sum
    #[arg(
        long,
        value_name = "IMAGE",
        default_value = "busybox",
        requires = "engine"
    )]
    image: String,

    /// Remove a cluster that `--keep` left: its nodes, tasks and files
    #[arg(long, value_name = "DIR", conflicts_with_all = ["keep", "keep_logs"])]
    remove: Option<PathBuf>,
}

/// The cluster of the demonstration: its two nodes, and what has to be removed after it.
struct DemoCluster {
    dir: TempDir,
    manager: Member,
    worker: Member,
    leftovers: Leftovers,
}

pub(crate) fn run(args: Args, hosts: &[String]) -> Result<(), Failure> {
    if !hosts.is_empty() {
        return Err(
            Failure::usage("the demonstration brings its own daemons and takes no -H")
                .hint("run `waxseal demo` alone"),
        );
    }
    if args.remove.is_none() {
        check::this_machine()?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| no_runtime(&error))?;
    runtime.block_on(async {
        match args.remove {
            Some(dir) => kept::remove(&dir).await,
            None => show(args).await,
        }
    })
}

async fn show(args: Args) -> Result<(), Failure> {
    let mut stop = Stop::catch()?;
    let dir = directory()?;
    let manager = Member::new("manager", dir.path());
    let mut demo = DemoCluster {
        manager: match &args.engine {
            Some(engine) => manager.with_engine(engine.clone()),
            None => manager,
        },
        worker: Member::new("worker", dir.path()),
        leftovers: Leftovers::of(dir.path()),
        dir,
    };
    let mut log = StepLog::begin();
    let shown = tokio::select! {
        shown = steps_of(&mut demo, &mut log, &args) => shown,
        () = stop.asked() => Err(Failure::refused("stopped before its end")),
    };
    // The end of a daemon explains more than the timeout that follows from it.
    let shown = shown.map_err(|failure| {
        let mut members = [&mut demo.manager, &mut demo.worker].into_iter();
        members.find_map(Member::has_ended).unwrap_or(failure)
    });
    if args.keep && shown.is_ok() {
        log.end()?;
        return kept::leave_running(demo);
    }
    // A reader that closes the output has seen enough, like one that stops the demonstration.
    let is_unread = matches!(&shown, Err(failure) if failure.exit == Exit::ClosedOutput);
    let is_stopped = stop.was_asked || is_unread;
    // 1. Remove everything, whatever happened. Signals are ignored, as they would leave more
    // behind.
    let torn_down = tear_down(&mut demo).await;
    // 2. Delete the directory, except for the logs if they are useful.
    let keep = (shown.is_err() && !is_stopped) || torn_down.is_err() || args.keep_logs;
    let logs = remove(demo.dir, keep)?;
    let logs_hint = |failure: Failure| match (&logs, &failure.hint) {
        (Some(logs), None) => {
            failure.hint(format!("the daemons' logs are kept in {}", logs.display()))
        }
        (Some(logs), Some(hint)) => {
            let hint = format!("{hint}; the daemons' logs are kept in {}", logs.display());
            failure.hint(hint)
        }
        (None, _) => failure,
    };
    match (shown, torn_down) {
        (Err(failure), _) if is_stopped => Err(failure.hint("nothing is left behind")),
        (Err(failure), _) => Err(logs_hint(log.failed(failure))),
        (Ok(()), Err(failure)) => Err(logs_hint(failure)),
        (Ok(()), Ok(())) => {
            if let (true, Some(logs)) = (args.keep_logs, &logs) {
                output::line(format!("the daemons' logs are in {}", logs.display()))?;
            }
            log.end()
        }
    }
}

async fn steps_of(demo: &mut DemoCluster, log: &mut StepLog, args: &Args) -> Result<(), Failure> {
    match args.engine {
        Some(_) => engine::all(demo, log, &args.image).await,
        None => steps::all(demo, log, args.keep).await,
    }
}

/// Members leave, daemons stop; then remaining tasks are ended.
async fn tear_down(demo: &mut DemoCluster) -> Result<(), Failure> {
    demo.leftovers.find_tasks();
    demo.worker.tear_down().await;
    demo.manager.tear_down().await;
    demo.leftovers.end_shims().await;
    demo.leftovers.none()
}

/// Creates a directory, in another place if its name leaves too little for a socket's.
fn directory() -> Result<TempDir, Failure> {
    let usual = std::env::temp_dir();
    let parent = if usual.as_os_str().len() <= MAX_DIR_BYTES {
        &*usual
    } else {
        Path::new("/tmp")
    };
    tempfile::Builder::new()
        .prefix(DIR_PREFIX)
        .tempdir_in(parent)
        .map_err(|error| {
            Failure::refused(format!(
                "no directory could be made in {}: {error}",
                parent.display()
            ))
            .hint("set TMPDIR to a directory that you may write")
        })
}

/// Removes the directory. Returns the path of the logs if they are kept.
fn remove(dir: TempDir, keep_logs: bool) -> Result<Option<PathBuf>, Failure> {
    let path = dir.path().to_owned();
    let failed = |error: std::io::Error| {
        Failure::refused(format!("{} could not be removed: {error}", path.display()))
            .hint(format!("remove it with `rm -r {}`", path.display()))
    };
    if !keep_logs {
        dir.close().map_err(failed)?;
        return Ok(None);
    }
    let kept = dir.keep();
    for entry in std::fs::read_dir(&kept).map_err(failed)? {
        let entry = entry.map_err(failed)?.path();
        let is_log = entry
            .extension()
            .is_some_and(|extension| extension == "log");
        match entry.is_dir() {
            true => std::fs::remove_dir_all(&entry).map_err(failed)?,
            false if !is_log => std::fs::remove_file(&entry).map_err(failed)?,
            false => {}
        }
    }
    Ok(Some(kept))
}

/// Requests to end early: Ctrl-C, SIGTERM or a closed terminal.
struct Stop {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    hangup: tokio::signal::unix::Signal,
    was_asked: bool,
}

impl Stop {
    fn catch() -> Result<Stop, Failure> {
        let catch = |kind| {
            signal(kind).map_err(|error| {
                Failure::new(Exit::Refused, format!("signals cannot be caught: {error}"))
            })
        };
        Ok(Stop {
            interrupt: catch(SignalKind::interrupt())?,
            terminate: catch(SignalKind::terminate())?,
            hangup: catch(SignalKind::hangup())?,
            was_asked: false,
        })
    }

    async fn asked(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
        self.was_asked = true;
    }
}
