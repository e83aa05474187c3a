//! Jobs: tasks that run to completion once per slot in each iteration.
//!
//! An iteration begins when the service is created or updated. Its number is stored in the
//! service's job status and in its tasks. Live tasks from earlier iterations are stopped, but the
//! new iteration doesn't wait for them.
//!
//! A replicated job has one slot per desired completion, numbered from 0. A global job has one per
//! eligible node that was a member when the iteration began. A slot with a completed task is done.
//! If a task fails or loses its node, the restart policy decides whether the slot gets a new one.

use std::collections::BTreeMap;

use time::OffsetDateTime;

use super::{
    Draft, MAX_REPLICAS, View, clear, fill_vacancy,
    global::{is_eligible, stop_all},
    restart::{self, RestartDecision},
    slot::{Blocked, Slot, is_displaced, keep_best, slots_of},
};
use crate::{
    is_final,
    objects::{
        Node, ReplicatedJob, Service, Task, TaskState, nodes::takes_new_tasks, tasks::is_wanted,
    },
    observed_state,
    plan::{Place, changes::Changes, reaper, task::is_in_current_iteration, times::opt_date_time},
};

type Slots<'a> = BTreeMap<Place, Slot<'a>>;

/// The state of one slot of a job.
enum JobSlotState {
    /// A task of the current iteration has completed.
    Completed,
    /// A task is running or is about to run.
    Active,
    /// A new task is due at this time.
    Due(OffsetDateTime),
    /// The slot gets no new task until the service or one of its tasks changes.
    Stuck,
}

/// Plans a replicated job, which has a number of desired completions and a concurrency limit.
pub(super) fn plan_replicated(
    view: &View<'_>,
    service: &Service,
    job: &ReplicatedJob,
    draft: &mut Draft<'_>,
) {
    let (slots, mut past) =
        current_iteration_slots(view, service, |task| Place::Slot(task.slot), draft);
    let mut active = 0;
    let mut standings = BTreeMap::new();
    for (place, slot) in slots {
        if !draft.changes.has_capacity() {
            return;
        }
        let standing = settle(view, &slot, &mut draft.changes);
        active += u64::from(matches!(standing, JobSlotState::Active));
        standings.insert(place, (slot, standing));
    }
    let total = job.total_completions.min(MAX_REPLICAS);
    for place in (0..total).map(Place::Slot) {
        if active >= job.max_concurrent || !draft.changes.has_capacity() {
            return;
        }
        active += match standings.get(&place) {
            None => {
                fill_vacancy(view, service, &next_run(place, &mut past), draft);
                1
            }
            Some((slot, JobSlotState::Due(due))) => {
                u64::from(start_when_due(view, service, slot, *due, draft))
            }
            Some((_, JobSlotState::Completed | JobSlotState::Active | JobSlotState::Stuck)) => 0,
        };
    }
}

/// Plans a global job, which runs to completion once on each node.
pub(super) fn plan_global(view: &View<'_>, service: &Service, draft: &mut Draft<'_>) {
    let place_of = |task: &Task| Place::Node(task.node_id.clone());
    let (mut slots, mut past) = current_iteration_slots(view, service, place_of, draft);
    for node in view.state.nodes() {
        if !draft.changes.has_capacity() {
            return;
        }
        let place = Place::Node(node.id.clone());
        let slot = slots.remove(&place);
        if !is_eligible(service, node) {
            if let Some(slot) = slot {
                stop_all(&slot, draft);
            }
            continue;
        }
        let is_open = takes_new_tasks(node) && was_member(service, node);
        match slot {
            None if is_open => fill_vacancy(view, service, &next_run(place, &mut past), draft),
            None => {}
            Some(slot) => match settle(view, &slot, &mut draft.changes) {
                JobSlotState::Due(due) if is_open => {
                    start_when_due(view, service, &slot, due, draft);
                }
                JobSlotState::Completed
                | JobSlotState::Active
                | JobSlotState::Stuck
                | JobSlotState::Due(_) => {}
            },
        }
    }
    // The remaining slots belong to removed nodes.
    for slot in slots.values() {
        clear(slot, draft);
    }
}

