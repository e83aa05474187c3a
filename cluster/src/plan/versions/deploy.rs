//! Follows the files of a `docker stack deploy`: when they start to roll out, and what a waiting
//! Docker CLI sees.
//!
//! The CLI waits until a service's up-to-date tasks are running or its update is completed, and it
//! fails only if the update is paused. A safe rollout is reported in those terms. The reported
//! status isn't stored, because a paused update would keep the rollback from replacing tasks.

use std::collections::BTreeSet;

use time::{Duration, OffsetDateTime};

use super::{
    Attempt, DeliveryState, ServiceView, delivery_state, last_received_change, monitoring_left,
    objects_of_service, pending_rejection,
};
use crate::{
    PayloadId, State,
    objects::{
        Service, Task, TaskState, UpdateStatus, VersionHistory, tasks::is_job,
        update_status::State as UpdateState,
    },
    observed_state,
    plan::{
        is_current,
        times::{after, opt_date_time},
    },
    service_name,
    state::history::DEPLOY_WAIT_SECS,
    version_of,
    versions::objects_of,
};

/// How long services outside a stack wait after its deploy has changed a file. The Docker CLI sends
/// each file in a separate request, and a certificate must not reach a task without its key. The
/// stack's own services get all of their files together, when the deploy updates them.
const DEPLOY_QUIET_TIME: Duration = Duration::seconds(2);

/// A secret or config, with its history.
pub(super) type File<'a> = (PayloadId<'a>, &'a VersionHistory);

/// Returns when the rollout may start, if another stack's deploy just changed one of the service's
/// files.
pub(crate) fn deploy_settles_at(
    state: &State,
    service: &Service,
    now: OffsetDateTime,
) -> Option<OffsetDateTime> {
    let ends = objects_of_service(service).filter_map(|object| {
        let history = state.history(object)?;
        let created_at = history
            .current()
            .and_then(|version| version.created_at.filter(|_| version.deployed));
        // Ignore times far in the future, which come from an incorrect clock.
        let deployed_at = opt_date_time(history.reverted_at.or(created_at).as_ref())
            .filter(|at| *at < after(now, DEPLOY_QUIET_TIME))?;
        let is_recorded = history.supplied_in != 0 && state.versions().is_in_stack(service, object);
        (!is_recorded).then(|| after(deployed_at, DEPLOY_QUIET_TIME))
    });
    ends.max().filter(|until| *until > now)
}

/// Returns the status that clients see instead of the stored one, if the safe rollout of a deploy
/// is in progress or has failed.
pub fn reported_update_status(
    state: &State,
    service: &Service,
    now: OffsetDateTime,
) -> Option<UpdateStatus> {
    let view = ServiceView::new(state, service);
    let stored = service.update_status.as_ref();
    let status = |state: UpdateState, message: String| UpdateStatus {
        state: state.into(),
        started_at: stored
            .and_then(|status| status.started_at)
            .or_else(|| service.meta?.updated_at),
        message,
        ..UpdateStatus::default()
    };
    // List every rejected file, because any of them may be at fault.
    let files = || view.deployed_files();
    let failures = files().filter_map(|file| view.deploy_failure(file));
    let failures = failures.reduce(|all, next| format!("{all}\n{next}"));
    // Unless a failure is reported, a failed file is about to be retried.
    let has_retry = files().any(|(_, it)| has_failed(it));
    let obstacle = || files().find_map(|file| view.obstacle(file, now).filter(|_| !has_retry));
    if let Some(message) = failures.or_else(obstacle) {
        return Some(status(UpdateState::Paused, message));
    }
    let looks_finished = stored.is_none_or(|status| {
        matches!(
            status.state(),
            UpdateState::Completed | UpdateState::RollbackCompleted
        )
    });
    let is_under_way = || {
        files().any(|file| view.is_undecided(file, now))
            || !unverified_tasks(state, service, now).is_empty()
    };
    (looks_finished && is_under_way())
        .then(|| status(UpdateState::Updating, "update in progress".to_owned()))
}

