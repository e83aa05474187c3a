//! Tells the managers which secret and config values this node's tasks have, in case a recovery
//! lost them.
//!
//! Tasks outlive the daemon, so the list is also kept in the exec root. That file has no digests.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
    sync::atomic::Ordering,
    time::Duration,
};

use prost::Message;
use tokio::time::timeout;
use waxseal_cluster::{
    objects::{FileTarget, HeldValue, HeldValues, Task, TaskState, config_reference::Target},
    task_name,
};
use waxseal_engine::{ContainerState, DockerSocket, EngineCallError};
use waxseal_mount::start_time;
use waxseal_secrets::{Kind, target_path};
use waxseal_wire::{assignments::AssignedSet, limits::SERVER_MESSAGE_LIMIT};

use crate::{TaskIdentities, context::AgentContext, status::SessionStatus};

const FILE: &str = "held-values.pb";
/// Extension of the temporary file. A leftover file means that the last update didn't finish.
const UNFINISHED: &str = "new";
/// If the engine takes longer than this, its containers are assumed to be running.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists each value once, along with the best task to copy it from.
///
/// The engine is asked about its containers only if the node is blocked, so that a slow engine
/// doesn't delay ordinary sessions.
pub(super) async fn report(context: &AgentContext) -> HeldValues {
    let is_blocked = context.is_blocked.load(Ordering::Relaxed);
    let set = context.assigned.borrow().clone();
    let mut report = current(context, set.as_ref());
    let values = &mut report.values;
    // A restarted engine doesn't report that its containers are gone.
    if let Some(gate) = context.containers.gate.as_ref().filter(|_| is_blocked) {
        let engine = DockerSocket::new(gate.socket());
        if let Ok(Ok(running)) = timeout(ENGINE_TIMEOUT, engine.running_tasks()).await {
            for value in values.iter_mut().filter(|value| value.is_container) {
                value.is_detached |= !running.contains_key(&value.task_id);
            }
        }
    }
    for it in values.iter_mut() {
        if it.pid == 0 {
            it.pid = native_pid(context, &it.task_id);
        }
        let payload =
            (set.as_ref()).and_then(|set| set.payload(it.kind(), &it.object_id, &it.task_id));
        it.digest = payload.map_or_else(Vec::new, |payload| HeldValue::digest_of(&payload.data));
    }
    values.extend(context.kept.lock().values().cloned());
    values.sort_by_cached_key(|value| (value.is_detached, Reverse(task_state(context, value))));
    let mut seen = BTreeSet::new();
    values.retain(|value| seen.insert(value.key()));
    report.truncate(SERVER_MESSAGE_LIMIT / 2);
    report
}

/// Keeps the assigned values that the managers list. Call this before new assignments arrive.
pub(super) fn keep_listed(context: &AgentContext, listed: &[HeldValue]) {
    if !listed.is_empty() {
        keep_assigned(context, |_| true);
    }
    context.kept.lock().retain(listed);
}

fn keep_assigned(context: &AgentContext, is_wanted: impl Fn(&HeldValue) -> bool) {
    let Some(set) = context.assigned.borrow().clone() else {
        return;
    };
    let values = current(context, Some(&set)).values;
    let mut kept = context.kept.lock();
    for value in values.into_iter().filter(is_wanted) {
        if let Some(payload) = set.payload(value.kind(), &value.object_id, &value.task_id) {
            kept.insert(value, payload);
        }
    }
}

/// A secret or config file in a running task, or in the daemon's memory.
pub struct RunningFile {
    /// The value that the task was given. Its `pid` is 0 if the task's container is paused.
    pub value: HeldValue,
    /// The process's start time, in clock ticks since boot.
    pub started: u64,
    /// The ID of the file check that the managers ordered after a recovery, or 0.
    pub check: u64,
    /// The descriptor and inode numbers of the daemon's own copy, if this isn't a task's file.
    pub in_memory: Option<(u32, u64)>,
}

/// Lists the files of all running tasks and the kept values, and whether the list may be incomplete.
pub(crate) async fn running_files(
    context: &AgentContext,
) -> Result<(Vec<RunningFile>, bool), EngineCallError> {
    let set = context.assigned.borrow().clone();
    let HeldValues {
        mut values,
        mut is_partial,
        ..
    } = current(context, set.as_ref());
    values.retain(|value| !value.is_detached);
    let mut containers = BTreeMap::new();
    if let Some(gate) = &context.containers.gate
        && values.iter().any(|value| value.is_container)
    {
        containers = DockerSocket::new(gate.socket()).running_tasks().await?;
    }
    let mut files = Vec::new();
    for mut value in values {
        let pid = if let Some(container) = containers.get(&value.task_id) {
            match context.containers.state(&container.id).await? {
                ContainerState::Running { pid, .. } => Some(pid),
                ContainerState::Paused => Some(0),
                ContainerState::Stopped => None,
            }
        } else {
            context.executor.process(&value.task_id).map(|it| it.pid())
        };
        let Some(pid) = pid else { continue };
        value.pid = pid;
        let task = set.as_ref().and_then(|set| set.tasks.get(&value.task_id));
        files.push(RunningFile {
            value,
            started: start_time(pid).unwrap_or(0),
            check: task.map_or(0, |task| task.contents().check),
            in_memory: None,
        });
    }
    // The next session drops these values again, unless the managers lack them.
    if !matches!(
        context.status.borrow().session,
        SessionStatus::Registered { .. }
    ) {
        let in_files: BTreeSet<_> = files.iter().map(|file| file.value.key()).collect();
        keep_assigned(context, |it| {
            it.is_template || !in_files.contains(&it.key())
        });
    }
    let pid = std::process::id();
    for kept in context.kept.lock().files() {
        let Ok((value, location)) = kept else {
            is_partial = true;
            continue;
        };
        files.push(RunningFile {
            value: HeldValue { pid, ..value },
            started: start_time(pid).unwrap_or(0),
            check: 0,
            in_memory: Some(location),
        });
    }
    let has_adopted = context.has_adopted.load(Ordering::Acquire);
    Ok((files, is_partial || !has_adopted))
}

