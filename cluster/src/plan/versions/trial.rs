//! Safe rollouts. In a *trial*, one of a service's tasks gets a new version while the others wait.
//!
//! The version's record lists the services whose trial hasn't ended, so a new leader continues
//! where the last one stopped. A trial passes only if the task's node is in contact after the
//! monitoring period, because otherwise it couldn't have reported a failure.

use std::collections::{BTreeMap, BTreeSet};

use time::{Duration, OffsetDateTime};
use waxseal_secrets::{Kind, OnFailure};

use super::{
    Attempt, DeliveryState, ServiceView, VersionPlan,
    delivery_state::{is_node_paused, is_reachable, is_update_paused},
    evidence::Evidence,
    held_versions,
};
use crate::{
    PayloadId, State, is_final,
    objects::{
        EndTrials, ReadState, Service, Task, TaskOrigin, TaskState, VersionRecord,
        command::Op,
        tasks::{is_job, is_wanted},
    },
    observed_state,
    plan::{
        orchestrator::tasks_awaiting_restart,
        outcome::{Outcome, exited_with_0, outcome},
        scheduler::obstacle::{Obstacle, lacks_node, obstacle},
        task::{created_at, status_time},
        times::{after, opt_date_time},
    },
    versions::{held_version, lacks_read, objects_of, wanted_version},
};

/// Minimum session length, which gives the node time to send its queued reports.
const MIN_CONTACT: Duration = Duration::seconds(4);

/// How often to check for an awaited heartbeat. The interval grows while it's overdue.
const MIN_POLL_INTERVAL: Duration = Duration::milliseconds(50);
const MAX_POLL_INTERVAL: Duration = Duration::milliseconds(500);

/// A trial uses a restarting replica instead of a working replica, unless the restart takes longer
/// than this.
pub(crate) const MAX_RESTART_WAIT: Duration = Duration::MINUTE;

/// How long the other services wait for a task that isn't running with the version yet.
pub(super) const MAX_START_WAIT: Duration = Duration::minutes(2);

/// The leader's current session with a node.
#[derive(Clone, Copy, Debug)]
pub struct Contact {
    /// Time from the start of the session to its last heartbeat.
    pub length: Duration,
    /// Time since the last heartbeat.
    pub silence: Duration,
}

/// Looks up the open session of the node with this ID.
pub type Contacts<'a> = &'a dyn Fn(&str) -> Option<Contact>;

/// One service's trial of an object's current version.
struct Trial<'a> {
    version: &'a VersionRecord,
    /// Tasks that have the version or are about to receive it, including tasks that are restarting
    /// or have exited.
    trying: Vec<&'a Task>,
    /// The tasks that have the version but keep failing or have no node. The trial doesn't wait
    /// for these tasks, but it passes if one of them survives.
    stalled: Vec<&'a Task>,
    /// The tasks that get the version now, in order to try it.
    chosen: Vec<&'a Task>,
    /// The tasks that get the version after the trial.
    waiting: Vec<&'a Task>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A task has succeeded with the version, or there is nothing to try.
    Passed,
    /// A result is expected, so the other services wait for it.
    UnderWay,
    /// No task can try the version now. This doesn't delay the other services.
    Stalled,
}

impl VersionPlan {
    /// Returns true if a task's node has been in contact since this time, so that it would have
    /// reported anything that happened before. Otherwise, arranges to check again.
    pub(super) fn has_heard(
        &mut self,
        task: &Task,
        since: OffsetDateTime,
        contacts: Contacts<'_>,
        now: OffsetDateTime,
    ) -> bool {
        let has_heard = contacts(&task.node_id).is_some_and(|contact| {
            contact.length >= MIN_CONTACT && after(since, contact.silence) <= now
        });
        if !has_heard {
            let interval = (now - since).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            self.wake(Some(after(since.max(now), interval)));
        }
        if since > now {
            let earliest = self.heartbeats.entry(task.node_id.clone()).or_insert(since);
            *earliest = since.min(*earliest);
        }
        has_heard
    }
}