/// Returns the IDs of the tasks that haven't passed a deploy's safe rollout yet. A client must wait
/// for these tasks.
pub fn unverified_tasks<'a>(
    state: &'a State,
    service: &'a Service,
    now: OffsetDateTime,
) -> BTreeSet<&'a str> {
    let view = ServiceView::new(state, service);
    let open = |file: &File<'_>| view.deploy_failure(*file).is_none();
    let files = view.deployed_files().filter(open);
    let tasks = files.flat_map(|file| view.unverified_tasks(file, now));
    tasks.map(|task| task.id.as_str()).collect()
}

pub(super) fn has_failed(history: &VersionHistory) -> bool {
    history.current != history.requested() || history.is_rejected(history.requested())
}

impl<'a> ServiceView<'a> {
    pub(super) fn files(&self) -> impl Iterator<Item = File<'a>> {
        objects_of_service(self.service)
            .filter_map(|object| Some((object, self.history_to_judge(object)?)))
    }

    /// Returns true if the service belongs to the stack that deploys a secret or config.
    pub(super) fn is_in_stack(&self, object: PayloadId<'_>) -> bool {
        self.state.versions().is_in_stack(self.service, object)
    }

    /// Returns the files that were just deployed with this service, but that only other stacks use.
    /// The CLI watches only its own stack's services, so they report these files.
    fn exported_files(&self) -> impl Iterator<Item = File<'a>> {
        let state = self.state;
        let updated_at = self.service.meta().updated_at;
        let is_recent = (updated_at.zip(state.last_time()))
            .is_some_and(|(at, now)| now.seconds - at.seconds <= DEPLOY_WAIT_SECS);
        let is_safe = state.has_safe_rollouts();
        let all = (is_recent && is_safe).then(|| state.versioned());
        all.into_iter().flatten().filter_map(move |object| {
            let history = state.history(object);
            let history = history
                .filter(|history| self.was_deployed_with(history) && self.is_in_stack(object))?;
            let users = || ServiceView::users(state, object).filter(|view| view.uses(object));
            (users().next().is_some() && !users().any(|view| view.is_in_stack(object)))
                .then_some((object, history))
        })
    }

    /// Returns true if the service's latest update belongs to the deploy that last supplied a file.
    /// A deploy updates each service once, after its files.
    pub(super) fn was_deployed_with(&self, history: &VersionHistory) -> bool {
        history.deployed_in > self.service.previous_spec_changed
    }

    pub(super) fn is_newer_than(&self, object: PayloadId<'_>) -> bool {
        self.service.spec_changed > version_of(self.state.payload_meta(object))
    }

    /// Returns the files that a deploy supplied for a safe rollout. It omits a failed file once the
    /// service has had another update, which has its own result.
    fn deployed_files(&self) -> impl Iterator<Item = File<'a>> {
        let files = self.files().chain(self.exported_files());
        files.filter(move |&(object, history)| {
            let is_relevant = if has_failed(history) {
                self.was_deployed_with(history) || !self.is_newer_than(object)
            } else {
                !is_job(self.service) && self.choice(object).running == history.current
            };
            let is_safe = history
                .version(history.last)
                .is_none_or(|version| version.is_safe());
            history.deployed_in != 0 && is_safe && is_relevant && self.is_in_stack(object)
        })
    }

    /// Explains why a deployed file was rejected, unless it is about to be retried.
    fn deploy_failure(&self, file @ (object, history): File<'_>) -> Option<String> {
        let kind = object.kind;
        if !has_failed(history) || self.is_retry_due(file) {
            return None;
        }
        let name = &self.state.payload_annotations(object)?.name;
        if history.rolled_back_manually().is_some() {
            return Some(format!(
                "an operator rolled back the new version of {kind} {name}"
            ));
        }
        let Some(last) = history.version(history.requested()) else {
            return Some(format!(
                "the new version of {kind} {name} was rolled back and pruned; change its file"
            ));
        };
        // The caller may not be allowed to see other services' tasks.
        let failed = last.failed_task();
        let reason = if failed
            .is_some_and(|rejection| rejection.service_name == service_name(self.service))
        {
            &last.problem
        } else {
            "another service's task failed with it"
        };
        let result = if history.current == history.requested() {
            "rejected"
        } else {
            "rolled back"
        };
        Some(format!(
            "the new version of {kind} {name} was {result} because {reason}; fix the stack and \
             deploy again, or deliver this version anyway with `waxseal {kind} rollback {name} \
             --to {}`",
            last.number
        ))
    }

    /// Explains why tasks can't get a deployed file until an operator acts.
    fn obstacle(&self, file: File<'_>, now: OffsetDateTime) -> Option<String> {
        let (object, history) = file;
        let kind = object.kind;
        let name = &self.state.payload_annotations(object)?.name;
        // If the leader is about to reject the version, the client waits for that result.
        let casualty = (self.casualty(object, now))
            .filter(|_| pending_rejection(self.state, object).is_none());
        if let Some(casualty) =
            casualty.filter(|attempt| attempt.is_on_trial() && attempt.worked_before())
        {
            let reason = casualty.describe_casualty();
            return Some(format!("{kind} {name} has changed, but {reason}"));
        }
        let is_blocked = |task: &Task| match delivery_state(self.state, task, object) {
            DeliveryState::Paused | DeliveryState::Newer | DeliveryState::Ignored(_) => true,
            DeliveryState::Unable | DeliveryState::NodePaused => {
                !is_job(self.service) && self.has_current_spec(task)
            }
            _ => false,
        };
        let mut tasks = self.live_tasks();
        let is_relevant = self.was_deployed_with(history) || self.is_undecided(file, now);
        tasks.find(|task| {
            is_relevant && objects_of(task).any(|other| other == object) && is_blocked(task)
        })?;
        Some(format!(
            "some tasks can't get the new version of {kind} {name}; run `waxseal {kind} ps {name}` \
             to see why"
        ))
    }

    pub(super) fn has_current_spec(&self, task: &Task) -> bool {
        let node = self.state.node(&task.node_id);
        is_current(self.service, task, node.map(|node| &**node))
    }

    /// Returns true if a file is on trial, or if the leader is about to reject or retry it. An
    /// exported file is undecided for as long as another stack's task can still fail with it.
    fn is_undecided(&self, file: File<'_>, now: OffsetDateTime) -> bool {
        let (object, history) = file;
        if !self.uses(object) {
            return (ServiceView::judges(self.state, object).filter(|view| !is_job(view.service)))
                .any(|view| {
                    view.is_undecided(file, now) || !view.unverified_tasks(file, now).is_empty()
                });
        }
        has_failed(history)
            || (history.current()).is_some_and(|version| self.is_on_trial(object, version))
            || self.blamed(Attempt::is_latest).contains_key(object.id)
            || !self.unjudged_exits(object).is_empty()
    }

    fn unverified_tasks(&self, file: File<'_>, now: OffsetDateTime) -> Vec<&'a Task> {
        let is_undecided = self.is_undecided(file, now);
        self.live_tasks()
            .filter(|task| is_undecided || self.is_unverified(task, file, now))
            .collect()
    }

    fn is_unverified(&self, task: &Task, file: File<'_>, now: OffsetDateTime) -> bool {
        let (object, history) = file;
        if !objects_of(task).any(|other| other == object) {
            return false;
        }
        if observed_state(task) != TaskState::Running {
            return last_received_change(task, object.id)
                .is_some_and(|change| change.previous != history.current);
        }
        match delivery_state(self.state, task, object) {
            DeliveryState::InPlace | DeliveryState::Replaced | DeliveryState::Unread => true,
            DeliveryState::Offline | DeliveryState::Waiting => true,
            _ => monitoring_left(self.state, task, object, now).is_some_and(Duration::is_positive),
        }
    }
}
