//! `waxseal demo`: a tour of the main features, using real daemons on this machine.
//!
//! State, sockets, and logs are all in one temporary directory. To clean up, the nodes leave the
//! cluster (which stops their tasks), the daemons stop, and the directory is deleted.

mod check;
mod cluster;
mod engine;
mod identity;
mod kept;
mod keys;
mod leftovers;
mod node;
mod secret;
mod showcase;
mod step_log;

use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};
use waxseal_cluster::shell_word;

use crate::{
    commands::batch::keep_last,
    failure::{Exit, Failure, runtime_failure},
    output,
};
use leftovers::Leftovers;
use node::{DemoCluster, DemoNode};
use step_log::StepLog;

const DIR_PREFIX: &str = "waxseal-demo-";
/// Maximum length of the parent directory, so that socket paths fit in 108 bytes.
const MAX_DIR_BYTES: usize = 80;

/// Run a tour of Waxseal on this machine, then clean up
///
/// Starts a manager and a worker on 127.0.0.1 in a temporary directory. The demo delivers a secret
/// to a task, changes the secret while the task runs, renews the task's certificate, rotates the
/// root certificate, verifies a backup, and restarts and unlocks the manager. Each step prints the
/// equivalent command for a real host. You don't need root if the kernel allows user namespaces,
/// but without root the task doesn't get a certificate and is replaced when its secret changes.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Keep the daemons' logs even if the demo succeeds
    #[arg(long)]
    keep_logs: bool,

    /// Leave the cluster running so that you can try commands on it
    #[arg(long, conflicts_with = "keep_logs")]
    keep: bool,

    /// After the tour, open the web console on the cluster. Press Ctrl-C to clean up
    #[arg(long, conflicts_with_all = ["keep", "engine", "remove"])]
    console: bool,

    /// Run the task as a container on this host's Docker Engine. Requires root and an engine that
    /// isn't in a swarm
    #[arg(long, value_name = "SOCKET", num_args = 0..=1, default_missing_value = "auto", conflicts_with_all = ["keep", "remove"])]
    engine: Option<String>,

    /// Image to use with --engine; it must contain sh and sha256sum
    #[arg(
        long,
        value_name = "IMAGE",
        default_value = "busybox",
        requires = "engine"
    )]
    image: String,

    /// Stop and delete a cluster that --keep left running
    #[arg(long, value_name = "DIR", conflicts_with_all = ["keep", "keep_logs"])]
    remove: Option<PathBuf>,
}

pub(crate) fn run(args: Args, hosts: &[String]) -> Result<(), Failure> {
    if !hosts.is_empty() {
        return Err(
            Failure::usage("the demo starts its own daemons, so it doesn't accept -H")
                .hint("run the command again without -H"),
        );
    }
    if args.remove.is_none() {
        check::this_machine()?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| runtime_failure(&error))?;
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
    let mut manager = DemoNode::new("manager", dir.path());
    manager.engine = args.engine.clone();
    let mut demo = DemoCluster {
        manager,
        worker: DemoNode::new("worker", dir.path()),
        leftovers: Leftovers::new(dir.path()),
        dir,
    };
    let mut log = StepLog::begin();
    let result = tokio::select! {
        result = run_steps(&mut demo, &mut log, &args) => result,
        () = stop.received() => Err(Failure::refused("the demo was interrupted")),
    };
    let result = match result {
        Ok(()) if args.console => showcase::open(&demo.manager, &mut stop).await,
        result => result,
    };
    // If a daemon exited, its error is more useful than the timeout that it caused.
    let mut result = result.map_err(|failure| {
        let mut nodes = [&mut demo.manager, &mut demo.worker].into_iter();
        nodes.find_map(DemoNode::unexpected_exit).unwrap_or(failure)
    });
    if args.keep && result.is_ok() {
        log.end()?;
        return kept::leave_running(demo);
    }
    // Treat a closed pipe, as in `waxseal demo | head`, like Ctrl-C.
    let is_unread = matches!(&result, Err(failure) if failure.exit == Exit::Stopped);
    let is_stopped = stop.was_received || is_unread;
    // 1. Always clean up. Ignore signals meanwhile, so that nothing is left half removed.
    let torn_down = tear_down(&mut demo).await;
    // 2. Delete the directory, but keep the logs after a failure or with `--keep-logs`.
    let keep = (result.is_err() && !is_stopped) || torn_down.is_err() || args.keep_logs;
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
    if !is_stopped {
        result = result.map_err(|failure| log.failed(failure));
    }
    outcome(result, is_stopped, torn_down).map_err(logs_hint)?;
    if let Some(logs) = &logs {
        output::line(format!("the daemons' logs are in {}", logs.display()))?;
    }
    if args.console {
        return output::line("Removed the demo cluster");
    }
    log.end()
}

