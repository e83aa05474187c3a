//! Waits until a change to a service has succeeded or failed.

use std::{collections::BTreeSet, time::Duration};

use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::time::{Instant, sleep};
use waxseal_api_types::{
    WarningCode,
    docker::{Service, ServiceSummary, TaskSummary, UpdateConfig, UpdateState},
};
use waxseal_client::Client;
use waxseal_cluster::{counted, shell_word};

use super::{
    WaitArgs, completions,
    health::Health,
    progress::{
        Progress, ProgressPrinter, has_exited, has_surplus, has_vacant_node, is_replaced,
        is_running, live_ids, progress_of,
    },
    requested::Requested,
};
use crate::{
    failure::{Exit, Failure},
    output::shown,
    wait::Wait,
};

/// The minimum time that the tasks must stay unchanged, which lets the managers act on a change.
const STABLE_TIME: Duration = Duration::from_secs(2);
/// How long the managers monitor a new task by default.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);
/// The minimum time between health checks, each of which covers the whole cluster.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a service has to recover from its first failure. This covers two restarts with the
/// default delay, or a node's next report on its containers.
const RECOVERY_TIME: Duration = Duration::from_secs(12);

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
        // If the spec hasn't changed, an earlier update or rollback continues.
        let state = service.update_status.as_ref().map(|status| &status.state);
        matches!(
            state,
            Some(UpdateState::Updating | UpdateState::RollbackStarted)
        ) && !self.was_undone(service)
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
            (self.sent.previous_spec.as_ref()).and_then(|spec| spec.rollback_config.as_ref())
        } else {
            self.sent.spec.update_config.as_ref()
        };
        monitoring_period(config)
    }
}

fn monitoring_period(config: Option<&UpdateConfig>) -> Duration {
    let nanos = config.and_then(|config| u64::try_from(config.monitor).ok());
    (nanos.filter(|nanos| *nanos > 0)).map_or(DEFAULT_MONITOR, Duration::from_nanos)
}

fn parse_time(text: &str) -> Option<OffsetDateTime> {
    OffsetDateTime::parse(text, &Rfc3339).ok()
}

/// Returns true if one of these tasks has exited since the current update began.
fn has_failed_since_update(service: &ServiceSummary, tasks: &[TaskSummary]) -> bool {
    let status = service.update_status.as_ref();
    let started_at = status.and_then(|status| parse_time(status.started_at.as_deref()?));
    (tasks.iter()).any(|task| has_exited(task) && parse_time(&task.updated_at) >= started_at)
}

/// Returns how long all of the running tasks had been running when the service was changed. The
/// leader sets both timestamps, so this host's clock doesn't matter.
fn time_already_run(service: &ServiceSummary, tasks: &[TaskSummary]) -> Duration {
    let age = |task: &TaskSummary| {
        (parse_time(&service.updated_at)? - parse_time(&task.updated_at)?)
            .try_into()
            .ok()
    };
    let running = tasks.iter().filter(|task| is_running(task));
    running
        .map(|task| age(task).unwrap_or_default())
        .min()
        .unwrap_or(Duration::MAX)
}

/// Waits until every task has run for the monitoring period and the surplus tasks have stopped,
/// unless `--detach` is set. After an update, also waits until every task has been replaced.
pub(super) async fn wait(
    client: &Client,
    id: &str,
    update: Option<Update<'_>>,
    requested: Option<&Requested>,
    earlier: &Health,
    args: &WaitArgs,
) -> Result<(), Failure> {
    if args.flags.detach {
        return Ok(());
    }
    let mut wait = Wait::new("all tasks to run", args.flags.timeout)
        .hint(format!(
            "the cluster keeps trying; run `waxseal service ps {id}` to see the tasks"
        ))
        .quiet(args.quiet);
    // As in the Docker CLI, Ctrl-C only detaches.
    wait.interrupt_exit = Exit::Stopped;
    let mut watcher = Watcher {
        client,
        id,
        update,
        printer: ProgressPrinter::new(args.quiet),
        requested,
        earlier,
        was_undone: false,
        steady: None,
        first_failure: None,
    };
    wait.until(async |wait| watcher.check(wait).await).await
}

