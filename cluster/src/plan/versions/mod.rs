//! Delivers new versions of secrets and configs to tasks, according to their service's labels.
//!
//! This module tells nodes to update the files of running tasks, and reacts to failures. Tasks
//! whose files can't be updated in place are replaced by a service update ([`is_replaced`]).
//! [`crate::versions`] describes the state that these decisions are based on.

mod attempt;
mod delivery_state;
mod deploy;
mod evidence;
mod failure;
mod image_check;
#[cfg(test)]
mod model;
mod monitor;
mod restart;
mod retry;
mod startup;
mod status;
mod succession;
#[cfg(test)]
mod tests;
mod trial;
mod unread;

use std::collections::{BTreeMap, BTreeSet};

use time::OffsetDateTime;
use waxseal_secrets::RolloutPolicy;

use self::{attempt::Attempt, restart::may_need_restart};
pub use self::{
    delivery_state::{DeliveryState, delivery_state, is_replaced},
    deploy::{reported_update_status, unverified_tasks},
    failure::pending_rejection,
    image_check::image_check_problem,
    monitor::{has_health_check, monitoring_left},
    restart::{RestartBlocker, is_exempt, restart_blocker},
    status::{Exclusion, RolloutStatus, exclusion, rollout_status},
    succession::held_withdrawn_version,
    trial::{Contact, Contacts},
};
pub(super) use self::{
    deploy::deploy_settles_at,
    failure::awaits_verdict,
    retry::awaits_retry,
    succession::{inherit, is_excused, is_retried, is_versions_update},
    trial::{MAX_RESTART_WAIT, tasks_awaiting_trial},
};
use super::{
    MAX_CHANGES,
    images::{ImageLookup, image_check_millis, is_pinned, plan_image_lookups},
    times::{after, earlier, opt_date_time, to_signed_duration},
};
use crate::{
    PayloadId, Refusal, State, Watchlist, is_final,
    objects::{
        OrderVersions, Service, ServiceSpec, Task, TaskState, VersionRecord,
        command::Op,
        references::{payloads_of, task_specs},
        tasks::is_wanted,
    },
    observed_state,
    state::store::live_spec,
    version_of,
    versions::{
        Choice, held_versions, is_confirmed, lacks_read, last_received_change, objects_of,
        order_problem, parse_labels, policy_of, report_of,
    },
};

/// The commands that are due, and when to plan again.
#[derive(Debug, Default)]
pub struct VersionPlan {
    /// Either a `ChangeVersions` for a failure, or any number of other commands.
    pub ops: Vec<Op>,
    /// The tasks whose health checks must be read from a registry.
    pub lookups: Vec<ImageLookup>,
    /// When to plan again if nothing changes in the meantime.
    pub wake_at: Option<OffsetDateTime>,
    /// By node ID, the time after which the next heartbeat lets a rollout continue.
    pub heartbeats: BTreeMap<String, OffsetDateTime>,
}

impl VersionPlan {
    fn wake(&mut self, at: Option<OffsetDateTime>) {
        self.wake_at = earlier(self.wake_at, at);
    }
}

/// Validates the labels that control how a service's tasks receive new versions.
///
/// # Errors
/// Returns [`Refusal::Invalid`] with the label and its allowed values.
pub fn check_version_labels(spec: &ServiceSpec) -> Result<(), Refusal> {
    let checked = parse_labels(spec).map(drop);
    checked.map_err(|error| Refusal::invalid(error.to_string()))
}

/// Plans which tasks get new versions now.
pub fn plan_versions(state: &State, contacts: Contacts<'_>, now: OffsetDateTime) -> VersionPlan {
    plan_versions_due(state, &mut Watchlist::default(), contacts, now)
}

