//! Pairs a task with a version that it holds.

use time::OffsetDateTime;
use waxseal_secrets::OnFailure;

use super::ServiceView;
use crate::{
    PayloadId, date_time, held_version,
    objects::{ReceivedChange, Task, VersionHistory, VersionRecord},
    versions::{last_received_change, objects_of},
};

/// One task's run with one version of a secret or config.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) view: &'a ServiceView<'a>,
    pub(super) task: &'a Task,
    pub(super) object: PayloadId<'a>,
    pub(super) history: &'a VersionHistory,
    pub(super) version: &'a VersionRecord,
}

impl<'a> ServiceView<'a> {
    /// Returns `None` if the task doesn't use the object, or its version isn't in the history.
    pub(super) fn attempt(&'a self, task: &'a Task, object: PayloadId<'_>) -> Option<Attempt<'a>> {
        let object = objects_of(task).find(|other| *other == object)?;
        let history = self.state.history(object)?;
        Some(Attempt {
            view: self,
            task,
            object,
            history,
            version: history.version(held_version(task, object.id))?,
        })
    }

    pub(super) fn attempts(&'a self, task: &'a Task) -> impl Iterator<Item = Attempt<'a>> {
        objects_of(task).filter_map(move |object| self.attempt(task, object))
    }

    /// Returns the service's attempts with its version of an object.
    pub(super) fn current_attempts(
        &'a self,
        object: PayloadId<'_>,
    ) -> impl Iterator<Item = Attempt<'a>> {
        let attempts = self
            .tasks()
            .filter_map(move |task| self.attempt(task, object));
        attempts.filter(Attempt::is_current)
    }
}

impl Attempt<'_> {
    /// Returns true if this is the version that is rolled out to the service.
    pub(super) fn is_current(&self) -> bool {
        self.version.number == self.view.choice(self.object).running
    }

    /// Returns true if this is the object's current version, which the service may not have yet.
    pub(super) fn is_latest(&self) -> bool {
        self.version.number == self.history.current
    }

    pub(super) fn change(&self) -> Option<ReceivedChange> {
        last_received_change(self.task, self.object.id)
    }

    /// Returns when the version arrived, or `None` if the task started with it.
    pub(super) fn changed_at(&self) -> Option<OffsetDateTime> {
        date_time(&self.change()?.at?)
    }

    /// Returns the version that the task, or the task that it replaced, held before.
    pub(super) fn previous(&self) -> u64 {
        self.change()
            .map_or(self.version.number, |change| change.previous)
    }

    pub(super) fn is_change(&self) -> bool {
        self.previous() != self.version.number
    }

    pub(super) fn is_on_trial(&self) -> bool {
        self.view.is_on_trial(self.object, self.version)
    }

    /// Returns true unless the service ignores failures with this version. A version that has
    /// invalidated its predecessors can't be rejected, but a waiting client learns of a failure.
    pub(super) fn is_monitored(&self) -> bool {
        self.view.failure_action(self.version) != OnFailure::Continue
            && (self.version.number > self.history.valid_from || self.version.is_enforced)
    }
}
