//! Keeps new tasks off the workers that run a version from before the previous release.
//!
//! Such a worker keeps its tasks, because the originals would keep running if the managers
//! rescheduled them. The worker also restarts its tasks with the same spec, so that a crash doesn't
//! become an outage.

use std::collections::HashMap;

use super::engine_options::is_same_spec;
use crate::{
    State, is_outdated,
    objects::{Node, Task, TaskState},
    observed_state,
    plan::task::last_assigned,
};

/// Returns true if a node's version keeps it from getting a task.
pub(in crate::plan) fn is_too_old(state: &State, task: &Task, node: &Node) -> bool {
    is_outdated(node)
        && !state
            .tasks_of_node(&node.id)
            .any(|old| is_precedent(old, task))
}

/// Returns a slot's [`last_assigned`] task, if its node is outdated. The slot must keep this task
/// in its history, or its replica couldn't return to that node.
pub(in crate::plan) fn last_on_old_worker<'a>(
    state: &State,
    tasks: &[&'a Task],
) -> Option<&'a Task> {
    let last = last_assigned(tasks)?;
    is_outdated(state.node(&last.node_id)?).then_some(last)
}

/// Returns true if `old` shows that its node can run `task`.
fn is_precedent(old: &Task, task: &Task) -> bool {
    (&old.service_id, old.slot) == (&task.service_id, task.slot)
        && observed_state(old) >= TaskState::Assigned
        && is_same_spec(old.spec(), task.spec())
}

/// The tasks of all outdated workers, by service ID and slot.
pub(super) struct Precedents<'a>(HashMap<(&'a str, u64), Vec<&'a Task>>);

impl<'a> Precedents<'a> {
    pub(super) fn new(state: &'a State) -> Precedents<'a> {
        let mut by_slot: HashMap<_, Vec<&Task>> = HashMap::new();
        let outdated = state.nodes().filter(|node| is_outdated(node));
        for task in outdated.flat_map(|node| state.tasks_of_node(&node.id)) {
            by_slot
                .entry((&*task.service_id, task.slot))
                .or_default()
                .push(task);
        }
        Precedents(by_slot)
    }

    /// Returns the IDs of the outdated workers that can run a task.
    pub(super) fn nodes(&self, task: &'a Task) -> Vec<&'a str> {
        let earlier = self
            .0
            .get(&(&*task.service_id, task.slot))
            .into_iter()
            .flatten();
        let found = earlier.filter(|old| {
            (task.node_id.is_empty() || task.node_id == old.node_id) && is_precedent(old, task)
        });
        found.map(|old| old.node_id.as_str()).collect()
    }
}
