//! Detects when the launcher has started a container's program.
//!
//! The engine reports a task as running as soon as its launcher starts. That status is held back,
//! because a start-first update must not stop the old task for a program that never starts. If the
//! launcher fails, the container's exit replaces the status.

use std::{fs, sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use waxseal_ca::Clock;
use waxseal_cluster::{objects::Task, task_name, timestamp};
use waxseal_mount::children_of;

use crate::context::GateContext;

/// The interval between checks starts at this value and doubles.
const MIN_INTERVAL: Duration = Duration::from_millis(5);
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// Keeps an unresponsive container from delaying the other tasks' statuses.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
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
            if has_started(&context, task).await {
                statuses.confirm_launch(&task.id, timestamp(clock.now()));
            }
        }
        interval = tokio::select! {
            () = statuses.next_launch() => MIN_INTERVAL,
            () = sleep(interval), if !tasks.is_empty() => MAX_INTERVAL.min(interval * 2),
        };
    }
}

async fn has_started(context: &GateContext, task: &Task) -> bool {
    let container = context.statuses.latest(task).container.unwrap_or_default();
    if let Ok(pid) = u32::try_from(container.pid)
        && let Ok(groups) = fs::read_to_string(format!("/proc/{pid}/cgroup"))
        && !container.container_id.is_empty()
        && groups.contains(&container.container_id)
    {
        return has_program(pid, MAX_DEPTH);
    }
    // The PID is missing or outdated, or it's from another PID namespace.
    let name = task_name(task);
    let listed = timeout(LIST_TIMEOUT, context.docker.process_names(&name)).await;
    matches!(listed, Ok(Ok(names)) if names.iter().any(|name| is_program(name.as_bytes())))
}

fn has_program(pid: u32, depth: usize) -> bool {
    let has_child = |all: Vec<u32>| all.into_iter().any(|child| has_program(child, depth - 1));
    fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| is_program(&name))
        || depth > 0 && children_of(pid).is_ok_and(has_child)
}

/// A process has the name of the file that it executed last. `ps` marks zombies as defunct.
fn is_program(name: &[u8]) -> bool {
    name.trim_ascii_end() != b"docker-init"
        && !name.starts_with(b"runc:")
        && !name.ends_with(b"<defunct>")
}
