//! Tells a client that waits for a version what to wait for, and whether the rollout has failed.

use time::OffsetDateTime;

use super::{
    Attempt, DeliveryState, Object, ServiceView, delivery_state,
    evidence::{Evidence, outcome},
    failure::describe_failure,
    succession::is_same_replica,
    tasks_awaiting_trial,
};
use crate::{
    State,
    objects::{Service, Task, tasks::is_wanted, update_status::State::Updating},
    plan::{
        task::{created_at, status_time},
        times::opt_date_time,
    },
    service_name,
};

/// Why a rollout doesn't wait for a task. No such task is going to keep an old value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exclusion {
    /// The task has been replaced or is no longer needed.
    Stopping,
    /// No node can run the task.
    Unplaceable,
    /// The task's replica keeps failing, and the version isn't the cause.
    Failing,
}

/// The state of the rollout of an object's current version.
#[derive(Debug, Default)]
pub struct RolloutStatus<'a> {
    /// Why the rollout has failed. Unlike a rejection, this includes failures after a rollback, in
    /// stacks that don't own the object, and in services where no task survives.
    pub failure: Option<String>,
    /// The number of exited tasks whose replacement or image lookup may still provide evidence.
    pub restarting: usize,
    /// The tasks that the rollout doesn't wait for. A failing replica is listed by a failed task.
    pub excluded: Vec<(&'a Task, Exclusion)>,
    /// The services whose tasks aren't replaced, although the version's author requested that.
    pub not_replaced: Vec<&'a Service>,
}

/// Returns the reason if a rollout doesn't wait for a task that hasn't terminated.
pub fn exclusion(
    state: &State,
    task: &Task,
    object: Object<'_>,
    now: OffsetDateTime,
) -> Option<Exclusion> {
    let Some(view) = ServiceView::from_task(state, task).filter(|_| is_wanted(task)) else {
        return Some(Exclusion::Stopping);
    };
    // An update in progress waits for the tasks that it has created.
    let update = (view.service.update_status.as_ref()).filter(|it| it.state() == Updating);
    let started_at = update.and_then(|it| opt_date_time(it.started_at.as_ref()));
    if view.is_unplaceable(task) && started_at.is_none_or(|it| created_at(task) < it) {
        return Some(Exclusion::Unplaceable);
    }
    (view.attempt(task, object)?.keeps_failing(now)).then_some(Exclusion::Failing)
}

/// Summarizes the rollout in the services whose tasks `is_visible` selects.
pub fn rollout_status<'a>(
    state: &'a State,
    object @ (kind, id): Object<'a>,
    now: OffsetDateTime,
    is_visible: impl Fn(&Task) -> bool,
) -> RolloutStatus<'a> {
    let (mut status, mut has_survivor, mut untested) = (RolloutStatus::default(), false, None);
    let current = state.history(kind, id).and_then(|it| it.current());
    for view in ServiceView::users(state, object).filter(|it| it.tasks().any(&is_visible)) {
        let attempts = || view.current_attempts(object);
        let against = attempts().find(|it| it.is_recent() && it.evidence() == Evidence::Against);
        let mut failure = against.map(|it| describe_failure(it.task));
        match view.casualty(object, now) {
            Some(it) if it.worked_before() => failure = failure.or(Some(it.describe_casualty())),
            Some(it) => untested = Some(it.describe_casualty()),
            None => has_survivor |= view.live_tasks().next().is_some(),
        }
        status.failure = status.failure.or(failure);
        status.restarting += view.awaited_restarts(object, now) + view.unjudged_exits(object).len();
        let is_failing = |it: &&Task| {
            outcome(it).is_failure()
                && view
                    .attempt(it, object)
                    .is_some_and(|it| it.keeps_failing(now))
        };
        status
            .excluded
            .extend(view.tasks().find(is_failing).zip(Some(Exclusion::Failing)));
        let is_skipped = current.is_some_and(|it| it.replaces_tasks) && view.forbids_replacement();
        status
            .not_replaced
            .extend(is_skipped.then_some(view.service));
    }
    for task in state.tasks_with(kind, id).filter(|it| is_visible(it)) {
        let found = exclusion(state, task, object, now).filter(|it| *it != Exclusion::Failing);
        status.excluded.extend(Some(&**task).zip(found));
    }
    status.failure = status.failure.or(untested.filter(|_| !has_survivor));
    status
}

impl<'a> ServiceView<'a> {
    fn awaited_restarts(&self, object: Object<'_>, now: OffsetDateTime) -> usize {
        let is_hopeless =
            |task| (self.attempt(task, object)).is_some_and(|it| it.keeps_failing(now));
        self.restarting(object)
            .into_iter()
            .filter(|it| !is_hopeless(it))
            .count()
    }

    /// Returns a task that couldn't run with the current version, unless another task has survived
    /// with that version or is still going to try it.
    pub(super) fn casualty(
        &'a self,
        object: Object<'_>,
        now: OffsetDateTime,
    ) -> Option<Attempt<'a>> {
        let recent = || self.current_attempts(object).filter(Attempt::is_recent);
        let casualty = recent().find(|it| {
            outcome(it.task).is_failure() && (it.was_watched() || it.keeps_failing(now))
                || self.is_unplaceable(it.task) && Some(created_at(it.task)) >= it.version.began()
        });
        let casualty = casualty.filter(|it| it.is_monitored() && self.has_current_spec(it.task))?;
        let held_back = tasks_awaiting_trial(self.state, self.service);
        let may_survive = |task: &Task| {
            exclusion(self.state, task, object, now).is_none()
                && match delivery_state(self.state, task, object.0, object.1) {
                    DeliveryState::Waiting => !held_back.contains(task.id.as_str()),
                    state => state == DeliveryState::Current || state.is_pending(),
                }
        };
        let has_hope = self.live_tasks().any(may_survive)
            || self.awaited_restarts(object, now) > 0
            || recent().any(|it| it.has_completed());
        (!has_hope).then_some(casualty)
    }
}

impl Attempt<'_> {
    /// Returns true if the task's status is newer than an operator's choice of the version.
    fn is_recent(&self) -> bool {
        status_time(self.task) >= opt_date_time(self.history.chosen_at().as_ref())
    }

    /// Returns true if the task's replica is failing and has used up its tries with the current
    /// version. A replica that worked before gets a second try.
    fn keeps_failing(&self, now: OffsetDateTime) -> bool {
        let Some(streak) = self.view.streak_after(self.task, Some(now)) else {
            return false;
        };
        let failures = self.view.current_attempts(self.object).filter(|it| {
            is_same_replica(it.task, self.task)
                && outcome(it.task).is_failure()
                && it.is_recent()
                && self.view.has_current_spec(it.task)
        });
        self.is_current() && failures.count() > usize::from(!streak.predates(self.version))
    }

    pub(super) fn describe_casualty(&self) -> String {
        let error = self.task.status.as_ref().map_or("", |it| &it.err);
        let service = service_name(self.view.service);
        format!("no task of service {service} keeps running with the new data: {error}")
    }
}
