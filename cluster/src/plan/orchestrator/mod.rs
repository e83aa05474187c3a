//! Turns services into tasks.
//!
//! The orchestrator groups each service's tasks into slots and stops tasks that have terminated or
//! lost their node. It then adds or removes slots to match the replica count, creates tasks in
//! empty slots when they are due, and updates slots with an outdated spec in batches. Jobs instead
//! run until they reach their number of completions.

mod fallback;
mod global;
mod job;
mod listing;
mod replicated;
mod restart;
mod rollout;
mod slot;
mod succession;
mod update;
mod waiting;

pub(super) use global::is_eligible;
pub use listing::TaskListing;
pub(super) use slot::stop_deadline;
pub(super) use waiting::{restarting_tasks, tasks_awaiting_restart};

#[cfg(test)]
mod tests;

use std::cell::OnceCell;

use time::OffsetDateTime;

pub use self::update::rollback_blocker;
use self::{
    rollout::Rollout,
    slot::{Blocked, Slot, SlotState},
};
use super::{
    Place, build_task,
    changes::{Changes, join_turns},
    reaper,
    task::is_current,
    times::earlier,
    versions,
};
use crate::{
    State, Watchlist, is_final, is_outdated,
    objects::{
        Node, Service, Task, TaskChange, TaskOrigin, TaskState,
        command::Op,
        service_spec::Mode,
        tasks::{is_attachment, is_job},
    },
    observed_state,
};

/// Maximum number of slots in a replicated service, enforced by validation.
pub const MAX_REPLICAS: u64 = 100_000;

/// The changes planned by [`orchestrate`].
#[derive(Clone, Debug, Default)]
pub struct Planned {
    /// For each service, the changes to existing tasks, and then the new tasks.
    pub changes: Vec<TaskChange>,
    /// `UpdateService` commands that record update progress or start a rollback. Each includes the
    /// service version that it is based on, so that stale commands are rejected.
    pub service_updates: Vec<Op>,
    /// When to plan again if nothing changes in the meantime.
    pub wake_at: Option<OffsetDateTime>,
}

/// The input shared by all planning steps.
pub(super) struct View<'a> {
    state: &'a State,
    now: OffsetDateTime,
    /// The IDs of the outdated nodes, filled in on demand.
    outdated: OnceCell<Vec<String>>,
}

impl<'a> View<'a> {
    fn new(state: &'a State, now: OffsetDateTime) -> View<'a> {
        let outdated = OnceCell::new();
        View {
            state,
            now,
            outdated,
        }
    }

    /// Returns the nodes that run a version from before the previous release.
    fn outdated_nodes(&self) -> impl Iterator<Item = &Node> {
        let ids = self.outdated.get_or_init(|| {
            let outdated = self.state.nodes().filter(|node| is_outdated(node));
            outdated.map(|node| node.id.clone()).collect()
        });
        ids.iter().filter_map(|id| self.node(id))
    }

    fn node(&self, id: &str) -> Option<&'a Node> {
        self.state.node(id).map(|node| &**node)
    }

    fn matches_spec(&self, service: &Service, task: &Task) -> bool {
        is_current(service, task, self.node(&task.node_id))
    }

    /// Like [`is_current`], but false if the task must be replaced to get new secrets or configs.
    fn is_current(&self, service: &Service, task: &Task) -> bool {
        self.matches_spec(service, task) && !versions::is_replaced(self.state, service, task)
    }

    /// Returns true if an update should start a new task in a slot whose last task has terminated,
    /// even though the restart policy wouldn't.
    fn runs_again(&self, service: &Service, last: &Task) -> bool {
        !self.matches_spec(service, last) || versions::is_retried(self.state, service, last)
    }

    /// Returns the task that an update would replace in a slot. The restart delay doesn't apply to
    /// an update, so that includes a task that is waiting for its restart.
    fn outdated<'t>(&self, service: &Service, slot: &SlotState<'t>) -> Option<&'t Task> {
        match *slot {
            SlotState::Held { current, stale } => stale
                .filter(|_| current.is_none_or(|task| observed_state(task) == TaskState::Pending)),
            SlotState::Due { at, last } => {
                (at > self.now && self.runs_again(service, last)).then_some(last)
            }
            SlotState::Ended(last) => self.runs_again(service, last).then_some(last),
        }
    }
}

