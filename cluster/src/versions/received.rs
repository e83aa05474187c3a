//! What a task has received: its versions, their latest changes, and its replica's failures.

use time::{Duration, OffsetDateTime};

use super::{held_version, objects_of};
use crate::{
    State, date_time,
    objects::{FailureStreak, ReceivedChange, Task, VersionHistory, VersionRecord},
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
pub(crate) fn last_received_change(task: &Task, id: &str) -> Option<ReceivedChange> {
    let mut received = task.contents().received.iter();
    received.find(|it| it.object_id == id).cloned()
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
