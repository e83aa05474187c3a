//! What a task has received: its versions, their latest changes, and its replica's failures.

use time::{Duration, OffsetDateTime};

use super::{held_version, is_confirmed, objects_of, report_of};
use crate::{
    State, date_time,
    objects::{FailureStreak, ReceivedChange, Task, VersionHistory, VersionRecord},
    state::history::FIRST_VERSION,
    timestamp,
};

/// Returns the versions in a task's files, for the objects that have a history.
pub(crate) fn held_versions<'a>(
    state: &'a State,
    task: &'a Task,
) -> impl Iterator<Item = (&'a VersionHistory, &'a VersionRecord)> {
    objects_of(task).filter_map(|object| {
        let history = state.history(object)?;
        Some((history, history.version(held_version(task, object.id))?))
    })
}

/// Returns the latest version change that a task received for a secret or config.
pub(crate) fn last_received_change(state: &State, task: &Task, id: &str) -> Option<ReceivedChange> {
    let order = task.contents.as_ref()?;
    if state.records_version_history() {
        return order.received.iter().find(|it| it.object_id == id).cloned();
    }
    // During an upgrade, only the latest in-place change is known.
    let before = order.before.iter().find(|before| before.object_id == id);
    (order.changed != 0 && is_confirmed(task)).then(|| ReceivedChange {
        previous: before.map_or(FIRST_VERSION, |before| before.version),
        at: report_of(task).and_then(|report| report.at),
        ..ReceivedChange::default()
    })
}

impl FailureStreak {
    /// Adds a task that failed at this time, after it had run for this long.
    pub(crate) fn extended(
        self,
        task: &Task,
        at: Option<OffsetDateTime>,
        run: Duration,
    ) -> FailureStreak {
        let millis = u32::try_from(run.whole_milliseconds().max(0)).unwrap_or(u32::MAX);
        FailureStreak {
            since: self.since.or(at.map(timestamp)),
            last_try: task.meta().created_at,
            longest_run_millis: self.longest_run_millis.max(millis),
        }
    }

    pub(crate) fn longest_run(&self) -> Duration {
        Duration::milliseconds(self.longest_run_millis.into())
    }

    /// Returns true if a failed task was created after both this time and the first failure.
    pub(crate) fn was_tried_since(&self, at: Option<OffsetDateTime>) -> bool {
        let [since, last_try] = [self.since, self.last_try].map(|at| date_time(&at?));
        last_try >= since.max(at)
    }

    /// Returns true if the failures began before a version's rollout did.
    pub(crate) fn predates(&self, version: &VersionRecord) -> bool {
        self.since.as_ref().and_then(date_time) <= version.began()
    }
}
