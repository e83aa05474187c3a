//! The work that doesn't need a manager: releasing tasks that were held back, sending reload
//! signals, flagging tasks that keep an old certificate, and deleting the identities of tasks that
//! have ended.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::{
    sync::Semaphore,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info};
use waxseal_cluster::{
    date_time,
    objects::{Task, TaskState, TaskStatus},
    timestamp,
};
use waxseal_engine::{ContainerState, IdentityDirectories, StatusReceiver};
use waxseal_wire::assignments::AssignedSet;

use crate::{
    context::AgentContext,
    tasks::versions::{Obstacle, send_signal, task_main_process},
};

/// Interval between checks of the tasks' states, and between attempts to signal a task.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a task waits for its identity before its status mentions it.
const SLOW_START: Duration = Duration::from_secs(3);
/// How long a program has after its start to install its signal handler.
const HANDLER_TIMEOUT: Duration = Duration::from_mins(5);
/// Maximum number of tasks that are signaled or inspected concurrently.
const MAX_CONCURRENT: usize = 16;

/// Tells the gate which containers have their files and can start.
pub(crate) fn release_containers(context: &AgentContext) {
    if let Some(gate) = &context.containers.gate {
        gate.set_identities(IdentityDirectories {
            root: context.identities.root.clone(),
            ready: context.identities.task_ids(),
        });
    }
}

/// Maintains the identities for as long as the agent runs. Never returns.
pub(crate) async fn tend_identities(context: Arc<AgentContext>) -> ! {
    let store = &context.identities;
    let (mut changed, mut assigned) = (store.changed.subscribe(), context.assigned.subscribe());
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT));
    let mut jobs: HashMap<String, AbortOnDropHandle<()>> = HashMap::new();
    let mut waiting = HashMap::new();
    let mut next_check = Instant::now();
    loop {
        changed.mark_unchanged();
        release_containers(&context);
        jobs.retain(|_, job| !job.is_finished());
        let task_ids = store.task_ids();
        let mut is_busy = !task_ids.is_empty();
        // Until a manager sends assignments, nothing is known about the tasks.
        let set = assigned.borrow_and_update().clone();
        if let Some(set) = set {
            store.retain_errors(|id| set.tasks.contains_key(id));
            explain_waiting(&context, &set, &mut waiting);
            is_busy |= !waiting.is_empty();
            if Instant::now() >= next_check {
                next_check = Instant::now() + INTERVAL / 2;
                flag_stale_tasks(&context, &set);
            }
            for task_id in task_ids {
                if !jobs.contains_key(&task_id) && has_work(&context, &set, &task_id) {
                    let job = tend(Arc::clone(&context), task_id.clone(), Arc::clone(&permits));
                    jobs.insert(task_id, AbortOnDropHandle::new(tokio::spawn(job)));
                }
            }
        }
        // Neither receiver can fail because the context holds the senders.
        tokio::select! {
            _ = changed.changed() => {}
            _ = assigned.changed() => {}
            () = sleep(INTERVAL), if is_busy => {}
        }
    }
}

/// Tells the managers which tasks must be replaced to get a newer certificate.
fn flag_stale_tasks(context: &AgentContext, set: &AssignedSet) {
    for task in set.tasks.values().filter(|task| task.identity.is_some()) {
        if context.reports.state(task) != TaskState::Running {
            continue;
        }
        let expiry = context.identities.stale_expiry(&task.id);
        let is_new = (context.reports).report_stale_identity(&task.id, expiry.map(timestamp));
        if let Some(expires) = expiry.filter(|_| is_new) {
            info!(task = %task.id, %expires, "the task hasn't read its renewed certificate");
        }
    }
}

/// Adds the reason to the status of each task that is still held back. `waiting` has the time at
/// which each such task was first seen.
fn explain_waiting(
    context: &AgentContext,
    set: &AssignedSet,
    waiting: &mut HashMap<String, Instant>,
) {
    let before = std::mem::take(waiting);
    for task in set.tasks.values().filter(|task| task.identity.is_some()) {
        let state = context.reports.state(task);
        if state > TaskState::Preparing
            || task.desired_state() >= TaskState::Shutdown
            || context.identities.has_files(&task.id)
        {
            continue;
        }
        let since = before.get(&task.id).copied().unwrap_or_else(Instant::now);
        waiting.insert(task.id.clone(), since);
        let reason = match context.identities.error(&task.id) {
            Some(error) => error,
            None if since.elapsed() < SLOW_START => continue,
            None if context.containers.root_user(task).is_none() => {
                "this node's Docker Engine is not responding".to_owned()
            }
            None => "the leader has not signed it yet".to_owned(),
        };
        let err = format!("waiting for the task's identity: {reason}");
        if context
            .reports
            .last(&task.id)
            .is_none_or(|status| status.err != err)
        {
            let status = TaskStatus {
                timestamp: Some(timestamp(context.now())),
                state: state.into(),
                message: "waiting for its identity".to_owned(),
                err,
                ..TaskStatus::default()
            };
            context.reports.report(&task.id, status);
        }
    }
}