/// Returns the IDs of a service's tasks that must not be changed or replaced until a trial ends.
pub(crate) fn tasks_awaiting_trial<'a>(
    state: &'a State,
    service: &'a Service,
) -> BTreeSet<&'a str> {
    let view = ServiceView::new(state, service);
    let objects: BTreeSet<_> = view.tasks().flat_map(objects_of).collect();
    let trials = objects.into_iter().filter_map(|object| view.trial(object));
    let waiting = trials
        .flat_map(|trial| trial.waiting)
        .filter(|task| match view.method(task) {
            DeliveryState::InPlace => true,
            DeliveryState::Replaced => !view.needs_urgent_replacement(task),
            _ => false,
        });
    waiting.map(|task| task.id.as_str()).collect()
}

/// Ends the trials of an object's versions that have passed.
pub(super) fn end_trials(
    state: &State,
    object: PayloadId<'_>,
    contacts: Contacts<'_>,
    now: OffsetDateTime,
    plan: &mut VersionPlan,
) {
    let Some(history) = state.history(object) else {
        return;
    };
    for version in history.versions.iter().filter(|it| !it.is_rejected()) {
        let (mut passed, mut is_under_way) = (Vec::new(), false);
        for service_id in &version.trials {
            let service = state.service(service_id);
            let verdict = match service.map(|service| ServiceView::new(state, service)) {
                Some(view) if view.choice(object).running == version.number => {
                    view.judge_trial(object, contacts, now, plan)
                }
                // After `docker stack rm`, the open trial shows that the previous value may be needed.
                None if version.number == history.current && !version.deployed => Verdict::Passed,
                // The service still needs its trial if it gets this version later.
                _ => Verdict::Stalled,
            };
            match verdict {
                Verdict::Passed => passed.push(service_id.clone()),
                Verdict::UnderWay => is_under_way = true,
                Verdict::Stalled => {}
            }
        }
        if !passed.is_empty() && !is_under_way {
            plan.ops.push(Op::EndTrials(EndTrials {
                object_id: object.id.to_owned(),
                is_config: object.kind == Kind::Config,
                version: version.number,
                service_ids: passed,
            }));
        }
    }
}

impl<'a> ServiceView<'a> {
    /// Returns true if one of the service's tasks still has to succeed with a version.
    pub(super) fn is_on_trial(&self, object: PayloadId<'_>, version: &VersionRecord) -> bool {
        version.trials.contains(&self.service.id)
            && self.on_failure(object, version) != OnFailure::Continue
    }

    /// Returns true if a task lacks a version that is on trial in its service.
    pub(super) fn lacks_trial_version(&self, task: &Task) -> bool {
        objects_of(task).any(|object| {
            self.version_on_trial(object)
                .is_some_and(|version| wanted_version(task, object.id) != version.number)
        })
    }

