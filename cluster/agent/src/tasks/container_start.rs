//! Watches a new container's files before its program runs.
//!
//! The engine can't be made to wait, so this checks afterward whether the watches came early
//! enough. It doesn't follow the task's status, which a busy engine reports too late.

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;
use waxseal_cluster::{
    objects::{Task, TaskState},
    task_name,
};
use waxseal_engine::ContainerState;
use waxseal_mount::{Opens, ReadTracker, StartLine};
use waxseal_wire::assignments::AssignedSet;

use crate::{context::AgentContext, tasks::reads::SharedTracker};

/// How often to look for a starting container's files. An engine needs tens of milliseconds
/// between writing them and creating the container's process.
const FILES_INTERVAL: Duration = Duration::from_millis(4);
/// How often to check whether a container has started with files that the daemon can't see, and
/// to retry if the engine doesn't respond.
const ENGINE_INTERVAL: Duration = Duration::from_secs(1);
/// How long to follow a container's start, which can be slow if many containers start together.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Follows a task's start in the background. Returns `None` unless the task is a new container.
pub(super) fn watch_container(
    context: &Arc<AgentContext>,
    task: &Arc<Task>,
    shared: &SharedTracker,
) -> Option<AbortOnDropHandle<()>> {
    let can_watch = context.facts.is_root && context.containers.is_container(task);
    if !can_watch || context.reports.state(task) > TaskState::Starting {
        return None;
    }
    let (context, task, shared) = (Arc::clone(context), Arc::clone(task), shared.clone());
    shared.set_verified(false);
    let watching = async move {
        if watch(&context, &task, &shared).await.is_none() {
            shared.tracker.doubt();
            if context.reports.state(&task) <= TaskState::Running {
                info!(task = %task.id, "can't tell whether the container read its files at startup");
            }
        }
        shared.set_verified(true);
    };
    Some(AbortOnDropHandle::new(tokio::spawn(watching)))
}

/// Returns `Some` if the watches have seen everything that the container's program did.
async fn watch(context: &AgentContext, task: &Task, shared: &SharedTracker) -> Option<()> {
    let (gate, name) = (context.containers.gate.as_ref()?, task_name(task));
    let is_too_late = || context.reports.state(task) > TaskState::Starting;
    let created = async {
        let directory = loop {
            match gate.files_directory(task).await {
                Some(directory) => break directory,
                None => sleep(ENGINE_INTERVAL).await,
            }
        };
        // A task can be prepared long before it's told to run.
        let must_run = |set: &Option<AssignedSet>| {
            let latest = set.as_ref().and_then(|set| set.tasks.get(&task.id));
            latest.is_none_or(|task| task.desired_state() >= TaskState::Running)
        };
        drop(context.assigned.subscribe().wait_for(must_run).await);
        directory
    };
    let mut changes = shared.changes.subscribe();
    let directory = tokio::select! {
        directory = created => directory,
        () = async { while !is_too_late() && changes.changed().await.is_ok() {} } => return None,
    };
    let starting = async {
        let mut started = pin!(async {
            sleep(ENGINE_INTERVAL).await;
            while let Ok(ContainerState::Stopped) = context.containers.state(&name).await {
                sleep(ENGINE_INTERVAL).await;
            }
        });
        while !is_too_late() {
            let (tracker, path) = (Arc::clone(&shared.tracker), directory.clone());
            let watch = move || tracker.watch_directory(&path).map(|()| StartLine::now());
            if let Ok(line) = spawn_blocking(watch).await.ok()? {
                return verify(context, &name, &shared.tracker, line).await;
            }
            tokio::select! {
                () = &mut started => break,
                () = sleep(FILES_INTERVAL) => {}
            }
        }
        None
    };
    timeout(START_TIMEOUT, starting).await.ok()?
}

/// Returns `Some` if the container's program starts after `line`.
async fn verify(
    context: &AgentContext,
    container: &str,
    tracker: &ReadTracker,
    line: StartLine,
) -> Option<()> {
    // Before Linux 6.5, runc appears to open the files when it mounts them. Each entry has the opens
    // that precede its line.
    let mut lines = vec![(Opens::default(), line)];
    // The engine responds once the container has started.
    let mut inspection = pin!(context.containers.state(container));
    let state = loop {
        tokio::select! {
            biased;
            state = &mut inspection => break state,
            () = sleep(FILES_INTERVAL) => {}
        }
        let opens = tracker.opens();
        if opens != lines.last()?.0 {
            lines.push((opens, spawn_blocking(StartLine::now).await.ok()?));
        }
    };
    let Ok(ContainerState::Running { pid, .. }) = state else {
        return None;
    };
    let (opens, _) = lines.iter().rfind(|(_, line)| line.precedes_program(pid))?;
    tracker.forget_opens(opens);
    Some(())
}
