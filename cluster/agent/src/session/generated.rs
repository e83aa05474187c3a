//! Tells the managers which generated values this node's tasks have, in case a restore lost them.
//!
//! Tasks outlive the daemon, so the list is also kept in the exec root. That file has no digests.

use std::{cmp::Reverse, fs, io};

use prost::Message;
use waxseal_cluster::{
    objects::{HeldValue, HeldValues, TaskState},
    task_name,
    versions::stack_of,
};
use waxseal_secrets::{Kind, target_path};
use waxseal_wire::assignments::AssignedSet;

use crate::context::AgentContext;

const FILE: &str = "generated-values.pb";

/// Keeps the request small. The newest tasks come first, because older ones are in the backup.
const MAX_VALUES: usize = 512;

pub(super) fn held_values(context: &AgentContext) -> Vec<HeldValue> {
    let listed = context
        .assigned
        .borrow()
        .as_ref()
        .map(|set| list(context, set, HeldValue::digest_of));
    listed.unwrap_or_else(|| {
        let bytes = fs::read(context.identities.exec_root_file(FILE)).unwrap_or_default();
        let mut values = HeldValues::decode(&*bytes).unwrap_or_default().values;
        values.retain(|it| {
            context
                .reports
                .last(&it.task_id)
                .is_none_or(|it| it.state() <= TaskState::Running)
        });
        for value in values.iter_mut().filter(|it| it.pid == 0) {
            value.pid = native_pid(context, &value.task_id);
        }
        values
    })
}

/// Writes the list for these assignments, unless it equals the `saved` one.
pub(super) fn save(context: &AgentContext, set: &AssignedSet, saved: &mut Option<HeldValues>) {
    let held = HeldValues {
        values: list(context, set, |_| Vec::new()),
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
            tracing::warn!(%error, "failed to save the list of generated secrets that tasks use")
        }
        _ => *saved = Some(held),
    }
}

fn list(context: &AgentContext, set: &AssignedSet, digest: fn(&[u8]) -> Vec<u8>) -> Vec<HeldValue> {
    let mut values = Vec::new();
    if !set.payloads.values().any(|it| it.is_generated) {
        return values;
    }
    let mut tasks: Vec<_> = set
        .tasks
        .values()
        .filter(|it| context.reports.state(it) <= TaskState::Running)
        .collect();
    tasks.sort_by_key(|it| Reverse(it.meta.and_then(|meta| Some(meta.created_at?.seconds))));
    for task in tasks {
        let containers = task.spec.iter().flat_map(|it| &it.container);
        for secret in containers.flat_map(|it| &it.secrets) {
            let Some(payload) = set
                .payload(Kind::Secret, &secret.secret_id, &task.id)
                .filter(|it| it.is_generated)
            else {
                continue;
            };
            let stack = stack_of(task.service_annotations.as_ref())
                .filter(|it| secret.secret_name.starts_with(&format!("{it}_")));
            let path = secret
                .file
                .as_ref()
                .and_then(|it| target_path(Kind::Secret, &it.name).ok());
            values.push(HeldValue {
                secret_id: secret.secret_id.clone(),
                secret_name: secret.secret_name.clone(),
                version: payload.version,
                task_id: task.id.clone(),
                task_name: task_name(task),
                stack: stack.cloned().unwrap_or_default(),
                path: path.unwrap_or_default(),
                pid: native_pid(context, &task.id),
                digest: digest(&payload.data),
                is_verifiable: false,
            });
        }
    }
    values.truncate(MAX_VALUES);
    values
}

/// Returns the process ID of a native task, or 0 for a container.
fn native_pid(context: &AgentContext, task_id: &str) -> u32 {
    let process = context.executor.process(task_id);
    process.map_or(0, |it| it.pid())
}
