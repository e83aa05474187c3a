//! Waits for the tasks of a service and prints their progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::time::{Instant, sleep};
use waxseal_api_types::{
    WarningCode,
    docker::{Service, ServiceSummary, TaskState, TaskSummary, UpdateConfig, UpdateState},
};
use waxseal_client::Client;
use waxseal_cluster::{counted, shell_word};

use super::{WaitArgs, completions, health::Health, replicas};
use crate::{
    failure::{Exit, Failure},
    output::{note, shown},
    wait::Wait,
};

/// The minimum time that the tasks must stay unchanged, which lets the managers act on a change.
const STABLE_TIME: Duration = Duration::from_secs(2);
/// How long the managers monitor a new task by default.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);
/// The minimum time between health checks, each of which covers the whole cluster.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
enum Progress {
    /// The numbers of running and desired tasks.
    Under { running: u64, wanted: u64 },
    /// The update or rollback was paused.
    Stopped { message: String },
    /// All tasks of a job have completed.
    Completed,
    /// All tasks have exited, and none has been restarted yet.
    Ended { error: Option<String> },
}

/// An update or rollback that this command has requested.
#[derive(Clone, Copy, Debug)]
pub(super) struct Update<'a> {
    /// The service as sent in the request. Its status still describes the previous update.
    pub(super) sent: &'a Service,
    pub(super) is_rollback: bool,
}

impl Update<'_> {
    /// Returns this update's state, or `None` if the managers haven't started an update. They don't
    /// start one if no task has changed.
    fn state(self, service: &ServiceSummary) -> Option<&UpdateState> {
        let earlier = self.sent.update_status.as_ref().map(|it| &it.started_at);
        let status = service.update_status.as_ref()?;
        (earlier != Some(&status.started_at)).then_some(&status.state)
    }

    fn is_in_progress(self, service: &ServiceSummary) -> bool {
        match self.state(service) {
            Some(UpdateState::RollbackStarted) => self.is_rollback,
            state => state == Some(&UpdateState::Updating),
        }
    }

    fn was_undone(self, service: &ServiceSummary) -> bool {
        use UpdateState::{RollbackCompleted, RollbackStarted};
        !self.is_rollback
            && matches!(
                self.state(service),
                Some(RollbackStarted | RollbackCompleted)
            )
    }

    /// Returns how long the managers monitor a new task. A failure during this period can pause the
    /// update or roll it back.
    fn monitoring_period(self) -> Duration {
        let config = if self.is_rollback {
            (self.sent.previous_spec.as_ref()).and_then(|it| it.rollback_config.as_ref())
        } else {
            self.sent.spec.update_config.as_ref()
        };
        monitoring_period(config)
    }
}

fn monitoring_period(config: Option<&UpdateConfig>) -> Duration {
    let nanos = config.and_then(|it| u64::try_from(it.monitor).ok());
    (nanos.filter(|it| *it > 0)).map_or(DEFAULT_MONITOR, Duration::from_nanos)
}

/// Returns how long all of the running tasks had been running when the service was changed. The
/// leader sets both timestamps, so this host's clock doesn't matter.
fn time_already_run(service: &ServiceSummary, tasks: &[TaskSummary]) -> Duration {
    let parse = |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok();
    let age = |task: &TaskSummary| {
        (parse(&service.updated_at)? - parse(&task.updated_at)?)
            .try_into()
            .ok()
    };
    let running = tasks.iter().filter(|it| is_running(it));
    running
        .map(|it| age(it).unwrap_or_default())
        .min()
        .unwrap_or(Duration::MAX)
}

