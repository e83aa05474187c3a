//! Decides when a deployed file that a task failure rejected gets another try.

use std::collections::BTreeMap;

use time::OffsetDateTime;

use super::{
    ServiceView, VersionPlan,
    deploy::{File, deploy_settles_at, has_failed},
    failure::{command, version_change},
};
use crate::{
    State,
    objects::{Service, Task, command::Op, version_change::Change},
    plan::times::opt_date_time,
    version_of,
};

/// Returns true if the leader is about to reject or retry one of the service's files. An update
/// that went first would stop more replicas than a trial allows, or hide the failure by rolling
/// back the service.
pub(crate) fn awaits_retry(state: &State, service: &Service) -> bool {
    let view = ServiceView::new(state, service);
    view.files().any(|file| view.is_retry_due(file))
        || !view
            .blamed(|attempt| attempt.is_current() && attempt.can_be_rejected())
            .is_empty()
}

impl ServiceView<'_> {
    /// Retries a failed deploy's unchanged files after a later deploy replaces or reverts a
    /// rejected file, or updates the service whose task failed. A failure rejects every file in the
    /// deploy, even though the cause may be a single file or the spec.
    pub(super) fn retry_deployed_versions(
        &self,
        now: OffsetDateTime,
        plan: &mut VersionPlan,
    ) -> Option<Op> {
        let due = self.files().filter(|file| self.retries(*file));
        let due: BTreeMap<_, _> = due.map(|file| (file.0.id, file)).collect();
        let retry = command(due.into_values().map(|(object, history)| {
            version_change(object, history, Change::Retry(history.requested()))
        }))?;
        // The deploy may be about to replace these files too.
        let settles_at = deploy_settles_at(self.state, self.service, now);
        plan.wake(settles_at);
        settles_at.is_none().then_some(retry)
    }

    pub(super) fn is_retry_due(&self, file @ (object, history): File<'_>) -> bool {
        history.retriable_failure().is_some()
            && ServiceView::judges(self.state, object).any(|view| view.retries(file))
    }

    fn retries(&self, (object, history): File<'_>) -> bool {
        let Some(failure) = history.retriable_failure() else {
            return false;
        };
        let is_fixed = self.files().any(|(id, other)| {
            let is_replaced = other.current().is_some_and(|version| version.deployed);
            // Until the deploy updates the service, it may still replace this file too.
            let is_deployed =
                self.service.spec_changed > other.deployed_in || !self.is_in_stack(id);
            !has_failed(other)
                && is_deployed
                && (is_replaced || other.reverted_at.is_some())
                && (other.versions.iter())
                    .any(|version| version.failed_task().as_ref() == Some(&failure))
        });
        // A rejection changes the object's version, so a deploy causes at most one retry.
        let is_redeployed = history.deployed_in == version_of(self.state.payload_meta(object));
        let is_updated = self.was_deployed_with(history) && self.is_newer_than(object)
            || !self.is_in_stack(object);
        // Only a safe deploy reports a rolled-back file, so any other deploy must try it again.
        let requested = history.version(history.requested());
        let is_silent = requested
            .is_some_and(|version| !version.is_safe() && version.number != history.current);
        // In the file's own stack, the latest deploy must have updated the failed service first.
        let service = self.state.service_names.get(&failure.service_name);
        let failed = service.map(|service| ServiceView::new(self.state, service));
        // After `docker stack rm`, the failed service must exist again to take part in the trial.
        let created_at = self
            .state
            .payload_meta(object)
            .and_then(|meta| meta.created_at);
        let was_removed = requested.is_some_and(|version| {
            opt_date_time(version.created_at.as_ref()) < opt_date_time(created_at.as_ref())
        });
        let is_ready = (failed.filter(|view| view.uses(object))).map_or(!was_removed, |view| {
            let has_same_spec =
                |task: &Task| task.id == failure.task_id && view.has_current_spec(task);
            // Otherwise, repeating a failed deploy would roll out its spec without its file.
            let replaces_tasks = view.is_in_stack(object)
                && view.live_tasks().any(|task| !view.has_current_spec(task));
            (view.is_newer_than(object) || !view.is_in_stack(object))
                && (is_silent || replaces_tasks || !view.tasks().any(has_same_spec))
        });
        is_fixed || is_redeployed && is_updated && is_ready
    }
}
