//! Updates secrets and configs in running tasks. A manager's instruction (an order) either writes
//! new versions and sends the reload signal, or checks the files after a restore.
//!
//! This also reports which values each task has read.
//!
//! Each task is handled independently, so a task that hangs doesn't delay the others.

use std::{collections::HashMap, sync::Arc, thread, time::Duration};

use time::OffsetDateTime;
use tokio::{
    sync::{Mutex, Semaphore, oneshot, watch},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};
use waxseal_cluster::{
    PayloadId, date_time,
    objects::{Task, TaskState, TaskStatus},
    plan::stop_grace_period,
    task_name, timestamp,
    versions::{FileWork, UNKNOWN_VERSION, objects_of},
    wanted_version,
};
use waxseal_engine::ContainerState;
use waxseal_mount::{ChangeError, FileOrigin, NewContent, ReadTracker, RunningProcess};
use waxseal_native::signal_number;
use waxseal_wire::assignments::AssignedSet;

use crate::{
    context::AgentContext,
    tasks::{
        container_start::watch_container,
        health_checks::PassedChecks,
        native::{
            executor::TaskProcess,
            launch::{SpecError, updated_files},
        },
        reads::TaskReads,
        version_reporter::VersionReporter,
    },
};

/// Maximum number of file updates that start concurrently. Each needs its own thread.
const MAX_CHANGES: usize = 16;
/// A file update that takes longer than this no longer counts toward [`MAX_CHANGES`].
const SLOW_CHANGE: Duration = Duration::from_millis(250);
/// How often to check whether a starting task is running.
const START_INTERVAL: Duration = Duration::from_millis(200);
/// How often to read a container's health check and its results. The shortest trial lasts longer.
const INSPECT_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between attempts after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a file update can fail or hang before the node reports it as impossible.
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(15);

type Assignments = watch::Receiver<Option<AssignedSet>>;

/// The reason that a task's files haven't been updated or checked.
pub(crate) enum Obstacle {
    /// The task isn't running yet.
    NotStarted,
    /// Nothing can be done until the assignments change.
    Idle,
    /// Something outside the task is blocking the work, so replacing the task wouldn't help.
    Blocked(String),
    /// The work failed but may succeed later.
    Failed(String),
    /// The work can never succeed in this task.
    Impossible(String),
}

impl From<ChangeError> for Obstacle {
    fn from(error: ChangeError) -> Obstacle {
        match error {
            ChangeError::Ended => Obstacle::NotStarted,
            error if error.is_permanent() => Obstacle::Impossible(error.to_string()),
            error => Obstacle::Failed(error.to_string()),
        }
    }
}

