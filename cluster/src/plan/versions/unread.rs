//! Gives a program time to read a new version, and then marks its task for replacement.

use std::cmp::Reverse;

use time::{Duration, OffsetDateTime};
use waxseal_secrets::{Kind, OnFailure};

use super::{
    Attempt, Contacts, MAX_CHANGES, ServiceView, VersionPlan, delivery_state::is_reachable,
    to_signed_duration, trial::Verdict,
};
use crate::{
    PayloadId, State,
    objects::{MarkUnread, Task, TaskState, VersionRecord, command::Op},
    observed_state,
    plan::times::{after, opt_date_time},
    versions::awaited_read,
};

/// How long a program has to read a new version, unless its service's `monitor` label is longer.
pub(super) const READ_TIMEOUT: Duration = Duration::seconds(15);

/// Services whose read deadlines are this close together are ordered by size instead of by
/// deadline.
const SAME_TIME: Duration = Duration::seconds(2);

/// Each time this many services pass their trials, one more concurrent trial is allowed.
const PASSES_PER_TURN: usize = 8;

/// One service's tasks that have yet to read a version, and that haven't been marked.
struct Readers<'a> {
    view: &'a ServiceView<'a>,
    version: &'a VersionRecord,
    /// The tasks that have missed their read deadline.
    due: Vec<&'a Task>,
    /// True if the service's first replacement in a trial is due or almost due.
    starts_trial: bool,
}

/// Marks the tasks that haven't read their version of an object in time.
pub(super) fn mark_unread(
    state: &State,
    object: PayloadId<'_>,
    contacts: Contacts<'_>,
    now: OffsetDateTime,
    plan: &mut VersionPlan,
) {
    let views: Vec<_> = ServiceView::users(state, object).collect();
    let readers = views.iter();
    let readers = readers.filter_map(|view| view.readers(object, contacts, now, plan));
    let (mut queued, mut readers): (Vec<_>, Vec<_>) = readers.partition(|it| it.starts_trial);
    // Services take turns, so that a bad value stops only one task, preferably in a service that can
    // spare it. A client also shouldn't start its trial while its database restarts.
    if let Some(Readers { version, .. }) = queued.first() {
        let ahead = views.iter().filter(|view| {
            version.unread_by.contains(&view.service.id)
                && view.on_failure(object, version) != OnFailure::Continue
        });
        let verdicts = ahead.map(|view| view.judge_trial(object, contacts, now, plan));
        let verdicts: Vec<_> = verdicts.collect();
        let count = |verdict| verdicts.iter().filter(|it| **it == verdict).count();
        let turns = 1 + count(Verdict::Passed) / PASSES_PER_TURN;
        queued.sort_by_cached_key(|it| Reverse(it.view.live_tasks().count()));
        queued.truncate(turns.saturating_sub(count(Verdict::UnderWay)));
    }
    readers.append(&mut queued);
    for it in readers.iter().filter(|it| !it.due.is_empty()) {
        let tasks = it.due.iter().take(MAX_CHANGES);
        plan.ops.push(Op::MarkUnread(MarkUnread {
            object_id: object.id.to_owned(),
            is_config: object.kind == Kind::Config,
            version: it.version.number,
            task_ids: tasks.map(|task| task.id.clone()).collect(),
        }));
    }
}

impl<'a> ServiceView<'a> {
    fn readers(
        &'a self,
        object: PayloadId<'_>,
        contacts: Contacts<'_>,
        now: OffsetDateTime,
        plan: &mut VersionPlan,
    ) -> Option<Readers<'a>> {
        let version = (self.state.history(object)?).version(self.choice(object).new)?;
        let is_known = version.unread_by.contains(&self.service.id);
        let (mut due, mut can_restart) = (Vec::new(), false);
        for task in self.live_tasks() {
            if !self.awaits_read(task, object)
                || self.is_overdue(task, object)
                || observed_state(task) != TaskState::Running
                || !is_reachable(self.state, task)
            {
                continue;
            }
            let attempt = self.attempt(task, object);
            let Some(deadline) = attempt.and_then(|attempt| attempt.read_deadline()) else {
                continue;
            };
            let is_replaceable = self.restart_blocker(task).is_none();
            can_restart |= is_replaceable && deadline <= after(now, SAME_TIME);
            // If one task didn't read the version, the service's other tasks won't either.
            if is_known && is_replaceable || plan.has_heard(task, deadline, contacts, now) {
                due.push(task);
            }
        }
        Some(Readers {
            view: self,
            version,
            due,
            // A confined stack must not be able to delay other services.
            starts_trial: can_restart
                && !is_known
                && self.is_on_trial(object, version)
                && self.history_to_judge(object).is_some(),
        })
    }
}

impl Attempt<'_> {
    /// Returns when the task's time to read the version ends, unless it has read the version or
    /// doesn't need to.
    pub(super) fn read_deadline(&self) -> Option<OffsetDateTime> {
        let read = awaited_read(self.task, self.object.id);
        let read = read.filter(|_| self.view.awaits_read(self.task, self.object))?;
        // A container that has yet to pass its first health check may not be ready to reload.
        let since = [read.since, self.task.running_since].map(|at| opt_date_time(at.as_ref()));
        let timeout = READ_TIMEOUT.max(to_signed_duration(self.view.rules.monitor));
        Some(after(since.into_iter().max()??, timeout))
    }
}
