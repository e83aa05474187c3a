//! Slots. A slot holds a service's successive tasks for one replica or node.

use std::collections::BTreeMap;

use time::{Duration, OffsetDateTime};

use super::{
    View,
    restart::{self, RestartDecision},
    succession::lacks_engine,
};
use crate::{
    is_final,
    objects::{
        Availability, Node, NodeState, Service, Task, TaskSpec, TaskState,
        nodes::{has_availability, node_state},
        tasks::is_wanted,
    },
    observed_state,
    plan::{
        Place,
        changes::Changes,
        scheduler::constraint::satisfies_all,
        task::{
            created_at, exited_on_its_own, occupies, status_time, stop_grace_period, updated_at,
        },
        times::after,
    },
};

/// How long to wait for a stopping task beyond its grace period before starting its successor
/// (swarmkit's value). For offline nodes, the heartbeat timeout applies instead.
const STOP_TIMEOUT: Duration = Duration::minutes(1);

#[derive(Debug)]
pub(super) struct Slot<'a> {
    pub(super) place: Place,
    /// Tasks that are not marked for removal, oldest first.
    pub(super) tasks: Vec<&'a Task>,
    /// Tasks that are marked for removal but may still be running.
    pub(super) leaving: Vec<&'a Task>,
    /// For a job's slot without tasks, the tasks of earlier iterations, oldest first.
    pub(super) earlier: Vec<&'a Task>,
}

/// The state of a slot once all tasks that can't continue have been ordered to stop.
#[derive(Debug)]
pub(super) enum SlotState<'a> {
    /// A task is running or is about to run. It can have the current spec or an outdated one. While
    /// an update replaces the task, the slot has one of each. It has neither if the slot is a
    /// node that can't run the service now.
    Held {
        current: Option<&'a Task>,
        stale: Option<&'a Task>,
    },
    /// Nothing is running, and the restart policy replaces the `last` task at this time.
    Due { at: OffsetDateTime, last: &'a Task },
    /// Nothing is running, and the restart policy doesn't allow a new task. Holds the last task.
    Ended(&'a Task),
}

impl<'a> Slot<'a> {
    pub(super) fn new(place: Place) -> Slot<'a> {
        Slot {
            place,
            tasks: Vec::new(),
            leaving: Vec::new(),
            earlier: Vec::new(),
        }
    }

    /// Returns whether a new task in this slot must wait for a task that is still running.
    pub(super) fn blocked_until(&self, view: &View<'a>, except: Option<&Task>) -> Blocked {
        let mut blocked = Blocked::No;
        for other in self.tasks.iter().chain(&self.leaving) {
            let is_other = except.is_none_or(|task| task.id != other.id);
            let node = view.node(&other.node_id);
            if !is_other || !occupies(other, node) {
                continue;
            }
            blocked = blocked.max(if is_wanted(other) {
                Blocked::ByWanted
            } else {
                match stop_deadline(other) {
                    Some(deadline) if deadline <= view.now => Blocked::No,
                    Some(deadline) => Blocked::Until(deadline),
                    None => Blocked::No,
                }
            });
        }
        blocked
    }
}

/// The reason, if any, why a prepared task can't start yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Blocked {
    No,
    /// Another task is stopping. The new task starts anyway at this time.
    Until(OffsetDateTime),
    /// Another task in the slot is still supposed to run.
    ByWanted,
}

/// Returns when to give up waiting for a stopping task. Each status report extends the deadline,
/// because it shows that the node is still working on the task.
pub(in crate::plan) fn stop_deadline(task: &Task) -> Option<OffsetDateTime> {
    let grace = stop_grace_period(task);
    updated_at(task).map(|told| after(after(told, grace), STOP_TIMEOUT))
}

pub(super) fn slots_of<'a>(
    tasks: impl Iterator<Item = &'a Task>,
    place: impl Fn(&Task) -> Place,
) -> BTreeMap<Place, Slot<'a>> {
    let mut slots = BTreeMap::new();
    for task in tasks {
        let place = place(task);
        let slot = slots
            .entry(place.clone())
            .or_insert_with(|| Slot::new(place));
        if task.desired_state < TaskState::Remove as i32 {
            slot.tasks.push(task);
        } else {
            slot.leaving.push(task);
        }
    }
    for slot in slots.values_mut() {
        slot.tasks
            .sort_by_key(|task| (created_at(task), !is_final(task)));
    }
    slots
}