/// Waits until every task has run for the monitoring period and the surplus tasks have stopped,
/// unless `--detach` is set. After an update, also waits until every task has been replaced.
pub(super) async fn wait(
    client: &Client,
    id: &str,
    update: Option<Update<'_>>,
    args: &WaitArgs,
) -> Result<(), Failure> {
    if args.flags.detach {
        return Ok(());
    }
    let mut printed = ProgressPrinter {
        quiet: args.quiet,
        ..ProgressPrinter::default()
    };
    // A task can be replaced between two checks, so counting the running tasks isn't enough.
    let mut steady_tasks: Option<(BTreeSet<String>, Instant)> = None;
    let mut wait = Wait::new("all tasks to run", args.flags.timeout)
        .hint(format!(
            "the cluster keeps trying; run `waxseal service ps {id}` to see the tasks"
        ))
        .quiet(args.quiet);
    // As in the Docker CLI, Ctrl-C only detaches.
    wait.interrupt_exit = Exit::Stopped;
    let waiting = wait.until(async |wait| {
        // This period starts again after a failed request.
        let steady = steady_tasks.take();
        let service = client.service(id).await?;
        let tasks = up_to_date_tasks(client, &service).await?;
        printed.tasks(&service, &tasks);
        let progress = progress_of(&service, &tasks);
        let period = match &progress {
            Progress::Stopped { message } => return Err(stopped(&service, message)),
            Progress::Under { running, wanted } if running < wanted => {
                return keep_waiting(wait, &service);
            }
            Progress::Under { wanted: 0, .. } | Progress::Completed => Duration::ZERO,
            Progress::Under { .. } => {
                let period = match update {
                    Some(update) => update.monitoring_period(),
                    None => monitoring_period(service.spec.update_config.as_ref()),
                };
                (period.saturating_sub(time_already_run(&service, &tasks))).max(STABLE_TIME)
            }
            // A replacement task may be about to start.
            Progress::Ended { .. } => STABLE_TIME,
        };
        let ids = live_ids(&tasks);
        let steady = steady.filter(|(before, _)| *before == ids);
        let (_, since) = steady_tasks.insert(steady.unwrap_or((ids, Instant::now())));
        if since.elapsed() < period {
            wait.note("waiting for the monitoring period to end");
            return Ok(None);
        }
        let health = settled_health(client, wait, update, &service, &tasks, &progress).await?;
        Ok(health.map(|health| (service, progress, health)))
    });
    let (service, progress, health) = waiting.await?;
    if update.is_some_and(|it| it.was_undone(&service)) {
        let name = shell_word(&service.spec.name);
        return Err(Failure::refused("the update failed and was rolled back")
            .hint(format!("run `waxseal service ps {name}` to see the tasks")));
    }
    let outcome = match progress {
        Progress::Ended { error: Some(error) } if !health.has_finished() => {
            return Err(tasks_failed(&service, &error));
        }
        Progress::Under { wanted, .. } => format!("{} running", counted(wanted, "task")),
        Progress::Completed => "the job is complete".to_owned(),
        _ => "all tasks have exited with 0".to_owned(),
    };
    health.report()?;
    printed.line(&outcome);
    Ok(())
}

/// Returns the health of a service whose up-to-date `tasks` have stopped changing, or `None` if
/// there is something else to wait for.
async fn settled_health(
    client: &Client,
    wait: &mut Wait,
    update: Option<Update<'_>>,
    service: &ServiceSummary,
    tasks: &[TaskSummary],
    progress: &Progress,
) -> Result<Option<Health>, Failure> {
    let is_job = completions(&service.spec.mode).is_some();
    let all = client
        .tasks()
        .filters(&[("service", &[&service.id])])
        .await?;
    if !is_job && has_surplus(service, &all) {
        wait.note("waiting for the removed tasks to stop");
        return Ok(None);
    }
    if update.is_some_and(|it| it.is_in_progress(service)) && !is_replaced(service, tasks, &all) {
        return keep_waiting(wait, service);
    }
    let health = Health::read(client, &service.id).await?;
    // A task that was restarted in the meantime would hide the failure of its predecessor.
    let state = |task: &TaskSummary| (task.id.clone(), task.status.state.clone());
    let latest = up_to_date_tasks(client, service).await?;
    if !latest.iter().map(state).eq(tasks.iter().map(state)) {
        return keep_waiting(wait, service);
    }
    // If every task is running after a crash loop, the finding clears once they keep running.
    let may_recover =
        matches!(progress, Progress::Under { .. }) && !has_vacant_node(service, tasks);
    if let Some(outage) = health.outage()
        && outage.code == WarningCode::ServiceBelowReplicas
        && may_recover
    {
        wait.note(format!("waiting, because {}", outage.explanation));
        sleep(HEALTH_INTERVAL).await;
        return Ok(None);
    }
    Ok(Some(health))
}

