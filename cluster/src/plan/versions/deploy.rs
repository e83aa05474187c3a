//! Follows the files of a `docker stack deploy`: when they start to roll out, and what a waiting
//! Docker CLI sees.
//!
//! The CLI waits until a service's up-to-date tasks are running or its update is completed, and it
//! fails only if the update is paused. A safe rollout is reported in those terms. The reported
//! status isn't stored, because a paused update would keep the rollback from replacing tasks.

use std::collections::BTreeSet;

use time::{Duration, OffsetDateTime};
use waxseal_secrets::Kind;

use super::{
    DeliveryState, ServiceView, delivery_state,
    failure::{last_received_change, rejecting_service},
    monitoring_left, objects_of_service,
};
use crate::{
    State, is_final,
    objects::{
        Service, Task, TaskState, UpdateStatus, VersionHistory, VersionRecord,
        tasks::{is_job, is_wanted},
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
    versions::{objects_of, stack_of},
};

/// How long tasks wait after a deploy has changed a file. The Docker CLI sends each file and each
/// service in a separate request, and a certificate must not reach a task without its key.
const DEPLOY_QUIET_TIME: Duration = Duration::seconds(2);

/// After a deploy changes a file, how long to wait for the same deploy to update the service. The
/// old program may not work with the new file. The Docker CLI may query a registry before each
/// service's update.
const SERVICE_UPDATE_TIMEOUT: Duration = Duration::MINUTE;

/// A secret or config, with its history.
pub(super) type File<'a> = (Kind, &'a str, &'a VersionHistory);

/// Returns when the rollout may start, if a deploy just changed one of the service's files.
pub(crate) fn deploy_settles_at(
    state: &State,
    service: &Service,
    now: OffsetDateTime,
) -> Option<OffsetDateTime> {
    let updated_at = opt_date_time(service.meta.and_then(|it| it.updated_at).as_ref());
    let ends = objects_of_service(service).filter_map(|(kind, id)| {
        let history = state.history(kind, id)?;
        let created_at = history
            .current()
            .filter(|it| it.deployed)
            .and_then(|it| it.created_at);
        // Ignore times far in the future, which come from an incorrect clock.
        let deployed_at = opt_date_time(history.reverted_at.or(created_at).as_ref())
            .filter(|at| *at < after(now, DEPLOY_QUIET_TIME))?;
        let wait = if updated_at < Some(deployed_at) && is_in_stack(state, service, (kind, id)) {
            SERVICE_UPDATE_TIMEOUT
        } else {
            DEPLOY_QUIET_TIME
        };
        Some(after(deployed_at, wait))
    });
    ends.max().filter(|until| *until > now)
}

/// Returns true if a service belongs to the stack that deploys a secret or config.
pub(super) fn is_in_stack(state: &State, service: &Service, (kind, id): (Kind, &str)) -> bool {
    let spec = service.spec.as_ref();
    stack_of(spec.and_then(|it| it.annotations.as_ref()))
        == stack_of(state.payload_annotations(kind, id))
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
            .and_then(|it| it.started_at)
            .or_else(|| service.meta?.updated_at),
        message,
        ..UpdateStatus::default()
    };
    // List every rejected file, because any of them may be at fault.
    let failures = view
        .deployed_files()
        .filter_map(|it| view.deploy_failure(it));
    let failures = failures.reduce(|all, next| format!("{all}\n{next}"));
    if let Some(message) = failures.or_else(|| view.obstacle(now)) {
        return Some(status(UpdateState::Paused, message));
    }
    let looks_finished = stored.is_none_or(|it| {
        matches!(
            it.state(),
            UpdateState::Completed | UpdateState::RollbackCompleted
        )
    });
    let is_under_way = || {
        view.deployed_files().any(|it| view.is_undecided(it, now))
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

    let mut unverified = BTreeSet::new();
    for file in view
        .deployed_files()
        .filter(|it| view.deploy_failure(*it).is_none())
    {
        let is_undecided = view.is_undecided(file, now);
        let live = state
            .tasks_of_service(&service.id)
            .filter(|it| is_wanted(it) && !is_final(it));
        let pending = live.filter(|it| is_undecided || view.is_unverified(it, file, now));
        unverified.extend(pending.map(|it| it.id.as_str()));
    }
    unverified
}

pub(super) fn has_failed(history: &VersionHistory) -> bool {
    history.present != history.requested() || history.is_rejected(history.requested())
}

impl<'a> ServiceView<'a> {
    pub(super) fn files(&self) -> impl Iterator<Item = File<'a>> {
        objects_of_service(self.service)
            .filter_map(|(kind, id)| Some((kind, id, self.history_to_judge(kind, id)?)))
    }

    /// Returns views of the services whose specs have a secret or config.
    pub(super) fn users(&self, kind: Kind, id: &str) -> Vec<ServiceView<'a>> {
        let users: BTreeSet<_> = self.state.services_using(kind, id).collect();
        let services = users.into_iter().filter_map(|it| self.state.service(it));
        let users = services.filter(|it| objects_of_service(it).any(|it| it == (kind, id)));
        users.map(|it| ServiceView::new(self.state, it)).collect()
    }

    /// Returns the files that were just deployed with this service, but that only other stacks use.
    /// The CLI watches only its own stack's services, so they report these files.
    fn exported_files(&self) -> impl Iterator<Item = File<'a>> {
        let state = self.state;
        let updated_at = self.service.meta.and_then(|it| it.updated_at);
        let is_recent = (updated_at.zip(state.last_time()))
            .is_some_and(|(at, now)| now.seconds - at.seconds <= DEPLOY_WAIT_SECS);
        let is_safe = state.cluster().is_some_and(|it| it.safe_rollouts);
        let all = (is_recent && is_safe).then(|| state.versioned());
        all.into_iter().flatten().filter_map(move |(kind, id)| {
            let is_own = |service| is_in_stack(state, service, (kind, id));
            let history = state
                .history(kind, id)
                .filter(|it| self.was_deployed_with(it) && is_own(self.service))?;
            let users = self.users(kind, id);
            (!users.is_empty() && !users.iter().any(|it| is_own(it.service)))
                .then_some((kind, id, history))
        })
    }

    /// Returns true if the service's latest update belongs to the deploy that last supplied a file.
    /// A deploy updates each service once, after its files.
    pub(super) fn was_deployed_with(&self, history: &VersionHistory) -> bool {
        history.deployed_in > self.service.previous_spec_changed
    }

    pub(super) fn is_newer_than(&self, kind: Kind, id: &str) -> bool {
        self.service.spec_changed > version_of(self.state.payload_meta(kind, id))
    }

    /// Returns the files that a deploy supplied for a safe rollout. It omits a failed file once the
    /// service has had another update, which has its own result.
    fn deployed_files(&self) -> impl Iterator<Item = File<'a>> {
        let files = self.files().chain(self.exported_files());
        files.filter(move |(kind, id, history)| {
            let is_relevant = if has_failed(history) {
                self.was_deployed_with(history) || !self.is_newer_than(*kind, id)
            } else {
                !is_job(self.service)
            };
            history.deployed_in != 0
                && is_relevant
                && is_in_stack(self.state, self.service, (*kind, id))
        })
    }

    /// Explains why a deployed file was rejected, unless it is about to be retried.
    fn deploy_failure(&self, (kind, id, history): File<'_>) -> Option<String> {
        if !has_failed(history) || self.is_retry_due((kind, id, history)) {
            return None;
        }
        let name = &self.state.payload_annotations(kind, id)?.name;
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
        let reason = if self.was_rejected_here(last) {
            &last.problem
        } else {
            "another service's task failed with it"
        };
        let result = if history.present == history.requested() {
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

    fn was_rejected_here(&self, version: &VersionRecord) -> bool {
        rejecting_service(&version.problem) == Some(service_name(self.service))
    }

    /// Explains why tasks can't get a deployed file until an operator acts.
    fn obstacle(&self, now: OffsetDateTime) -> Option<String> {
        // A retry is about to remove the obstacle.
        if self.deployed_files().any(|(.., it)| has_failed(it)) {
            return None;
        }
        let (kind, id, _) = self.deployed_files().find(|&(kind, id, history)| {
            let mut tasks = self.state.tasks_of_service(&self.service.id);
            (self.was_deployed_with(history) || self.is_undecided((kind, id, history), now))
                && tasks.any(|task| {
                    !is_final(task)
                        && objects_of(task).any(|it| it == (kind, id))
                        && match delivery_state(self.state, task, kind, id) {
                            DeliveryState::Paused | DeliveryState::Newer => true,
                            DeliveryState::Unable => {
                                !is_job(self.service) && self.has_current_spec(task)
                            }
                            _ => false,
                        }
                })
        })?;
        let name = &self.state.payload_annotations(kind, id)?.name;
        Some(format!(
            "some tasks can't get the new version of {kind} {name}; run `waxseal {kind} ps {name}` \
             to see why"
        ))
    }

    pub(super) fn has_current_spec(&self, task: &Task) -> bool {
        let node = self.state.node(&task.node_id);
        is_current(self.service, task, node.map(|it| &**it))
    }

    /// Returns true if a file is on trial, or if the leader is about to reject or retry it. An
    /// exported file is undecided for as long as another stack's task can still fail with it.
    fn is_undecided(&self, file: File<'_>, now: OffsetDateTime) -> bool {
        let (kind, id, history) = file;
        if !objects_of_service(self.service).any(|it| it == (kind, id)) {
            let mut users = self.users(kind, id);
            users.retain(|it| it.history_to_judge(kind, id).is_some() && !is_job(it.service));
            return users.iter().any(|user| {
                let tasks = self.state.tasks_of_service(&user.service.id);
                let mut live = tasks.filter(|it| is_wanted(it) && !is_final(it));
                user.is_undecided(file, now) || live.any(|it| user.is_unverified(it, file, now))
            });
        }
        has_failed(history)
            || history
                .current()
                .is_some_and(|it| self.is_on_trial(history, it))
            || self
                .blamed(|history, held| held == history.present)
                .contains_key(id)
            || !self.unjudged_exits((kind, id)).is_empty()
    }

    fn is_unverified(
        &self,
        task: &Task,
        (kind, id, history): File<'_>,
        now: OffsetDateTime,
    ) -> bool {
        if !objects_of(task).any(|it| it == (kind, id)) {
            return false;
        }
        if observed_state(task) != TaskState::Running {
            return last_received_change(self.state, task, id)
                .is_some_and(|it| it.previous != history.present);
        }
        match delivery_state(self.state, task, kind, id) {
            DeliveryState::Replaced => {
                self.can_replace(task) || !delivery_state::is_reachable(self.state, task)
            }
            DeliveryState::InPlace | DeliveryState::Offline | DeliveryState::Waiting => true,
            _ => monitoring_left(self.state, task, (kind, id), now)
                .is_some_and(Duration::is_positive),
        }
    }
}