/// Stops the tasks in a slot that have terminated, are on an ineligible node, or have been
/// replaced, and returns the slot's state.
///
/// The slot must have at least one task that is not marked for removal.
pub(super) fn settle<'a>(
    view: &View<'a>,
    service: &Service,
    slot: &Slot<'a>,
    changes: &mut Changes,
) -> Option<SlotState<'a>> {
    let newest = slot.tasks.last()?;
    let mut current: Vec<&Task> = Vec::new();
    let mut stale: Vec<&Task> = Vec::new();
    for task in slot.tasks.iter().filter(|task| is_wanted(task)) {
        if is_final(task) || is_displaced(view, task) {
            changes.want(task, TaskState::Shutdown);
        } else if view.is_current(service, task) {
            current.push(task);
        } else {
            stale.push(task);
        }
    }
    let current = keep_best(current, changes);
    let runs = |task: &Task| observed_state(task) == TaskState::Running;
    // The old task should have been stopped when its replacement was created, but a concurrent node
    // report can make that change stale. Stop it again, or the replacement would wait forever.
    let waits = |task: &Task| {
        task.desired_state < TaskState::Running as i32 && !lacks_engine(view, service, slot, task)
    };
    let stale = if !stale.is_empty() && current.is_some_and(|task| runs(task) || waits(task)) {
        for task in stale {
            changes.want(task, TaskState::Shutdown);
        }
        None
    } else {
        keep_best(stale, changes)
    };
    if current.is_some() || stale.is_some() {
        return Some(SlotState::Held { current, stale });
    }
    let last = last_to_end(view, service, slot, newest);
    Some(match restart::decide_restart(view, slot, last) {
        RestartDecision::Never => SlotState::Ended(last),
        RestartDecision::At(at) => SlotState::Due { at, last },
    })
}

/// Returns the task that the restart decision is based on. This is the newest task, unless a task
/// with the current spec terminated later, as after a failed start-first update was rolled back.
fn last_to_end<'a>(
    view: &View<'a>,
    service: &Service,
    slot: &Slot<'a>,
    newest: &'a Task,
) -> &'a Task {
    let is_of_service = |task: &Task| view.is_current(service, task);
    if !is_final(newest) || is_of_service(newest) {
        return newest;
    }
    let outlived = |task: &&&Task| {
        let displaced = is_displaced(view, task);
        let is_later = status_time(task) > status_time(newest);
        let has_ended =
            displaced && !is_final(task) || is_later && (displaced || exited_on_its_own(task));
        has_ended && is_of_service(task)
    };
    slot.tasks.iter().rev().find(outlived).unwrap_or(&newest)
}

/// Keeps one task and stops the rest. Prefers a running task, and then the oldest.
pub(super) fn keep_best<'a>(tasks: Vec<&'a Task>, changes: &mut Changes) -> Option<&'a Task> {
    let best = *tasks.iter().min_by_key(|task| {
        let runs = observed_state(task) == TaskState::Running;
        (!runs, created_at(task))
    })?;
    for task in tasks {
        if task.id != best.id {
            changes.want(task, TaskState::Shutdown);
        }
    }
    Some(best)
}

/// Returns true if a task's node was removed, is down or drained, or is active and no longer
/// satisfies the constraints.
///
/// A task keeps its old constraints when only the service's placement changes, so the node must
/// fail both sets. If it fails only the service's constraints, a rolling update moves the task.
pub(super) fn is_displaced(view: &View<'_>, task: &Task) -> bool {
    if task.node_id.is_empty() {
        return false;
    }
    let Some(node) = view.node(&task.node_id) else {
        return true;
    };
    let allows = |spec: &TaskSpec| satisfies_all(&spec.placement().constraints, node);
    let service = view.state.service(&task.service_id);
    let wanted = service.map(|service| service.spec().task());
    let is_paused = has_availability(node, Availability::Pause);
    !can_keep_tasks(node) || !(is_paused || allows(task.spec()) || wanted.is_none_or(allows))
}

/// Returns true if a node can keep its tasks, which means that it is neither down nor drained.
pub(super) fn can_keep_tasks(node: &Node) -> bool {
    !has_availability(node, Availability::Drain) && node_state(node) != NodeState::Down
}
