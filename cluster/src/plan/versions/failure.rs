//! Rejects or reverts the versions that there is evidence against.

use std::collections::BTreeMap;

use time::Duration;
use waxseal_secrets::{Kind, Mode, OnFailure};

use super::{Attempt, ServiceView, evidence::Evidence};
use crate::{
    PayloadId, State,
    objects::{
        ChangeVersions, Rejection, Task, VersionChange, VersionHistory, command::Op,
        update_config::FailureAction, version_change::Change, version_record::Rollout,
    },
    plan::{
        outcome::{Outcome, outcome, task_error},
        task::{exited_on_its_own, status_time},
        times::after,
    },
    state::history::ROLLBACK_WINDOW_SECS,
    task_name,
    versions::{UNKNOWN_VERSION, has_label},
};

/// The attempts that count against a version, with their failure actions, by object ID.
type Blamed<'a> = BTreeMap<&'a str, (Attempt<'a>, OnFailure)>;

/// Returns true if a task's exit may still cause the leader to reject a version. The leader handles
/// one failure at a time, so the task's record must be kept until the leader evaluates this exit.
pub(crate) fn awaits_verdict(state: &State, task: &Task) -> bool {
    let view = ServiceView::from_task(state, task).filter(|_| exited_on_its_own(task));
    view.is_some_and(|view| {
        view.attempts(task).any(|attempt| {
            (attempt.blame().is_some() && attempt.can_be_rejected()
                || view.is_unjudged(task, attempt.object))
                && state
                    .services_using(attempt.object)
                    .any(|id| id == view.service.id)
        })
    })
}

/// Returns the reason if the leader is about to reject an object's current version.
pub fn pending_rejection(state: &State, object: PayloadId<'_>) -> Option<(String, Rejection)> {
    ServiceView::users(state, object).find_map(|view| {
        let (Attempt { task, .. }, _) = view.blamed(Attempt::is_latest).remove(object.id)?;
        Some((describe_failure(task), Rejection::from_task(task)))
    })
}

pub(super) fn describe_failure(task: &Task) -> String {
    let error = match outcome(task) {
        Outcome::Completed => {
            "it exited with code 0, but it is meant to keep running (if it stays down, run \
             `docker service update --force` for its service)"
        }
        _ => task_error(task),
    };
    format!("task {} failed with this version: {error}", task_name(task))
}

pub(super) fn command(changes: impl IntoIterator<Item = VersionChange>) -> Option<Op> {
    let op = ChangeVersions {
        changes: changes.into_iter().collect(),
        ..ChangeVersions::default()
    };
    (!op.changes.is_empty()).then_some(Op::ChangeVersions(op))
}

pub(super) fn version_change(
    object: PayloadId<'_>,
    history: &VersionHistory,
    change: Change,
) -> VersionChange {
    VersionChange {
        object_id: object.id.to_owned(),
        is_config: object.kind == Kind::Config,
        expected: history.current,
        change: Some(change),
        ..VersionChange::default()
    }
}

/// Reverts the selected objects together, if they are configured to roll back. Returns `None` if any
/// of them has no version to roll back to.
fn rollback(blamed: &Blamed<'_>, select: fn(&Attempt<'_>) -> bool) -> Option<Vec<VersionChange>> {
    let selected =
        (blamed.values()).filter(|(it, action)| *action == OnFailure::Rollback && select(it));
    let changes = selected.map(|(it, _)| {
        // An unknown previous version was lost in a restore, so it can't be rolled back to.
        let is_known = it.previous() != UNKNOWN_VERSION;
        let target = it.history.rollback_target().filter(|_| is_known)?;
        (target >= it.history.valid_from).then(|| it.reject(Change::Rollback(target)))
    });
    changes.collect()
}

impl<'a> ServiceView<'a> {
    /// Rejects blamed versions that are no longer current.
    pub(super) fn reject_earlier_versions(&self) -> Option<Op> {
        let blamed = self.blamed(|attempt| !attempt.is_latest() && attempt.can_be_rejected());
        command((blamed.values()).map(|(it, _)| it.reject(Change::Reject(it.version.number))))
    }

