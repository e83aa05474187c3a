//! Tells the managers which secret and config values this node's tasks have, in case a recovery
//! lost them.
//!
//! Tasks outlive the daemon, so the list is also kept in the exec root. That file has no digests.

use std::{cmp::Reverse, collections::BTreeSet, fs, io, time::Duration};

use prost::Message;
use tokio::time::timeout;
use waxseal_cluster::{
    objects::{FileTarget, HeldValue, HeldValues, Task, TaskState, config_reference::Target},
    task_name,
};
use waxseal_engine::{ContainerState, DockerSocket, Gate};
use waxseal_secrets::{Kind, target_path};
use waxseal_wire::{assignments::AssignedSet, limits::SERVER_MESSAGE_LIMIT};

use crate::context::AgentContext;

const FILE: &str = "held-values.pb";
/// If the engine takes longer than this, its containers are assumed to be running.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists each value once, along with the best task to copy it from.
///
/// The engine is asked about its containers only if the node `is_held`, so that a slow engine
/// doesn't delay ordinary sessions.
pub(super) async fn report(context: &AgentContext, is_held: bool) -> Vec<HeldValue> {
    let set = context.assigned.borrow().clone();
    let mut values = set
        .as_ref()
        .map_or_else(|| load(context), |set| list(context, set));
    let state = |held: &HeldValue| {
        let reported = context.reports.last(&held.task_id).map(|it| it.state());
        reported.or_else(|| context.containers.gate.as_ref()?.task_state(&held.task_id))
    };
    values.retain(|it| state(it) <= Some(TaskState::Running));
    if let Some(gate) = context.containers.gate.as_ref().filter(|_| is_held) {
        let _ = timeout(ENGINE_TIMEOUT, check_containers(gate, &mut values)).await;
    }
    values.sort_by_cached_key(|it| Reverse(state(it)));
    let mut seen = BTreeSet::new();
    values.retain(|it| seen.insert((it.object_id.clone(), it.version)));
    for it in &mut values {
        if it.pid == 0 {
            it.pid = native_pid(context, &it.task_id);
        }
        let payload =
            (set.as_ref()).and_then(|set| set.payload(it.kind(), &it.object_id, &it.task_id));
        it.digest = payload.map_or_else(Vec::new, |it| HeldValue::digest_of(&it.data));
    }
    HeldValue::truncate(&mut values, SERVER_MESSAGE_LIMIT / 2);
    values
}

/// Removes the values whose containers are gone, which a restarted engine doesn't report. Also
/// resolves the other values' paths, because a link in an image would lead to the host's files.
async fn check_containers(gate: &Gate, values: &mut Vec<HeldValue>) -> Option<()> {
    let running = DockerSocket::new(gate.socket())
        .running_tasks()
        .await
        .ok()?;
    values.retain(|it| !it.is_container || running.contains_key(&it.task_id));
    for values in values.chunk_by_mut(|a, b| a.task_id == b.task_id) {
        if let Some(container) = running.get(&values[0].task_id)
            && let Ok(ContainerState::Running { pid, .. }) =
                gate.container_state(&container.id).await
            && let Ok(mounts) = fs::read_to_string(format!("/proc/{pid}/mountinfo"))
        {
            for it in values {
                if let Some(path) = mount_point(&mounts, &it.object_id) {
                    it.path = path;
                }
            }
        }
    }
    Some(())
}

/// Finds a secret or config in a container's mount table. The engine names each file after its ID.
fn mount_point(mounts: &str, id: &str) -> Option<String> {
    mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (file, target) = (fields.next()?.strip_prefix('/')?, fields.next()?);
        (file.split('.').next() == Some(id)).then(|| target.replace(r"\040", " "))
    })
}

fn load(context: &AgentContext) -> Vec<HeldValue> {
    let bytes = fs::read(context.identities.exec_root_file(FILE)).unwrap_or_default();
    HeldValues::decode(&*bytes).unwrap_or_default().values
}

/// Writes the list for these assignments, unless it equals the `saved` one.
pub(super) fn save(context: &AgentContext, set: &AssignedSet, saved: &mut Option<HeldValues>) {
    let held = HeldValues {
        values: list(context, set),
        since: None,
    };
    if saved.as_ref() == Some(&held) {
        return;
    }
    let path = context.identities.exec_root_file(FILE);
    let new = path.with_extension("new");
    let written = if held.values.is_empty() {
        fs::remove_file(&path)
    } else {
        fs::write(&new, held.encode_to_vec()).and_then(|()| fs::rename(&new, &path))
    };
    match written {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, "failed to save the list of secrets and configs that tasks use")
        }
        _ => *saved = Some(held),
    }
}

/// Lists the newest tasks' values first, because the managers are most likely to lack those.
fn list(context: &AgentContext, set: &AssignedSet) -> Vec<HeldValue> {
    // A task that is waiting for its turn to start has no files.
    let tasks = (set.tasks.values()).filter(|it| it.desired_state() >= TaskState::Running);
    let mut tasks: Vec<_> = tasks
        .filter(|it| context.reports.state(it) <= TaskState::Running)
        .collect();
    tasks.sort_by_key(|it| Reverse(it.meta.and_then(|meta| Some(meta.created_at?.seconds))));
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
                is_verifiable: false,
                is_from_source: payload.is_from_source,
                is_container: context.containers.is_container(task),
                is_config: kind == Kind::Config,
                is_supplied: !payload.is_generated,
                is_template: payload.template_driver.is_some(),
            })
        })
    });
    values.collect()
}

/// Returns the kind, ID, name, and target of each of a task's secrets and configs.
fn files_of(task: &Task) -> impl Iterator<Item = (Kind, &str, &str, &FileTarget)> {
    let container = task.spec.iter().flat_map(|it| &it.container);
    let secrets = container.clone().flat_map(|it| &it.secrets);
    let configs = container.flat_map(|it| &it.configs);
    secrets
        .filter_map(|it| {
            Some((
                Kind::Secret,
                &*it.secret_id,
                &*it.secret_name,
                it.file.as_ref()?,
            ))
        })
        .chain(configs.filter_map(|it| match it.target.as_ref()? {
            Target::File(file) => Some((Kind::Config, &*it.config_id, &*it.config_name, file)),
            Target::Runtime(_) => None,
        }))
}

/// Returns the process ID of a native task, or 0 for a container.
fn native_pid(context: &AgentContext, task_id: &str) -> u32 {
    let process = context.executor.process(task_id);
    process.map_or(0, |it| it.pid())
}