/// What a wait remembers between its checks.
struct Watcher<'a> {
    client: &'a Client,
    id: &'a str,
    update: Option<Update<'a>>,
    printer: ProgressPrinter,
    requested: Option<&'a Requested>,
    /// The findings from before a scale-down.
    earlier: &'a Health,
    /// True once the update has been rolled back. Any later change clears the update status.
    was_undone: bool,
    /// The IDs of the live tasks, and when they last changed.
    steady: Option<(BTreeSet<String>, Instant)>,
    first_failure: Option<Instant>,
}

impl Watcher<'_> {
    async fn check(&mut self, wait: &mut Wait) -> Result<Option<()>, Failure> {
        // The monitoring period starts again after a failed request.
        let steady = self.steady.take();
        let service = self.client.service(self.id).await?;
        self.was_undone |= self
            .update
            .is_some_and(|update| update.was_undone(&service));
        let tasks = up_to_date_tasks(self.client, &service).await?;
        self.printer.tasks(&service, &tasks);
        let progress = progress_of(&service, &tasks);
        let may_skip_all = self.may_have_skipped(&service) && tasks.is_empty();
        let period = match &progress {
            Progress::Stopped { message } => return Err(stopped(&service, message)),
            Progress::Under { running, wanted } if running < wanted && !may_skip_all => {
                return keep_waiting(wait, &service);
            }
            Progress::Under { wanted: 0, .. } | Progress::Completed => Duration::ZERO,
            _ => {
                let period = match self.update {
                    Some(update) => update.monitoring_period(),
                    None => monitoring_period(service.spec.update_config.as_ref()),
                };
                (period.saturating_sub(time_already_run(&service, &tasks))).max(STABLE_TIME)
            }
        };
        let ids = live_ids(&tasks);
        let steady = steady.filter(|(before, _)| *before == ids);
        let (_, since) = self.steady.insert(steady.unwrap_or((ids, Instant::now())));
        if since.elapsed() < period {
            wait.note("waiting for the monitoring period to end");
            return Ok(None);
        }
        self.judge(wait, &service, &tasks, &progress).await
    }

    /// Decides the outcome, now that the up-to-date `tasks` have stopped changing.
    async fn judge(
        &mut self,
        wait: &mut Wait,
        service: &ServiceSummary,
        tasks: &[TaskSummary],
        progress: &Progress,
    ) -> Result<Option<()>, Failure> {
        let all = self
            .client
            .tasks()
            .filters(&[("service", &[&service.id])])
            .await?;
        if completions(&service.spec.mode).is_none() && has_surplus(service, &all) {
            wait.note("waiting for the removed tasks to stop");
            return Ok(None);
        }
        let health = Health::read(self.client, &service.id).await?;
        // A task that was restarted in the meantime would hide the failure of its predecessor.
        let state = |task: &TaskSummary| (task.id.clone(), task.status.state.clone());
        let latest = up_to_date_tasks(self.client, service).await?;
        if !latest.iter().map(state).eq(tasks.iter().map(state)) {
            return keep_waiting(wait, service);
        }
        let failure = match progress {
            Progress::Ended { error: Some(error) } if !health.has_finished() => {
                Some(tasks_failed(service, error))
            }
            _ => health.failure(),
        };
        let is_updating = self
            .update
            .is_some_and(|update| update.is_in_progress(service));
        let skipped = skipped(tasks, &all).filter(|_| self.may_have_skipped(service));
        if let Some(failure) = failure.or(skipped) {
            // The update may be repairing that very failure, one task at a time.
            if is_updating && !has_failed_since_update(service, tasks) && !wait.is_late() {
                sleep(HEALTH_INTERVAL).await;
                return keep_waiting(wait, service);
            }
            // After a crash loop, the finding clears once all tasks have been running long enough.
            let is_recovering = matches!(progress, Progress::Under { .. })
                && !has_vacant_node(service, tasks)
                && health
                    .outage()
                    .is_some_and(|finding| finding.code == WarningCode::ServiceBelowReplicas);
            let since = self.first_failure.get_or_insert_with(Instant::now);
            if wait.is_late() || !is_recovering && since.elapsed() >= RECOVERY_TIME {
                self.check_update(service).await?;
                return Err(failure);
            }
            wait.note(format!(
                "waiting for the service to recover: {}",
                failure.message
            ));
            sleep(HEALTH_INTERVAL).await;
            return Ok(None);
        }
        if is_updating && !is_replaced(service, tasks, &all)
            || matches!(progress, Progress::Under { running, wanted } if running < wanted)
            || *progress == Progress::Partial && !health.has_finished()
        {
            sleep(HEALTH_INTERVAL).await;
            return keep_waiting(wait, service);
        }
        self.check_update(service).await?;
        self.earlier.check_removed(tasks, &all)?;
        health.warn();
        let running = counted(tasks.iter().filter(|task| is_running(task)).count(), "task");
        self.printer.line(&match progress {
            Progress::Completed => "the job is complete".to_owned(),
            Progress::Ended { .. } => "all tasks have exited with code 0".to_owned(),
            _ => format!("{running} running"),
        });
        Ok(Some(()))
    }

    /// Returns true if a global service's update has ended, or has never started.
    fn may_have_skipped(&self, service: &ServiceSummary) -> bool {
        service.spec.mode.is_global() && self.update.is_some_and(|it| !it.is_in_progress(service))
    }

    /// Fails if the service no longer has the settings that this command gave it.
    async fn check_update(&self, service: &ServiceSummary) -> Result<(), Failure> {
        let name = shell_word(&service.spec.name);
        if self.was_undone {
            return Err(Failure::refused("the update was rolled back")
                .hint(format!("run `waxseal service ps {name}` to see the tasks")));
        }
        let Some(requested) = self.requested else {
            return Ok(());
        };
        let stored = self.client.editable_service(self.id).await?;
        let Some(setting) = requested.replaced_in(&stored.service.spec) else {
            return Ok(());
        };
        let failure = Failure::refused(format!(
            "{} was changed by another update, a rollback, or the stack's rules",
            shown(&setting)
        ));
        Err(failure.hint(format!(
            "run `waxseal service inspect {name}` to see the current settings"
        )))
    }
}

/// Returns an error if an old task is still running. The update of a global service skips nodes
/// that are paused or have no working engine.
fn skipped(up_to_date: &[TaskSummary], all: &[TaskSummary]) -> Option<Failure> {
    let ids = live_ids(up_to_date);
    let old = all
        .iter()
        .filter(|task| is_running(task) && !ids.contains(&task.id));
    let nodes: Vec<_> = old.map(|task| shown(&task.node_id)).collect();
    (!nodes.is_empty()).then(|| {
        Failure::refused(format!(
            "the update skipped {}, where the old task is still running: {}",
            counted(nodes.len(), "node"),
            nodes.join(", ")
        ))
        .hint(
            "run `waxseal node ls` to check the nodes; each old task will be replaced once its \
             node is active and ready",
        )
    })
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

fn stopped(service: &ServiceSummary, message: &str) -> Failure {
    let name = shell_word(&service.spec.name);
    // Undoing a rollback would restore the settings that failed in the first place.
    let is_update =
        (service.update_status.iter()).any(|status| status.state == UpdateState::Paused);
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
        "run `waxseal service logs {}` to see their output; the cluster keeps retrying if the \
         restart policy allows it",
        shell_word(&service.spec.name)
    ))
}
