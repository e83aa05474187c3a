//! The desired states that the API shows for tasks.
//!
//! Monitors and schedulers count tasks by desired state, so the API shows the counts that stock
//! Swarm would have. Plans and nodes use only the stored states.

use std::collections::{BTreeMap, BTreeSet};

use super::restarting_tasks;
use crate::{
    State, is_final,
    objects::{Service, Task, TaskState, tasks::is_job},
};

/// Derives the desired states for one task list.
pub struct TaskListing<'a> {
    state: &'a State,
    /// For each service seen so far, the IDs of the tasks that are waiting to be restarted.
    restarting: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> TaskListing<'a> {
    /// Starts a list of tasks from `state`.
    pub fn new(state: &'a State) -> TaskListing<'a> {
        TaskListing {
            state,
            restarting: BTreeMap::new(),
        }
    }

    /// Returns the desired state to show for a task. It differs from the stored state only for a
    /// terminated task that doesn't belong to a job:
    ///
    /// - During a restart delay, the task is `Ready`. It takes the place of the replacement, which
    ///   stock Swarm would already have created.
    /// - After a scale-down, the task is `Shutdown`, because tools treat any other state as busy.
    pub fn desired_state(&mut self, task: &Task) -> TaskState {
        let service = self.state.service(&task.service_id);
        match (task.desired_state(), service) {
            (stored, _) if !is_final(task) => stored,
            (stored, Some(service)) if is_job(service) => stored,
            (TaskState::Shutdown, Some(service)) if self.is_restarting(service, task) => {
                TaskState::Ready
            }
            (TaskState::Remove, _) => TaskState::Shutdown,
            (stored, _) => stored,
        }
    }

    fn is_restarting(&mut self, service: &'a Service, task: &Task) -> bool {
        let state = self.state;
        let restarting = self.restarting.entry(&service.id).or_insert_with(|| {
            let tasks = restarting_tasks(state, service).into_iter();
            tasks.map(|task| task.id.as_str()).collect()
        });
        restarting.contains(task.id.as_str())
    }
}
