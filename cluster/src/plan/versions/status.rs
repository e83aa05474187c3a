//! Tells a client that waits for a version what to wait for, and whether the rollout has failed.

use time::OffsetDateTime;

use super::{
    Attempt, DeliveryState, ServiceView,
    delivery_state::{delivery_state, is_replaced},
    evidence::Evidence,
    failure::describe_failure,
    tasks_awaiting_trial,
};
use crate::{
    PayloadId, State, is_final,
    objects::{
        Service, Task, TaskOrigin,
        tasks::{is_job, is_wanted},
    },
    plan::{
        outcome::task_error,
        task::{created_at, status_time},
        times::opt_date_time,
    },
    service_name, task_name,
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
    object: PayloadId<'_>,
    now: OffsetDateTime,
) -> Option<Exclusion> {
    let Some(view) = ServiceView::from_task(state, task).filter(|_| is_wanted(task)) else {
        return Some(Exclusion::Stopping);
    };
    if view.is_unplaceable(task) {
        return Some(Exclusion::Unplaceable);
    }
    view.keeps_failing(task, object, now)
        .then_some(Exclusion::Failing)
}

fn is_replacement(task: &Task) -> bool {
    task.origin() == TaskOrigin::Update
}

/// Summarizes the rollout in the services whose tasks `is_visible` selects.
pub fn rollout_status<'a>(
    state: &'a State,
    object: PayloadId<'a>,
    now: OffsetDateTime,
    is_visible: impl Fn(&Task) -> bool,
) -> RolloutStatus<'a> {
    let (mut status, mut has_survivor, mut untested) = (RolloutStatus::default(), false, None);
    let current = state.history(object).and_then(|history| history.current());
    for view in ServiceView::users(state, object).filter(|view| view.tasks().any(&is_visible)) {
        let against =
            (view.recent_attempts(object)).find(|attempt| attempt.evidence() == Evidence::Against);
        let mut failure = against.map(|attempt| describe_failure(attempt.task));
        match view.casualty(object, now) {
            Some(it) if it.worked_before() => failure = failure.or(Some(it.describe_casualty())),
            Some(it) => untested = Some(it.describe_casualty()),
            None => has_survivor |= view.live_tasks().next().is_some(),
        }
        failure = failure.or_else(|| view.blocked_trial(object));
        status.restarting += view.awaited_restarts(object, now) + view.unjudged_exits(object).len();
        let is_failing =
            |task: &&Task| view.is_failure(task) && view.keeps_failing(task, object, now);
        let failing = view.tasks().find(is_failing).zip(Some(Exclusion::Failing));
        let is_skipped =
            current.is_some_and(|version| version.replaces_tasks) && view.forbids_replacement();
        (status.not_replaced).extend(is_skipped.then_some(view.service));
        let live = view.tasks().filter(|task| !is_final(task));
        let others = live.filter_map(|task| Some((task, exclusion(state, task, object, now)?)));
        let others: Vec<_> = others.filter(|task| task.1 != Exclusion::Failing).collect();
        let stuck =
            (others.iter()).find(|task| task.1 == Exclusion::Unplaceable && is_replacement(task.0));
        let stuck = stuck.filter(|_| {
            view.live_tasks()
                .any(|task| is_replaced(state, view.service, task))
        });
        let stuck = stuck.map(|task| {
            format!(
                "the update is waiting for task {}, which no node can run",
                task_name(task.0)
            )
        });
        status.failure = status.failure.or(failure).or(stuck);
        status.excluded.extend(others.into_iter().chain(failing));
    }
    status.failure = status.failure.or(untested.filter(|_| !has_survivor));
    status
}

impl<'a> ServiceView<'a> {
    /// Returns the attempts with the current version that ended after an operator last chose it.
    fn recent_attempts(&'a self, object: PayloadId<'_>) -> impl Iterator<Item = Attempt<'a>> {
        (self.current_attempts(object))
            .filter(|attempt| status_time(attempt.task) >= attempt.chosen_at())
    }

    /// Returns true if a task's replica is failing and has used up its tries with the current
    /// version.
    fn keeps_failing(&self, task: &Task, object: PayloadId<'_>, now: OffsetDateTime) -> bool {
        let attempt = self.attempt(task, object).filter(Attempt::is_current);
        let since = attempt.map(|attempt| attempt.version.began().max(attempt.chosen_at()));
        let streak = self.streak_after(task, Some(now));
        streak
            .zip(since)
            .is_some_and(|(it, since)| it.was_tried_since(since))
            && self.has_current_spec(task)
    }

    /// Explains why the service's other tasks can't get a version, if the task that should try it
    /// hasn't read it and can't be replaced.
    fn blocked_trial(&self, object: PayloadId<'_>) -> Option<String> {
        let version = self.version(object)?;
        let mut tasks = self
            .live_tasks()
            .filter(|_| self.is_on_trial(object, version));
        tasks.find_map(|task| match delivery_state(self.state, task, object) {
            DeliveryState::Ignored(blocker) => Some(format!(
                "task {} hasn't read it, and can't be replaced because {blocker}; make its program \
                 reload the file, or run `{}`",
                task_name(task),
                blocker.command(service_name(self.service))
            )),
            _ => None,
        })
    }

    fn awaited_restarts(&self, object: PayloadId<'_>, now: OffsetDateTime) -> usize {
        let tasks = self.restarting(object).into_iter();
        tasks
            .filter(|task| !self.keeps_failing(task, object, now))
            .count()
    }

    /// Returns a task that couldn't run with the current version, unless another task has survived
    /// with that version or is still going to try it.
    pub(super) fn casualty(
        &'a self,
        object: PayloadId<'_>,
        now: OffsetDateTime,
    ) -> Option<Attempt<'a>> {
        let casualty = self.recent_attempts(object).find(|attempt| {
            let has_failed = self.is_failure(attempt.task)
                && (attempt.was_watched() || self.keeps_failing(attempt.task, object, now));
            let is_new = Some(created_at(attempt.task)) >= attempt.version.began();
            (has_failed || is_new && !is_job(self.service) && self.is_unplaceable(attempt.task))
                && attempt.is_monitored()
                && self.has_current_spec(attempt.task)
        })?;
        let held_back = tasks_awaiting_trial(self.state, self.service);
        let may_survive = |task: &Task| {
            exclusion(self.state, task, object, now).is_none()
                && match delivery_state(self.state, task, object) {
                    DeliveryState::Waiting => !held_back.contains(task.id.as_str()),
                    state => state == DeliveryState::Current || state.is_pending(),
                }
        };
        let has_hope = self.live_tasks().any(may_survive)
            || self.awaited_restarts(object, now) > 0
            || (self.recent_attempts(object))
                .any(|attempt| attempt.has_completed() && !self.is_failure(attempt.task));
        (!has_hope).then_some(casualty)
    }
}

impl Attempt<'_> {
    fn chosen_at(&self) -> Option<OffsetDateTime> {
        opt_date_time(self.history.chosen_at().as_ref())
    }

    pub(super) fn describe_casualty(&self) -> String {
        let error = task_error(self.task);
        let service = service_name(self.view.service);
        format!("no task of service {service} keeps running with the new data: {error}")
    }
}