/// Lists the values of the assigned tasks. Without assignments, uses the saved list.
fn current(context: &AgentContext, set: Option<&AssignedSet>) -> HeldValues {
    let mut held = match set {
        Some(set) => list(context, set),
        None => load(&context.identities.exec_root_file(FILE)),
    };
    for value in &mut held.values {
        // Nothing reports on a task in the saved list until the node has a session.
        let has_exited = set.is_none()
            && !value.is_container
            && context.has_adopted.load(Ordering::Acquire)
            && context.executor.process(&value.task_id).is_none();
        value.is_detached |= has_exited || task_state(context, value) > Some(TaskState::Running);
    }
    held
}

fn task_state(context: &AgentContext, held: &HeldValue) -> Option<TaskState> {
    let reported = context.reports.last(&held.task_id).map(|it| it.state());
    reported.or_else(|| context.containers.gate.as_ref()?.task_state(&held.task_id))
}

/// Reads the saved list. It is partial if it's unreadable, or if its last update failed.
fn load(path: &Path) -> HeldValues {
    let loaded = match fs::read(path) {
        Ok(bytes) => HeldValues::decode(&*bytes).ok(),
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then(HeldValues::default),
    };
    HeldValues {
        is_partial: loaded.is_none() || path.with_extension(UNFINISHED).exists(),
        ..loaded.unwrap_or_default()
    }
}

/// Deletes the saved list when a node leaves, so that its next cluster doesn't get it.
pub fn forget_held_values(identities: &TaskIdentities) {
    let path = identities.exec_root_file(FILE);
    for path in [path.with_extension(UNFINISHED), path] {
        if let Err(error) = fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "failed to delete the list of secrets and configs that tasks use");
        }
    }
}

/// Writes the list for these assignments, unless it equals the `saved` one.
pub(super) fn save(context: &AgentContext, set: &AssignedSet, saved: &mut Option<HeldValues>) {
    let held = list(context, set);
    if saved.as_ref().is_some_and(|it| it.values == held.values) {
        return;
    }
    let path = context.identities.exec_root_file(FILE);
    let new = path.with_extension(UNFINISHED);
    let written = if held.values.is_empty() {
        let _ = fs::remove_file(&new);
        fs::remove_file(&path)
    } else {
        fs::write(&new, held.encode_to_vec()).and_then(|()| fs::rename(&new, &path))
    };
    match written {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            *saved = None;
            tracing::warn!(%error, "failed to save the list of secrets and configs that tasks use")
        }
        _ => *saved = Some(held),
    }
}

/// Lists the newest tasks' values first, because the managers are most likely to lack those.
fn list(context: &AgentContext, set: &AssignedSet) -> HeldValues {
    let mut tasks: Vec<_> = set.tasks.values().collect();
    tasks.sort_by_key(|task| Reverse(task.meta().created_at.map(|at| at.seconds)));
    let values = tasks.into_iter().flat_map(|task| {
        files_of(task).filter_map(move |(kind, id, name, file)| {
            let payload = set.payload(kind, id, &task.id)?;
            Some(HeldValue {
                object_id: id.to_owned(),
                name: name.to_owned(),
                version: payload.version,
                task_id: task.id.clone(),
                task_name: task_name(task),
                stack: payload.stack.clone().unwrap_or_default(),
                path: target_path(kind, &file.name).ok()?,
                pid: native_pid(context, &task.id),
                digest: Vec::new(),
                is_gone: false,
                // A task that is waiting for its turn to start has no files.
                is_detached: task.desired_state() < TaskState::Running
                    || context.reports.state(task) > TaskState::Running,
                is_from_source: payload.is_from_source,
                is_container: context.containers.is_container(task),
                is_config: kind == Kind::Config,
                is_supplied: !payload.is_generated,
                is_template: payload.template_driver.is_some(),
            })
        })
    });
    HeldValues {
        values: values.collect(),
        seen: *context.seen.lock(),
        ..HeldValues::default()
    }
}

/// Returns the kind, ID, name, and target of each of a task's secrets and configs.
fn files_of(task: &Task) -> impl Iterator<Item = (Kind, &str, &str, &FileTarget)> {
    let container = task.spec().container();
    let (secrets, configs) = (container.secrets.iter(), container.configs.iter());
    secrets
        .filter_map(|secret| {
            Some((
                Kind::Secret,
                &*secret.secret_id,
                &*secret.secret_name,
                secret.file.as_ref()?,
            ))
        })
        .chain(configs.filter_map(|config| match config.target.as_ref()? {
            Target::File(file) => {
                Some((Kind::Config, &*config.config_id, &*config.config_name, file))
            }
            Target::Runtime(_) => None,
        }))
}

/// Returns the process ID of a native task, or 0 for a container.
fn native_pid(context: &AgentContext, task_id: &str) -> u32 {
    let process = context.executor.process(task_id);
    process.map_or(0, |process| process.pid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_or_outdated_list_is_partial() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        assert!(load(&path).is_clear());
        fs::write(&path, [0xff]).unwrap();
        assert!(load(&path).is_partial);
        let mut held = HeldValues::default();
        held.values.push(HeldValue::default());
        fs::write(&path, held.encode_to_vec()).unwrap();
        assert_eq!(load(&path), held);
        fs::write(path.with_extension(UNFINISHED), []).unwrap();
        held.is_partial = true;
        assert_eq!(load(&path), held);
    }
}