/// Returns true if a node was a member when the iteration began. Nodes that join later do not run
/// old jobs.
fn was_member(service: &Service, node: &Node) -> bool {
    let status = service.job_status.as_ref();
    let began = opt_date_time(status.and_then(|status| status.last_execution.as_ref()));
    let joined = opt_date_time(node.meta().created_at.as_ref());
    match (joined, began) {
        (Some(joined), Some(began)) => joined <= began,
        (None, _) | (_, None) => true,
    }
}

/// Groups the current iteration's tasks by slot. Also stops tasks from earlier iterations and trims
/// the history, but keeps the completed tasks of the current iteration. Returns the current slots,
/// and then the slots with the earlier tasks.
fn current_iteration_slots<'a>(
    view: &View<'a>,
    service: &Service,
    place: impl Fn(&Task) -> Place,
    draft: &mut Draft<'_>,
) -> (Slots<'a>, Slots<'a>) {
    let tasks = || view.state.tasks_of_service(&service.id).map(|task| &**task);
    let counts = |task: &Task| {
        is_in_current_iteration(service, task) && observed_state(task) == TaskState::Complete
    };
    let past = slots_of(tasks().filter(|task| !counts(task)), &place);
    let retention = reaper::retention(view.state);
    for slot in past.values() {
        for task in &slot.tasks {
            if !draft.changes.has_capacity() || is_in_current_iteration(service, task) {
                continue;
            }
            match observed_state(task) {
                TaskState::Complete => {}
                // The task had already terminated when its iteration ended.
                _ if is_final(task) => draft.changes.want(task, TaskState::Shutdown),
                _ => draft.changes.want(task, TaskState::Remove),
            }
        }
        let trim_at = reaper::trim_history(
            view.state,
            &slot.tasks,
            Vec::new(),
            retention,
            view.now,
            &mut draft.changes,
        );
        if let Some(at) = trim_at {
            draft.wake(at);
        }
    }
    let current = tasks().filter(|task| is_in_current_iteration(service, task));
    (slots_of(current, place), past)
}

/// Returns the slot for the current iteration's first task at `place`.
fn next_run<'a>(place: Place, past: &mut Slots<'a>) -> Slot<'a> {
    let earlier = past.remove(&place).into_iter();
    Slot {
        // An unfinished task of the last iteration is marked for removal.
        earlier: earlier
            .flat_map(|it| [it.tasks, it.leaving])
            .flatten()
            .collect(),
        ..Slot::new(place)
    }
}

/// Stops the tasks in a slot that terminated without completing, lost their node, or are
/// duplicates. Returns the slot's state.
fn settle(view: &View<'_>, slot: &Slot<'_>, changes: &mut Changes) -> JobSlotState {
    let completed = |task: &&Task| observed_state(task) == TaskState::Complete;
    let is_done = slot.tasks.iter().copied().any(|task| completed(&task));
    let mut active: Vec<&Task> = Vec::new();
    for task in slot.tasks.iter().copied().filter(|task| is_wanted(task)) {
        if completed(&task) {
            continue;
        }
        if is_done || is_final(task) || is_displaced(view, task) {
            changes.want(task, TaskState::Shutdown);
        } else {
            active.push(task);
        }
    }
    if is_done {
        return JobSlotState::Completed;
    }
    if keep_best(active, changes).is_some() {
        return JobSlotState::Active;
    }
    // All tasks are marked for removal, so nothing is left to do.
    let Some(last) = slot.tasks.last() else {
        return JobSlotState::Stuck;
    };
    match restart::decide_restart(view, slot, last) {
        RestartDecision::Never => JobSlotState::Stuck,
        RestartDecision::At(due) => JobSlotState::Due(due),
    }
}

/// Creates a task in a slot once it is due and the slot's stopping tasks have exited, so that two
/// tasks never do the same work. Returns true if a task was created.
fn start_when_due(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'_>,
    due: OffsetDateTime,
    draft: &mut Draft<'_>,
) -> bool {
    if due > view.now {
        draft.wake(due);
        return false;
    }
    match slot.blocked_until(view, None) {
        Blocked::No => {
            fill_vacancy(view, service, slot, draft);
            true
        }
        Blocked::Until(deadline) => {
            draft.wake(deadline);
            false
        }
        Blocked::ByWanted => false,
    }
}
