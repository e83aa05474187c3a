//! Services to tasks.
//!
//! For each service: its tasks are grouped into slots; tasks that ended or lost their place are
//! told to stop; slots are added or removed to match the replicas; empty slots get a new task when
//! it is due; and slots with tasks of an earlier spec are updated, some at a time. Jobs are run to
//! their completions instead.

mod global;
mod job;
mod replicated;
mod restart;
mod slot;
mod update;

#[cfg(test)]
mod tests;

use time::OffsetDateTime;

use self::slot::{Blocked, Slot, Standing};
use super::{
    Place, build_task, changes::Changes, reaper, task::is_current, times::earlier, versions,
};
use crate::{
    State, is_final,
    objects::{
        Node, Service, Task, TaskChange, TaskState, command::Op, service_spec::Mode,
        tasks::is_attachment,
    },
};

/// Limit on the slots of a replicated service; validation refuses more.
pub const MAX_REPLICAS: u64 = 100_000;

/// The changes of [`orchestrate`].
#[derive(Clone, Debug, Default)]
pub struct Planned {
    /// For one `ChangeTasks` command: changes of existing tasks, then new tasks.
    pub changes: Vec<TaskChange>,
    /// `UpdateService` commands for the progress of updates, and rollbacks. Each names the version
    /// that it is based on, so that a stale one is refused.
    pub service_updates: Vec<Op>,
    /// Time of the next run if nothing happens before.
    pub wake_at: Option<OffsetDateTime>,
}

/// The input of every step.
pub(super) struct View<'a> {
    state: &'a State,
    now: OffsetDateTime,
}

impl<'a> View<'a> {
    fn node(&self, id: &str) -> Option<&'a Node> {
        self.state.node(id).map(|node| &**node)
    }

    /// As [`is_current`], and the task need not be replaced to get its secrets and configs.
    fn is_current(&self, service: &Service, task: &Task) -> bool {
        is_current(service, task, self.node(&task.node_id))
            && !versions::is_replaced(self.state, service, task)
    }

    /// Returns true if an update starts a new task in a slot whose last task has ended, although
    /// the restart policy doesn't.
    fn runs_again(&self, service: &Service, last: &Task) -> bool {
        !is_current(service, last, self.node(&last.node_id))
            || versions::is_retried(self.state, service, last)
    }
}

/// The output of every step.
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

/// A slot and its state.
struct Settled<'a> {
    slot: Slot<'a>,
    standing: Standing<'a>,
}

/// Plans the tasks of all services. `ids` returns a new object id at each call.
pub fn orchestrate(state: &State, now: OffsetDateTime, ids: &mut dyn FnMut() -> String) -> Planned {
    let view = View { state, now };
    let mut draft = Draft {
        changes: Changes::default(),
        service_updates: Vec::new(),
        wake_at: None,
        ids,
    };
    for service in state.services() {
        if !draft.changes.has_room() {
            break;
        }
        match service.spec.as_ref().and_then(|spec| spec.mode.as_ref()) {
            Some(Mode::Replicated(mode)) => {
                replicated::plan(&view, service, mode.replicas, &mut draft);
            }
            Some(Mode::Global(_)) => global::plan(&view, service, &mut draft),
            Some(Mode::ReplicatedJob(mode)) => {
                job::plan_replicated(&view, service, mode, &mut draft);
            }
            Some(Mode::GlobalJob(_)) => job::plan_global(&view, service, &mut draft),
            None => {}
        }
    }
    dismiss_all(&view, &mut draft);
    if !draft.changes.has_room() {
        draft.wake(now);
    }
    Planned {
        changes: draft.changes.into_list(),
        service_updates: draft.service_updates,
        wake_at: draft.wake_at,
    }
}

/// Handles tasks that must be removed, and those whose service or network was removed. The places of
/// single containers in a network belong to no service; they end when their engine says so.
fn dismiss_all(view: &View<'_>, draft: &mut Draft<'_>) {
    for task in view.state.tasks() {
        if !draft.changes.has_room() {
            return;
        }
        if task.desired_state >= TaskState::Remove as i32 {
            reaper::dismiss(view.state, task, view.now, &mut draft.changes);
        } else if is_final(task) && view.state.is_in_removed_network(task) {
            // Its engine keeps the network for as long as it knows the task.
            draft.changes.remove(task);
        } else if is_attachment(task) {
            if is_final(task) {
                draft.changes.remove(task);
            }
        } else if view.state.service(&task.service_id).is_none() {
            draft.changes.want(task, TaskState::Remove);
        }
    }
}

/// Marks all tasks of a slot for removal.
fn clear(slot: &Slot<'_>, draft: &mut Draft<'_>) {
    for task in &slot.tasks {
        draft.changes.want(task, TaskState::Remove);
    }
}

/// Adds a new task of the service to a slot. It runs immediately, or only prepares while another
/// one there still runs.
fn add_task(
    view: &View<'_>,
    service: &Service,
    slot: &Slot<'_>,
    at_once: bool,
    draft: &mut Draft<'_>,
) {
    let cluster = view.state.cluster().map(|cluster| &**cluster);
    let id = (draft.ids)();
    // Validation refuses services without a valid task.
    let Ok(mut task) = build_task(service, cluster, &slot.place, id, view.now) else {
        return;
    };
    if !at_once && slot.blocked_until(view, None) != Blocked::No {
        task.desired_state = TaskState::Ready as i32;
    }
    task.contents = versions::inherited(view.state, service, &slot.tasks, &task);
    // The spec comes from the state, and a command needs it unsealed.
    view.state.open_in(task.spec.as_mut());
    draft.changes.create(task);
}

/// Starts the prepared task of a slot once the other one has stopped.
fn release(view: &View<'_>, slot: &Slot<'_>, task: &Task, draft: &mut Draft<'_>) {
    if task.desired_state >= TaskState::Running as i32 {
        return;
    }
    match slot.blocked_until(view, Some(task)) {
        Blocked::No => draft.changes.want(task, TaskState::Running),
        Blocked::Until(deadline) => draft.wake(deadline),
        Blocked::ByWanted => {}
    }
}

/// Maintains the slots that stay: starts prepared tasks, replaces ended ones when they are due,
/// updates tasks, trims history. `takes_new` returns true if a place can get a new task now.
fn maintain(
    view: &View<'_>,
    service: &Service,
    settled: &[Settled<'_>],
    takes_new: &dyn Fn(&Place) -> bool,
    draft: &mut Draft<'_>,
) {
    let retention = reaper::retention(view.state);
    for Settled { slot, standing } in settled {
        if !draft.changes.has_room() {
            return;
        }
        match standing {
            Standing::Held { current, stale } => {
                for task in [current, stale].into_iter().flatten() {
                    release(view, slot, task, draft);
                }
            }
            Standing::Due(due) if takes_new(&slot.place) => {
                if *due <= view.now {
                    add_task(view, service, slot, false, draft);
                } else {
                    draft.wake(*due);
                }
            }
            Standing::Due(_) | Standing::Ended(_) => {}
        }
        reaper::trim_history(&slot.tasks, retention, &mut draft.changes);
    }
    update::plan(view, service, settled, takes_new, draft);
}