/// The output of one service's turn.
struct Draft<'i> {
    changes: Changes,
    service_updates: Vec<Op>,
    wake_at: Option<OffsetDateTime>,
    ids: &'i mut dyn FnMut() -> String,
}

impl Draft<'_> {
    fn wake(&mut self, at: OffsetDateTime) {
        self.wake_at = earlier(self.wake_at, Some(at));
    }
}

struct Settled<'a> {
    slot: Slot<'a>,
    standing: SlotState<'a>,
}

/// Returns true if the slot with these tasks won't get another task until the service changes.
pub(super) fn has_ended(
    state: &State,
    service: &Service,
    tasks: &[&Task],
    now: OffsetDateTime,
) -> bool {
    let view = View::new(state, now);
    let slot = Slot {
        tasks: tasks.to_vec(),
        ..Slot::new(Place::Slot(0))
    };
    let settled = slot::settle(&view, service, &slot, &mut Changes::default());
    matches!(settled, Some(SlotState::Ended(last)) if !view.runs_again(service, last))
}

/// Plans the tasks of all services. `ids` must return a new object ID on each call.
pub fn orchestrate(state: &State, now: OffsetDateTime, ids: &mut dyn FnMut() -> String) -> Planned {
    orchestrate_due(state, &mut Watchlist::default(), now, ids)
}

/// Like [`orchestrate`], but reads only the services that are due.
pub fn orchestrate_due(
    state: &State,
    watchlist: &mut Watchlist,
    now: OffsetDateTime,
    ids: &mut dyn FnMut() -> String,
) -> Planned {
    let view = View::new(state, now);
    let (mut planned, mut turns) = (Planned::default(), Vec::new());
    for id in watchlist.due(state, now) {
        let mut draft = plan_service(&view, &id, ids);
        if draft.changes.is_empty()
            && draft.service_updates.is_empty()
            && (state.service(&id)).is_none_or(|service| is_independent(&view, service))
        {
            watchlist.rest(&id, draft.wake_at);
            continue;
        }
        planned.wake_at = earlier(planned.wake_at, draft.wake_at);
        planned.service_updates.append(&mut draft.service_updates);
        turns.push(draft.changes);
    }
    planned.wake_at = earlier(planned.wake_at, watchlist.next_wake(state));
    planned.changes = join_turns(turns);
    planned
}

/// Returns true if other services can't affect a service's plan. An update with waiting tasks
/// depends on the resources that other services leave free.
fn is_independent(view: &View<'_>, service: &Service) -> bool {
    let has_waiting = view.state.task_index.waiting.count(&service.id) > 0;
    !(has_waiting && Rollout::in_progress(view, service).is_some())
        && versions::is_settled(view.state, service)
}

/// Plans one service's turn. A removed service gets turns for as long as it has tasks.
fn plan_service<'i>(view: &View<'_>, id: &str, ids: &'i mut dyn FnMut() -> String) -> Draft<'i> {
    let mut draft = Draft {
        changes: Changes::for_service(view.state, id),
        service_updates: Vec::new(),
        wake_at: None,
        ids,
    };
    if let Some(service) = view.state.service(id) {
        match &service.spec().mode {
            Some(Mode::Replicated(mode)) => {
                replicated::plan(view, service, mode.replicas, &mut draft);
            }
            Some(Mode::Global(_)) => global::plan(view, service, &mut draft),
            Some(Mode::ReplicatedJob(mode)) => {
                job::plan_replicated(view, service, mode, &mut draft);
            }
            Some(Mode::GlobalJob(_)) => job::plan_global(view, service, &mut draft),
            None => {}
        }
    }
    reap_removed_tasks(view, id, &mut draft);
    if !draft.changes.has_capacity() {
        draft.wake(view.now);
    }
    draft
}

/// Cleans up tasks that are marked for removal or whose service or network was removed. Network
/// attachments of standalone containers have no service and last until their engine releases them.
fn reap_removed_tasks(view: &View<'_>, service_id: &str, draft: &mut Draft<'_>) {
    let is_removed = view.state.service(service_id).is_none();
    for task in view.state.task_index.by_service.get(service_id) {
        if !draft.changes.has_capacity() {
            return;
        }
        if task.desired_state >= TaskState::Remove as i32 {
            if !reaper::is_retired(view.state, task) {
                reaper::reap_task(view.state, task, view.now, &mut draft.changes);
            }
        } else if is_final(task) && view.state.is_in_removed_network(task) {
            // Delete the record, because the engine keeps the network for as long as it has the
            // task.
            draft.changes.remove(task);
        } else if is_attachment(task) {
            if is_final(task) {
                draft.changes.remove(task);
            }
        } else if is_removed {
            draft.changes.want(task, TaskState::Remove);
        }
    }
}

