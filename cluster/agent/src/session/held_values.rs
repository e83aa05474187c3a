//! Tells the managers which secret and config values this node's tasks have, in case a recovery
//! lost them.
//!
//! Tasks outlive the daemon, so the list is also kept in the exec root. That file has no digests.

use std::{cmp::Reverse, collections::BTreeSet, fs, io};

use prost::Message;
use waxseal_cluster::{
    objects::{FileTarget, HeldValue, HeldValues, Task, TaskState, config_reference::Target},
    task_name,
};
use waxseal_secrets::{Kind, target_path};
use waxseal_wire::{assignments::AssignedSet, limits::SERVER_MESSAGE_LIMIT};

use crate::context::AgentContext;

const FILE: &str = "held-values.pb";

/// Lists each value once, along with the best task to copy it from.
pub(super) fn report(context: &AgentContext) -> Vec<HeldValue> {
    let set = context.assigned.borrow().clone();
    let mut values = set
        .as_ref()
        .map_or_else(|| load(context), |set| list(context, set));
    let state = |held: &HeldValue| {
        let reported = context.reports.last(&held.task_id).map(|it| it.state());
        reported.or_else(|| context.containers.gate.as_ref()?.task_state(&held.task_id))
    };
    values.retain(|it| state(it) <= Some(TaskState::Running));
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

fn load(context: &AgentContext) -> Vec<HeldValue> {
    let bytes = fs::read(context.identities.exec_root_file(FILE)).unwrap_or_default();
    HeldValues::decode(&*bytes).unwrap_or_default().values
}

/// Writes the list for these assignments, unless it equals the `saved` one.
pub(super) fn save(context: &AgentContext, set: &AssignedSet, saved: &mut Option<HeldValues>) {
    let held = HeldValues {
        values: list(context, set),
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
            let payload = set
                .payload(kind, id, &task.id)
                .filter(|it| !it.is_from_source)?;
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
