//! Passes a slot's home to its next task. Also keeps an update from stopping a task if no Docker
//! Engine or worker is new enough to run the replacement.

use super::{Draft, View, global::is_eligible, slot::Slot};
use crate::{
    is_outdated,
    objects::{Home, Node, Service, Task, TaskState, nodes::takes_new_tasks, tasks::is_wanted},
    observed_state,
    plan::{
        Place, build_task,
        homes::{
            next_home,
            saved::{MAX_SAVED_SLOT, former_home},
        },
        scheduler::{
            engine_options::{is_same_spec, may_return, outdated_home, required_option},
            filter::EngineRequirements,
            old_workers::is_too_old,
        },
        task::{created_at, last_assigned},
    },
};

/// Gives a new task its home.
pub(super) fn inherit(view: &View<'_>, service: &Service, slot: &Slot<'_>, new: &mut Task) {
    if !view.state.enforces_versions() {
        return;
    }
    let home = match service.saved_homes.get(&new.slot) {
        _ if !slot.tasks.is_empty() => next_home(&slot.tasks, view.now),
        Some(saved) => Some(saved.clone()),
        None => next_home(&slot.earlier, view.now),
    };
    new.home = (home.or_else(|| former_home(view.state, service, new))).map(Box::new);
    if let Some(node) = outdated_home(view.state, service, new).filter(|_| new.node_id.is_empty()) {
        node.id.clone_into(&mut new.node_id);
    }
}

/// Saves the home of a slot that a scale-down removes, for when the slot is added again.
pub(super) fn save_home(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'_>,
    draft: &mut Draft<'_>,
) {
    let newest = slot.tasks.last().filter(|it| it.slot <= MAX_SAVED_SLOT);
    if let Some(task) = newest.filter(|_| view.state.enforces_versions()) {
        let home = next_home(&slot.tasks, view.now);
        let replaces_one = service.saved_homes.contains_key(&task.slot);
        if let Some(home) = home.or_else(|| replaces_one.then(Home::default)) {
            draft.changes.save_home(task, home);
        }
    }
}

/// Returns true if every node that could otherwise run a task has an engine or a daemon that is too
/// old for it. Its predecessor then keeps running, regardless of the update order.
pub(super) fn lacks_engine(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'_>,
    task: &Task,
) -> bool {
    if observed_state(task) >= TaskState::Assigned {
        return false;
    }
    if is_delayed_by_old_worker(view, slot, task) {
        return true;
    }
    let option = required_option(view.state, task.spec());
    let engine = EngineRequirements::from_task(task, view.state);
    let is_old_candidate = |node: &Node| {
        (task.node_id.is_empty() || task.node_id == node.id) && is_eligible(service, node)
    };
    if option.is_none() && !engine.must_encrypt && !view.outdated_nodes().any(is_old_candidate) {
        return false;
    }
    // An offline engine's version is unknown, but the update must keep waiting.
    let could_take = |node: &Node| {
        takes_new_tasks(node)
            && engine.are_met_by(node)
            && (option.is_none_or(|it| !it.is_ignored_by(node)) || may_return(task, node))
            && !is_too_old(view.state, task, node)
            && is_eligible(service, node)
    };
    match view.node(&task.node_id) {
        Some(node) => !could_take(node),
        None => !view.state.nodes().any(|node| could_take(node)),
    }
}

/// Returns true if `new` replaces a task whose worker is too old for it, or a task that was restarted
/// while `new` was waiting. The newer nodes may be full, so that task keeps running until `new` has a
/// node.
pub(super) fn is_delayed_by_old_worker(view: &View<'_>, slot: &Slot<'_>, new: &Task) -> bool {
    let Some(last) = view
        .outdated_nodes()
        .next()
        .and_then(|_| last_assigned(&slot.tasks))
    else {
        return false;
    };
    let is_restart = slot.tasks.iter().any(|task| task.id == new.id)
        && created_at(last) > created_at(new)
        && !is_same_spec(last.spec(), new.spec());
    is_restart || (view.node(&last.node_id)).is_some_and(|node| is_too_old(view.state, new, node))
}

/// Like [`lacks_engine`], for the task that a slot would get now.
pub(super) fn next_lacks_engine(view: &View<'_>, service: &Service, slot: &Slot<'_>) -> bool {
    let is_possible = matches!(slot.place, Place::Slot(_))
        && (required_option(view.state, service.spec().task()).is_some()
            || EngineRequirements::from_service(service, view.state).must_encrypt
            || view.outdated_nodes().next().is_some());
    is_possible
        && build_task(service, None, &slot.place, String::new(), view.now).is_ok_and(|mut task| {
            inherit(view, service, slot, &mut task);
            lacks_engine(view, service, slot, &task)
        })
}

/// Returns true if a node has a global service's task, and is too old for a replacement.
pub(super) fn keeps_global_task(view: &View<'_>, service: &Service, node: &Node) -> bool {
    let spec = service.spec().task();
    let is_kept = |task: &Task| {
        observed_state(task) < TaskState::Assigned || !is_same_spec(task.spec(), spec)
    };
    (is_outdated(node)
        || required_option(view.state, spec).is_some_and(|option| option.is_ignored_by(node)))
        && (view.state.tasks_of_node(&node.id))
            .any(|task| task.service_id == service.id && is_wanted(task) && is_kept(task))
}