fn clear(slot: &Slot<'_>, draft: &mut Draft<'_>) {
    for task in &slot.tasks {
        draft.changes.want(task, TaskState::Remove);
    }
}

/// Adds a new task to a slot. Unless `at_once` is set, the task is only prepared, not started,
/// while another task in the slot is still running.
fn add_task(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'_>,
    origin: TaskOrigin,
    at_once: bool,
    draft: &mut Draft<'_>,
) {
    let cluster = view.state.cluster().map(|cluster| &**cluster);
    let id = (draft.ids)();
    // Validation rejects services that don't have a valid task spec.
    let Ok(mut task) = build_task(service, cluster, &slot.place, id, view.now) else {
        return;
    };
    if !at_once && slot.blocked_until(view, None) != Blocked::No {
        task.desired_state = TaskState::Ready as i32;
    }
    task.set_origin(origin);
    versions::inherit(view.state, service, &slot.tasks, &mut task);
    succession::inherit(view, service, slot, &mut task);
    if !at_once && fallback::previous_task(view, service, slot, &task).is_some() && !is_job(service)
    {
        task.desired_state = TaskState::Ready as i32;
    }
    // The spec comes from the state, where it is sealed, but a command needs plaintext.
    view.state.open_in(task.spec.as_mut());
    draft.changes.create(task);
}

/// Adds a task that doesn't count toward an update's parallelism and delay.
fn fill_vacancy(view: &View<'_>, service: &Service, slot: &Slot<'_>, draft: &mut Draft<'_>) {
    add_task(view, service, slot, TaskOrigin::Vacancy, false, draft);
}

/// Starts a slot's prepared task once its predecessor has stopped.
fn start_prepared_task(view: &View<'_>, slot: &Slot<'_>, task: &Task, draft: &mut Draft<'_>) {
    if task.desired_state >= TaskState::Running as i32 {
        return;
    }
    match slot.blocked_until(view, Some(task)) {
        Blocked::No => draft.changes.want(task, TaskState::Running),
        Blocked::Until(deadline) => draft.wake(deadline),
        Blocked::ByWanted => {}
    }
}

/// Maintains the remaining slots: starts prepared tasks, replaces terminated tasks when due, rolls
/// out updates, and trims history. `takes_new` returns true if a place can accept a new task now.
fn maintain(
    view: &View<'_>,
    service: &Service,
    settled: &[Settled<'_>],
    takes_new: &dyn Fn(&Place) -> bool,
    draft: &mut Draft<'_>,
) {
    let retention = reaper::retention(view.state);
    let rollout = Rollout::in_progress(view, service);
    for Settled { slot, standing } in settled {
        if !draft.changes.has_capacity() {
            return;
        }
        let mut previous = None;
        match standing {
            SlotState::Held { current, stale } => {
                previous =
                    current.and_then(|new| fallback::previous_task(view, service, slot, new));
                for task in [current.filter(|_| previous.is_none()), *stale]
                    .into_iter()
                    .flatten()
                {
                    start_prepared_task(view, slot, task, draft);
                }
                if let (Some(previous), Some(new), None) = (previous, current, stale) {
                    fallback::restart(view, service, slot, previous, new, draft);
                }
            }
            SlotState::Due { at, .. } if takes_new(&slot.place) => {
                if *at <= view.now {
                    fill_vacancy(view, service, slot, draft);
                } else {
                    draft.wake(*at);
                }
            }
            SlotState::Due { .. } | SlotState::Ended(_) => {}
        }
        let needed = rollout.iter().flat_map(|rollout| rollout.evidence(slot));
        let (needed, changes) = (needed.chain(previous).collect(), &mut draft.changes);
        if let Some(at) = reaper::trim_history(
            view.state,
            &slot.tasks,
            needed,
            retention,
            view.now,
            changes,
        ) {
            draft.wake(at);
        }
    }
    update::plan(view, service, settled, takes_new, draft);
}
