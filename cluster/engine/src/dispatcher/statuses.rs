//! Tracks the last known status of each of the engine's tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use waxseal_cluster::{
    objects::{Task, TaskState, TaskStatus},
    plan::is_attachment,
    versions::objects_of,
};
use waxseal_wire::assignments::AssignedSet;

use crate::dispatcher::variables::explain_exit;

/// Receives the statuses of the engine's tasks.
pub trait StatusReceiver: Send + Sync {
    /// Reports a task's current status. The same status may be reported more than once.
    fn report(&self, task_id: &str, status: TaskStatus);

    /// Reports that a task is no longer assigned to this node.
    fn forget(&self, task_id: &str);
}

/// Statuses by task ID.
///
/// Each task is sent to the engine with its latest status, because a restarted engine starts every
/// task that arrives as ASSIGNED, even if the task has already finished.
#[derive(Default)]
pub(crate) struct Statuses(Mutex<StatusTable>);

#[derive(Default)]
struct StatusTable {
    last: BTreeMap<String, TaskStatus>,
    /// The engine's tasks. `None` until the cluster has sent its assignments.
    assigned: Option<Arc<AssignedSet>>,
    receiver: Option<Arc<dyn StatusReceiver>>,
    /// The tasks whose containers the daemon stopped without the engine's swarm agent.
    stopped: BTreeSet<String>,
}

impl Statuses {
    /// Records a status from the engine, or from the gate on its behalf. Ignores a status whose
    /// state is earlier than the last recorded state.
    pub(crate) fn record(&self, task_id: &str, mut status: TaskStatus) {
        let mut known = self.0.lock();
        if status.state >= i32::from(TaskState::Complete) && known.stopped.contains(task_id) {
            status.set_state(TaskState::Shutdown);
            (status.message, status.err) = ("shutdown".to_owned(), String::new());
        }
        match known.last.get(task_id) {
            Some(last) if last.state > status.state => return,
            // When a running task is resent, the engine reports it again without its ports.
            Some(last)
                if status.state() == TaskState::Running
                    && last.state == status.state
                    && status.port_status.is_none() =>
            {
                status.timestamp = last.timestamp;
                status.port_status.clone_from(&last.port_status);
            }
            Some(last) if last.state == status.state => status.exit_health = last.exit_health,
            _ => {}
        }
        let task = known.assigned.as_ref().and_then(|it| it.tasks.get(task_id));
        if let Some(task) = task.filter(|it| !it.variables.is_empty()) {
            explain_exit(task, &mut status);
        }
        known.last.insert(task_id.to_owned(), status.clone());
        let is_assigned = known
            .assigned
            .as_ref()
            .is_some_and(|set| set.tasks.contains_key(task_id));
        if let Some(receiver) = known.receiver.clone().filter(|_| is_assigned) {
            receiver.report(task_id, status);
        }
    }

    /// Makes a task's exit count as a shutdown, whatever its exit code.
    pub(crate) fn expect_stop(&self, task_id: &str) {
        self.0.lock().stopped.insert(task_id.to_owned());
    }