/// Like [`plan_versions`], but reads only the services that are due or have a trial.
pub fn plan_versions_due(
    state: &State,
    watchlist: &mut Watchlist,
    contacts: Contacts<'_>,
    now: OffsetDateTime,
) -> VersionPlan {
    let due = watchlist.due(state, now);
    let views: Vec<_> = ServiceView::from_ids(state, due.iter().map(String::as_str)).collect();
    let services: Vec<_> = views.iter().filter(|it| it.uses_versions()).collect();
    // Handle failures first, and one at a time, because each affects all services. Reject earlier
    // versions before current ones, so that a rollback doesn't land on a bad version.
    let mut plan = VersionPlan::default();
    let all = || services.iter().copied();
    let change = (all().find_map(ServiceView::reject_earlier_versions))
        .or_else(|| all().find_map(ServiceView::reject_current_versions))
        .or_else(|| all().find_map(|view| view.retry_deployed_versions(now, &mut plan)));
    if let Some(change) = change {
        plan.ops.push(change);
        return plan;
    }
    for service in &services {
        service.order_changes(now, &mut plan);
    }
    let (mut busy, mut in_progress) = (BTreeSet::new(), BTreeSet::new());
    for view in &views {
        let before = (plan.ops.len(), plan.lookups.len());
        let is_urgent = |task: &Task| view.is_lookup_urgent(task, now);
        plan_image_lookups(state, view.service, is_urgent, &mut plan);
        if !is_settled(state, view.service) || before != (plan.ops.len(), plan.lookups.len()) {
            busy.insert(&view.service.id);
            in_progress.extend(view.live_tasks().flat_map(objects_of));
        }
    }
    for object in state.versioned() {
        trial::end_trials(state, object, contacts, now, &mut plan);
        if in_progress.contains(&object) {
            unread::mark_unread(state, object, contacts, now, &mut plan);
        }
    }
    for id in due.iter().filter(|id| !busy.contains(id)) {
        watchlist.rest(id, None);
    }
    plan
}

/// Returns true if no version is being rolled out to a service's tasks. In that case, this module's
/// decisions don't depend on the time or on other services until the service, its tasks, or its
/// files change.
pub(super) fn is_settled(state: &State, service: &Service) -> bool {
    let is_task_settled = |task: &Task| {
        let is_behind = || {
            objects_of(task).any(|object| lacks_read(task, object.id))
                || objects_of(task).next().is_some() && state.versions().needs_order(task)
        };
        is_final(task) || !(may_need_restart(task) || is_wanted(task) && is_behind())
    };
    let is_open = |object: PayloadId<'_>| {
        state.history(object).is_some_and(|history| {
            history.retriable_failure().is_some()
                || (ServiceView::new(state, service).version_on_trial(object)).is_some()
        })
    };
    let tasks = || state.tasks_of_service(&service.id).map(|task| &**task);
    let objects = objects_of_service(service).chain(tasks().flat_map(objects_of));
    tasks().all(is_task_settled)
        && (state.versioned.is_empty() || !BTreeSet::from_iter(objects).into_iter().any(is_open))
}

/// Returns true if a paused update may resume: one of the service's secrets or configs changed more
/// recently than the service, or a task must be replaced because a store has invalidated its value.
pub(super) fn resumes_update(state: &State, service: &Service) -> bool {
    let changed = version_of(service.meta.as_ref());
    objects_of_service(service).any(|object| version_of(state.payload_meta(object)) > changed)
        || ServiceView::new(state, service).has_urgent_replacement()
}

fn objects_of_service(service: &Service) -> impl Iterator<Item = PayloadId<'_>> {
    payloads_of(service.spec().task())
}

/// A service together with the rules parsed from its labels.
struct ServiceView<'a> {
    state: &'a State,
    service: &'a Service,
    rules: RolloutPolicy,
}