    /// Reverts or pauses blamed versions that are current, if not already done.
    pub(super) fn reject_current_versions(&self) -> Option<Op> {
        let mut blamed = self.blamed(Attempt::is_latest);
        for (attempt, action) in blamed.clone().into_values() {
            for other in attempt.companions() {
                blamed.entry(other.object.id).or_insert((other, action));
            }
        }
        // Safe rollouts are rolled back even if the task also received an unrelated change that
        // can't be, such as a version selected after a restore.
        let is_safe = |attempt: &Attempt<'_>| {
            attempt.version.number == attempt.history.last && attempt.version.is_safe()
        };
        let changes = rollback(&blamed, |_| true).or_else(|| rollback(&blamed, is_safe));
        let mut changes = changes.unwrap_or_default();
        for (id, (attempt, _)) in &blamed {
            if attempt.can_be_rejected() && changes.iter().all(|change| change.object_id != *id) {
                changes.push(attempt.reject(Change::Pause(true)));
            }
        }
        command(changes)
    }

    /// Returns one blamed attempt per object, from the attempts that `is_relevant` selects.
    pub(super) fn blamed(&'a self, is_relevant: impl Fn(&Attempt<'a>) -> bool) -> Blamed<'a> {
        let exited = self.tasks().filter(|task| exited_on_its_own(task));
        let attempts = exited
            .flat_map(|task| self.attempts(task))
            .filter(is_relevant);
        attempts
            .filter_map(|attempt| Some((attempt.object.id, (attempt, attempt.blame()?))))
            .collect()
    }

    /// Returns an object's history if this service's failures may change it. Otherwise, a deployer
    /// could make a task fail in order to undo the rotation of a secret that it doesn't own.
    pub(super) fn history_to_judge(&self, object: PayloadId<'_>) -> Option<&'a VersionHistory> {
        let history = self.state.history(object)?;
        let name = &self.state.payload_annotations(object)?.name;
        (!self.state.is_foreign_to(self.service.spec.as_ref()?, name)).then_some(history)
    }
}

impl<'a> Attempt<'a> {
    /// Returns the action to take if the task's failure rejects its version.
    fn blame(&self) -> Option<OnFailure> {
        let Attempt { view, version, .. } = self;
        // A failure after a rollback must not trigger further rollbacks to even older data.
        let is_untested = version.number > self.previous() || self.is_on_trial();
        let counts = outcome(self.task) != Outcome::Completed
            || version.is_safe()
            || self.follows_service_rollback();
        let window = Duration::seconds(ROLLBACK_WINDOW_SECS).saturating_add(self.period());
        let is_late = status_time(self.task) > version.began().map(|at| after(at, window));
        let action = match view.rules.mode {
            _ if !is_late => view.on_failure(self.object, version),
            Mode::Pin => OnFailure::Continue,
            _ => view.rules.on_failure,
        };
        let is_blamed = is_untested
            && counts
            && version.number > self.history.valid_from
            && self.evidence() == Evidence::Against;
        view.history_to_judge(self.object).filter(|_| is_blamed)?;
        match action {
            OnFailure::Continue => None,
            OnFailure::Pause if self.follows_service_rollback() => Some(OnFailure::Rollback),
            action => Some(action),
        }
    }

    /// Returns true if the service's `failure_action: rollback` applies to a file of its stack.
    fn follows_service_rollback(&self) -> bool {
        let view = self.view;
        (view.update_config()).is_some_and(|config| config.failure_action() == FailureAction::Rollback)
            && self.version.deployed
            // Otherwise, the next deploy couldn't retry the file.
            && self.history.deployed_in != 0
            && !self.version.is_rejected()
            && !has_label(view.service, "failure-action")
            && ServiceView::users(view.state, self.object).all(|view| view.is_in_stack(self.object))
    }

    pub(super) fn can_be_rejected(&self) -> bool {
        !self.version.is_rejected()
    }

    /// Returns the versions that were created together with this one, either by a safe update or as
    /// fields of one reference. They share the blame, even if the failed task doesn't use them.
    fn companions(self) -> impl Iterator<Item = Attempt<'a>> {
        let state = self.view.state;
        let group = move |id: &str| state.group_of(state.secret(id)?);
        state.versioned().filter_map(move |object| {
            let history = self.view.history_to_judge(object)?;
            let version =
                (history.current()).filter(|version| version.began() == self.version.began())?;
            let is_related = version.rollout() == Rollout::Safe
                || version.is_safe() && version.is_enforced && !version.deployed
                || group(self.object.id).is_some_and(|other| Some(other) == group(object.id));
            (object.kind == self.object.kind && is_related && self.can_be_rejected()).then_some(
                Attempt {
                    object,
                    history,
                    version,
                    ..self
                },
            )
        })
    }

    fn reject(&self, change: Change) -> VersionChange {
        VersionChange {
            problem: describe_failure(self.task),
            rejection: Some(Rejection::from_task(self.task)),
            ..version_change(self.object, self.history, change)
        }
    }
}
