//! Rejects a container's task if a secret isn't a valid value for its environment variable.
//!
//! The launcher would fail too, but only after the engine has reported the container as running.

use waxseal_cluster::{
    objects::{Task, TaskState},
    variables,
};
use waxseal_mount::FileOrigin;
use waxseal_wire::assignments::AssignedSet;

use crate::{context::AgentContext, tasks::launch::updated_files};

/// Call this before the gate gets the assignments.
pub(crate) fn reject_unusable(context: &AgentContext, set: &AssignedSet) {
    let Some(gate) = &context.containers.gate else {
        return;
    };
    for task in set.tasks.values().filter(|it| !it.variables.is_empty()) {
        if context.containers.is_container(task)
            && context.reports.state(task) <= TaskState::Assigned
            && let Err(reason) = check(context, task, set)
        {
            gate.reject(task, reason);
        }
    }
}

fn check(context: &AgentContext, task: &Task, set: &AssignedSet) -> Result<(), String> {
    // If a file can't be created, the engine reports the reason.
    let files = updated_files(task, set, &context.node_names(), FileOrigin::Container);
    let files = files.unwrap_or_default();
    variables::of_task(task)?.iter().try_for_each(|variable| {
        let file = files.iter().find(|it| it.name == variable.secret.secret_id);
        file.map_or(Ok(()), |file| variable.check(&file.data))
    })
}