/// Returns a task if it's assigned and isn't known to have ended.
fn live_task(context: &AgentContext, set: &AssignedSet, task_id: &str) -> Option<Arc<Task>> {
    let task = set.tasks.get(task_id)?;
    (context.reports.state(task) <= TaskState::Running).then(|| Arc::clone(task))
}

/// Returns the revision that a task must be told about, and the name of the signal.
fn pending_signal(context: &AgentContext, task_id: &str) -> Option<(u64, String)> {
    context.identities.read(task_id, |record| {
        let record = record?;
        Some((
            record.revision,
            record.pending_signal.as_ref()?.name.clone(),
        ))
    })
}

fn has_work(context: &AgentContext, set: &AssignedSet, task_id: &str) -> bool {
    live_task(context, set, task_id).is_none() || pending_signal(context, task_id).is_some()
}

/// Sends a task's pending signals, or deletes its identity once it has ended.
async fn tend(context: Arc<AgentContext>, task_id: String, permits: Arc<Semaphore>) {
    let started_at = Instant::now();
    let live = || live_task(&context, context.assigned.borrow().as_ref()?, &task_id);
    while let Some(task) = live() {
        let Some((revision, name)) = pending_signal(&context, &task_id) else {
            return;
        };
        let permit = permits.acquire().await;
        let outcome = signal(&context, &task, name).await;
        drop(permit);
        let (is_done, error) = match outcome {
            Signaled::Done => (true, None),
            Signaled::NoHandler { is_new, error } => {
                let may_still_start = is_new && started_at.elapsed() < HANDLER_TIMEOUT;
                (!may_still_start, Some(error))
            }
            Signaled::Blocked(error) => (false, error),
        };
        // A failed renewal's error takes precedence, and stays until a renewal succeeds.
        let known = context.identities.error(&task_id);
        if known.is_none_or(|known| known.starts_with(SIGNAL_FAILED)) {
            let error = error.map(|error| format!("{SIGNAL_FAILED}: {error}"));
            context.identities.set_error(&task_id, error);
        }
        if is_done {
            context.identities.confirm_signal(&task_id, revision);
        } else {
            sleep(INTERVAL).await;
        }
    }
    // The engine may have been starting the container when the task was unassigned.
    sleep(INTERVAL).await;
    let _permit = permits.acquire().await;
    if live().is_none() && has_ended(&context, &task_id).await {
        debug!(
            task = task_id,
            "deleting the identity of a task that has ended"
        );
        context.identities.remove(&task_id);
    }
}

const SIGNAL_FAILED: &str = "the files were updated, but the program was not signaled";

enum Signaled {
    /// The signal was sent, or the program hasn't started and will read the new files.
    Done,
    /// The program didn't get the signal. `is_new` is true if it has only just started.
    NoHandler { is_new: bool, error: String },
    /// The signal must be sent later.
    Blocked(Option<String>),
}

async fn signal(context: &AgentContext, task: &Task, name: String) -> Signaled {
    let status = context.reports.last(&task.id);
    let status = status.or_else(|| task.status.clone()).unwrap_or_default();
    let (state, since) = (
        status.state(),
        status.timestamp.as_ref().and_then(date_time),
    );
    let process = match task_main_process(context, task, status).await {
        Ok((process, ..)) => process,
        Err(Obstacle::Blocked(problem)) => return Signaled::Blocked(Some(problem)),
        // The engine has confirmed that the container isn't running.
        Err(_) if context.containers.is_container(task) => return Signaled::Done,
        Err(_) if state < TaskState::Starting && has_no_process(context, &task.id) => {
            return Signaled::Done;
        }
        Err(_) => return Signaled::Blocked(None),
    };
    match spawn_blocking(move || send_signal(&*process, &name)).await {
        Ok(Ok(outcome)) => {
            debug!(task = %task.id, outcome, "signaled the task about its identity");
            Signaled::Done
        }
        Ok(Err(error)) => Signaled::NoHandler {
            is_new: state < TaskState::Running
                || since.is_some_and(|since| context.now() - since < HANDLER_TIMEOUT),
            error,
        },
        Err(error) => Signaled::Blocked(Some(error.to_string())),
    }
}

/// Returns true if a native task is known not to be running.
fn has_no_process(context: &AgentContext, task_id: &str) -> bool {
    context.has_adopted.load(Ordering::Acquire) && context.executor.process(task_id).is_none()
}

/// Returns true if a task's program is gone. A task's status isn't enough: an unassigned task runs
/// until its grace period ends, and containers are reported as failed while the engine is offline.
async fn has_ended(context: &AgentContext, task_id: &str) -> bool {
    let container = (context.identities).read(task_id, |other| {
        other.map(|record| record.container.clone())
    });
    match container.filter(|name| !name.is_empty()) {
        Some(name) => matches!(
            context.containers.state(&name).await,
            Ok(ContainerState::Stopped)
        ),
        None => {
            let status = context.reports.last(task_id);
            let is_starting = status.is_some_and(|status| status.state() == TaskState::Starting);
            !is_starting && has_no_process(context, task_id)
        }
    }
}
