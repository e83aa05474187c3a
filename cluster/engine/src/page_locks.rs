//! Keeps the containers' secrets and configs out of swap.
//!
//! This follows the engine's mount table instead of the assignments, so it also works while the
//! node is locked or has no manager.

use std::{fs::File, io, path::PathBuf, sync::Arc, time::Duration};

use tokio::{
    io::{Interest, unix::AsyncFd},
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tracing::warn;
use waxseal_mount::{RunningProcess, lock_container_files};

use crate::context::GateContext;

/// How often to look for the engine, and to retry files that couldn't be locked.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between scans. Starting one container changes the mount table several times.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// Locks each container's files for as long as the engine has them mounted. Never returns.
pub(crate) async fn keep(context: Arc<GateContext>) {
    let (mut engine, mut data_root) = (None::<RunningProcess>, None);
    let mut has_warned = false;
    loop {
        if !engine.as_ref().is_some_and(RunningProcess::is_alive) {
            let found = timeout(RETRY_INTERVAL, find_engine(&context)).await;
            let (process, root) = found.ok().flatten().unzip();
            (engine, data_root) = (process, root.or(data_root));
        }
        // With socket activation, the listening process outlives a change of the data root.
        data_root = context.status.borrow().data_root.clone().or(data_root);
        let Some(root) = data_root.clone() else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        // Containers keep running if their engine is killed.
        let pid = (engine.as_ref()).map_or_else(std::process::id, RunningProcess::pid);
        // Subscribe first, so that a change during the scan isn't missed.
        let table = watch_mounts(pid);
        match spawn_blocking(move || lock_container_files(pid, &root)).await {
            Ok(Ok(())) => has_warned = false,
            Ok(Err(error)) if !has_warned && table.is_ok() => {
                has_warned = true;
                warn!(
                    %error,
                    "a container's secrets may be written to swap because their pages could not be \
                     locked; run the daemon as root, raise RLIMIT_MEMLOCK, or turn off swap"
                );
            }
            _ => {}
        }
        sleep(SCAN_INTERVAL).await;
        match &table {
            Ok(table) => drop(timeout(RETRY_INTERVAL, table.ready(Interest::PRIORITY)).await),
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Returns the engine's process and data root.
async fn find_engine(context: &GateContext) -> Option<(RunningProcess, PathBuf)> {
    let process = RunningProcess::open(context.docker.pid().await?).ok()?;
    let info = context.docker.info().await.ok()?;
    Some((process, info.docker_root_dir.into()))
}

/// Returns a descriptor that becomes ready when a process's mount namespace changes.
#[expect(unsafe_code, reason = "registering a descriptor requires it")]
fn watch_mounts(pid: u32) -> io::Result<AsyncFd<File>> {
    let table = File::open(format!("/proc/{pid}/mountinfo"))?;
    // SAFETY: the file owns its descriptor, and nothing replaces the file.
    Ok(unsafe { AsyncFd::register_with_interest(table, Interest::PRIORITY) }?)
}
