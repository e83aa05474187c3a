//! Detects when the launcher has started a container's program.
//!
//! The engine reports a task as running as soon as its launcher is. That status is held back,
//! because a start-first update must not stop the old task for a program that never starts. If the
//! launcher fails, the container's exit replaces the status.

use std::{fs, sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use waxseal_ca::Clock;
use waxseal_cluster::{objects::Task, task_name, timestamp};
use waxseal_mount::children_of;

use crate::{context::GateContext, docker::ContainerState};

/// The interval between checks starts at this value and doubles.
const MIN_INTERVAL: Duration = Duration::from_millis(5);
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// Keeps an unresponsive container from delaying the other tasks' statuses.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// With `init: true`, the program is the launcher's child. An entrypoint can also execute Docker's
/// own init process, which has the same name as the launcher.
const MAX_DEPTH: usize = 2;

/// Releases each held status once its program has started. Never returns.
pub(crate) async fn watch(context: Arc<GateContext>, clock: Arc<dyn Clock>) {
    let statuses = &context.statuses;
    let mut interval = MIN_INTERVAL;
    loop {
        let tasks = statuses.launching();
        for task in &tasks {
            if (main_process(&context, task).await).is_some_and(|pid| has_program(pid, MAX_DEPTH)) {
                statuses.confirm_launch(&task.id, timestamp(clock.now()));
            }
        }
        interval = tokio::select! {
            () = statuses.next_launch() => MIN_INTERVAL,
            () = sleep(interval), if !tasks.is_empty() => MAX_INTERVAL.min(interval * 2),
        };
    }
}

async fn main_process(context: &GateContext, task: &Task) -> Option<u32> {
    let container = context.statuses.latest(task).container;
    if let Some(container) = container.filter(|it| it.pid > 0) {
        return u32::try_from(container.pid).ok();
    }
    // The engine omits the PID if it fails to inspect the container.
    let name = task_name(task);
    match timeout(INSPECT_TIMEOUT, context.docker.container_state(&name)).await {
        Ok(Ok(ContainerState::Running { pid, .. })) => Some(pid),
        _ => None,
    }
}

fn has_program(pid: u32, depth: usize) -> bool {
    // A process has the name of the file that it executed last.
    let Ok(name) = fs::read(format!("/proc/{pid}/comm")) else {
        return false;
    };
    if name != b"docker-init\n" {
        return !name.starts_with(b"runc:");
    }
    depth > 0 && children_of(pid).is_ok_and(|all| all.iter().any(|it| has_program(*it, depth - 1)))
}
