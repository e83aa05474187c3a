//! Finds the slots that are waiting for a restart.

use time::Duration;

use super::{
    View,
    global::is_eligible,
    slot::{SlotState, settle, slots_of},
};
use crate::{
    State, is_final,
    objects::{
        Availability, Service, Task, nodes::has_availability, service_spec::Mode, tasks::is_job,
    },
    plan::{
        Place,
        changes::Changes,
        task::{exited_on_its_own, status_time},
    },
};

/// Returns a service's terminated tasks that are replaced when their restart delay ends.
pub(in crate::plan) fn restarting_tasks<'a>(state: &'a State, service: &Service) -> Vec<&'a Task> {
    let slots = waiting_slots(state, service);
    slots.iter().map(|slot| slot.last).collect()
}

/// Returns the exited tasks of a service that are restarted after a delay of at most `max_delay`.
pub(in crate::plan) fn tasks_awaiting_restart<'a>(
    state: &'a State,
    service: &Service,
    max_delay: Duration,
) -> Vec<&'a Task> {
    (waiting_slots(state, service).into_iter())
        .filter(|slot| exited_on_its_own(slot.newest) && slot.delay <= max_delay)
        .map(|slot| slot.newest)
        .collect()
}

/// A slot in which nothing is running, and which gets a new task when its restart delay ends.
struct WaitingSlot<'a> {
    /// The task that will be replaced.
    last: &'a Task,
    /// The slot's newest task. It differs from `last` after a failed start-first update.
    newest: &'a Task,
    /// The time from the end of `newest` until the replacement is due.
    delay: Duration,
}

/// Returns the service's slots that are waiting for a restart. Jobs have none.
fn waiting_slots<'a>(state: &'a State, service: &Service) -> Vec<WaitingSlot<'a>> {
    // Grouping the tasks costs much more than this check.
    if !state
        .tasks_of_service(&service.id)
        .any(|task| is_final(task))
    {
        return Vec::new();
    }
    let is_global = matches!(service.spec().mode, Some(Mode::Global(_)));
    let tasks = state.tasks_of_service(&service.id);
    let tasks = tasks.map(|task| &**task).filter(|_| !is_job(service));
    let slots = slots_of(tasks, |task| {
        if is_global {
            Place::Node(task.node_id.clone())
        } else {
            Place::Slot(task.slot)
        }
    });
    let waiting = slots.values().filter_map(|slot| {
        let newest = *slot.tasks.last().filter(|task| is_final(task))?;
        let now = status_time(newest)?;
        let view = &View::new(state, now);
        let SlotState::Due { at, last } = settle(view, service, slot, &mut Changes::default())?
        else {
            return None;
        };
        let has_node = !is_global
            || view.node(&newest.node_id).is_some_and(|node| {
                is_eligible(service, node) && has_availability(node, Availability::Active)
            });
        let delay = at - now;
        has_node.then_some(WaitingSlot {
            last,
            newest,
            delay,
        })
    });
    waiting.collect()
}
