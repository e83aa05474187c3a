//! Starts, supervises, stops, and removes a single task.
//!
//! The worker moves a task toward its desired state and never backward. Only the manager decides
//! whether to replace it with a new task.

use std::{sync::Arc, time::Duration};

use prost_types::Timestamp;
use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use waxseal_cluster::{
    objects::{ContainerStatus, ExitHealth, Task, TaskState, TaskStatus},
    timestamp,
};
use waxseal_engine::{StatusReceiver, add_socket_variable};
use waxseal_native::{Exit, LaunchError, TaskLaunch};
use waxseal_wire::assignments::AssignedSet;

use crate::{
    context::AgentContext,
    tasks::native::{
        executor::{Execution, Found},
        launch::{SpecError, build_task_launch},
        stop::{stop_and_wait, stop_timeout},
    },
};

/// Interval between attempts after a local failure.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of attempts to delete a task's records when the node leaves its cluster.
const LEAVE_ATTEMPTS: u32 = 5;
/// Default grace period, matching Docker Engine.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// Whether the manager still assigns a task to this node, and with which desired state.
#[derive(Clone)]
pub(crate) enum TaskIntent {
    /// The task is assigned, with a desired state.
    Assigned(Arc<Task>),
    /// The task is no longer assigned, so it must be stopped and its records deleted.
    Removed,
}

impl TaskIntent {
    fn desired(&self) -> TaskState {
        match self {
            TaskIntent::Assigned(task) => task.desired_state(),
            TaskIntent::Removed => TaskState::Remove,
        }
    }

    fn ends_task(&self) -> bool {
        self.desired() >= TaskState::Shutdown
    }
}

/// Runs one task.
pub(crate) struct TaskDriver {
    pub(crate) context: Arc<AgentContext>,
    pub(crate) task: Arc<Task>,
    pub(crate) wanted: watch::Receiver<TaskIntent>,
    pub(crate) assigned: watch::Receiver<Option<AssignedSet>>,
    /// The existing task, if an earlier daemon process started it.
    pub(crate) found: Option<Found>,
    /// Canceled when the node leaves its cluster, which limits how long tasks have to stop.
    pub(crate) leaving: CancellationToken,
}

/// The state and error to report for a task that didn't start.
struct NotStarted {
    state: TaskState,
    /// The step that failed, using Docker Engine's wording.
    message: &'static str,
    error: String,
    cause: ExitHealth,
}

impl TaskDriver {
    /// Runs the task and deletes it once it is no longer assigned.
    ///
    /// # Errors
    /// If the node is leaving, returns the reason that the task couldn't be removed.
    pub(crate) async fn run(mut self) -> Result<(), String> {
        self.run_to_end().await;
        // The sender is dropped only when the worker stops, in which case the task keeps running.
        if self
            .wanted
            .wait_for(|wanted| matches!(wanted, TaskIntent::Removed))
            .await
            .is_err()
        {
            return Ok(());
        }
        let removed = self.remove().await;
        self.context.reports.forget(&self.task.id);
        removed
    }

