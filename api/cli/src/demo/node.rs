//! The demo's nodes, each a daemon in its own process.

use std::{
    fs::OpenOptions,
    net::{Ipv4Addr, TcpListener},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::{
    io::AsyncWriteExt,
    process::{Child, Command},
    time::timeout,
};
use waxseal_api::LeaveMode;
use waxseal_client::{Client, Socket};

use super::leftovers::Leftovers;
use crate::{commands::swarm, failure::Failure, wait::Wait};

/// Timeout for a daemon's first response, which takes milliseconds on an idle machine.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for leaving, which can take the tasks' whole stop grace period (10 s by default).
const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a daemon to exit. Must be longer than the daemon's own shutdown timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const SHUTDOWN_TIMEOUT_SECS: &str = "5";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The demo's two nodes and everything that must be cleaned up afterward.
pub(super) struct DemoCluster {
    pub(super) dir: TempDir,
    pub(super) manager: DemoNode,
    pub(super) worker: DemoNode,
    pub(super) leftovers: Leftovers,
}

pub(super) struct DemoNode {
    name: &'static str,
    dir: PathBuf,
    log: PathBuf,
    socket: Socket,
    /// The value of the daemon's `--engine` flag.
    pub(super) engine: Option<String>,
    child: Option<Child>,
}

impl DemoNode {
    pub(super) fn new(name: &'static str, dir: &Path) -> DemoNode {
        DemoNode {
            name,
            dir: dir.join(name),
            log: dir.join(format!("{name}.log")),
            socket: Socket::at(dir.join(format!("{name}.sock"))),
            engine: None,
            child: None,
        }
    }

    pub(super) fn client(&self) -> Client {
        Client::new(self.socket.clone())
    }

    /// Runs a `waxseal` command against this daemon. Returns its output if it succeeds.
    pub(super) async fn run(&self, args: &[&str], input: &[u8]) -> Result<Vec<String>, Failure> {
        let failed = |cause: &dyn std::fmt::Display| {
            Failure::refused(format!("`waxseal {}` failed: {cause}", args.join(" ")))
        };
        let mut command = Command::new("/proc/self/exe");
        command.arg0("waxseal").args(args).kill_on_drop(true);
        command.env("WAXSEAL_HOST", self.socket.to_string());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.stdin(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| failed(&error))?;
        if let Some(mut stdin) = child.stdin.take() {
            // If the command exits without reading its input, its own error is more useful.
            let _ = stdin.write_all(input).await;
        }
        let output = child.wait_with_output().await;
        let output = output.map_err(|error| failed(&error))?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(failed(&(stdout + stderr).trim()));
        }
        Ok(stdout.lines().map(str::to_owned).collect())
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn socket(&self) -> &Socket {
        &self.socket
    }

    /// Returns the command that you would type to start this daemon.
    pub(super) fn command(&self) -> String {
        let engine = self.engine.as_ref();
        format!(
            "waxseal daemon -H {} --data-root {}{}",
            self.socket,
            self.dir.join("data").display(),
            engine.map_or_else(String::new, |engine| format!(" --engine {engine}"))
        )
    }

    /// Starts the daemon and waits until it responds. Returns its process ID.
    pub(super) async fn start(&mut self) -> Result<u32, Failure> {
        let failed = |error: std::io::Error| {
            Failure::refused(format!("cannot start the {}: {error}", self.name))
        };
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .map_err(failed)?;
        let output = log.try_clone().map_err(failed)?;
        let mut command = std::process::Command::new("/proc/self/exe");
        command
            .arg0("waxseal")
            .arg("daemon")
            .arg("--host")
            .arg(self.socket.to_string())
            .arg("--data-root")
            .arg(self.dir.join("data"))
            .arg("--exec-root")
            .arg(self.dir.join("exec"))
            // Ignore this machine's own configuration file.
            .arg("--config-file=/dev/null")
            .arg(format!("--shutdown-timeout={SHUTDOWN_TIMEOUT_SECS}"))
            .args(self.engine.iter().flat_map(|engine| ["--engine", engine]))
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(log)
            .env_remove("NOTIFY_SOCKET")
            // Ctrl-C must reach only the demo, which then stops its daemons in order.
            .process_group(0);
        let mut command = Command::from(command);
        command.kill_on_drop(true);
        let mut child = command.spawn().map_err(failed)?;
        let pid = child.id().unwrap_or_default();
        let goal = format!("the {} to respond", self.name);
        let wait = Wait::new(goal, Some(START_TIMEOUT)).every(POLL_INTERVAL);
        let responded = wait.until(async |_| {
            let version = self.client().get::<serde_json::Value>("/version").await;
            match child.try_wait() {
                Ok(Some(status)) => Err(self.exit_error(status)),
                _ => Ok(version.is_ok().then_some(pid)),
            }
        });
        let responded = responded.await;
        self.child = Some(child);
        responded
    }

    fn exit_error(&self, status: ExitStatus) -> Failure {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let last = log
            .lines()
            .rfind(|line| line.starts_with("error: "))
            .unwrap_or_default();
        let why = last
            .strip_prefix("error: ")
            .map(|why| format!(": {why}"))
            .unwrap_or_default();
        Failure::refused(format!("the {} exited ({status}){why}", self.name))
    }

    /// Returns the daemon's error if it has exited unexpectedly.
    pub(super) fn unexpected_exit(&mut self) -> Option<Failure> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        Some(self.exit_error(status))
    }

    /// Stops the daemon; its tasks keep running.
    pub(super) async fn stop(&mut self) -> Result<(), Failure> {
        let Some(mut child) = self.child.take() else {
            return Ok(());
        };
        if let Some(pid) = pid(&child) {
            // This fails if the daemon has already exited.
            let _ = kill_process(pid, Signal::TERM);
        }
        match timeout(STOP_TIMEOUT, child.wait()).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(self.exit_error(status)),
            Ok(Err(error)) => Err(Failure::refused(format!(
                "cannot wait for the {} to exit: {error}",
                self.name
            ))),
            Err(_) => {
                let _ = child.kill().await;
                Err(Failure::refused(format!(
                    "the {} didn't stop within {} s and was killed",
                    self.name,
                    STOP_TIMEOUT.as_secs()
                )))
            }
        }
    }

    /// Leaves the cluster and stops the daemon, if it is running.
    pub(super) async fn tear_down(&mut self) {
        if self.child.is_none() {
            return;
        }
        self.leave().await;
        let _ = self.stop().await;
    }

    /// Leaves the cluster. Ignores errors, because the daemon is stopped next in any case.
    pub(super) async fn leave(&self) {
        let _ = timeout(
            LEAVE_TIMEOUT,
            swarm::leave(&self.client(), LeaveMode::DiscardUnsaved),
        )
        .await;
    }

    /// Lets the daemon keep running after this process exits.
    pub(super) fn leave_running(&mut self) {
        // Dropping the handle would kill the daemon.
        std::mem::forget(self.child.take());
    }
}

fn pid(child: &Child) -> Option<Pid> {
    child
        .id()
        .and_then(|pid| i32::try_from(pid).ok())
        .and_then(Pid::from_raw)
}

/// Returns a loopback address with a free port.
pub(super) fn free_address() -> Result<String, Failure> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .and_then(|listener| listener.local_addr())
        .map(|address| address.to_string())
        .map_err(|error| Failure::refused(format!("cannot find a free port on 127.0.0.1: {error}")))
}
