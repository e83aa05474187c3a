//! Decides how long a task is watched after it gets a version, and what happens if it fails.

use time::{Duration, OffsetDateTime};
use waxseal_secrets::{Mode, OnFailure};

use super::{
    Attempt, ServiceView, delivery_state::is_reachable, image_check_millis, is_pinned,
    to_signed_duration,
};
use crate::{
    PayloadId, State,
    objects::{
        Task, TaskState, UpdateConfig, VersionRecord, tasks::is_wanted, version_record::Rollout,
    },
    observed_state,
    plan::{
        outcome::declared_check_time,
        task::{running_since, status_time, stop_grace_period},
        times::{after, opt_date_time},
    },
    state::history::ROLLBACK_WINDOW_SECS,
    versions::{awaited_read, can_change, has_label, report_of, update_monitor},
};

/// Outside a trial, up to this much of the wait for a read counts as monitoring, so that a program
/// that polls its file doesn't slow down the rollout twice.
const POLL_ALLOWANCE: Duration = Duration::SECOND;

/// Returns how long a task's health check can take to fail, or zero if no check is known. If the
/// task runs on a stock engine and the leader can't read its image, the result can be an estimate
/// for a check that doesn't exist.
pub(super) fn health_check_time(task: &Task) -> Duration {
    let time = |millis: u64| Duration::milliseconds(millis.try_into().unwrap_or(i64::MAX));
    let known = match report_of(task).map_or(0, |report| report.health_check_millis) {
        0 => declared_check_time(task),
        millis => time(millis),
    };
    match image_check_millis(task).map(time) {
        Some(read) if is_pinned(task) => read,
        read => known.max(read.unwrap_or_default()),
    }
}

/// Returns true if a task's spec declares a health check or its node has reported one.
pub fn has_health_check(state: &State, task: &Task) -> bool {
    !declared_check_time(task).is_zero()
        || can_change(state, task) && !health_check_time(task).is_zero()
}

/// Returns how much longer a task is watched for a failure with its version of an object, or `None`
/// if it isn't being watched. The time is zero if the period has ended but the managers are still
/// waiting to hear from the task's node.
pub fn monitoring_left(
    state: &State,
    task: &Task,
    object: PayloadId<'_>,
    now: OffsetDateTime,
) -> Option<Duration> {
    let view = ServiceView::from_task(state, task).filter(|_| is_wanted(task))?;
    let attempt = view.attempt(task, object).filter(Attempt::is_current)?;
    let is_reachable = is_reachable(state, task);
    let left = match (attempt.monitored_until(), observed_state(task)) {
        (Some(until), _) => until - now,
        (None, TaskState::Running) if view.awaits_image_check(task) => {
            attempt.period().max(Duration::SECOND)
        }
        // The period begins after the task's first successful health check.
        (None, TaskState::Starting) if is_reachable => attempt.period(),
        (None, TaskState::Starting) => Duration::ZERO,
        (None, _) => return None,
    };
    (attempt.is_on_trial() || attempt.is_change() && (left.is_positive() || !is_reachable))
        .then(|| left.max(Duration::ZERO))
}

impl ServiceView<'_> {
    /// Returns true if the service's own setting for a rule, such as `monitor`, applies to a
    /// version.
    pub(super) fn overrides(&self, rule: &str, version: &VersionRecord) -> bool {
        match version.rollout() {
            Rollout::Immediate => true,
            Rollout::Safe => false,
            Rollout::SafeByDefault => has_label(self.service, rule),
        }
    }

    /// Returns true if a health check extends the monitoring period for a version. A trial protects
    /// the other replicas, so it waits for the check even if the service has a `monitor` label.
    pub(super) fn waits_for_health(&self, object: PayloadId<'_>, version: &VersionRecord) -> bool {
        self.is_on_trial(object, version) || !self.overrides("monitor", version)
    }

    /// Returns what happens if one of the service's tasks fails with a version.
    pub(super) fn on_failure(&self, object: PayloadId<'_>, version: &VersionRecord) -> OnFailure {
        let valid_from = self.state.history(object).map_or(0, |it| it.valid_from);
        if version.number <= valid_from {
            OnFailure::Continue
        } else {
            self.failure_action(version)
        }
    }

    /// Like [`ServiceView::on_failure`], but assumes that the previous version still works.
    pub(super) fn failure_action(&self, version: &VersionRecord) -> OnFailure {
        // A pinned service's new tasks get the version too, so a safe rollout watches them.
        if self.rules.mode == Mode::Pin && !version.is_safe() {
            OnFailure::Continue
        } else if self.overrides("failure-action", version) {
            self.rules.on_failure
        } else {
            OnFailure::Rollback
        }
    }

    /// Returns how long to watch a task. `is_new` is true if the task starts with the version.
    pub(super) fn period(&self, task: &Task, has_health: bool, is_new: bool) -> Duration {
        let mut period = to_signed_duration(self.rules.monitor);
        let health = health_check_time(task);
        if has_health && !health.is_zero() {
            // An engine reports an unhealthy container only after it has stopped the container.
            period = (period.saturating_add(health)).saturating_add(stop_grace_period(task));
        }
        period.max(to_signed_duration(update_monitor(self.service, is_new)))
    }

    pub(super) fn update_config(&self) -> Option<&UpdateConfig> {
        self.service.spec().update.as_ref()
    }
}

impl Attempt<'_> {
    /// Returns the length of the monitoring period.
    pub(super) fn period(&self) -> Duration {
        let has_health =
            self.view.waits_for_health(self.object, self.version) && !self.has_passed_checks();
        self.view
            .period(self.task, has_health, self.changed_at().is_none())
    }

    /// Returns the end of the monitoring period, or `None` if the task hasn't been running yet or
    /// its image hasn't been looked up.
    pub(super) fn monitored_until(&self) -> Option<OffsetDateTime> {
        let task = self.task;
        let began = running_since(task).max(self.changed_at())?;
        let read = (self.read_deadline().or(self.reaction_start())).or(self.startup_end());
        let began = read.map_or(began, |at| at.max(began));
        let has_run = task.running_since.is_some() || observed_state(task) == TaskState::Running;
        (has_run && !self.view.awaits_image_check(task)).then(|| after(began, self.period()))
    }

    /// Returns when the program's time to react began, if it has read the version in a changed file.
    fn reaction_start(&self) -> Option<OffsetDateTime> {
        let read = awaited_read(self.task, self.object.id)?;
        let [since, read_at] = [read.since, read.read_at].map(|at| opt_date_time(at.as_ref()));
        let (since, read_at) = since.zip(read_at)?;
        let allowance = if self.is_on_trial() {
            Duration::ZERO
        } else {
            POLL_ALLOWANCE.min(self.period() / 5)
        };
        ((read_at - since).whole_seconds() <= ROLLBACK_WINDOW_SECS).then(|| read_at - allowance)
    }

    /// Returns true if the task ended within its monitoring period, or before that began.
    pub(super) fn ended_early(&self) -> bool {
        // An election can delay the failure report, so also check the node's own timestamps.
        let by_node = || {
            let confirmed_at = self.task.contents.as_ref()?.confirmed_at;
            self.change()?.at.filter(|at| Some(*at) == confirmed_at)?;
            let written = opt_date_time(report_of(self.task)?.at.as_ref())?;
            let exited = opt_date_time(self.task.status().timestamp.as_ref())?;
            Some((written..=after(written, self.period())).contains(&exited))
        };
        (self.monitored_until()).is_none_or(|until| status_time(self.task) <= Some(until))
            || by_node() == Some(true)
    }
}