async fn up_to_date_tasks(
    client: &Client,
    service: &ServiceSummary,
) -> Result<Vec<TaskSummary>, Failure> {
    let tasks = client
        .tasks()
        .filters(&[("service", &[&service.id]), ("_up-to-date", &["true"])]);
    Ok(tasks.await?)
}

fn keep_waiting<T>(wait: &Wait, service: &ServiceSummary) -> Result<Option<T>, Failure> {
    if !wait.is_late() {
        return Ok(None);
    }
    let name = shell_word(&service.spec.name);
    Err(
        Failure::refused("timed out waiting for all tasks to run; the cluster keeps trying")
            .hint(format!("run `waxseal service ps {name}` to see the tasks")),
    )
}

/// Returns the IDs of the tasks that are running or about to run.
fn live_ids(tasks: &[TaskSummary]) -> BTreeSet<String> {
    let live = tasks.iter().filter(|it| {
        !has_exited(it) && !matches!(it.desired_state, TaskState::Shutdown | TaskState::Remove)
    });
    live.map(|it| it.id.clone()).collect()
}

/// Returns true if a global service's task has ended on a node, and hasn't been replaced there.
fn has_vacant_node(service: &ServiceSummary, tasks: &[TaskSummary]) -> bool {
    let running = tasks.iter().filter(|it| is_running(it));
    let nodes: BTreeSet<&str> = running.map(|it| &*it.node_id).collect();
    service.spec.mode.is_global() && tasks.iter().any(|it| !nodes.contains(&*it.node_id))
}

/// Returns true if the update has replaced every outdated task.
fn is_replaced(service: &ServiceSummary, up_to_date: &[TaskSummary], all: &[TaskSummary]) -> bool {
    let ids: BTreeSet<&str> = up_to_date.iter().map(|it| &*it.id).collect();
    let nodes: BTreeSet<&str> = up_to_date.iter().map(|it| &*it.node_id).collect();
    all.iter().all(|task| match task.desired_state {
        TaskState::Ready | TaskState::Running => ids.contains(&*task.id),
        // A global service also gets a new task on each node where its task has exited.
        _ => !(service.spec.mode.is_global() && has_exited(task)) || nodes.contains(&*task.node_id),
    })
}

/// Returns true while a task is still running after a scale-down removed it. The managers delete
/// the task if its node is down.
fn has_surplus(service: &ServiceSummary, all: &[TaskSummary]) -> bool {
    let slots: BTreeSet<u64> = all
        .iter()
        .filter(|it| is_running(it))
        .map(|it| it.slot)
        .collect();
    let is_stopping = |it: &TaskSummary| {
        it.desired_state == TaskState::Remove && it.status.state == TaskState::Running
    };
    replicas(&service.spec.mode).is_some_and(|it| slots.len() as u64 > it)
        || all.iter().any(is_stopping)
}

fn is_running(task: &TaskSummary) -> bool {
    task.desired_state == TaskState::Running && task.status.state == TaskState::Running
}

