//! Decides what a task's outcome proves about a version. [`Attempt::evidence`] has the table, and
//! trials, rejections, and status output only read its result.

use time::{Duration, OffsetDateTime};

use super::{
    Attempt, MAX_RESTART_WAIT, ServiceView, held_versions, image_check_millis,
    monitor::{has_health_check, health_check_time},
};
use crate::{
    objects::{
        ExitHealth, ReadState, Task, TaskState, VersionRecord,
        restart_policy::Condition,
        tasks::{is_job, is_wanted},
    },
    observed_state,
    plan::{
        outcome::{Outcome, exit_health, exited_with_0, outcome},
        task::{created_at, status_time},
        times::{clamped_duration, opt_date_time},
    },
    version_of,
    versions::report_of,
};

/// A task that has existed for longer than this is no longer part of a restart loop.
const RESTART_LOOP_TIME: Duration = Duration::minutes(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evidence {
    /// The version works if the task is still running at this time.
    For(OffsetDateTime),
    Against,
    /// There is no evidence yet, so the replica's next task is watched instead.
    Deferred,
    None,
}

/// Returns how a task's predecessor exited, if that happened shortly before this time.
pub(super) fn recent_exit(task: &Task, at: Option<OffsetDateTime>) -> Option<TaskState> {
    let exit = task.contents.as_ref()?.predecessor_exit();
    (at? - created_at(task) < RESTART_LOOP_TIME).then_some(exit)
}

fn always_restarts(task: &Task) -> bool {
    let restart = task.spec().restart.as_ref();
    restart.is_none_or(|policy| policy.condition() == Condition::Any)
}

impl Attempt<'_> {
    /// The first row that matches applies.
    pub(super) fn evidence(&self) -> Evidence {
        match outcome(self.task) {
            Outcome::Live if self.read_deadline().is_some() => Evidence::None,
            Outcome::Live => self.monitored_until().map_or(Evidence::None, Evidence::For),
            Outcome::Stopped => Evidence::None,
            _ if !self.was_watched() => Evidence::None,
            // A task that was about to fail may not have read the data that would have saved it.
            _ if !self.worked_before() && self.changed_at().is_some() => Evidence::Deferred,
            _ if !self.worked_before() => Evidence::None,
            Outcome::Lost => Evidence::Deferred,
            Outcome::Completed if !self.has_quit() => Evidence::None,
            // The old value may be the cause, as when a password has changed on its server.
            _ if self.ended_unread() => Evidence::Deferred,
            Outcome::Crashed
            | Outcome::Unhealthy {
                is_clean_exit: false,
            } if self.has_other_cause() => Evidence::Deferred,
            Outcome::Crashed | Outcome::Unhealthy { .. } | Outcome::Completed => Evidence::Against,
        }
    }

    /// Returns true if the task's program ended without having read any of its new versions. A
    /// program that fails on a certificate may never open the key, so one read implicates them all.
    pub(super) fn ended_unread(&self) -> bool {
        let (view, task) = (self.view, self.task);
        let is_unread = |it: &Attempt<'_>| view.state.versions().ended_unread(task, it.object.id);
        self.version.is_enforced
            && (task.running_since.is_some() || self.changed_at().is_some())
            && is_unread(self)
            && (view.attempts(task)).all(|other| is_unread(&other) || !other.was_watched())
    }

    /// Returns true if the task's health checks have shown that the version works, so that the
    /// monitoring period no longer has to allow for them to fail. Only a Waxseal node can see that.
    ///
    /// A program that hasn't read the version passes its checks with the old one. A trial therefore
    /// needs a read too, because the other replicas get the version as soon as the trial ends.
    pub(super) fn has_passed_checks(&self) -> bool {
        let (task, id) = (self.task, self.object.id);
        let is_read = || self.view.state.versions().read_state(task, id) == ReadState::Read;
        report_of(task).is_some_and(|it| it.has_passed_checks(id, self.version.number))
            && (!self.is_on_trial() || is_read())
    }

    /// Returns true if the task ended while it was being watched, and that end is still relevant.
    pub(super) fn was_watched(&self) -> bool {
        let (task, service) = (self.task, self.view.service);
        // A service's new labels don't apply to failures handled before they were set.
        let is_handled = task.desired_state() == TaskState::Remove
            || !is_wanted(task) && version_of(task.meta.as_ref()) < service.spec_changed;
        (self.is_on_trial() || self.is_change() && self.ended_early())
            && self.is_monitored()
            && !self.is_overruled()
            && !is_handled
    }

    /// Returns true if the version was selected again after the task had ended.
    pub(super) fn is_overruled(&self) -> bool {
        status_time(self.task) < opt_date_time(self.version.accepted_at.as_ref())
    }

    /// Returns false if the task's replica was already failing when the version arrived.
    pub(super) fn worked_before(&self) -> bool {
        let streak = self.view.streak(self.task, self.changed_at());
        streak.is_none_or(|streak| !streak.predates(self.version))
    }

    /// Returns true if a crash may have another cause, and a restart will soon show that. The task was
    /// on trial when its files changed, or it followed a failure and didn't crash right at its start.
    fn has_other_cause(&self) -> bool {
        let restart = self.task.spec().restart.as_ref();
        let restarts_soon = restart.is_none_or(|policy| {
            policy.condition() != Condition::None
                && policy.max_attempts == 0
                && (policy.delay).is_none_or(|delay| clamped_duration(&delay) <= MAX_RESTART_WAIT)
        });
        let at = (self.changed_at()).or(status_time(self.task).filter(|_| !self.ended_early()));
        let follows_failure = recent_exit(self.task, at) == Some(TaskState::Failed);
        restarts_soon
            && (self.change().is_some_and(|change| change.interrupts_trial) || follows_failure)
    }

    pub(super) fn has_completed(&self) -> bool {
        outcome(self.task) == Outcome::Completed && status_time(self.task) >= self.version.began()
    }

    /// Returns true if a task that exited with 0 was expected to keep running.
    pub(super) fn has_quit(&self) -> bool {
        let (view, task, is_safe) = (self.view, self.task, self.version.is_safe());
        if !exited_with_0(task) || is_job(view.service) {
            return false;
        }
        if always_restarts(task) {
            let is_loop = recent_exit(task, status_time(task)) == Some(TaskState::Complete);
            return !is_loop || is_safe && view.is_failure(task);
        }
        // A task may be meant to complete. Its exit is suspicious if other replicas have outlasted
        // it, or if the version reached a running replica. In the second case, the exit is normal
        // if earlier tasks completed and the node reports that the container wasn't unhealthy.
        let is_restart = task.contents().predecessor_exit() == TaskState::Failed;
        let was_running = (self.change()).is_some_and(|change| change.at.is_some() || !is_restart);
        let is_known = exit_health(task) != ExitHealth::Unknown;
        let is_excused = is_known && view.tasks_complete(self.version);
        let may_be_unhealthy = is_restart && !is_known && !health_check_time(task).is_zero();
        let is_outlasted = view.tasks().any(|task| {
            observed_state(task) == TaskState::Running
                && Some(created_at(task)) < self.version.began()
        });
        is_safe && (was_running && !is_excused || may_be_unhealthy || is_outlasted)
    }
}

impl ServiceView<'_> {
    /// Returns true if a task has clearly failed. Some programs run in a loop by exiting with 0, but
    /// they rarely have a health check.
    pub(super) fn is_failure(&self, task: &Task) -> bool {
        let has_check = || has_health_check(self.state, task) || image_check_millis(task) > Some(0);
        match outcome(task) {
            Outcome::Live | Outcome::Stopped => false,
            Outcome::Completed => always_restarts(task) && has_check(),
            Outcome::Lost | Outcome::Crashed | Outcome::Unhealthy { .. } => true,
        }
    }

    /// Returns true if the service's tasks normally exit with 0, based on the tasks that ran before
    /// this version.
    pub(super) fn tasks_complete(&self, version: &VersionRecord) -> bool {
        is_job(self.service)
            || self.tasks().any(|task| {
                outcome(task) == Outcome::Completed
                    && status_time(task) < version.began()
                    && !held_versions(self.state, task).any(|(_, held)| held.is_rejected())
            })
    }
}