/// Applies secret and config updates to all assigned tasks. Never returns.
pub(crate) async fn deliver_versions(context: Arc<AgentContext>, mut assigned: Assignments) -> ! {
    let permits = Arc::new(Semaphore::new(MAX_CHANGES));
    let mut updaters: HashMap<String, AbortOnDropHandle<()>> = HashMap::new();
    loop {
        let tasks = assigned
            .borrow_and_update()
            .as_ref()
            .map(|set| set.tasks.clone());
        let tasks = tasks.unwrap_or_default();
        updaters.retain(|id, _| tasks.contains_key(id));
        for (id, task) in tasks {
            if updaters.contains_key(&id) || objects_of(&task).next().is_none() {
                continue;
            }
            let reporter = VersionReporter::new(&context, &task);
            let shared = context.reports.tracker(&task);
            let changes = shared.changes.subscribe();
            let updater = TaskUpdater {
                context: Arc::clone(&context),
                permits: Arc::clone(&permits),
                task_id: id.clone(),
                start: watch_container(&context, &task, &shared),
                reads: TaskReads::new(shared, &task, &reporter.report),
                reporter,
                files_lock: Arc::default(),
                failing_since: None,
                checks: None,
            };
            let running = tokio::spawn(updater.run(assigned.clone(), changes));
            updaters.insert(id, AbortOnDropHandle::new(running));
        }
        if assigned.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Applies secret and config updates to one task for as long as it is assigned.
struct TaskUpdater {
    context: Arc<AgentContext>,
    permits: Arc<Semaphore>,
    task_id: String,
    reporter: VersionReporter,
    reads: TaskReads,
    /// Watches a new container's files until the container has started.
    start: Option<AbortOnDropHandle<()>>,
    /// Held by the thread that works on the files, even after it has timed out.
    files_lock: Arc<Mutex<()>>,
    failing_since: Option<Instant>,
    checks: Option<CheckWatch>,
}

/// Watches the health checks that follow a change of a container's files.
struct CheckWatch {
    passed: PassedChecks,
    next_inspection: Instant,
    /// When the full monitoring period is over.
    deadline: Instant,
}

impl TaskUpdater {
    async fn run(mut self, mut assigned: Assignments, mut changes: watch::Receiver<()>) {
        let (mut has_inspected, mut lacks_files) = (false, false);
        let mut next_watch = Instant::now();
        let mut last_seen = None;
        loop {
            let task = assigned
                .borrow_and_update()
                .as_ref()
                .and_then(|set| set.tasks.get(&self.task_id).cloned());
            let mut retry = None;
            if let Some(task) = task {
                if let Some(work) = self.reporter.report.due(&task) {
                    self.checks = None;
                    let outcome = self.attempt(&task, work, &assigned).await;
                    retry = self.record(&task, work, outcome);
                } else if task.contents().wants_health_check && !has_inspected {
                    has_inspected = self.report_health_check(&task).await;
                    retry = (!has_inspected).then_some(INSPECT_INTERVAL);
                }
                // Do this after the update. An earlier report would withdraw what the managers know
                // about the old version. Most changes to the assignments concern other tasks.
                if !last_seen
                    .replace(Arc::clone(&task))
                    .is_some_and(|other| Arc::ptr_eq(&other, &task))
                {
                    self.update_reads(&task);
                    self.reporter.send_reads();
                }
                retry = retry.or(self.watch_checks(&task).await);
                if self.reads.lacks_watches(&self.context, &task) && !lacks_files {
                    if Instant::now() >= next_watch {
                        lacks_files = self.watch_running(&task).await;
                        next_watch = Instant::now() + RETRY_INTERVAL;
                    }
                    retry = retry.or(Some(RETRY_INTERVAL));
                }
            }
            tokio::select! {
                biased;
                changed = assigned.changed() => if changed.is_err() {
                    return;
                },
                Ok(()) = changes.changed() => last_seen = None,
                () = sleep(retry.unwrap_or_default()), if retry.is_some() => {}
            }
        }
    }

    /// Records the task's reads. Checks that passed before the task read a value say nothing about
    /// that value, so a first read withdraws them, and the program gets its time to react again.
    fn update_reads(&mut self, task: &Task) {
        let report = &mut self.reporter.report;
        for id in self.reads.update(&self.context, task, report) {
            report.passed.retain(|it| it.object_id != id);
            if let Some(watch) = &mut self.checks {
                watch.passed.restart(counts_after(&self.context, task));
            }
        }
    }

    /// Watches the files of a running task. Returns true if they can't be found, so that another
    /// attempt would be useless.
    async fn watch_running(&self, task: &Task) -> bool {
        let status = self
            .context
            .reports
            .last(&task.id)
            .or_else(|| task.status.clone());
        let found = task_main_process(&self.context, task, status.unwrap_or_default()).await;
        let Ok((process, files_of, _)) = found else {
            return false;
        };
        // If this fails, the task's reads stay unknown.
        let _ = self
            .on_thread(move |reads| process.watch_files(files_of, reads))
            .await;
        !self.reads.tracker().has_files()
    }

    /// Tells the managers about a health check that the task's image may define. Returns false if
    /// it must be tried again.
    async fn report_health_check(&mut self, task: &Task) -> bool {
        let AgentContext {
            containers,
            reports,
            ..
        } = &*self.context;
        let state = reports.state(task);
        if state != TaskState::Running || !containers.is_container(task) {
            return state >= TaskState::Running;
        }
        let Ok(ContainerState::Running {
            health_check_millis,
            ..
        }) = containers.state(&task_name(task)).await
        else {
            return false;
        };
        if health_check_millis != self.reporter.report.health_check_millis {
            self.reporter.report.health_check_millis = health_check_millis;
            self.reporter.send();
        }
        true
    }

    /// Tells the managers once a container has passed enough health checks with its current files.
    /// Returns the delay before the next inspection.
    async fn watch_checks(&mut self, task: &Task) -> Option<Duration> {
        let (context, report, now) = (&self.context, &mut self.reporter.report, Instant::now());
        let reaction = Duration::from_millis(task.contents().reaction_millis);
        let to_fail = Duration::from_millis(report.health_check_millis);
        if reaction.is_zero()
            || to_fail.is_zero()
            || report.passed == report.versions_to_check(task)
            || !report.is_settled(task)
        {
            return None;
        }
        let state = context.reports.state(task);
        if state != TaskState::Running {
            return (state < TaskState::Running).then_some(INSPECT_INTERVAL);
        }
        let changed_at = report.at.as_ref().and_then(date_time);
        let grace = stop_grace_period(task);
        let extension = to_fail.saturating_add(grace.unsigned_abs());
        let watch = self.checks.get_or_insert(CheckWatch {
            passed: PassedChecks::new(changed_at, counts_after(context, task), grace),
            next_inspection: now,
            deadline: now.checked_add(reaction)?.checked_add(extension)?,
        });
        if now > watch.deadline {
            return None;
        }
        if now >= watch.next_inspection {
            watch.next_inspection = now + INSPECT_INTERVAL;
            let log = context.containers.health_log(&task_name(task)).await;
            if log.is_some_and(|log| watch.passed.update(&log)) {
                report.passed = report.versions_to_check(task);
                self.reporter.send();
                return None;
            }
        }
        Some(watch.next_inspection - now)
    }

    /// Reports the outcome of an attempt and returns the delay before the next attempt.
    fn record(
        &mut self,
        task: &Task,
        work: FileWork,
        outcome: Result<(), Obstacle>,
    ) -> Option<Duration> {
        let failing_since = self.failing_since.take().unwrap_or_else(Instant::now);
        let (problem, impossible) = match outcome {
            Ok(()) => (String::new(), false),
            Err(Obstacle::Idle) => return None,
            Err(Obstacle::NotStarted) => return Some(START_INTERVAL),
            Err(Obstacle::Blocked(problem)) => (problem, false),
            Err(Obstacle::Failed(problem)) if failing_since.elapsed() < GIVE_UP_TIMEOUT => {
                self.failing_since = Some(failing_since);
                (problem, false)
            }
            Err(Obstacle::Failed(problem) | Obstacle::Impossible(problem)) => (problem, true),
        };
        if impossible && work == FileWork::Check {
            // Report the versions as unknown, since unreadable files may contain newer data.
            self.reporter.report.record_check(task, |_| UNKNOWN_VERSION);
        } else if !problem.is_empty() {
            self.reporter.report.fail(task, problem.clone(), impossible);
        }
        self.update_reads(task);
        if self.reporter.send_if_changed() && !problem.is_empty() {
            warn!(task = %task.id, problem, "could not update the task's secrets and configs yet");
        }
        self.reporter.report.due(task).map(|_| RETRY_INTERVAL)
    }

    async fn attempt(
        &mut self,
        task: &Task,
        work: FileWork,
        assigned: &Assignments,
    ) -> Result<(), Obstacle> {
        let status = self
            .context
            .reports
            .last(&task.id)
            .or_else(|| task.status.clone());
        let status = status.unwrap_or_default();
        if status.state() > TaskState::Running || !self.context.facts.is_root {
            return Err(Obstacle::Idle);
        }
        if status.state() < TaskState::Starting {
            // Record the update now, as the task will start with the new versions and may fail.
            self.begin(task);
            return Err(Obstacle::NotStarted);
        }
        let (process, files_of, health_check_millis) =
            task_main_process(&self.context, task, status).await?;
        if let Some(start) = self.start.take() {
            // Don't change the files until it's known whether their watches missed any reads.
            let _ = start.await;
        }
        self.reporter.report.health_check_millis = health_check_millis;
        let mut data = ordered_data(task, assigned)?;
        let files = render_task_files(&self.context, task, &data, files_of)?;
        if work == FileWork::Check {
            // A rollout may have continued after the backup, so also check the current versions.
            let mut candidates = vec![(files, versions_in(task, &data))];
            data.payloads.retain(|(_, id), _| !id.contains('.'));
            if let Ok(files) = render_task_files(&self.context, task, &data, files_of) {
                candidates.insert(0, (files, versions_in(task, &data)));
            }
            let found = self.on_thread(move |reads| {
                let mut found = HashMap::new();
                for (files, versions) in candidates {
                    let differs = process.differing_files(files_of, &files, reads)?;
                    let same = files.iter().zip(differs).filter(|(_, differs)| !differs);
                    found.extend(same.filter_map(|(file, _)| {
                        Some((file.name.clone(), *versions.get(&file.name)?))
                    }));
                }
                Ok(found)
            });
            let found = found.await?;
            let report = &mut self.reporter.report;
            report.record_check(task, |id| found.get(id).copied().unwrap_or(UNKNOWN_VERSION));
            return Ok(());
        }
        self.begin(task);
        let signal = task.contents().signal.clone();
        let writing = self.on_thread(move |reads| {
            process.change_files(files_of, &files, reads)?;
            let sent = send_signal(&*process, &signal);
            Ok(sent.unwrap_or_else(|problem| problem))
        });
        let signal = writing.await?;
        info!(task = %task.id, signal, "updated the task's secrets and configs");
        let report = &mut self.reporter.report;
        report.confirm(task, timestamp(self.context.now()), signal);
        report.unopened = self.reads.unopened(&self.context, task, report);
        Ok(())
    }

    /// Records that the update has started so that the managers can attribute later failures to it.
    fn begin(&mut self, task: &Task) {
        self.reads.suspend();
        self.reporter.report.begin(task);
        self.reporter.attach();
    }

    /// Runs blocking work on its own thread, because a hung mount would exhaust a shared pool.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ReadTracker) -> Result<T, ChangeError> + Send + 'static,
    ) -> Result<T, Obstacle> {
        let hung = || Obstacle::Impossible("the task's file system is not responding".to_owned());
        let lock = Arc::clone(&self.files_lock)
            .try_lock_owned()
            .map_err(|_| hung())?;
        let permit = self.permits.acquire().await;
        let deadline = Instant::now() + GIVE_UP_TIMEOUT;
        let (sender, mut done) = oneshot::channel();
        let reads = Arc::clone(self.reads.tracker());
        let spawned = thread::Builder::new().spawn(move || {
            let outcome = work(&reads);
            drop(lock);
            drop(sender.send(outcome));
        });
        spawned.map_err(|error| Obstacle::Blocked(format!("can't start a thread: {error}")))?;
        let outcome = match timeout(SLOW_CHANGE, &mut done).await {
            Ok(outcome) => outcome,
            Err(_) => {
                drop(permit);
                timeout_at(deadline, done).await.map_err(|_| hung())?
            }
        };
        let panicked = |_| Obstacle::Failed("the update stopped unexpectedly".to_owned());
        Ok(outcome.map_err(panicked)??)
    }
}

/// Returns when a program that gets a value now has had its time to react.
fn counts_after(context: &AgentContext, task: &Task) -> OffsetDateTime {
    let millis = task.contents().reaction_millis.try_into();
    let reaction = time::Duration::milliseconds(millis.unwrap_or(i64::MAX));
    context.now().saturating_add(reaction)
}

/// Returns a task's secrets and configs once the requested versions have all arrived.
fn ordered_data(task: &Task, assigned: &Assignments) -> Result<AssignedSet, Obstacle> {
    let set = assigned
        .borrow()
        .as_ref()
        .map(|set| set.part(|other| other.id == task.id));
    let set = set.unwrap_or_default();
    // The data can arrive in a later message than the request to update the task.
    let versions = versions_in(task, &set);
    if objects_of(task)
        .all(|PayloadId { id, .. }| versions.get(id) == Some(&wanted_version(task, id)))
    {
        Ok(set)
    } else {
        Err(Obstacle::Idle)
    }
}

/// Returns the version of each of the task's secrets and configs in `set`, keyed by ID.
fn versions_in(task: &Task, set: &AssignedSet) -> HashMap<String, u64> {
    let versions = objects_of(task).filter_map(|PayloadId { kind, id }| {
        let payload = set.payload(kind, id, &task.id)?;
        Some((id.to_owned(), payload.version))
    });
    versions.collect()
}

fn render_task_files(
    context: &AgentContext,
    task: &Task,
    set: &AssignedSet,
    files_of: FileOrigin,
) -> Result<Vec<NewContent>, Obstacle> {
    updated_files(task, set, &context.node_names(), files_of).map_err(|error| match error {
        SpecError::Rejected(text) | SpecError::BadVariable(text) => Obstacle::Impossible(text),
        SpecError::Failed(text) | SpecError::BadTemplate(text) => Obstacle::Failed(text),
    })
}

/// Sends the reload signal, if there is one, and describes the result for the operator.
pub(crate) fn send_signal(process: &dyn TaskProcess, name: &str) -> Result<String, String> {
    if name.is_empty() {
        return Ok(String::new());
    }
    match signal_number(name).map(|number| process.signal_if_handled(number)) {
        Some(Ok(true)) => Ok(format!("{name} sent")),
        Some(Ok(false)) | None => Err(format!(
            "{name} not sent because the program does not handle it"
        )),
        Some(Err(error)) => Err(format!("{name} not sent: {error}")),
    }
}

/// Also returns how long the task's health check can take to fail, in milliseconds.
pub(crate) async fn task_main_process(
    context: &AgentContext,
    task: &Task,
    status: TaskStatus,
) -> Result<(Box<dyn TaskProcess>, FileOrigin, u64), Obstacle> {
    if !context.containers.is_container(task) {
        let process = context.executor.process(&task.id);
        let process = process.filter(|_| status.state() == TaskState::Running);
        return Ok((
            process.ok_or(Obstacle::NotStarted)?,
            FileOrigin::NativeTask,
            0,
        ));
    }
    // The engine doesn't report the container's ID until the first successful health check.
    let id = status.container.map(|container| container.container_id);
    let container = id
        .filter(|id| !id.is_empty())
        .unwrap_or_else(|| task_name(task));
    let state = async || {
        let state = context.containers.state(&container).await;
        state.map_err(|error| Obstacle::Blocked(error.to_string()))
    };
    let before = state().await?;
    let process = match before {
        ContainerState::Running {
            pid,
            health_check_millis,
            ..
        } => RunningProcess::open(pid)
            .ok()
            .map(|process| (process, health_check_millis)),
        ContainerState::Stopped => None,
        ContainerState::Paused => {
            let problem = "the container is paused; run `docker unpause` to continue";
            return Err(Obstacle::Blocked(problem.to_owned()));
        }
    };
    // The PID can't have been reused if the engine reports the same state again.
    match process {
        Some((process, millis)) if state().await? == before => {
            Ok((Box::new(process), FileOrigin::Container, millis))
        }
        _ => Err(Obstacle::NotStarted),
    }
}