fn stopped(service: &ServiceSummary, message: &str) -> Failure {
    let name = shell_word(&service.spec.name);
    // Undoing a rollback would restore the settings that failed in the first place.
    let is_update = (service.update_status.iter()).any(|it| it.state == UpdateState::Paused);
    let next = if is_update && service.previous_spec.is_some() {
        format!("or `waxseal service update --rollback {name}` to restore the previous settings")
    } else {
        "and then update the service again".to_owned()
    };
    Failure::refused(format!("the update stopped: {}", shown(message))).hint(format!(
        "run `waxseal service ps {name}` to see the tasks, {next}"
    ))
}

fn tasks_failed(service: &ServiceSummary, error: &str) -> Failure {
    let name = shown(&service.spec.name);
    Failure::refused(format!("the tasks of {name} failed: {}", shown(error))).hint(format!(
        "run `waxseal service logs {}` to see their output",
        shell_word(&service.spec.name)
    ))
}

fn progress_of(service: &ServiceSummary, tasks: &[TaskSummary]) -> Progress {
    if let Some(update) = &service.update_status
        && update.state.is_paused()
    {
        return Progress::Stopped {
            message: update.message.clone(),
        };
    }
    let mode = &service.spec.mode;
    if let Some(completions) = completions(mode) {
        return job_progress(completions, tasks);
    }
    let live: Vec<&TaskSummary> = tasks
        .iter()
        .filter(|task| {
            matches!(
                task.desired_state,
                TaskState::Running | TaskState::Ready | TaskState::Accepted
            )
        })
        .collect();
    let is_over = !tasks.is_empty() && tasks.iter().all(has_exited);
    if live.is_empty() && replicas(mode) != Some(0) && is_over {
        let error = tasks
            .iter()
            .find(|task| has_failed(task))
            .map(|task| task.status.err.clone());
        return Progress::Ended { error };
    }
    let wanted = match replicas(mode) {
        Some(replicas) => replicas,
        None => u64::try_from(live.len()).unwrap_or(u64::MAX).max(1),
    };
    let running = live.iter().filter(|task| is_running(task)).count();
    Progress::Under {
        running: u64::try_from(running).unwrap_or(u64::MAX),
        wanted,
    }
}

/// Returns a job's progress. `tasks` must belong to the job's current run.
fn job_progress(completions: Option<u64>, tasks: &[TaskSummary]) -> Progress {
    let count = |what: &dyn Fn(&&TaskSummary) -> bool| {
        u64::try_from(tasks.iter().filter(what).count()).unwrap_or(u64::MAX)
    };
    let completed = count(&|task| task.status.state == TaskState::Complete);
    let live = count(&|task| {
        task.desired_state == TaskState::Complete && task.status.state != TaskState::Complete
    });
    let wanted = completions.unwrap_or_else(|| completed.saturating_add(live).max(1));
    if completed >= wanted {
        return Progress::Completed;
    }
    match tasks.iter().rfind(|task| has_failed(task)) {
        Some(task) if live == 0 => Progress::Ended {
            error: Some(task.status.err.clone()),
        },
        _ => Progress::Under {
            running: completed,
            wanted,
        },
    }
}

fn has_exited(task: &TaskSummary) -> bool {
    task.status.state == TaskState::Complete || has_failed(task)
}

fn has_failed(task: &TaskSummary) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

/// Tracks printed task states so that only changes are printed.
#[derive(Debug, Default)]
struct ProgressPrinter {
    quiet: bool,
    states: BTreeMap<String, String>,
}

impl ProgressPrinter {
    fn tasks(&mut self, service: &ServiceSummary, tasks: &[TaskSummary]) {
        for task in tasks {
            let status = &task.status;
            let error = if status.err.is_empty() {
                String::new()
            } else {
                format!(": {}", status.err)
            };
            let state = format!("{}{error}", status.state);
            let printed = self.states.insert(task.id.clone(), state.clone());
            if printed.as_ref() != Some(&state) {
                let slot = if task.slot == 0 {
                    task.node_id.clone()
                } else {
                    task.slot.to_string()
                };
                self.line(&format!("{}.{slot} {state}", service.spec.name));
            }
        }
    }

