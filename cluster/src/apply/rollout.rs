//! Records which services must try a version on one task first. The leader's plans run the trials.

use std::collections::BTreeSet;

use super::Effect;
use crate::{
    PayloadId, Refusal, State,
    objects::{
        Cluster, Config, EndTrials, KnownCheck, RecordImageChecks, Secret, Service,
        SetSecretRollout, Task, VersionHistory, version_record::Rollout,
    },
};

/// Maximum number of image lookups that a service remembers.
const MAX_KNOWN_CHECKS: usize = 16;

impl State {
    pub(super) fn set_secret_rollout(&mut self, op: SetSecretRollout) -> Result<Effect, Refusal> {
        let mut new = Cluster::clone(self.cluster().ok_or(Refusal::Stale)?);
        new.safe_rollouts = op.safe;
        Ok(self.set_cluster(new).into())
    }

    /// Returns how a version is rolled out unless its author requests a safe rollout.
    pub(super) fn default_rollout(&self) -> Rollout {
        if self.cluster().is_some_and(|cluster| cluster.safe_rollouts) {
            Rollout::SafeByDefault
        } else {
            Rollout::Immediate
        }
    }

    /// Starts the rollout of a history's current version.
    pub(super) fn start_rollout(
        &self,
        object: PayloadId<'_>,
        history: &mut VersionHistory,
        rollout: Rollout,
    ) {
        let Some(current) = history.current_mut() else {
            return;
        };
        current.set_rollout(rollout);
        current.trials.clear();
        if rollout != Rollout::Immediate {
            let services: BTreeSet<_> = self.services_using(object).collect();
            current
                .trials
                .extend(services.into_iter().map(str::to_owned));
        }
    }

    /// Stores the lookup results without changing each task's `meta.version`. That field shows
    /// whether the task failed before a service update.
    pub(super) fn record_image_checks(&mut self, op: RecordImageChecks) -> Effect {
        let mut effect = Effect::default();
        for (id, check) in op.tasks {
            let Some(mut task) = self.task(&id).map(|task| Task::clone(task)) else {
                continue;
            };
            if check.problem.is_empty() {
                self.remember_check(&task, check.millis);
            }
            task.contents.get_or_insert_default().image_check = Some(check);
            effect.changes.push(self.set_task(&id, Some(task)));
        }
        effect
    }

    /// Stores a lookup's result in a task's service. No event is sent, because the spec is the same.
    fn remember_check(&mut self, task: &Task, millis: u64) {
        let (Some(source), Some(service)) =
            (self.check_source(task), self.service(&task.service_id))
        else {
            return;
        };
        let known = KnownCheck { source, millis };
        if service.known_checks.last() != Some(&known) {
            let mut service = Service::clone(service);
            let checks = &mut service.known_checks;
            checks.retain(|check| check.source != known.source);
            checks.push(known);
            checks.drain(..checks.len().saturating_sub(MAX_KNOWN_CHECKS));
            self.set_service(&task.service_id, Some(service));
        }
    }

    /// Keeps the object's version, so that a deploy or a refresh in progress doesn't become stale.
    pub(super) fn end_trials(&mut self, op: &EndTrials) -> Result<Effect, Refusal> {
        let end = |history: Option<&mut VersionHistory>| {
            let current = history.and_then(VersionHistory::current_mut);
            let current = current
                .filter(|version| version.number == op.version)
                .ok_or(Refusal::Stale)?;
            current.trials.retain(|id| !op.service_ids.contains(id));
            Ok::<_, Refusal>(())
        };
        let id = &op.object_id;
        Ok(if op.is_config {
            let mut config = Config::clone(self.config(id).ok_or(Refusal::Stale)?);
            end(config.history.as_deref_mut())?;
            self.set_config(id, Some(config)).into()
        } else {
            let mut secret = Secret::clone(self.secret(id).ok_or(Refusal::Stale)?);
            end(secret.history.as_deref_mut())?;
            self.set_secret(secret, None).into()
        })
    }
}
