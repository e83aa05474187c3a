//! An update or rollback in progress: its settings, and what each slot's history says about it.

use std::cell::OnceCell;

use time::{Duration, OffsetDateTime};

use super::{View, slot::Slot};
use crate::{
    objects::{Service, Task, TaskOrigin, UpdateConfig, update_status::State},
    plan::{
        outcome::has_failed,
        task::{created_at, exited_on_its_own, running_since, status_time},
        times::{after, clamped_duration, opt_date_time},
        unplaceable, versions,
    },
};

/// How long a new task is monitored by default (Docker Engine's default).
const DEFAULT_MONITOR: Duration = Duration::seconds(5);

pub(super) struct Rollout<'a> {
    pub(super) view: &'a View<'a>,
    pub(super) service: &'a Service,
    pub(super) config: UpdateConfig,
    pub(super) started_at: OffsetDateTime,
    pub(super) is_rollback: bool,
    is_placeable: OnceCell<bool>,
}

impl<'a> Rollout<'a> {
    pub(super) fn in_progress(view: &'a View<'a>, service: &'a Service) -> Option<Rollout<'a>> {
        let (status, spec) = (service.update_status.as_ref()?, service.spec.as_ref()?);
        let config = match status.state() {
            State::Updating => spec.update,
            State::RollbackStarted => spec.rollback,
            _ => return None,
        };
        Some(Rollout {
            view,
            service,
            config: config.unwrap_or(UpdateConfig {
                parallelism: 1,
                ..UpdateConfig::default()
            }),
            started_at: opt_date_time(status.started_at.as_ref())
                .unwrap_or(OffsetDateTime::UNIX_EPOCH),
            is_rollback: status.state() == State::RollbackStarted,
            is_placeable: OnceCell::new(),
        })
    }

    /// Returns true if some node could run a task with the new spec.
    pub(super) fn is_placeable(&self) -> bool {
        let View { state, now, .. } = *self.view;
        *(self.is_placeable).get_or_init(|| unplaceable(state, self.service, now).is_none())
    }

    /// Returns the tasks that must stay in a slot's history until the rollout ends.
    pub(super) fn evidence<'t>(&self, slot: &Slot<'t>) -> impl Iterator<Item = &'t Task> {
        self.turn(slot).into_iter().chain(self.first_failure(slot))
    }

    /// Returns the tasks with the current spec created since the rollout started, oldest first.
    pub(super) fn attempts<'t>(&self, slot: &Slot<'t>) -> impl Iterator<Item = &'t Task> {
        slot.tasks.iter().copied().filter(|task| {
            created_at(task) >= self.started_at && self.view.is_current(self.service, task)
        })
    }

    /// Returns the task with which the rollout replaced the slot's old task. With `start-first`,
    /// that can take several attempts.
    pub(super) fn turn<'t>(&self, slot: &Slot<'t>) -> Option<&'t Task> {
        let own = (self.attempts(slot)).filter(|task| task.origin() != TaskOrigin::Vacancy);
        own.min_by_key(|task| task.running_since.is_none())
    }

    /// Returns when the delay after a slot's turn ends. It begins when the new task starts running,
    /// or ends without having run. Later exits and restarts don't affect it.
    pub(super) fn delay_end(&self, slot: &Slot<'_>) -> Option<OffsetDateTime> {
        let turn = self.turn(slot)?;
        let delay = self.config.delay.as_ref();
        let began = running_since(turn).or_else(|| status_time(turn))?;
        Some(after(began, delay.map_or(Duration::ZERO, clamped_duration)))
    }

    /// Returns when a task has run long enough that its exit doesn't affect the rollout.
    pub(super) fn monitoring_end(&self, task: &Task) -> Option<OffsetDateTime> {
        let monitor = self.config.monitor.as_ref();
        let monitor = monitor.map_or(DEFAULT_MONITOR, clamped_duration);
        Some(after(running_since(task)?, monitor))
    }

    /// A replica that was down before a rollback may fail again, which must not stop the rollback.
    pub(super) fn monitors(&self, task: &Task) -> bool {
        created_at(task) >= self.started_at
            && !(self.is_rollback && task.origin() == TaskOrigin::Vacancy)
    }

    /// Returns the first of the slot's new tasks that terminated early.
    pub(super) fn first_failure<'t>(&self, slot: &Slot<'t>) -> Option<&'t Task> {
        slot.tasks.iter().copied().find(|task| {
            self.is_failure(task)
                && (self.monitoring_end(task)).is_none_or(|end| status_time(task) <= Some(end))
        })
    }

    /// Returns the slot's new task if it terminated between this time and the end of its delay. As
    /// in swarmkit, the last batch is monitored that long.
    pub(super) fn failure_in_delay<'t>(
        &self,
        slot: &Slot<'t>,
        since: OffsetDateTime,
    ) -> Option<&'t Task> {
        let turn = self.turn(slot).filter(|task| self.is_failure(task))?;
        ((since..=self.delay_end(slot)?).contains(&status_time(turn)?)).then_some(turn)
    }

    /// A one-time or periodic task may exit with 0, unless it replaced a task that kept running.
    fn is_failure(&self, task: &Task) -> bool {
        let (view, service) = (self.view, self.service);
        // Rolling back a secret resolves a failure, unless the new spec may have caused the failure.
        let is_new_spec =
            (service.update_status.as_ref()).is_some_and(|status| !status.versions_only);
        self.monitors(task)
            && exited_on_its_own(task)
            && (has_failed(task) || task.origin() == TaskOrigin::Update)
            && if is_new_spec {
                view.matches_spec(service, task)
            } else {
                view.is_current(service, task)
                    && !versions::held_withdrawn_version(view.state, task)
            }
    }
}