/// Combines the results of the tour and the cleanup. If both failed, prints the tour's failure.
fn outcome(
    tour: Result<(), Failure>,
    is_stopped: bool,
    cleanup: Result<(), Failure>,
) -> Result<(), Failure> {
    let mut outcome = tour;
    match cleanup {
        Ok(()) if is_stopped => {
            outcome = outcome.map_err(|it| it.hint("everything has been cleaned up"))
        }
        Ok(()) => {}
        Err(failure) => {
            let message = format!("the cleanup failed: {}", failure.message);
            keep_last(&mut outcome, Failure { message, ..failure });
        }
    }
    outcome
}

async fn run_steps(demo: &mut DemoCluster, log: &mut StepLog, args: &Args) -> Result<(), Failure> {
    if args.engine.is_some() {
        return engine::run(demo, log, &args.image).await;
    }
    let unlock_key = cluster::create(demo, log).await?;
    let reader = secret::deliver(log, &demo.manager, &secret::NATIVE).await?;
    identity::show(log, &demo.manager, &reader).await?;
    keys::protect(log, &mut demo.manager, &reader, &unlock_key).await?;
    if args.console {
        return showcase::fill(log, &demo.manager).await;
    }
    if args.keep {
        return Ok(());
    }
    reader.remove(log, &demo.manager.client()).await?;
    cluster::remove(demo, log).await
}

/// Stops both nodes, and then kills any remaining tasks.
async fn tear_down(demo: &mut DemoCluster) -> Result<(), Failure> {
    demo.leftovers.find_tasks();
    demo.worker.tear_down().await;
    demo.manager.tear_down().await;
    demo.leftovers.kill_shims().await;
    demo.leftovers.ensure_none()
}

/// Creates the temporary directory, in `/tmp` if `TMPDIR` is too long for socket paths.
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
                "cannot create a directory in {}: {error}",
                parent.display()
            ))
            .hint("set TMPDIR to a writable directory")
        })
}

/// Removes the directory. Returns the path of the logs if they are kept.
fn remove(dir: TempDir, keep_logs: bool) -> Result<Option<PathBuf>, Failure> {
    let path = dir.path().to_owned();
    let failed = |error: std::io::Error| {
        Failure::refused(format!("cannot remove {}: {error}", path.display()))
            .hint(format!("remove it with `rm -r {}`", shell_word(&path)))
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
        if entry.is_dir() {
            std::fs::remove_dir_all(&entry).map_err(failed)?;
        } else if !is_log {
            std::fs::remove_file(&entry).map_err(failed)?;
        }
    }
    Ok(Some(kept))
}

/// Catches the signals that end the demo or the console: Ctrl-C, SIGTERM, and a closed terminal.
pub(crate) struct Stop {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    hangup: tokio::signal::unix::Signal,
    was_received: bool,
}

impl Stop {
    pub(crate) fn catch() -> Result<Stop, Failure> {
        let catch = |kind| {
            signal(kind).map_err(|error| {
                Failure::new(
                    Exit::Refused,
                    format!("cannot install signal handlers: {error}"),
                )
            })
        };
        Ok(Stop {
            interrupt: catch(SignalKind::interrupt())?,
            terminate: catch(SignalKind::terminate())?,
            hangup: catch(SignalKind::hangup())?,
            was_received: false,
        })
    }

    pub(crate) async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
        self.was_received = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_demo_claims_to_have_cleaned_up_only_if_it_did() {
        // Ctrl-C, and a closed pipe.
        for exit in [Exit::Refused, Exit::Stopped] {
            let end = |cleanup| outcome(Err(Failure::new(exit, "")), true, cleanup).unwrap_err();
            let failed = end(Err(Failure::refused("a mount remains").hint("remove it")));
            assert_eq!(failed.message, "the cleanup failed: a mount remains");
            assert_eq!(failed.hint.unwrap(), "remove it");
            assert_eq!(failed.exit, Exit::Refused);
            let clean = end(Ok(()));
            assert_eq!(clean.hint.unwrap(), "everything has been cleaned up");
            assert_eq!(clean.exit, exit);
        }
    }
}
