//! Global services: one task on every node that can run it.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Draft, Settled, View, clear, fill_vacancy, maintain,
    slot::{Slot, SlotState, can_keep_tasks, settle, slots_of},
    succession::keeps_global_task,
};
use crate::{
    objects::{
        Availability, Node, Service, TaskState,
        nodes::{has_availability, is_member, takes_new_tasks},
        tasks::is_wanted,
    },
    plan::{
        Place,
        scheduler::{constraint::satisfies_all, filter},
    },
};

pub(super) fn plan(view: &View<'_>, service: &Service, draft: &mut Draft<'_>) {
    let tasks = view.state.tasks_of_service(&service.id);
    let slots = slots_of(tasks.map(|task| &**task), |task| {
        Place::Node(task.node_id.clone())
    });
    let mut settled = Vec::new();
    let mut filled = BTreeSet::new();
    let mut empty = BTreeMap::new();
    for (place, slot) in slots {
        if !draft.changes.has_capacity() {
            return;
        }
        let Place::Node(node_id) = &place else {
            continue;
        };
        match view.node(node_id) {
            None => clear(&slot, draft),
            Some(node) if !is_eligible(service, node) && !is_frozen(service, node, &slot) => {
                stop_all(&slot, draft);
                // An update still counts the node's failures, and waits for its delay.
                let (current, stale) = (None, None);
                let standing = SlotState::Held { current, stale };
                settled.push(Settled { slot, standing });
            }
            Some(_) => match settle(view, service, &slot, &mut draft.changes) {
                Some(standing) => {
                    filled.insert(node_id.clone());
                    settled.push(Settled { slot, standing });
                }
                None => {
                    empty.insert(node_id.clone(), slot);
                }
            },
        }
    }
    // An update skips a node that couldn't start the new task, as it skips a paused node.
    let engine = filter::EngineRequirements::from_service(service, view.state);
    let is_skipped = |node: &Node| {
        !engine.are_met_by(node)
            && (view.state.tasks_of_node(&node.id))
                .any(|task| task.service_id == service.id && is_wanted(task))
            || keeps_global_task(view, service, node)
    };
    let takes_new = |place: &Place| match place {
        Place::Node(id) => view.node(id).is_some_and(|node| {
            takes_new_tasks(node) && is_eligible(service, node) && !is_skipped(node)
        }),
        Place::Slot(_) => false,
    };
    for node in view.state.nodes() {
        if !draft.changes.has_capacity() {
            return;
        }
        if filled.contains(&node.id) || !is_eligible(service, node) || !takes_new_tasks(node) {
            continue;
        }
        let place = Place::Node(node.id.clone());
        let slot = empty.remove(&node.id).unwrap_or_else(|| Slot::new(place));
        fill_vacancy(view, service, &slot, draft);
    }
    maintain(view, service, &settled, &takes_new, draft);
}

/// Returns true if the service should have a task on a node. The node must be an accepted member,
/// be neither down nor drained, satisfy the constraints, and be capable of running the task.
/// Without the last check, a service that only some nodes can run would never converge.
pub(in crate::plan) fn is_eligible(service: &Service, node: &Node) -> bool {
    let Some(spec) = &service.spec().task else {
        return false;
    };
    is_member(node)
        && can_keep_tasks(node)
        && node.description.is_some()
        && satisfies_all(&spec.placement().constraints, node)
        && filter::is_capable(spec, node)
}

/// Returns true if the node is paused, and the slot's task has the service's current placement.
/// Changes to such a node don't affect its task until it's active again.
fn is_frozen(service: &Service, node: &Node, slot: &Slot<'_>) -> bool {
    let wanted = service.spec().task.as_ref();
    let own = slot.tasks.last().and_then(|task| task.spec.as_ref());
    has_availability(node, Availability::Pause)
        && can_keep_tasks(node)
        && own.map(|spec| &spec.placement) == wanted.map(|spec| &spec.placement)
}

/// Stops the tasks on a node that is currently ineligible.
pub(super) fn stop_all(slot: &Slot<'_>, draft: &mut Draft<'_>) {
    for task in slot.tasks.iter().filter(|task| is_wanted(task)) {
        draft.changes.want(task, TaskState::Shutdown);
    }
}
