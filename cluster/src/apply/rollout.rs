//! Records which services must try a version on one task first. The leader's plans run the trials.

use std::collections::BTreeSet;

use waxseal_secrets::Kind;

use super::Effect;
use crate::{
    Change, PayloadId, Refusal, State, held_version,
    objects::{
        Cluster, Config, EndTrials, KnownCheck, MarkUnread, RecordImageChecks, Secret, Service,
        SetSecretRollout, Task, VersionHistory, VersionRecord, version_record::Rollout,
    },
    state::history::kind_of,
    versions::lacks_read,
};

/// Maximum number of image lookups that a service remembers.
const MAX_KNOWN_CHECKS: usize = 16;

impl State {
    pub(super) fn set_secret_rollout(&mut self, op: SetSecretRollout) -> Result<Effect, Refusal> {
        let mut new = Cluster::clone(self.cluster().ok_or(Refusal::Stale)?);
        new.safe_rollouts = op.safe;
        new.immediate_rollouts = !op.safe && self.enforces_versions();
        Ok(self.set_cluster(new).into())
    }

    /// Returns true if new versions of secrets and configs get a safe rollout by default.
    pub fn has_safe_rollouts(&self) -> bool {
        self.cluster().is_some_and(|cluster| {
            if self.enforces_versions() {
                !cluster.immediate_rollouts
            } else {
                cluster.safe_rollouts
            }
        })
    }

    /// Returns how a version is rolled out unless its author requests a safe rollout.
    pub(super) fn default_rollout(&self) -> Rollout {
        if self.has_safe_rollouts() {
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
        current.is_enforced = self.enforces_versions();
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

    /// Keeps each task's `meta`, because the planner uses the time of its last change.
    pub(super) fn mark_unread(&mut self, op: &MarkUnread) -> Result<Effect, Refusal> {
        let (mut effect, mut services) = (Effect::default(), Vec::new());
        let object = PayloadId::new(kind_of(op.is_config), &op.object_id);
        let history = self.history(object).ok_or(Refusal::Stale)?;
        history.version(op.version).ok_or(Refusal::Stale)?;
        for id in &op.task_ids {
            let task = self.task(id).filter(|task| {
                held_version(task, object.id) == op.version && lacks_read(task, object.id)
            });
            let Some(mut task) = task.map(|task| Task::clone(task)) else {
                effect.skipped += 1;
                continue;
            };
            for read in &mut task.contents.get_or_insert_default().awaited_reads {
                read.is_overdue |= read.object_id == object.id;
            }
            if !services.contains(&task.service_id) {
                services.push(task.service_id.clone());
            }
            effect.changes.push(self.set_task(id, Some(task)));
        }
        let change = self.edit_version(object, op.version, |version| {
            services.retain(|id| !version.unread_by.contains(id));
            version.unread_by.append(&mut services);
        });
        effect.changes.push(change?);
        Ok(effect)
    }

    pub(super) fn end_trials(&mut self, op: &EndTrials) -> Result<Effect, Refusal> {
        let object = PayloadId::new(kind_of(op.is_config), &op.object_id);
        if !self.enforces_versions() && op.version != self.current_version(object) {
            return Err(Refusal::Stale);
        }
        let change = self.edit_version(object, op.version, |version| {
            version.trials.retain(|id| !op.service_ids.contains(id));
        });
        Ok(change?.into())
    }

    /// Keeps the object's `meta`, so that a deploy or a refresh in progress doesn't become stale.
    fn edit_version(
        &mut self,
        object: PayloadId<'_>,
        number: u64,
        edit: impl FnOnce(&mut VersionRecord),
    ) -> Result<Change, Refusal> {
        let edit = |history: Option<&mut VersionHistory>| {
            let version = history.and_then(|history| history.version_mut(number));
            version.map(edit).ok_or(Refusal::Stale)
        };
        Ok(match object.kind {
            Kind::Config => {
                let mut config = Config::clone(self.config(object.id).ok_or(Refusal::Stale)?);
                edit(config.history.as_deref_mut())?;
                self.set_config(object.id, Some(config))
            }
            Kind::Secret => {
                let mut secret = Secret::clone(self.secret(object.id).ok_or(Refusal::Stale)?);
                edit(secret.history.as_deref_mut())?;
                self.set_secret(secret, None)
            }
        })
    }
}