    /// Returns the container's ID if a task with secrets or configs has just exited with 0. The
    /// managers need the container's health to decide whether those files caused a failure.
    pub(crate) fn container_to_inspect<'a>(
        &self,
        task_id: &str,
        status: &'a TaskStatus,
    ) -> Option<&'a str> {
        let assigned = self.0.lock().assigned.clone()?;
        let task = assigned.tasks.get(task_id)?;
        let is_relevant = status.state() == TaskState::Complete
            && objects_of(task).next().is_some()
            && self.latest(task).state < status.state;
        Some(
            &status
                .container
                .as_ref()
                .filter(|_| is_relevant)?
                .container_id,
        )
    }

    /// Returns true for the first status that shows a task's launcher as running.
    pub(crate) fn is_launching(&self, task_id: &str, status: &TaskStatus) -> bool {
        let assigned = self.0.lock().assigned.clone().unwrap_or_default();
        assigned.tasks.get(task_id).is_some_and(|task| {
            !task.variables.is_empty()
                && status.state() == TaskState::Running
                && self.latest(task).state < status.state
        })
    }

    /// Sets the engine's tasks, and forwards any statuses already reported for newly assigned
    /// tasks.
    ///
    /// `keeps_others` is true during a takeover, while the engine's tasks belong to another node.
    pub(crate) fn assign(&self, assigned: Arc<AssignedSet>, keeps_others: bool) {
        let mut known = self.0.lock();
        let StatusTable {
            last,
            assigned: before,
            receiver,
            stopped,
        } = &mut *known;
        stopped.retain(|id| assigned.tasks.contains_key(id));
        last.retain(|id, _| keeps_others || assigned.tasks.contains_key(id));
        if let Some(receiver) = receiver {
            let is_new = |id: &str| {
                let before = before.as_ref();
                !before.is_some_and(|before| before.tasks.contains_key(id))
            };
            let is_ours = |id: &str| assigned.tasks.contains_key(id);
            for (id, status) in last.iter().filter(|(id, _)| is_ours(id) && is_new(id)) {
                receiver.report(id, status.clone());
            }
            let former = before.iter().flat_map(|before| before.tasks.keys());
            for id in former.filter(|id| !assigned.tasks.contains_key(*id)) {
                receiver.forget(id);
            }
        }
        *before = Some(assigned);
    }

    /// Returns true if all of the engine's unfinished tasks are in this set.
    pub(crate) fn are_all_in(&self, assigned: &AssignedSet) -> bool {
        let known = self.0.lock();
        let mut last = known.last.iter();
        last.all(|(id, status)| {
            status.state >= i32::from(TaskState::Complete) || assigned.tasks.contains_key(id)
        })
    }

    /// Returns true if all of these tasks have finished.
    pub(crate) fn have_all_ended(&self, assigned: &AssignedSet) -> bool {
        let mut tasks = assigned.tasks.values();
        tasks.all(|task| self.latest(task).state >= i32::from(TaskState::Complete))
    }

    /// Sets the receiver for statuses. The cluster must then send its assignments again.
    pub(crate) fn receive(&self, receiver: Option<Arc<dyn StatusReceiver>>) {
        let mut known = self.0.lock();
        known.receiver = receiver;
        known.assigned = None;
    }

    /// Forgets the unfinished tasks of an engine that has left. Finished tasks are kept so that
    /// they don't run again if the engine rejoins as the same node before the managers find out.
    pub(crate) fn clear(&self) {
        let mut known = self.0.lock();
        let has_ended = |status: &TaskStatus| status.state >= i32::from(TaskState::Complete);
        known.last.retain(|_, status| has_ended(status));
        known.assigned = None;
    }

    /// Forgets all tasks. Another cluster manages them from now on, so nothing here stays true.
    pub(crate) fn forget_all(&self) {
        self.0.lock().last.clear();
    }

    /// Returns the status to send with a task: the later of the engine's and the cluster's.
    pub(crate) fn latest(&self, task: &Task) -> TaskStatus {
        let known = self.0.lock();
        let last = known.last.get(&task.id);
        let recorded = task.status.clone().unwrap_or_default();
        match last.filter(|last| last.state >= recorded.state) {
            Some(last) => last.clone(),
            None => recorded,
        }
    }

    /// Marks network attachment tasks from an earlier engine process as complete. Their containers
    /// stopped with that process.
    pub(crate) fn end_started_attachments(&self, assigned: &AssignedSet) {
        for task in assigned.tasks.values().filter(|task| is_attachment(task)) {
            let state = self.latest(task).state();
            if TaskState::Assigned < state && state <= TaskState::Running {
                let ended = TaskStatus {
                    state: TaskState::Complete.into(),
                    message: "the Docker Engine restarted".to_owned(),
                    ..TaskStatus::default()
                };
                self.record(&task.id, ended);
            }
        }
    }

    /// Fails all unfinished tasks because the engine is offline. Network attachments are skipped
    /// because a standalone container may still be running and using its address.
    pub(crate) fn fail_all(&self, status: &TaskStatus) {
        let assigned = self.0.lock().assigned.clone();
        let tasks = assigned.iter().flat_map(|set| set.tasks.values());
        for task in tasks.filter(|task| !is_attachment(task)) {
            if self.latest(task).state < i32::from(TaskState::Complete) {
                self.record(&task.id, status.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Seen(Mutex<Vec<String>>);

    impl StatusReceiver for Seen {
        fn report(&self, task_id: &str, status: TaskStatus) {
            self.0
                .lock()
                .push(format!("{task_id} {:?}", status.state()));
        }

        fn forget(&self, task_id: &str) {
            self.0.lock().push(format!("{task_id} gone"));
        }
    }

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus {
            state: state.into(),
            ..TaskStatus::default()
        }
    }

    fn task(id: &str, state: TaskState) -> Task {
        Task {
            id: id.into(),
            status: Some(status(state)),
            ..Task::default()
        }
    }

    fn set(tasks: &[Task]) -> Arc<AssignedSet> {
        let tasks = tasks.iter();
        Arc::new(AssignedSet {
            tasks: tasks
                .map(|task| (task.id.clone(), Arc::new(task.clone())))
                .collect(),
            ..AssignedSet::default()
        })
    }

    #[test]
    fn a_finished_task_is_never_sent_as_a_new_one() {
        let statuses = Statuses::default();
        // The manager doesn't know yet that the task has finished.
        let job = task("job", TaskState::Assigned);
        statuses.record("job", status(TaskState::Complete));
        assert_eq!(statuses.latest(&job).state(), TaskState::Complete);
        statuses.record("job", status(TaskState::Running));
        assert_eq!(statuses.latest(&job).state(), TaskState::Complete);
        // After the daemon restarts, only the manager has the final state.
        let recorded = task("old", TaskState::Failed);
        assert_eq!(statuses.latest(&recorded).state(), TaskState::Failed);
    }

    #[test]
    fn what_the_engine_said_before_its_tasks_were_known_is_passed_on() {
        let seen = Arc::new(Seen::default());
        let statuses = Statuses::default();
        statuses.receive(Some(Arc::clone(&seen) as Arc<dyn StatusReceiver>));
        statuses.record("a", status(TaskState::Complete));
        statuses.record("foreign", status(TaskState::Running));
        assert!(seen.0.lock().is_empty());
        statuses.assign(set(&[task("a", TaskState::Running)]), false);
        statuses.assign(set(&[]), false);
        assert_eq!(*seen.0.lock(), ["a Complete", "a gone"]);
    }

    #[test]
    fn an_absent_engine_fails_only_what_has_not_ended() {
        let seen = Arc::new(Seen::default());
        let statuses = Statuses::default();
        statuses.receive(Some(Arc::clone(&seen) as Arc<dyn StatusReceiver>));
        statuses.assign(
            set(&[
                task("done", TaskState::Complete),
                task("web", TaskState::Running),
            ]),
            false,
        );
        statuses.fail_all(&status(TaskState::Failed));
        statuses.fail_all(&status(TaskState::Failed));
        assert_eq!(*seen.0.lock(), ["web Failed"]);
    }
}
