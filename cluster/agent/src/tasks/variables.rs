//! Checks a container's secrets and configs before its engine gets the task.
//!
//! The launcher would fail on an invalid variable too, but only after the engine has reported the
//! container as running.

use waxseal_cluster::{
    objects::{ExitHealth, Task, TaskState},
    variables,
    versions::objects_of,
};
use waxseal_mount::FileOrigin;
use waxseal_wire::assignments::AssignedSet;

use crate::{
    context::AgentContext,
    tasks::native::launch::{SpecError, updated_files},
};

/// Call this before the gate gets the assignments.
pub(crate) fn reject_unusable(context: &AgentContext, set: &AssignedSet) {
    let Some(gate) = &context.containers.gate else {
        return;
    };
    let has_template = |task: &Task| {
        let mut payloads =
            objects_of(task).filter_map(|object| set.payload(object.kind, object.id, &task.id));
        payloads.any(|payload| payload.template_driver.is_some())
    };
    for task in set.tasks.values() {
        if (!task.variables.is_empty() || has_template(task))
            && context.containers.is_container(task)
            && context.reports.state(task) <= TaskState::Assigned
        {
            match check(context, task, set) {
                Ok(()) | Err(SpecError::Failed(_)) => {}
                Err(SpecError::Rejected(reason)) => gate.reject(task, reason, ExitHealth::Unknown),
                Err(SpecError::BadVariable(reason)) => {
                    gate.reject(task, reason, ExitHealth::BadData)
                }
                // The engine expands templates itself, so it has the last word.
                Err(SpecError::BadTemplate(_)) => gate.suspect_data(task),
            }
        }
    }
}

fn check(context: &AgentContext, task: &Task, set: &AssignedSet) -> Result<(), SpecError> {
    let variables = variables::of_task(task).map_err(SpecError::Rejected)?;
    let files = match updated_files(task, set, &context.node_names(), FileOrigin::Container) {
        Err(error @ SpecError::BadTemplate(_)) => return Err(error),
        // If a file can't be created, the engine reports the reason.
        files => files.unwrap_or_default(),
    };
    let checked = variables.iter().try_for_each(|variable| {
        let file = files
            .iter()
            .find(|content| content.name == variable.secret.secret_id);
        file.map_or(Ok(()), |file| variable.check(&file.data))
    });
    checked.map_err(SpecError::BadVariable)
}