    pub(super) fn version_on_trial(&self, object: PayloadId<'_>) -> Option<&'a VersionRecord> {
        let current = self.version(object);
        current.filter(|version| self.is_on_trial(object, version) && !version.is_rejected())
    }

    fn trial(&self, object: PayloadId<'_>) -> Option<Trial<'a>> {
        let version = self.version_on_trial(object)?;
        let is_new = |task: &Task| Some(created_at(task)) >= version.began();
        let is_ended = |task: &Task| is_final(task) || !is_wanted(task);
        let mut is_unplaceable = self.unplaceable_tasks();
        // If the trial's replica couldn't run, another one's replacement may not be able to either.
        let has_lost_replica = self.current_attempts(object).any(|attempt| {
            outcome(attempt.task) == Outcome::Lost && attempt.evidence() == Evidence::Deferred
                || is_new(attempt.task) && is_unplaceable(attempt.task)
        });
        let may_replace = !has_lost_replica && !is_update_paused(self.state, self.service);
        let (mut trying, mut chosen, mut waiting) = (self.restarting(object), vec![], vec![]);
        let uses = |task: &&Task| objects_of(task).any(|other| other == object);
        for task in self.tasks().filter(uses) {
            let is_ordered = wanted_version(task, object.id) == version.number;
            let attempt = self.attempt(task, object).filter(Attempt::is_current);
            // An exit with 0 doesn't prove that the version works, so no other replica may take
            // over the trial.
            let keeps_trial = |attempt: Attempt<'_>| {
                attempt.has_completed()
                    && !is_job(self.service)
                    && attempt.evidence() != Evidence::Deferred
                    || attempt.evidence() == Evidence::Against
            };
            let is_open = || is_reachable(self.state, task) && !is_node_paused(self.state, task);
            match self.method(task) {
                _ if is_ended(task) => {
                    trying.extend(attempt.is_some_and(keeps_trial).then_some(task))
                }
                _ if observed_state(task) < TaskState::Assigned => trying.push(task),
                _ if is_ordered && attempt.is_some() => trying.push(task),
                DeliveryState::Pinned | DeliveryState::Unable => {}
                DeliveryState::InPlace if is_ordered => trying.push(task),
                DeliveryState::InPlace if is_reachable(self.state, task) => chosen.push(task),
                DeliveryState::Replaced if may_replace && (task.slot != 0 || is_open()) => {
                    chosen.push(task);
                }
                _ => waiting.push(task),
            }
        }
        let (stalled, trying): (Vec<_>, Vec<_>) = trying.into_iter().partition(|task| {
            (is_final(task) || is_new(task)) && self.streak_after(task, None).is_some()
                || is_unplaceable(task)
        });
        let size = if self.overrides("parallelism", version) {
            self.rules.parallelism.unwrap_or(usize::MAX)
        } else {
            1
        };
        if size > trying.len() {
            chosen.sort_by_cached_key(|task| self.trial_rank(task));
        }
        waiting.extend(chosen.split_off(size.saturating_sub(trying.len()).min(chosen.len())));
        Some(Trial {
            version,
            trying,
            stalled,
            chosen,
            waiting,
        })
    }

    /// The task with the lowest rank is tried first. The rank doesn't depend on the object, so that
    /// concurrent trials choose the same task.
    fn trial_rank(&self, task: &Task) -> impl Ord + use<> {
        let is_down = observed_state(task) != TaskState::Running;
        let on_trial = || objects_of(task).filter_map(|it| Some((it, self.version_on_trial(it)?)));
        let latest = on_trial().filter_map(|(_, version)| version.began()).max();
        let is_restarting = is_down && Some(after(created_at(task), MAX_RESTART_WAIT)) > latest;
        let is_safe = !self.is_already_at_risk(task);
        // A task that doesn't use its file, or that can't be made to read it, would prove nothing.
        let is_idle = on_trial().any(|(object, _)| {
            self.state.versions().read_state(task, object.id) == ReadState::Unread
                && !lacks_read(task, object.id)
        });
        let is_blocked = self.restart_blocker(task).is_some();
        (
            is_safe,
            !is_restarting,
            is_down,
            is_idle,
            is_blocked,
            task.slot,
        )
    }

    /// Returns the failed tasks whose replacements will soon start with another version of an
    /// object, or will retry the same version.
    pub(super) fn restarting(&self, object: PayloadId<'_>) -> Vec<&'a Task> {
        let mut tasks = tasks_awaiting_restart(self.state, self.service, MAX_RESTART_WAIT);
        let current = self.version(object);
        let retried_at = opt_date_time(current.and_then(|it| it.accepted_at.as_ref()));
        tasks.retain(|task| {
            let attempt = self.attempt(task, object);
            let is_untried = held_version(task, object.id) != self.choice(object).new
                || attempt.is_some_and(|attempt| attempt.evidence() == Evidence::Deferred);
            let needs_other_data = !exited_with_0(task)
                || attempt.is_some_and(|attempt| attempt.has_quit() && attempt.ended_unread())
                || held_versions(self.state, task).any(|(_, it)| it.is_rejected());
            self.uses(object) && (status_time(task) < retried_at || is_untried && needs_other_data)
        });
        tasks
    }

    /// Returns true if no node can run a task, and none is about to.
    pub(super) fn is_unplaceable(&self, task: &Task) -> bool {
        lacks_node(task) && !matches!(obstacle(self.state, task), Obstacle::Transition)
    }

    /// Like [`ServiceView::is_unplaceable`], for many tasks. Each check reads all nodes, so it is
    /// done once for all tasks that have the same spec and have never had a node in their slot.
    fn unplaceable_tasks(&self) -> impl FnMut(&Task) -> bool {
        let (mut used_slots, mut known) = (None, BTreeMap::new());
        move |task| {
            if !lacks_node(task) {
                return false;
            }
            let used_slots = used_slots.get_or_insert_with(|| {
                let placed = self.tasks().filter(|other| !other.node_id.is_empty());
                BTreeSet::from_iter(placed.map(|other| other.slot))
            });
            if used_slots.contains(&task.slot) {
                return self.is_unplaceable(task);
            }
            let spec = task.spec_version.map(|version| version.index);
            *(known.entry(spec)).or_insert_with(|| self.is_unplaceable(task))
        }
    }

    /// Returns true if a task was given any version that hasn't passed its trial.
    fn is_already_at_risk(&self, task: &Task) -> bool {
        objects_of(task).any(|object| {
            let given = [
                wanted_version(task, object.id),
                held_version(task, object.id),
            ]
            .into_iter();
            let mut versions =
                given.filter_map(|version| self.state.history(object)?.version(version));
            versions.any(|version| version.trials.contains(&self.service.id))
        })
    }

    pub(super) fn judge_trial(
        &self,
        object: PayloadId<'_>,
        contacts: Contacts<'_>,
        now: OffsetDateTime,
        plan: &mut VersionPlan,
    ) -> Verdict {
        let Some(trial) = self.trial(object) else {
            return Verdict::Passed;
        };
        let (version, trying, chosen) = (trial.version, &trial.trying, &trial.chosen);
        let tasks = trying.iter().chain(&trial.stalled);
        let attempts =
            tasks.filter_map(|task| self.attempt(task, object).filter(Attempt::is_current));
        // Tasks that run to completion may all exit before the monitoring period ends.
        let has_completed = attempts.clone().any(|attempt| attempt.has_completed());
        // If tasks normally complete, don't wait for the next one unless it replaces a running one.
        let is_running = trying.iter().any(|task| {
            let repeats = task.contents().predecessor_exit() == TaskState::Complete;
            observed_state(task) == TaskState::Running
                || !(exited_with_0(task) || repeats || is_job(self.service))
        });
        if chosen.is_empty()
            && trial.waiting.is_empty()
            && (trying.is_empty() || has_completed || !is_running && self.tasks_complete(version))
        {
            return Verdict::Passed;
        }
        let is_active = |task: &Task| {
            let is_stuck = self.is_overdue(task, object) && !self.is_restarted(task);
            !is_final(task) && is_reachable(self.state, task) && !is_stuck
        };
        let mut is_monitoring = false;
        for attempt in attempts.filter(|attempt| {
            is_active(attempt.task) && !self.state.versions().is_unchecked(attempt.task)
        }) {
            let is_awaited = trying.iter().any(|task| task.id == attempt.task.id);
            let Evidence::For(until) = attempt.evidence() else {
                // The task is starting, hasn't read the version, or needs an image lookup.
                is_monitoring |= is_awaited && observed_state(attempt.task) == TaskState::Running;
                continue;
            };
            is_monitoring |= is_awaited;
            if plan.has_heard(attempt.task, until, contacts, now) {
                return Verdict::Passed;
            }
        }
        let held_back = || tasks_awaiting_trial(self.state, self.service);
        let is_starting = trying.iter().any(|it| is_active(it))
            || self.restarting(object).iter().any(|it| trying.contains(it))
            || chosen
                .first()
                .is_some_and(|task| !held_back().contains(task.id.as_str()));
        // A service's turn to replace a task can come long after the rollout began.
        let replacements = trying.iter().filter(|it| it.origin() == TaskOrigin::Update);
        let began = (replacements.map(|task| created_at(task)).max()).max(version.began());
        let gives_up_at = began.map(|at| after(at, MAX_START_WAIT));
        let gives_up_at = gives_up_at.filter(|at| is_starting && *at > now);
        plan.wake(gives_up_at);
        // A confined stack must not be able to delay the rotation of a secret that it doesn't own.
        if (is_monitoring || gives_up_at.is_some()) && self.history_to_judge(object).is_some() {
            Verdict::UnderWay
        } else {
            Verdict::Stalled
        }
    }
}
