//! Tracks the last known status of each of the engine's tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::sync::Notify;
use waxseal_cluster::{
    objects::{ExitHealth, Task, TaskState, TaskStatus},
    observed_state,
    plan::is_attachment,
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
    /// The tasks whose secrets or configs are expected to keep them from starting.
    suspects: BTreeSet<String>,
    /// The tasks whose launchers have started their programs.
    launched: BTreeSet<String>,
    /// Notified when a status is held back for a launcher.
    new_launch: Arc<Notify>,
}

impl StatusTable {
    /// Returns true if the engine reports a task as running, but its program may not have started.
    fn is_launching(&self, task: &Task) -> bool {
        !task.variables.is_empty()
            && observed_state(task) < TaskState::Running
            && !self.launched.contains(&task.id)
            && self.last.get(&task.id).map(TaskStatus::state) == Some(TaskState::Running)
    }

    /// Passes a task's last status to the receiver, if the task is assigned.
    fn forward(&self, task_id: &str) -> Option<()> {
        let task = self.assigned.as_ref()?.tasks.get(task_id)?;
        let mut status = self.last.get(task_id)?.clone();
        if self.is_launching(task) {
            status.set_state(TaskState::Starting);
            status.message = "waiting for the launcher to start the program".to_owned();
            self.new_launch.notify_one();
        }
        self.receiver.as_ref()?.report(task_id, status);
        Some(())
    }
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
        if status.state() >= TaskState::Running
            && known.suspects.remove(task_id)
            && status.state() == TaskState::Failed
            && status.container.is_some()
        {
            status.set_exit_health(ExitHealth::BadData);
        }
        let task = known.assigned.as_ref().and_then(|it| it.tasks.get(task_id));
        if let Some(task) = task.filter(|it| !it.variables.is_empty()) {
            explain_exit(task, &mut status);
        }
        known.last.insert(task_id.to_owned(), status);
        known.forward(task_id);
    }

    pub(crate) fn suspect_data(&self, task_id: &str) {
        self.0.lock().suspects.insert(task_id.to_owned());
    }

    /// Makes a task's exit count as a shutdown, whatever its exit code.
    pub(crate) fn expect_stop(&self, task_id: &str) {
        self.0.lock().stopped.insert(task_id.to_owned());
    }

    /// Returns the container's ID if a task has just exited. The engine's report doesn't say
    /// whether the container was unhealthy, or was stopped from outside.
    pub(crate) fn container_to_inspect<'a>(
        &self,
        task_id: &str,
        status: &'a TaskStatus,
    ) -> Option<&'a str> {
        let container = status.container.as_ref()?;
        let assigned = self.0.lock().assigned.clone();
        let is_relevant = match assigned {
            Some(set) => {
                (set.tasks.get(task_id)).is_some_and(|task| self.latest(task).state < status.state)
            }
            // After a reboot, the engine can report its tasks before the cluster has sent them.
            None => self.last_state(task_id) < Some(status.state()),
        };
        (is_relevant && matches!(status.state(), TaskState::Complete | TaskState::Failed))
            .then_some(&container.container_id)
    }

    /// Returns the tasks whose statuses are held back until [`Statuses::confirm_launch`].
    pub(crate) fn launching(&self) -> Vec<Arc<Task>> {
        let known = self.0.lock();
        let tasks = known.assigned.iter().flat_map(|it| it.tasks.values());
        tasks.filter(|it| known.is_launching(it)).cloned().collect()
    }

    /// Waits until another status is held back.
    pub(crate) async fn next_launch(&self) {
        let new_launch = Arc::clone(&self.0.lock().new_launch);
        new_launch.notified().await;
    }

    /// Reports a task as running because its program has started, unless it has already exited.
    pub(crate) fn confirm_launch(&self, task_id: &str, now: Timestamp) {
        let mut known = self.0.lock();
        if let Some(last) = known.last.get_mut(task_id)
            && last.state() == TaskState::Running
        {
            last.timestamp = Some(now);
            known.launched.insert(task_id.to_owned());
            known.forward(task_id);
        }
    }

    pub(crate) fn last_state(&self, task_id: &str) -> Option<TaskState> {
        self.0.lock().last.get(task_id).map(TaskStatus::state)
    }

    /// Sets the engine's tasks, and forwards any statuses already reported for newly assigned
    /// tasks.
    ///
    /// `keeps_others` is true during a takeover, while the engine's tasks belong to another node.
    pub(crate) fn assign(&self, assigned: Arc<AssignedSet>, keeps_others: bool) {
        let mut known = self.0.lock();
        let before = known
            .assigned
            .replace(Arc::clone(&assigned))
            .unwrap_or_default();
        let is_ours = |id: &String| assigned.tasks.contains_key(id);
        known.stopped.retain(is_ours);
        known.suspects.retain(is_ours);
        known.launched.retain(is_ours);
        known.last.retain(|id, _| keeps_others || is_ours(id));
        for id in assigned
            .tasks
            .keys()
            .filter(|id| !before.tasks.contains_key(*id))
        {
            known.forward(id);
        }
        if let Some(receiver) = &known.receiver {
            let removed = before.tasks.keys().filter(|id| !is_ours(id));
            removed.for_each(|id| receiver.forget(id));
        }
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
        let recorded = task.status();
        let last = last.filter(|last| last.state >= recorded.state);
        last.unwrap_or(recorded).clone()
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
    fn suspect_data_is_blamed_only_if_the_task_never_runs() {
        let statuses = Statuses::default();
        for (id, first, expected) in [
            ("a", TaskState::Starting, ExitHealth::BadData),
            ("b", TaskState::Running, ExitHealth::Unknown),
            ("c", TaskState::Rejected, ExitHealth::Unknown),
        ] {
            statuses.suspect_data(id);
            for state in [first, TaskState::Failed, TaskState::Failed] {
                let mut status = status(state);
                status.container = Some(Default::default());
                statuses.record(id, status);
            }
            let latest = statuses.latest(&task(id, TaskState::Assigned));
            assert_eq!(latest.exit_health(), expected);
        }
    }

    #[test]
    fn an_exit_is_inspected_once_even_if_the_tasks_are_not_known_yet() {
        let statuses = Statuses::default();
        let mut exit = status(TaskState::Failed);
        exit.container = Some(Default::default());
        assert!(statuses.container_to_inspect("a", &exit).is_some());
        statuses.record("a", exit.clone());
        assert!(statuses.container_to_inspect("a", &exit).is_none());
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
    fn a_task_with_variables_runs_only_once_its_program_has_started() {
        // After the daemon restarts, the engine's statuses arrive before the assignments.
        for is_restarted in [false, true] {
            let seen = Arc::new(Seen::default());
            let statuses = Statuses::default();
            statuses.receive(Some(Arc::clone(&seen) as Arc<dyn StatusReceiver>));
            let states = [TaskState::Assigned, TaskState::Starting, TaskState::Running];
            let tasks = ["bad", "good", "old"]
                .into_iter()
                .zip(states)
                .map(|(id, state)| Task {
                    variables: [("PW".into(), "pw".into())].into(),
                    ..task(id, state)
                });
            let tasks: Vec<_> = tasks.collect();
            if !is_restarted {
                statuses.assign(set(&tasks), false);
            }
            for task in &tasks {
                statuses.record(&task.id, status(TaskState::Running));
            }
            statuses.assign(set(&tasks), false);
            let reports = || std::mem::take(&mut *seen.0.lock());
            assert_eq!(reports(), ["bad Starting", "good Starting", "old Running"]);
            assert_eq!(statuses.launching().len(), 2);
            // The engine must not start the container again.
            assert_eq!(statuses.latest(&tasks[0]).state(), TaskState::Running);

            statuses.record("bad", status(TaskState::Failed));
            statuses.confirm_launch("bad", Timestamp::default());
            statuses.confirm_launch("good", Timestamp::default());
            assert_eq!(reports(), ["bad Failed", "good Running"]);
            assert!(statuses.launching().is_empty());
        }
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