impl<'a> ServiceView<'a> {
    fn new(state: &'a State, service: &'a Service) -> ServiceView<'a> {
        ServiceView {
            state,
            service,
            rules: policy_of(service),
        }
    }

    fn from_task(state: &'a State, task: &Task) -> Option<Self> {
        Some(Self::new(state, state.service(&task.service_id)?))
    }

    fn from_ids(
        state: &'a State,
        ids: impl Iterator<Item = &'a str>,
    ) -> impl Iterator<Item = Self> {
        let services = BTreeSet::from_iter(ids).into_iter();
        services.filter_map(|id| Some(Self::new(state, state.service(id)?)))
    }

    /// Returns the services whose specs or tasks use an object.
    fn users(state: &'a State, object: PayloadId<'a>) -> impl Iterator<Item = Self> {
        Self::from_ids(state, state.services_using(object))
    }

    /// Returns the services whose specs use an object, and whose failures may reject its versions.
    fn judges(state: &'a State, object: PayloadId<'a>) -> impl Iterator<Item = Self> {
        let users = Self::users(state, object);
        users.filter(move |view| view.uses(object) && view.history_to_judge(object).is_some())
    }

    fn choice(&self, object: PayloadId<'_>) -> Choice {
        self.state.versions().choice(self.service, object)
    }

    /// Returns the version that is rolled out to the service, if the object has ever changed.
    fn version(&self, object: PayloadId<'_>) -> Option<&'a VersionRecord> {
        (self.state.history(object)?).version(self.choice(object).running)
    }

    fn uses(&self, object: PayloadId<'_>) -> bool {
        objects_of_service(self.service).any(|other| other == object)
    }

    /// Returns true if the service is among the users of a secret or config that has a history.
    fn uses_versions(&self) -> bool {
        let specs = task_specs(self.service).chain(self.tasks().filter_map(live_spec));
        let mut objects = specs.flat_map(payloads_of);
        !self.state.versioned.is_empty() && objects.any(|it| self.state.history(it).is_some())
    }

    fn tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        (self.state.tasks_of_service(&self.service.id)).map(|task| &**task)
    }

    /// Returns the tasks that are meant to run and haven't terminated.
    fn live_tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.tasks()
            .filter(|task| is_wanted(task) && !is_final(task))
    }

    /// Requests a switch to the current versions for all tasks that aren't running yet, and for the
    /// next batch of running tasks.
    fn order_changes(&self, now: OffsetDateTime, plan: &mut VersionPlan) {
        let mut behind: Vec<&Task> = self.live_tasks().collect();
        behind.retain(|task| self.state.versions().needs_order(task));
        if behind.is_empty() {
            return;
        }
        if let Some(until) = deploy_settles_at(self.state, self.service, now) {
            return plan.wake(Some(until));
        }
        let waiting = tasks_awaiting_trial(self.state, self.service);
        let gets_all = |task: &Task| {
            self.method(task) == DeliveryState::InPlace && !waiting.contains(task.id.as_str())
        };
        // An invalidated value is replaced even if updates to the task's other files are blocked.
        let gets_valid = |task: &Task| {
            self.can_fix_in_place(task)
                && self.state.versions().valid_versions(task) != task.contents().versions
        };
        behind.retain(|task| gets_all(task) || gets_valid(task));
        if behind.is_empty() {
            return;
        }
        let (mut running, mut due): (Vec<&Task>, Vec<&Task>) = behind
            .into_iter()
            .partition(|task| observed_state(task) == TaskState::Running);
        running.sort_by_key(|task| task.slot);
        let free = self.rules.parallelism.map_or(usize::MAX, |limit| {
            let busy = self
                .live_tasks()
                .filter(|task| self.is_busy(task, now, plan));
            limit.saturating_sub(busy.count())
        });
        due.extend(running.into_iter().take(free));
        due.truncate(MAX_CHANGES);
        let (all, valid): (Vec<&Task>, Vec<&Task>) =
            due.into_iter().partition(|task| gets_all(task));
        for (tasks, only_invalid) in [(all, false), (valid, true)] {
            if !tasks.is_empty() {
                plan.ops.push(Op::OrderVersions(OrderVersions {
                    task_ids: tasks.into_iter().map(|task| task.id.clone()).collect(),
                    signal: self.rules.signal.unwrap_or_default().to_owned(),
                    only_invalid,
                }));
            }
        }
    }

    /// Returns true if a task counts toward the parallelism limit: its files are being updated, or
    /// the delay after that update hasn't passed. Tasks that can't be updated now don't count.
    fn is_busy(&self, task: &Task, now: OffsetDateTime, plan: &mut VersionPlan) -> bool {
        let Some(order) = &task.contents else {
            return false;
        };
        if !is_confirmed(task) {
            let (sent, _) = self.state.versions().order_for_node(task);
            return sent > report_of(task).map_or(0, |report| report.changed)
                && observed_state(task) == TaskState::Running
                && order_problem(task).is_none()
                && delivery_state::is_reachable(self.state, task);
        }
        let confirmed_at = order.confirmed_at.or_else(|| report_of(task)?.at);
        let rested = opt_date_time(confirmed_at.as_ref())
            .map(|at| after(at, to_signed_duration(self.rules.delay)));
        let rested = rested.filter(|until| *until > now);
        plan.wake(rested);
        rested.is_some()
    }
}
