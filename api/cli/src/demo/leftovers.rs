//! Finds the processes and mounts that a demo has left behind, and stops the processes.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use waxseal_mount::MountTable;

use crate::{failure::Failure, wait::Wait};

/// Time to wait after SIGKILL. A shim and its task normally exit within milliseconds.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait after SIGTERM, because a daemon finishes its open requests before it exits.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies the demo's processes by the directory or task ID in their command lines.
pub(super) struct Leftovers {
    dir: PathBuf,
    tasks: BTreeSet<String>,
}

impl Leftovers {
    pub(super) fn new(dir: &Path) -> Leftovers {
        Leftovers {
            dir: dir.to_owned(),
            tasks: BTreeSet::new(),
        }
    }

    /// Collects the task IDs from both nodes' directories.
    pub(super) fn find_tasks(&mut self) {
        for node in ["manager", "worker"] {
            let records = fs::read_dir(self.dir.join(node).join("exec/tasks"));
            let names = records.into_iter().flatten().flatten();
            self.tasks
                .extend(names.filter_map(|entry| entry.file_name().into_string().ok()));
        }
    }

    /// Kills the shims that outlived their daemon. The kernel then kills their tasks.
    pub(super) async fn kill_shims(&self) {
        terminate(|| self.shims(), Signal::KILL, KILL_TIMEOUT).await;
    }

    /// Stops the daemons that `--keep` left running.
    pub(super) async fn stop_daemons(&self) {
        terminate(|| self.daemons(), Signal::TERM, STOP_TIMEOUT).await;
        terminate(|| self.daemons(), Signal::KILL, KILL_TIMEOUT).await;
    }

    fn daemons(&self) -> Vec<Pid> {
        let is_daemon = |words: &[String]| {
            words.get(1).is_some_and(|word| word == "daemon")
                && words
                    .iter()
                    .any(|word| Path::new(word).starts_with(&self.dir))
        };
        processes()
            .into_iter()
            .filter(|(_, words)| is_daemon(words))
            .map(|(pid, _)| pid)
            .collect()
    }

    fn shims(&self) -> Vec<Pid> {
        let is_shim = |words: &[String]| {
            words.get(1).is_some_and(|word| word == "shim")
                && words.iter().any(|word| self.tasks.contains(word))
        };
        processes()
            .into_iter()
            .filter(|(_, words)| is_shim(words))
            .map(|(pid, _)| pid)
            .collect()
    }

    /// Returns an error that names a remaining process or mount, if there is one.
    pub(super) fn ensure_none(&self) -> Result<(), Failure> {
        let dir = self.dir.to_string_lossy();
        // `sudo waxseal demo --remove DIR` also has the directory in its command line.
        let is_demo = |words: &[String]| words.iter().any(|word| word == "demo");
        let ours = |words: &[String]| {
            !is_demo(words)
                && words
                    .iter()
                    .any(|word| word.contains(&*dir) || self.tasks.contains(word))
        };
        let own = rustix::process::getpid();
        let left = processes()
            .into_iter()
            .find(|(pid, words)| *pid != own && ours(words));
        if let Some((pid, words)) = left {
            return Err(Failure::refused(format!(
                "process {pid} is still running: {}",
                words.join(" ")
            ))
            .hint(format!("stop it with `kill {pid}`")));
        }
        let mounts = MountTable::own().unwrap_or_default();
        let is_ours = |path: &Path| path.starts_with(&self.dir);
        match (mounts.all()).find(|mount| is_ours(&mount.path) || is_ours(&mount.root)) {
            Some(mount) => Err(Failure::refused(format!(
                "a mount remains: {}",
                mount.path.display()
            ))
            .hint("remove it with `umount`")),
            None => Ok(()),
        }
    }
}

/// Signals each process once and waits up to `timeout` for all of them to exit.
async fn terminate(left: impl Fn() -> Vec<Pid>, signal: Signal, timeout: Duration) {
    let mut signaled = BTreeSet::new();
    let wait = Wait::new("the processes to exit", Some(timeout)).every(POLL_INTERVAL);
    let exited = wait.until(async |_| {
        let left = left();
        for pid in left
            .iter()
            .filter(|pid| signaled.insert(pid.as_raw_nonzero()))
        {
            let _ = kill_process(*pid, signal);
        }
        Ok(left.is_empty().then_some(()))
    });
    // The caller finds the processes that remain.
    let _ = exited.await;
}

pub(super) fn is_alive(pid: i32) -> bool {
    Path::new("/proc").join(pid.to_string()).exists()
}

fn processes() -> Vec<(Pid, Vec<String>)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let process = |entry: fs::DirEntry| {
        let pid = entry
            .file_name()
            .to_str()?
            .parse()
            .ok()
            .and_then(Pid::from_raw)?;
        let line = fs::read(entry.path().join("cmdline")).ok()?;
        let words = line.split(|&byte| byte == 0);
        Some((
            pid,
            words
                .map(|word| String::from_utf8_lossy(word).into_owned())
                .collect(),
        ))
    };
    entries.filter_map(process).collect()
}
