//! Restarts a slot's previous task while its update waits for a newer Docker Engine or worker.
//! Otherwise, one crash would stop the replica until someone upgrades the node.

use super::{
    Draft, View, fill_vacancy,
    restart::{RestartDecision, decide_restart},
    slot::Slot,
    succession::{is_delayed_by_old_worker, lacks_engine},
};
use crate::{
    objects::{Service, Task, TaskState, tasks::is_waiting, update_config::Order},
    plan::{
        scheduler::{
            engine_options::{is_same_spec, required_option},
            filter::EngineRequirements,
        },
        task::last_assigned,
    },
};

/// Returns the slot's last task that reached a node, if that task has an earlier spec and `new` has
/// no suitable node.
pub(super) fn previous_task<'a>(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'a>,
    new: &Task,
) -> Option<&'a Task> {
    let must_encrypt = |task: &Task| EngineRequirements::from_task(task, view.state).must_encrypt;
    let has_option = || required_option(view.state, new.spec()).is_some();
    let has_old_workers = || view.outdated_nodes().next().is_some();
    if !is_waiting(new) || !has_option() && !must_encrypt(new) && !has_old_workers() {
        return None;
    }
    let last = last_assigned(&slot.tasks)?;
    // With the same spec, `new` can run on the same node, so it doesn't need a fallback.
    let needs_more = has_option() && !is_same_spec(last.spec(), new.spec())
        || is_delayed_by_old_worker(view, slot, new)
        || must_encrypt(new) && !must_encrypt(last);
    (needs_more && lacks_engine(view, service, slot, new)).then_some(last)
}

/// Replaces `previous` with a task that has the same spec, if the restart policy allows it.
pub(super) fn restart(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'_>,
    previous: &Task,
    new: &Task,
    draft: &mut Draft<'_>,
) {
    // If `new` is already set to run, an engine upgrade would start it while the restarted task is
    // still running.
    let may_overlap = (service.spec().update).is_some_and(|it| it.order() == Order::StartFirst);
    if new.desired_state() >= TaskState::Running && !may_overlap {
        return;
    }
    match decide_restart(view, slot, previous) {
        RestartDecision::Never => {}
        RestartDecision::At(at) if at > view.now => draft.wake(at),
        RestartDecision::At(_) => {
            let (state, earlier) = (view.state, with_settings_of(service, previous));
            if state.check_references(earlier.spec()).is_ok() && state.is_task_allowed(previous) {
                fill_vacancy(view, &earlier, slot, draft);
            }
        }
    }
}

/// Returns the service with the task template and labels that `task` was created from.
fn with_settings_of(service: &Service, task: &Task) -> Service {
    let mut earlier = service.clone();
    earlier.spec_version = task.spec_version;
    if let Some(spec) = &mut earlier.spec {
        spec.task.clone_from(&task.spec);
        spec.annotations.clone_from(&task.service_annotations);
    }
    earlier
}