    /// Removes the task, retrying forever or, if the node is leaving, up to [`LEAVE_ATTEMPTS`]
    /// times.
    async fn remove(&self) -> Result<(), String> {
        let mut attempts = 0;
        while let Err(error) = self.context.executor.remove(&self.task.id).await {
            attempts += 1;
            if self.leaving.is_cancelled() && attempts >= LEAVE_ATTEMPTS {
                return Err(error.to_string());
            }
            warn!(task = %self.task.id, %error, "failed to delete a task's records, retrying");
            time::sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    async fn run_to_end(&mut self) {
        let mut running_since = None;
        let execution = match self.found.take() {
            Some(Found::Ended(exit)) => {
                let stopped = self.wanted.borrow().ends_task();
                return self.report_exit(0, &exit, stopped);
            }
            Some(Found::Running(execution)) => {
                running_since = self.known_running_since();
                if let Err(error) = self.context.executor.restore_limits(&self.task).await {
                    warn!(task = %self.task.id, %error, "failed to restore a running task's limits");
                }
                execution
            }
            None => match self.start().await {
                Ok(Some(execution)) => execution,
                Ok(None) => return,
                Err(NotStarted {
                    state,
                    message,
                    error,
                    cause,
                }) => {
                    info!(task = %self.task.id, ?state, error, "task did not start");
                    let mut status = self.status(state, message, &error, None);
                    status.set_exit_health(cause);
                    return self.send(status);
                }
            },
        };
        self.supervise(execution.as_ref(), running_since).await;
    }

    /// Returns the start time that the managers recorded, so that a daemon restart preserves it.
    fn known_running_since(&self) -> Option<Timestamp> {
        let known = self.task.status();
        match known.state() {
            TaskState::Running => known.timestamp,
            _ => None,
        }
    }

    /// Starts the task, or marks it as finished if it must not run.
    async fn start(&mut self) -> Result<Option<Box<dyn Execution>>, NotStarted> {
        // 1. Never rerun a task that the managers have already seen running or finished.
        let seen = self.task.status().state();
        if seen > TaskState::Running {
            return Ok(None);
        }
        if seen >= TaskState::Starting {
            return Err(NotStarted {
                state: TaskState::Failed,
                message: "started",
                error: "the task's process no longer exists, possibly because the host restarted"
                    .to_owned(),
                cause: ExitHealth::Unknown,
            });
        }
        self.report(TaskState::Accepted, "accepted", "", None);
        if self.stopped_before_start() {
            return Ok(None);
        }
        // 2. Check whether the task can run on this node, and wait for its identity.
        self.report(TaskState::Preparing, "preparing", "", None);
        self.launch_parameters("preparing")?;
        if self.task.identity.is_some() && !self.wait_for_identity().await {
            return Ok(None);
        }
        self.report(TaskState::Ready, "prepared", "", None);
        // 3. The manager may ask for the task to be ready now and to run later.
        let decided =
            |wanted: &TaskIntent| wanted.desired() >= TaskState::Running || wanted.ends_task();
        if self.wanted.wait_for(decided).await.is_err() || self.stopped_before_start() {
            return Ok(None);
        }
        // 4. Collect secrets as late as possible so that copies exist no longer than necessary.
        let mut launch = self.launch_parameters("starting")?;
        if self.context.facts.is_root && !launch.files.is_empty() {
            launch.reads = Some(self.context.reports.tracker(&self.task).tracker);
        }
        self.report(TaskState::Starting, "starting", "", None);
        match self.context.executor.launch(launch).await {
            Ok(execution) => {
                for note in execution.notes() {
                    warn!(task = %self.task.id, "{note}");
                }
                Ok(Some(execution))
            }
            Err(error) => Err(not_launched("starting", &error)),
        }
    }

    /// Waits until the task's identity files exist. Returns false if the task must not start.
    async fn wait_for_identity(&mut self) -> bool {
        tokio::select! {
            () = self.context.identities.wait_for_files(&self.task.id) => return true,
            _ = wait_for_stop_request(&mut self.wanted) => {}
        }
        self.stopped_before_start();
        false
    }

    /// Reports a shutdown and returns true if the task was stopped before it started.
    fn stopped_before_start(&self) -> bool {
        let ends = self.wanted.borrow().ends_task();
        if ends {
            self.report(TaskState::Shutdown, "shutdown", "", None);
        }
        ends
    }

    fn launch_parameters(&self, message: &'static str) -> Result<TaskLaunch, NotStarted> {
        let assigned = self.assigned.borrow();
        let nothing = AssignedSet::default();
        let set = assigned.as_ref().unwrap_or(&nothing);
        let node = self.context.node_names();
        let executor = &self.context.executor;
        let launch = build_task_launch(&self.task, set, &node, |image| executor.runs_image(image));
        let mut launch = launch.map_err(|error| {
            let (state, cause) = match error {
                SpecError::Rejected(_) => (TaskState::Rejected, ExitHealth::Unknown),
                SpecError::Failed(_) => (TaskState::Failed, ExitHealth::Unknown),
                SpecError::BadVariable(_) => (TaskState::Rejected, ExitHealth::BadData),
                SpecError::BadTemplate(_) => (TaskState::Failed, ExitHealth::BadData),
            };
            NotStarted {
                state,
                message,
                error: error.to_string(),
                cause,
            }
        })?;
        let own_policy = self.context.facts.declared.borrow().native_tasks;
        launch.policy = own_policy.limited_to(launch.policy);
        if self.task.identity.is_some() {
            launch.identity_dir = Some(self.context.identities.directory(&self.task.id));
            add_socket_variable(&mut launch.spec.env);
        }
        executor
            .check(&launch)
            .map_err(|error| not_launched(message, &error))?;
        Ok(launch)
    }

    /// Waits for a running task to exit, stopping it if requested.
    async fn supervise(&mut self, execution: &dyn Execution, running_since: Option<Timestamp>) {
        let pid = i32::try_from(execution.pid()).unwrap_or(0);
        let _running = Running::count(&self.context);
        let container = ContainerStatus {
            container_id: self.task.id.clone(),
            pid,
            exit_code: 0,
        };
        let mut status = self.status(TaskState::Running, "started", "", Some(container));
        status.timestamp = running_since.or(status.timestamp);
        self.send(status);
        let ended_by_itself = tokio::select! {
            exit = execution.wait() => Some(exit),
            wanted = wait_for_stop_request(&mut self.wanted) => match wanted {
                Ok(()) => None,
                Err(_) => return,
            },
        };
        let stopped = ended_by_itself.is_none();
        let exit = match ended_by_itself {
            Some(exit) => exit,
            None => tokio::select! {
                exit = stop_and_wait(execution, &self.task.id) => exit,
                // Stop waiting. `remove` kills any remaining processes and reports any failure.
                () = self.leave_deadline(execution) => return,
            },
        };
        self.report_exit(pid, &exit, stopped);
    }

    /// Waits until the node is leaving and the task's grace period is over.
    async fn leave_deadline(&self, execution: &dyn Execution) {
        self.leaving.cancelled().await;
        let from_spec = self.task.spec().container.as_ref().map(|container| {
            container
                .stop_grace_period
                .and_then(|period| Duration::try_from(period).ok())
                .unwrap_or(DEFAULT_GRACE)
        });
        time::sleep(stop_timeout(from_spec.or(execution.grace()))).await;
    }

    fn report_exit(&self, pid: i32, exit: &Exit, stopped: bool) {
        let container = ContainerStatus {
            container_id: self.task.id.clone(),
            pid,
            exit_code: exit.code,
        };
        let (state, message, error) = if stopped {
            (TaskState::Shutdown, "shutdown", String::new())
        } else if exit.code == 0 {
            (TaskState::Complete, "finished", String::new())
        } else {
            (TaskState::Failed, "started", exit_error(exit))
        };
        let mut status = self.status(state, message, &error, Some(container));
        match state {
            TaskState::Shutdown => {}
            _ if exit.is_lost() => status.set_exit_health(ExitHealth::Stopped),
            _ => status.set_exit_health(ExitHealth::Unchecked),
        }
        self.send(status);
    }

    fn report(
        &self,
        state: TaskState,
        message: &str,
        error: &str,
        container: Option<ContainerStatus>,
    ) {
        self.send(self.status(state, message, error, container));
    }

    fn status(
        &self,
        state: TaskState,
        message: &str,
        error: &str,
        container: Option<ContainerStatus>,
    ) -> TaskStatus {
        let now = Some(timestamp(self.context.now()));
        TaskStatus {
            timestamp: now,
            state: state.into(),
            message: message.to_owned(),
            err: error.to_owned(),
            container,
            applied_by: self.context.node_id.clone(),
            applied_at: now,
            ..TaskStatus::default()
        }
    }

    /// Reports a status, unless the task is no longer assigned to this node.
    fn send(&self, status: TaskStatus) {
        if !matches!(*self.wanted.borrow(), TaskIntent::Removed) {
            self.context.reports.report(&self.task.id, status);
        }
    }
}

/// Waits until the task must stop. Fails if the worker has stopped.
async fn wait_for_stop_request(
    wanted: &mut watch::Receiver<TaskIntent>,
) -> Result<(), watch::error::RecvError> {
    wanted.wait_for(TaskIntent::ends_task).await.map(drop)
}

/// Formats an exit code with Docker Engine's wording, plus any known details.
fn exit_error(exit: &Exit) -> String {
    let mut text = format!("task: non-zero exit ({})", exit.code);
    if exit.oom {
        text.push_str(": out of memory; increase the service's --limit-memory");
    }
    if let Some(message) = &exit.message {
        text.push_str(": ");
        text.push_str(message);
    }
    text
}

fn not_launched(message: &'static str, error: &LaunchError) -> NotStarted {
    let state = if error.is_rejected() {
        TaskState::Rejected
    } else {
        TaskState::Failed
    };
    let mut text = error.to_string();
    if let Some(cause) = std::error::Error::source(error) {
        text = format!("{text}: {cause}");
    }
    NotStarted {
        state,
        message,
        error: text,
        cause: ExitHealth::Unknown,
    }
}

/// A guard that counts a running task in the agent's status.
struct Running<'s>(&'s AgentContext);

impl Running<'_> {
    fn count(context: &AgentContext) -> Running<'_> {
        context
            .status
            .send_modify(|status| status.running_tasks += 1);
        Running(context)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0
            .status
            .send_modify(|status| status.running_tasks -= 1);
    }
}