    /// Prints to standard error, so that standard output stays usable in scripts.
    fn line(&self, text: &str) {
        if !self.quiet {
            note(shown(text));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn service(spec: serde_json::Value) -> ServiceSummary {
        from_value(json!({"ID": "s", "Spec": spec})).unwrap()
    }

    fn task(desired: &str, state: &str) -> TaskSummary {
        from_value(json!({"ID": "t", "DesiredState": desired, "Status": {"State": state}})).unwrap()
    }

    #[test]
    fn only_desired_tasks_are_counted() {
        let service = service(json!({"Mode": {"Replicated": {"Replicas": 2}}}));
        let tasks = [
            task("running", "running"),
            task("shutdown", "running"),
            task("running", "starting"),
        ];
        assert_eq!(
            progress_of(&service, &tasks),
            Progress::Under {
                running: 1,
                wanted: 2
            }
        );
    }

    #[test]
    fn a_global_service_has_at_least_one_task() {
        let service = service(json!({"Mode": {"Global": {}}}));
        assert_eq!(
            progress_of(&service, &[]),
            Progress::Under {
                running: 0,
                wanted: 1
            }
        );
        let tasks = [task("running", "running"), task("running", "running")];
        assert_eq!(
            progress_of(&service, &tasks),
            Progress::Under {
                running: 2,
                wanted: 2
            }
        );
    }

    #[test]
    fn the_wait_ends_with_tasks_that_are_not_restarted() {
        let service = service(json!({"Mode": {"Replicated": {"Replicas": 1}}}));
        let mut failed = task("shutdown", "failed");
        failed.status.err = "why".into();
        let error = Some("why".to_owned());
        assert_eq!(progress_of(&service, &[failed]), Progress::Ended { error });
        assert_eq!(
            progress_of(&service, &[task("shutdown", "complete")]),
            Progress::Ended { error: None }
        );
        // The failed task is about to be restarted.
        let tasks = [task("shutdown", "failed"), task("ready", "ready")];
        let waiting = Progress::Under {
            running: 0,
            wanted: 1,
        };
        assert_eq!(progress_of(&service, &tasks), waiting);
        assert_eq!(progress_of(&service, &[]), waiting);
    }

    #[test]
    fn the_wait_for_a_job_ends_with_its_last_task() {
        let job = service(json!({"Mode": {"ReplicatedJob": {"TotalCompletions": 2}}}));
        let mut failed = task("shutdown", "failed");
        failed.status.err = "why".into();
        let done = || task("complete", "complete");
        let waiting = |running, wanted| Progress::Under { running, wanted };
        assert_eq!(progress_of(&job, &[]), waiting(0, 2));
        assert_eq!(
            progress_of(&job, &[done(), task("complete", "running")]),
            waiting(1, 2)
        );
        let error = Some("why".to_owned());
        assert_eq!(
            progress_of(&job, &[done(), failed]),
            Progress::Ended { error }
        );
        // A failure doesn't matter if the retry succeeded.
        let tasks = [done(), task("shutdown", "failed"), done()];
        assert_eq!(progress_of(&job, &tasks), Progress::Completed);
        let everywhere = service(json!({"Mode": {"GlobalJob": {}}}));
        assert_eq!(progress_of(&everywhere, &[]), waiting(0, 1));
        let tasks = [done(), task("complete", "starting")];
        assert_eq!(progress_of(&everywhere, &tasks), waiting(1, 2));
        assert_eq!(
            progress_of(&everywhere, &[done(), done()]),
            Progress::Completed
        );
    }

    #[test]
    fn a_paused_update_ends_the_wait() {
        let service: ServiceSummary =
            from_value(json!({"UpdateStatus": {"State": "paused", "Message": "why"}})).unwrap();
        assert_eq!(
            progress_of(&service, &[]),
            Progress::Stopped {
                message: "why".into()
            }
        );
    }
}
