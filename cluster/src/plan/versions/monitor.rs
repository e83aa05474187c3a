//! Decides how long a task is watched after it gets a version, and what happens if it fails.

use time::{Duration, OffsetDateTime};
use waxseal_secrets::{Kind, Mode, OnFailure};

use super::{
    ServiceView,
    delivery_state::is_reachable,
    failure::last_received_change,
    image_check::{image_check_millis, is_pinned},
    to_signed_duration,
};
use crate::{
    State,
    objects::{
        HealthConfig, Task, TaskState, VersionHistory, VersionRecord, tasks::is_wanted,
        version_record::Rollout,
    },
    observed_state,
    plan::{
        task::{running_since, stop_grace_period},
        times::{after, clamped_duration, opt_date_time},
    },
    versions::{can_change, held_version, report_of},
};

/// Docker's default for both the interval and the timeout of a health check.
const DEFAULT_PROBE_TIME: Duration = Duration::seconds(30);
const DEFAULT_RETRIES: i32 = 3;

impl HealthConfig {
    /// Returns the longest time that this check can take to mark a broken container as unhealthy.
    pub fn time_to_fail(&self) -> Duration {
        if self.test.first().is_some_and(|it| it == "NONE") || *self == HealthConfig::default() {
            return Duration::ZERO;
        }
        let [interval, timeout] = [self.interval, self.timeout].map(|it| {
            let set = it.as_ref().map(clamped_duration).filter(|it| !it.is_zero());
            set.unwrap_or(DEFAULT_PROBE_TIME)
        });
        let probe = interval.saturating_add(timeout);
        // A probe can take a second to start, and its timeout doesn't include that time. The base
        // monitoring period of 5 seconds already covers this delay for the first three probes.
        let starting = Duration::SECOND * (self.failures_needed() - DEFAULT_RETRIES).max(0);
        probe
            .saturating_mul(self.failures_needed())
            .saturating_add(starting)
    }

    /// Returns how many probes in a row must fail before a container is unhealthy.
    pub fn failures_needed(&self) -> i32 {
        if self.retries > 0 {
            self.retries
        } else {
            DEFAULT_RETRIES
        }
    }
}

/// Returns how long a task's health check can take to fail, or zero if no check is known. If the
/// task runs on a stock engine and the leader can't read its image, the result can be an estimate
/// for a check that doesn't exist.
pub(super) fn health_check_time(task: &Task) -> Duration {
    let time = |millis: u64| Duration::milliseconds(millis.try_into().unwrap_or(i64::MAX));
    let known = match report_of(task).map_or(0, |it| it.health_check_millis) {
        0 => declared_check_time(task),
        millis => time(millis),
    };
    match image_check_millis(task).map(time) {
        Some(read) if is_pinned(task) => read,
        read => known.max(read.unwrap_or_default()),
    }
}

/// Returns true if a task's spec declares a health check or its node has reported one.
pub(super) fn has_health_check(state: &State, task: &Task) -> bool {
    !declared_check_time(task).is_zero()
        || can_change(state, task) && !health_check_time(task).is_zero()
}

fn declared_check_time(task: &Task) -> Duration {
    let container = task.spec.as_ref().and_then(|it| it.container.as_ref());
    let declared = container.and_then(|it| it.healthcheck.as_ref());
    declared.map_or(Duration::ZERO, HealthConfig::time_to_fail)
}

/// Returns how much longer a task is watched for a failure with its version of an object, or `None`
/// if it isn't being watched. The time is zero if the period has ended but the managers are still
/// waiting to hear from the task's node.
pub fn monitoring_left(
    state: &State,
    task: &Task,
    (kind, id): (Kind, &str),
    now: OffsetDateTime,
) -> Option<Duration> {
    let view = ServiceView::new(
        state,
        state
            .service(&task.service_id)
            .filter(|_| is_wanted(task))?,
    );
    let history = state.history(kind, id)?;
    let current = history
        .current()
        .filter(|it| it.number == held_version(task, id))?;
    let is_trial = view.is_on_trial(history, current);
    let has_changed =
        last_received_change(state, task, id).is_some_and(|it| it.previous != current.number);
    let left = match view.monitored_until(task, id, current) {
        Some(until) => until - now,
        None if observed_state(task) == TaskState::Running && view.awaits_image_check(task) => {
            view.monitoring_period(task, current).max(Duration::SECOND)
        }
        None if observed_state(task) != TaskState::Starting => return None,
        // The period begins after the task's first successful health check.
        None if is_reachable(state, task) => view.monitoring_period(task, current),
        None => Duration::ZERO,
    };
    (is_trial || has_changed && (left.is_positive() || !is_reachable(state, task)))
        .then(|| left.max(Duration::ZERO))
}

impl ServiceView<'_> {
    /// Returns true if the service's own setting for a rule, such as `monitor`, applies to a
    /// version.
    pub(super) fn overrides(&self, rule: &str, version: &VersionRecord) -> bool {
        match version.rollout() {
            Rollout::Immediate => true,
            Rollout::Safe => false,
            Rollout::SafeByDefault => {
                let annotations = self
                    .service
                    .spec
                    .as_ref()
                    .and_then(|it| it.annotations.as_ref());
                annotations
                    .is_some_and(|it| it.labels.contains_key(&format!("waxseal.secrets.{rule}")))
            }
        }
    }

    /// Returns what happens if one of the service's tasks fails with a version.
    pub(super) fn on_failure(
        &self,
        history: &VersionHistory,
        version: &VersionRecord,
    ) -> OnFailure {
        // A pinned service's new tasks get the version too, so a safe rollout watches them.
        let is_ignored = self.rules.mode == Mode::Pin && version.rollout() == Rollout::Immediate;
        if is_ignored || version.number <= history.valid_from {
            OnFailure::Continue
        } else if self.overrides("failure-action", version) {
            self.rules.on_failure
        } else {
            OnFailure::Rollback
        }
    }

    pub(super) fn monitoring_period(&self, task: &Task, version: &VersionRecord) -> Duration {
        let own = to_signed_duration(self.rules.monitor);
        if self.overrides("monitor", version) {
            return own;
        }
        let health = health_check_time(task);
        // An engine reports an unhealthy container only after it has stopped the container.
        let stopping = if health.is_zero() {
            health
        } else {
            stop_grace_period(task)
        };
        own.saturating_add(health).saturating_add(stopping)
    }

    /// Returns the end of a task's monitoring period, or `None` if the task hasn't been running
    /// yet or its image hasn't been looked up.
    pub(super) fn monitored_until(
        &self,
        task: &Task,
        id: &str,
        version: &VersionRecord,
    ) -> Option<OffsetDateTime> {
        let changed =
            last_received_change(self.state, task, id).and_then(|it| opt_date_time(it.at.as_ref()));
        let began = running_since(task).max(changed)?;
        let is_starting =
            task.running_since.is_none() && observed_state(task) != TaskState::Running;
        (!is_starting && !self.awaits_image_check(task))
            .then(|| after(began, self.monitoring_period(task, version)))
    }
}
