//! Checks and records what nodes report about their tasks' secret and config files.

use std::collections::BTreeSet;

use super::{Versions, held_version, is_confirmed, objects_of, orders::list_versions, version_in};
use crate::{
    PayloadId, RELEASE_0_5_LEVEL,
    objects::{HealthConfig, ReceivedChange, Task, TaskState, TaskStatus, timestamps::micros},
    observed_state,
    state::meta::Stamp,
};

/// A container without a health check usually starts in less time than this.
const MIN_PROBE_MILLIS: u64 = 1000;
/// During a start period, Engine 25 and later probe this often by default, not at the interval.
const START_PROBE_MILLIS: u64 = 5000;
/// Docker's default interval.
const DEFAULT_PROBE_MILLIS: u64 = 30_000;
/// Limits the estimated monitoring period of a slow starter to half an hour.
const MAX_PROBE_MILLIS: u64 = 300_000;

impl Versions<'_> {
    /// Estimates how long an image's health check can take to fail, if the node can't report it.
    /// The estimate is ignored if the image has a digest and the leader can read it.
    ///
    /// An engine reports a container as running after its first successful probe, so a slow start
    /// reveals the interval. The estimate assumes three retries and a timeout equal to the
    /// interval, as in Docker's defaults.
    pub(crate) fn estimate_health_check(self, task: &Task, status: &mut TaskStatus) {
        let declared = task.spec().container().healthcheck.as_ref();
        if (observed_state(task), status.state()) == (TaskState::Starting, TaskState::Running)
            && self.state.supports_safe_rollouts()
            && self.has_safe_version(task)
            && declared.is_none_or(|check| *check == HealthConfig::default())
            && !super::can_change(self.state, task)
            && let Some(began) = &task.status().timestamp
            && let Some(ended) = &status.timestamp
            && let millis @ MIN_PROBE_MILLIS.. = micros(ended).saturating_sub(micros(began)) / 1000
        {
            let report = status.contents.get_or_insert_default();
            let interval = match millis {
                ..START_PROBE_MILLIS => millis,
                _ => millis.clamp(DEFAULT_PROBE_MILLIS, MAX_PROBE_MILLIS),
            };
            report.health_check_millis = 6 * interval;
        }
    }

    pub(super) fn records_passed_checks(self) -> bool {
        self.state.feature_level() >= RELEASE_0_5_LEVEL
    }

    /// Strips anything from a node's report that doesn't apply to the task or the feature level.
    pub(crate) fn sanitize_report(self, task: &Task, status: &mut TaskStatus) {
        let has_cause = match status.state() {
            TaskState::Complete => self.state.supports_safe_rollouts(),
            TaskState::Failed | TaskState::Rejected => self.state.records_evidence(),
            _ => false,
        };
        if !has_cause {
            status.exit_health = 0;
        }
        if !self.state.enforces_versions() {
            status.stale_identity_expiry = None;
        }
        let Some(report) = &mut status.contents else {
            return;
        };
        if !self.state.records_version_history() {
            (report.attempt, report.checked) = (0, 0);
            (report.impossible, report.held, report.arriving) = (false, None, None);
        }
        if !self.state.supports_safe_rollouts() {
            (report.health_check_millis, report.is_unverified) = (0, false);
        }
        let mut passed = report.versions_to_check(task);
        passed.retain(|it| {
            self.records_passed_checks() && report.has_passed_checks(&it.object_id, it.version)
        });
        report.passed = passed;
        self.sanitize_reads(task, report);
        for listed in [&mut report.held, &mut report.arriving]
            .into_iter()
            .flatten()
        {
            listed.versions = list_versions(task, |object| version_in(&listed.versions, object.id));
        }
    }

    /// Records the version changes that a node confirmed, so that failures can be traced to them.
    pub(crate) fn record_received(self, old: &Task, new: &mut Task, stamp: &Stamp) {
        if new.contents.is_none() || !self.state.records_version_history() {
            return;
        }
        let changed = objects_of(old).map(|object| (object.id, held_version(old, object.id)));
        let changed = changed.filter(|(id, previous)| *previous != held_version(new, id));
        let changed: BTreeSet<_> = changed.collect();
        let confirms = is_confirmed(new) && !is_confirmed(old);
        let order = new.contents.get_or_insert_default();
        // For a task that starts with new versions, the change is relative to its predecessor.
        let precedes_start = order.precedes_start;
        for (id, previous) in changed.into_iter().filter(|_| !precedes_start) {
            order.received.retain(|change| change.object_id != id);
            let history = objects_of(old)
                .find(|object| object.id == id)
                .and_then(|object| self.state.history(object));
            order.received.push(ReceivedChange {
                last_read: self
                    .state
                    .version_before_unread(old, PayloadId::secret(id))
                    .unwrap_or(0),
                interrupts_trial: history
                    .and_then(|history| history.version(previous))
                    .is_some_and(|version| version.trials.contains(&old.service_id)),
                object_id: id.to_owned(),
                previous,
                at: Some(stamp.time),
            });
        }
        if confirms {
            order.confirmed_at = Some(stamp.time);
        }
    }
}
