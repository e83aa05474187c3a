//! Reconciles the running tasks with the assigned tasks.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::{sync::watch, task::JoinSet, time};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};
use waxseal_wire::assignments::AssignedSet;

use crate::{
    context::AgentContext,
    tasks::native::{
        executor::Found,
        task::{TaskDriver, TaskIntent},
    },
};

/// Interval between attempts to adopt the tasks left by earlier daemon processes.
const ADOPT_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Manages this node's tasks.
///
/// The worker does nothing until it receives the first complete set of assignments, so an adopted
/// task keeps running until a manager stops assigning it.
pub(crate) struct Worker {
    context: Arc<AgentContext>,
    assigned: watch::Receiver<Option<AssignedSet>>,
    wanted: HashMap<String, watch::Sender<TaskIntent>>,
    drivers: JoinSet<(String, Result<(), String>)>,
    found: HashMap<String, Found>,
    leaving: CancellationToken,
    not_removed: Vec<NotRemoved>,
}

/// A task that couldn't be stopped or deleted when the node left its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotRemoved {
    /// The task ID, or `None` if the tasks couldn't be listed.
    pub task_id: Option<String>,
    /// The error message.
    pub error: String,
}

impl fmt::Display for NotRemoved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NotRemoved { task_id, error } = self;
        match task_id {
            Some(task_id) => write!(
                f,
                "task {task_id} was not removed ({error}); stop its processes and delete the \
                 `tasks/{task_id}` directories under the data root and the exec root"
            ),
            None => write!(
                f,
                "this node's tasks were not removed ({error}); stop their shims, which appear in \
                 `ps` as `waxseal shim`, and delete the `tasks` directories under the data root \
                 and the exec root"
            ),
        }
    }
}

impl Worker {
    pub(crate) fn new(
        context: Arc<AgentContext>,
        assigned: watch::Receiver<Option<AssignedSet>>,
        leaving: CancellationToken,
    ) -> Worker {
        Worker {
            context,
            assigned,
            wanted: HashMap::new(),
            drivers: JoinSet::new(),
            found: HashMap::new(),
            leaving,
            not_removed: Vec::new(),
        }
    }

    /// Runs until `leaving` is canceled, then stops and deletes all tasks and returns any that
    /// couldn't be removed. If the future is dropped earlier, the tasks keep running.
    pub(crate) async fn run(mut self) -> Vec<NotRemoved> {
        let leaving = self.leaving.clone();
        let adopting = self.adopt();
        if leaving.run_until_cancelled(adopting).await.is_none() {
            match self.context.executor.adopt().await {
                Ok(found) => self.found = found.into_iter().collect(),
                Err(error) => self.not_removed.push(NotRemoved {
                    task_id: None,
                    error: error.to_string(),
                }),
            }
        }
        loop {
            self.reconcile();
            tokio::select! {
                () = leaving.cancelled() => break,
                changed = self.assigned.changed() => {
                    if changed.is_err() {
                        break;
                    }
                }
                Some(ended) = self.drivers.join_next() => self.handle_driver_exit(ended),
            }
        }
        if leaving.is_cancelled() {
            self.remove_all().await;
        }
        self.not_removed
    }

    /// Adopts the tasks left by earlier daemon processes, retrying until it succeeds.
    async fn adopt(&mut self) {
        loop {
            match self.context.executor.adopt().await {
                Ok(found) => {
                    self.found = found.into_iter().collect();
                    self.context.has_adopted.store(true, Ordering::Release);
                    return;
                }
                Err(error) => {
                    warn!(%error, "failed to list the running tasks, retrying");
                    time::sleep(ADOPT_RETRY_INTERVAL).await;
                }
            }
        }
    }

    fn reconcile(&mut self) {
        let assigned = self.assigned.borrow_and_update().clone();
        let Some(set) = assigned else {
            return;
        };
        for (task_id, task) in &set.tasks {
            match self.wanted.get(task_id) {
                Some(wanted) => {
                    wanted.send_if_modified(|wanted| advance_desired_state(wanted, task));
                }
                None => self.drive(
                    task_id,
                    TaskIntent::Assigned(Arc::clone(task)),
                    Arc::clone(task),
                ),
            }
        }
        for (task_id, wanted) in &self.wanted {
            if !set.tasks.contains_key(task_id) {
                wanted.send_if_modified(remove);
            }
        }
        // Remove adopted tasks that are no longer assigned.
        let orphans: HashSet<String> = self
            .found
            .keys()
            .filter(|id| !set.tasks.contains_key(*id))
            .cloned()
            .collect();
        for task_id in orphans {
            self.drive_orphan(&task_id);
        }
    }

    fn drive_orphan(&mut self, task_id: &str) {
        let task = Arc::new(waxseal_cluster::objects::Task {
            id: task_id.to_owned(),
            ..Default::default()
        });
        self.drive(task_id, TaskIntent::Removed, task);
    }

    fn drive(
        &mut self,
        task_id: &str,
        wanted: TaskIntent,
        task: Arc<waxseal_cluster::objects::Task>,
    ) {
        let (sender, receiver) = watch::channel(wanted);
        self.wanted.insert(task_id.to_owned(), sender);
        let driver = TaskDriver {
            context: Arc::clone(&self.context),
            task,
            wanted: receiver,
            assigned: self.assigned.clone(),
            found: self.found.remove(task_id),
            leaving: self.leaving.clone(),
        };
        let task_id = task_id.to_owned();
        self.drivers.spawn(async move {
            let removed = driver.run().await;
            (task_id, removed)
        });
    }

    fn handle_driver_exit(
        &mut self,
        ended: Result<(String, Result<(), String>), tokio::task::JoinError>,
    ) {
        match ended {
            Ok((task_id, removed)) => {
                self.wanted.remove(&task_id);
                if let Err(error) = removed {
                    let task_id = Some(task_id);
                    self.not_removed.push(NotRemoved { task_id, error });
                }
            }
            // The task keeps running in its shim and is adopted at the next startup.
            Err(error) => error!(%error, "a task is no longer supervised; restart the daemon"),
        }
    }

    async fn remove_all(&mut self) {
        for task_id in self.found.keys().cloned().collect::<Vec<_>>() {
            self.drive_orphan(&task_id);
        }
        for wanted in self.wanted.values() {
            wanted.send_if_modified(remove);
        }
        while let Some(ended) = self.drivers.join_next().await {
            self.handle_driver_exit(ended);
        }
    }
}

/// Advances the desired state. It never moves backward, and a removal is never undone.
fn advance_desired_state(
    wanted: &mut TaskIntent,
    task: &Arc<waxseal_cluster::objects::Task>,
) -> bool {
    match wanted {
        TaskIntent::Assigned(known) if task.desired_state > known.desired_state => {
            *wanted = TaskIntent::Assigned(Arc::clone(task));
            true
        }
        TaskIntent::Assigned(_) | TaskIntent::Removed => false,
    }
}

fn remove(wanted: &mut TaskIntent) -> bool {
    let changes = matches!(wanted, TaskIntent::Assigned(_));
    *wanted = TaskIntent::Removed;
    changes
}
