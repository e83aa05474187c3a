//! Tracks a running save command across a restart of the daemon.
//!
//! The command outlives a killed daemon, because interrupting it could leave the store empty. The
//! next daemon must not use the store until that orphan is gone, or it could overwrite a newer key.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::{sleep, timeout};
use waxseal_mount::{is_alive, start_time};

/// Holds the boot ID, the PID, and the start time, which together identify a process.
const FILE: &str = "unlock-save.pid";
/// Time for an orphan to finish. It is shorter than a rotation's wait for this manager.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The file that identifies the running save command.
pub(crate) struct RunningSave(PathBuf);

impl RunningSave {
    pub(crate) fn in_dir(dir: &Path) -> RunningSave {
        RunningSave(dir.join(FILE))
    }

    /// Records a command that has just started. A full disk must not keep the key from being saved.
    pub(super) fn record(&self, pid: u32) {
        if let Some((boot, started)) = boot_id().zip(start_time(pid))
            && let Err(error) = fs::write(&self.0, format!("{boot} {pid} {started}\n"))
        {
            tracing::warn!(%error, "failed to record the save command's process ID");
        }
    }

    pub(super) fn clear(&self) {
        // A leftover file is harmless once its process has exited.
        let _ = fs::remove_file(&self.0);
    }

    /// Waits for a command that an earlier daemon started, and kills it if it takes too long.
    pub(crate) async fn end_orphan(&self) {
        let Some((pid, started)) = self.read() else {
            return;
        };
        let exited = async {
            while is_alive(pid, started) {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(ORPHAN_TIMEOUT, exited).await.is_err()
            && let Some(group) = i32::try_from(pid).ok().and_then(Pid::from_raw)
        {
            tracing::warn!(
                pid,
                "killing a save command that an earlier daemon left running"
            );
            let _ = kill_process_group(group, Signal::KILL);
        }
        self.clear();
    }

    fn read(&self) -> Option<(u32, u64)> {
        let text = fs::read_to_string(&self.0).ok()?;
        let (pid, started) = text.strip_prefix(&boot_id()?)?.trim().split_once(' ')?;
        // Signaling process group 1 would signal every process.
        Some((
            pid.parse().ok().filter(|pid| *pid > 1)?,
            started.parse().ok()?,
        ))
    }
}

fn boot_id() -> Option<String> {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::{
        os::unix::process::{CommandExt, ExitStatusExt},
        process::Command,
    };

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_recorded_process_is_killed_and_only_after_the_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let running = RunningSave::in_dir(dir.path());
        let mut child = Command::new("sleep")
            .arg("60")
            .process_group(0)
            .spawn()
            .unwrap();
        let (pid, begun) = (child.id(), Instant::now());
        let (boot, started) = (boot_id().unwrap(), start_time(pid).unwrap());
        for other in [format!("other {pid} {started}"), format!("{boot} {pid} 1")] {
            fs::write(&running.0, other).unwrap();
            running.end_orphan().await;
            assert!(begun.elapsed().is_zero() && is_alive(pid, started));
        }
        running.record(pid);
        running.end_orphan().await;
        assert_eq!(child.wait().unwrap().signal(), Some(9));
        assert!(begun.elapsed() >= ORPHAN_TIMEOUT);
    }
}
