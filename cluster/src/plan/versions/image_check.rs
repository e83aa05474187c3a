//! Decides which tasks a rollout can't judge until the leader has looked up their images.
//!
//! A safe rollout watches a task for as long as its health check can take to fail. Stock engines
//! don't report that check, and the image can define any part of it. Monitoring therefore doesn't
//! end until the result of a lookup is stored in the task.

use time::OffsetDateTime;

use super::{ServiceView, last_received_change, monitoring_left};
use crate::{
    PayloadId, State, is_final,
    objects::{Task, VersionRecord},
    plan::{
        images::{has_unreported_check, stored_check},
        task::exited_on_its_own,
    },
    versions::{objects_of, wanted_version},
};

/// Returns why the leader couldn't read a task's image. Returns `None` unless the failed lookup
/// affects the task's monitoring period for the object's current version.
pub fn image_check_problem<'a>(
    state: &State,
    task: &'a Task,
    object: PayloadId<'_>,
) -> Option<&'a str> {
    let check = stored_check(task).filter(|check| !check.problem.is_empty())?;
    let view = ServiceView::from_task(state, task)?;
    let is_current = wanted_version(task, object.id) == view.choice(object).running;
    (is_current && view.needs_image_check(task, object)).then_some(&check.problem)
}

impl<'a> ServiceView<'a> {
    /// Returns true if a task's monitoring can't end because its image hasn't been looked up yet.
    pub(super) fn awaits_image_check(&self, task: &Task) -> bool {
        stored_check(task).is_none()
            && !is_final(task)
            && objects_of(task).any(|object| self.needs_image_check(task, object))
    }

    /// Returns true if a task exited with an object's current version before its image was looked
    /// up. The lookup determines whether it exited within its monitoring period.
    pub(super) fn is_unjudged(&self, task: &Task, object: PayloadId<'_>) -> bool {
        exited_on_its_own(task)
            && stored_check(task).is_none()
            && wanted_version(task, object.id) == self.choice(object).running
            && self.needs_image_check(task, object)
    }

    pub(super) fn unjudged_exits(&self, object: PayloadId<'_>) -> Vec<&'a Task> {
        let users = self
            .tasks()
            .filter(|task| objects_of(task).any(|other| other == object));
        users
            .filter(|task| self.is_unjudged(task, object))
            .collect()
    }

    /// Returns true if a rollout needs a task's lookup now. A lookup that failed is repeated for as
    /// long as the task is monitored, in case the registry recovers.
    pub(super) fn is_lookup_urgent(&self, task: &Task, now: OffsetDateTime) -> bool {
        objects_of(task).any(|object| {
            self.needs_image_check(task, object)
                && (stored_check(task).is_none()
                    || monitoring_left(self.state, task, object, now).is_some())
        })
    }

    /// Returns true if an object's safe rollout monitors a task and must read the task's image to
    /// determine the monitoring period.
    fn needs_image_check(&self, task: &Task, object: PayloadId<'_>) -> bool {
        let is_watched = |version: &VersionRecord| {
            let change = || last_received_change(task, object.id);
            self.waits_for_health(object, version)
                && (self.is_on_trial(object, version)
                    || change().is_some_and(|change| change.previous != version.number))
        };
        let history = self.state.history(object);
        (history.and_then(|history| history.version(wanted_version(task, object.id))))
            .is_some_and(is_watched)
            && (!is_final(task) || exited_on_its_own(task))
            && has_unreported_check(self.state, task)
    }
}
