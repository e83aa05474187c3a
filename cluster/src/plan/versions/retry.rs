//! Decides when a deployed file that a task failure rejected gets another try.

use std::collections::BTreeMap;

use time::OffsetDateTime;
use waxseal_secrets::Kind;

use super::{
    ServiceView, VersionPlan,
    deploy::{File, deploy_settles_at, has_failed, is_in_stack},
    failure::{FAILED_TASK, command, rejecting_service},
    objects_of_service,
};
use crate::{
    State,
    objects::{
        Service, VersionChange, VersionHistory, VersionRecord, command::Op, version_change::Change,
    },
    plan::times::{earlier, opt_date_time},
    version_of,
};

/// Returns true if one of the service's files is about to be retried. An update that started first
/// would stop more replicas than the trial allows.
pub(crate) fn awaits_retry(state: &State, service: &Service) -> bool {
    let view = ServiceView::new(state, service);
    let mut files = view.files();
    files.any(|file| view.is_retry_due(file))
}

/// Returns the deployed version if a task failure rejected it and no operator has acted since.
fn retriable_version(history: &VersionHistory) -> Option<&VersionRecord> {
    let latest = history.version(history.requested())?;
    let is_overruled =
        opt_date_time(history.chosen_at().as_ref()) > opt_date_time(latest.created_at.as_ref());
    (latest.deployed && latest.problem.starts_with(FAILED_TASK) && !is_overruled).then_some(latest)
}

impl<'a> ServiceView<'a> {
    /// Retries a failed deploy's unchanged files after a later deploy replaces or reverts a
    /// rejected file, or changes the spec that the failed task used. A failure rejects every file
    /// in the deploy, even though the cause may be a single file or the spec.
    pub(super) fn retry_deployed_versions(
        &self,
        now: OffsetDateTime,
        plan: &mut VersionPlan,
    ) -> Option<Op> {
        let retry = command(self.due_retries().into_values().collect())?;
        // The deploy may be about to replace these files too.
        let settles_at = deploy_settles_at(self.state, self.service, now);
        plan.wake_at = earlier(plan.wake_at, settles_at);
        settles_at.is_none().then_some(retry)
    }

    pub(super) fn is_retry_due(&self, (kind, id, history): File<'_>) -> bool {
        let is_due = |user: &ServiceView<'_>| user.due_retries().contains_key(id);
        retriable_version(history).is_some() && self.users(kind, id).iter().any(is_due)
    }

    fn due_retries(&self) -> BTreeMap<&'a str, VersionChange> {
        let is_fixed = |problem: &String| {
            self.files().any(|(.., history)| {
                let is_replaced = history.current().is_some_and(|it| it.deployed);
                !has_failed(history)
                    && (is_replaced || history.reverted_at.is_some())
                    && history.versions.iter().any(|kept| kept.problem == *problem)
            })
        };
        let retried = self.files().filter_map(|(kind, id, history)| {
            let latest = retriable_version(history)?;
            let has_new_spec = || {
                // A rejection changes the object's version, so a deploy causes at most one retry.
                let is_redeployed =
                    history.deployed_in == version_of(self.state.payload_meta(kind, id));
                let is_updated = self.was_deployed_with(history) && self.is_newer_than(kind, id)
                    || !is_in_stack(self.state, self.service, (kind, id));
                is_redeployed && is_updated && self.is_failed_service_changed((kind, id), latest)
            };
            (is_fixed(&latest.problem) || has_new_spec()).then(|| {
                let change = VersionChange {
                    object_id: id.to_owned(),
                    is_config: kind == Kind::Config,
                    expected: history.present,
                    change: Some(Change::Retry(history.requested())),
                    ..VersionChange::default()
                };
                (id, change)
            })
        });
        retried.collect()
    }

    /// Returns true if the service that failed with a version no longer uses the file, or has a new
    /// spec. In the file's own stack, the latest deploy must have updated that service first.
    fn is_failed_service_changed(&self, (kind, id): (Kind, &str), version: &VersionRecord) -> bool {
        let name = rejecting_service(&version.problem);
        let service = name.and_then(|it| self.state.service_names.get(it));
        let Some(service) = service.filter(|it| objects_of_service(it).any(|it| it == (kind, id)))
        else {
            return true;
        };
        let view = ServiceView::new(self.state, service);
        let mut tasks = self.state.tasks_of_service(&service.id);
        (view.is_newer_than(kind, id) || !is_in_stack(self.state, service, (kind, id)))
            && !tasks.any(|it| version.problem.contains(&it.id) && view.has_current_spec(it))
    }
}
