//! Changes secret and config versions, and instructs tasks to switch to the new versions.

use std::{collections::BTreeSet, sync::Arc};

use waxseal_secrets::{KEPT_VERSIONS, Kind, MAX_VERSIONS, check_payload, surplus_versions};

use super::effect::Effect;
use crate::{
    PayloadId, Refusal, Wiped,
    objects::{
        AcmeCertificate, Annotations, ChangeVersions, OrderVersions, Rejection, Secret,
        StoreRevision, SuppliedData, VersionChange, VersionHistory, VersionRecord,
        names::secret_name, references, rejection::Cause, timestamps::later,
        version_change::Change as Wanted, version_record::Rollout,
    },
    state::{
        State,
        change::Change,
        history::{FIRST_VERSION, ROLLBACK_WINDOW_SECS},
        meta::{Stamp, check_version},
        replay_levels::{VERSION_HISTORY_LEVEL, VERSIONS_LEVEL},
        versions::SealedData,
    },
    versions::{ROLLED_BACK, Supplied, stack_of},
};

/// A change to one object that has been validated and can no longer fail.
struct Step {
    kind: Kind,
    object_id: String,
    history: VersionHistory,
    /// The data of a new version.
    data: Option<Wiped>,
    /// The data that the object's origin supplied, which is remembered as a digest.
    supplied: Option<Wiped>,
    /// The store's revision of that data, if it differs from the recorded one.
    revision: Option<StoreRevision>,
    /// Describes that data if it is a certificate.
    certificate: Option<Box<AcmeCertificate>>,
    /// How a new version is rolled out.
    rollout: Rollout,
    replaces_tasks: bool,
}

impl Step {
    fn object(&self) -> PayloadId<'_> {
        PayloadId::new(self.kind, &self.object_id)
    }
}

/// A validated file from `docker stack deploy`.
pub(super) struct Deployment {
    /// The change to apply, if the file creates a new version.
    step: Option<Step>,
}

impl State {
    /// Applies all of the changes or none of them.
    pub(super) fn change_versions(
        &mut self,
        op: ChangeVersions,
        author: &str,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(VERSIONS_LEVEL, "new data for a secret or config")?;
        let mut seen = BTreeSet::new();
        let mut steps = Vec::new();
        for change in op.changes {
            if !seen.insert(change.object_id.clone()) {
                return Err(Refusal::invalid("a secret or config is listed twice")
                    .hint("specify only one new version for each"));
            }
            let is_rollback = matches!(change.change, Some(Wanted::Rollback(_)));
            steps.push((self.check_change(change, author, stamp)?, is_rollback));
        }
        let mut effect = Effect::default();
        for (mut step, is_rollback) in steps {
            effect.current_versions.push(step.history.current);
            let id = step.object_id.clone();
            let object = PayloadId::new(step.kind, &id);
            let decided_at = self.history(object).and_then(|history| history.decided_at);
            let discarded = if is_rollback && step.history.decided_at != decided_at {
                self.unsaved().in_running_tasks(object)
            } else {
                BTreeSet::new()
            };
            let change = match step.supplied.take() {
                Some(data) => self.store_supplied(step, &data, &op.digest_key, stamp),
                None => self.store_step(step, &op.digest_key, stamp),
            };
            effect.changes.extend(change);
            (effect.changes).extend(self.release_values_of(object, &discarded));
        }
        Ok(effect)
    }

    /// Checks the data in a label update. Returns `None` if it isn't a file from the object's own
    /// stack, in which case Docker's rule applies and the data must not change.
    pub(super) fn check_deployment(
        &self,
        object: PayloadId<'_>,
        annotations: Option<&Annotations>,
        data: &[u8],
        digest_key: &[u8],
        author: &str,
        stamp: &Stamp,
    ) -> Result<Option<Deployment>, Refusal> {
        if digest_key.is_empty() || data.is_empty() || !self.records_version_history() {
            return Ok(None);
        }
        let is_own = stack_of(self.payload_annotations(object)) == stack_of(annotations);
        let step = match self.compare_supplied(object, data) {
            Supplied::Unchanged => None,
            _ if self.is_current_data(object, data) => None,
            _ if !is_own => return Ok(None),
            // This may be the original file, and deploying it must not revert newer data.
            Supplied::Unknown => None,
            Supplied::Changed => {
                let mut step = self.empty_step(object.kind, object.id.to_owned())?;
                self.add_version(&mut step, Wiped::new(data.to_vec()), true, author, stamp)?;
                // Don't set `decided_at`, which marks an operator's explicit choice. After a
                // restore, the file may be older than a task's data.
                Some(step)
            }
        };
        Ok(Some(Deployment { step }))
    }

    /// Checks the data from a secret's new supplier, which applies even if it was supplied before.
    pub(super) fn check_new_supplier(
        &self,
        id: &str,
        data: &[u8],
        author: &str,
        stamp: &Stamp,
    ) -> Result<Deployment, Refusal> {
        if self.is_current_data(PayloadId::secret(id), data) {
            return Ok(Deployment { step: None });
        }
        let mut step = self.empty_step(Kind::Secret, id.to_owned())?;
        self.add_version(&mut step, Wiped::new(data.to_vec()), true, author, stamp)?;
        Ok(Deployment { step: Some(step) })
    }

    /// Records a deployment's file and creates a version for it if it has changed.
    pub(super) fn deploy(
        &mut self,
        deployment: Option<Deployment>,
        object: PayloadId<'_>,
        data: &[u8],
        digest_key: &[u8],
        stamp: &Stamp,
    ) -> Option<Change> {
        let Deployment { step } = deployment?;
        self.record_supplied(object, data, digest_key);
        let step = step?;
        self.keep_deployed_versions(object);
        self.store_step(step, digest_key, stamp)
    }

    /// Gives a new object a version that follows its retained ones. No service uses the object yet,
    /// so there is nothing to roll out.
    pub(super) fn supersede(
        &mut self,
        object: PayloadId<'_>,
        data: &[u8],
        author: &str,
        stamp: &Stamp,
    ) -> Option<Change> {
        // This can't fail, because the data is valid and no task holds any of the versions.
        let mut step = self.empty_step(object.kind, object.id.to_owned()).ok()?;
        step.rollout = Rollout::Immediate;
        (self.add_version(&mut step, Wiped::new(data.to_vec()), false, author, stamp)).ok()?;
        // A digest's key only has to be unique. The ID is random.
        self.store_step(step, object.id.as_bytes(), stamp)
    }

    /// Returns a step that changes nothing.
    fn empty_step(&self, kind: Kind, object_id: String) -> Result<Step, Refusal> {
        let history = self.full_history(PayloadId::new(kind, &object_id));
        Ok(Step {
            history: history.ok_or_else(|| Refusal::not_found(kind.as_str(), &object_id))?,
            kind,
            object_id,
            data: None,
            supplied: None,
            revision: None,
            certificate: None,
            rollout: self.default_rollout(),
            replaces_tasks: false,
        })
    }

    fn check_change(
        &self,
        change: VersionChange,
        author: &str,
        stamp: &Stamp,
    ) -> Result<Step, Refusal> {
        let mut step = self.empty_step(change.kind(), change.object_id)?;
        let (current, decided_at) = (step.history.current, step.history.decided_at);
        if change.expected != 0 && change.expected != current {
            return Err(Refusal::Stale);
        }
        step.replaces_tasks = change.replace && self.records_evidence();
        if change.safe {
            step.rollout = Rollout::Safe;
        }
        let (problem, cause) = (
            &change.problem,
            change.rejection.filter(|_| self.records_evidence()),
        );
        match change.change.ok_or(Refusal::missing("change"))? {
            Wanted::Data(data) => {
                self.choose_data(&mut step, Wiped::new(data), author, stamp)?;
                if change.immediate && self.enforces_versions() {
                    self.invalidate_earlier(&mut step, stamp);
                }
            }
            Wanted::Supplied(supplied) => self.supply_data(&mut step, supplied, author, stamp)?,
            Wanted::Rollback(version) => {
                self.roll_back_version(&mut step, version, (problem, cause), stamp)?;
            }
            Wanted::Pause(_) => step.history.reject(current, problem, cause),
            Wanted::Reject(version) => {
                self.require_level(VERSION_HISTORY_LEVEL, "rejecting an earlier version")?;
                step.history.reject(version, problem, cause);
            }
            Wanted::Retry(version) => {
                self.require_level(VERSION_HISTORY_LEVEL, "retrying a deployed version")?;
                let rollout = step
                    .history
                    .version(version)
                    .ok_or(Refusal::Stale)?
                    .rollout();
                self.make_current(&mut step.history, version, stamp);
                let object = PayloadId::new(step.kind, &step.object_id);
                self.start_rollout(object, &mut step.history, rollout);
            }
            Wanted::Keep(keep) => {
                let surplus = self.surplus(&step, usize::try_from(keep).unwrap_or(usize::MAX));
                step.history
                    .versions
                    .retain(|version| !surplus.contains(&version.number));
            }
        }
        if change.keep_newer && step.history.decided_at != decided_at {
            step.history.saved_at = std::mem::replace(&mut step.history.decided_at, decided_at);
        }
        Ok(step)
    }

    /// Makes data current because an operator chose it.
    fn choose_data(
        &self,
        step: &mut Step,
        data: Wiped,
        author: &str,
        stamp: &Stamp,
    ) -> Result<(), Refusal> {
        check_payload(step.kind, data.len())?;
        let is_same = self.is_current_data(step.object(), &data);
        let earlier = step.history.current();
        let in_place = earlier.filter(|version| step.replaces_tasks && !version.replaces_tasks);
        if !is_same || in_place.is_some() {
            // If the new tasks fail, the rollback must skip recent data that is the same, or that
            // the working tasks never read. Rollbacks skip versions that were never current.
            let skipped = in_place.filter(|version| {
                let age = stamp.time.seconds - version.began_at().map_or(0, |at| at.seconds);
                age <= ROLLBACK_WINDOW_SECS
                    && version.number > step.history.valid_from.max(FIRST_VERSION)
                    && (is_same || self.versions().is_unread(step.object(), version.number))
            });
            let skipped = skipped.map(|version| version.number);
            self.add_version(step, data, false, author, stamp)?;
            let mut versions = step.history.versions.iter_mut();
            if let Some(version) = versions.find(|version| Some(version.number) == skipped) {
                version.last_current = 0;
            }
        } else if self.is_undeployed(step.object()) {
            self.select_current(&mut step.history);
        } else if !self.versions().awaits_decision(step.object()) {
            return Ok(());
        }
        self.record_decision(&mut step.history, stamp);
        Ok(())
    }

    /// Adds a version if a secret's origin has supplied a new value.
    fn supply_data(
        &self,
        step: &mut Step,
        supplied: SuppliedData,
        author: &str,
        stamp: &Stamp,
    ) -> Result<(), Refusal> {
        let (kind, data) = (step.kind, Wiped::new(supplied.data));
        let secret = self
            .secret(&step.object_id)
            .filter(|_| kind == Kind::Secret);
        let secret = secret.ok_or(Refusal::Stale)?;
        check_version(supplied.object_version, secret.meta.as_ref())?;
        // The grant may have been removed during the fetch.
        let origin = secret.origin.as_deref().ok_or(Refusal::Stale)?;
        self.check_origin(secret_name(secret), origin)?;
        step.supplied = Some(data.clone());
        step.revision = self.revision_to_record(origin, supplied.revision.as_ref());
        let is_new =
            self.compare_supplied(PayloadId::new(kind, &secret.id), &data) != Supplied::Unchanged;
        step.certificate = supplied.certificate.filter(|_| self.records_evidence());
        // Tasks must get a renewed certificate even after a restore, or theirs would expire.
        if supplied.force || step.certificate.is_some() {
            self.choose_data(step, data, author, stamp)?;
        } else if is_new && !self.is_current_data(PayloadId::new(kind, &secret.id), &data) {
            // This isn't an operator's decision. After a restore, a task may have the only copy of
            // an emergency update.
            self.add_version(step, data, false, author, stamp)?;
        }
        if supplied.invalidates_earlier
            && self.supports_safe_rollouts()
            && (is_new || supplied.force)
        {
            self.invalidate_earlier(step, stamp);
        }
        Ok(())
    }

    /// Records that only the current value works, so there is nothing to try first or to preserve.
    fn invalidate_earlier(&self, step: &mut Step, stamp: &Stamp) {
        let object = PayloadId::new(step.kind, &step.object_id);
        let history = &mut step.history;
        if history.current > history.valid_from.max(FIRST_VERSION) {
            history.valid_from = history.current;
            history.accept(history.current, Some(stamp.time));
            self.start_rollout(object, history, Rollout::Immediate);
            self.record_decision(history, stamp);
        }
    }

    /// Returns true if a service keeps an earlier version because no deploy has updated it.
    fn is_undeployed(&self, object: PayloadId<'_>) -> bool {
        self.distinct_services_using(object).any(|service| {
            references::payloads_of(service.spec().task()).any(|other| other == object)
                && self.versions().choice(service, object).running != self.current_version(object)
        })
    }

    /// Records that an operator wants every service to get the current version.
    fn select_current(&self, history: &mut VersionHistory) {
        if let Some(current) = history.current_mut().filter(|_| self.enforces_versions()) {
            (current.is_selected, current.is_enforced) = (true, true);
        }
    }

    /// Stores a step and the digest of the data that was supplied for it.
    fn store_supplied(
        &mut self,
        mut step: Step,
        data: &[u8],
        digest_key: &[u8],
        stamp: &Stamp,
    ) -> Option<Change> {
        let (kind, id) = (step.kind, step.object_id.clone());
        let is_new = self.compare_supplied(PayloadId::new(kind, &id), data) != Supplied::Unchanged;
        self.record_supplied(PayloadId::new(kind, &id), data, digest_key);
        let revised = step.revision.take().and_then(|revision| {
            let mut secret = Secret::clone(self.secret(&id)?);
            secret.origin.as_mut()?.revision = Some(revision);
            Some(self.set_secret(secret, None))
        });
        if let Some(mut certificate) = step.certificate.take() {
            let mut secret = Secret::clone(self.secret(&id)?);
            certificate.version = step.history.current;
            secret.origin.as_mut()?.certificate = Some(certificate);
            self.set_secret(secret, None);
        }
        let is_new = is_new || revised.is_some();
        let stored = self.store_step(step, digest_key, stamp);
        if stored.is_some() || !is_new {
            return stored;
        }
        // Only the digest or the revision changed. A new object version makes slower fetches of
        // older data stale.
        self.edit_payload(PayloadId::new(kind, &id), None, stamp, |_, _| ())
    }

    fn add_version(
        &self,
        step: &mut Step,
        data: Wiped,
        deployed: bool,
        author: &str,
        stamp: &Stamp,
    ) -> Result<(), Refusal> {
        let kind = step.kind;
        check_payload(kind, data.len())?;
        let number = self
            .versions()
            .next_version(step.object(), step.history.last);
        step.history.last = number;
        let is_tracked =
            deployed && (step.rollout != Rollout::Immediate || self.records_evidence());
        step.history.deployed_in = if is_tracked { stamp.version } else { 0 };
        step.history.reverted_at = None;
        if deployed && self.enforces_versions() {
            step.history.supplied_in = stamp.version;
        }
        let secret = self
            .secret(&step.object_id)
            .filter(|_| kind == Kind::Secret);
        if secret.is_some_and(|secret| secret.has_placeholder()) {
            // Any data is better than a placeholder, so there is no trial and no way back.
            (step.history.valid_from, step.rollout) = (number, Rollout::Immediate);
        }
        let is_manual = !deployed && step.supplied.is_none();
        // The secret may have used another driver when the backup was created.
        let was_generated = is_manual
            && self
                .unsaved()
                .values_to_save(step.object())
                .any(|value| !value.is_supplied);
        step.history.versions.push(VersionRecord {
            number,
            was_generated,
            created_at: Some(stamp.time),
            deployed,
            replaces_tasks: step.replaces_tasks,
            created_by: author.to_owned(),
            ..VersionRecord::default()
        });
        self.make_current(&mut step.history, number, stamp);
        let object = PayloadId::new(step.kind, &step.object_id);
        self.start_rollout(object, &mut step.history, step.rollout);
        let mut surplus = self.surplus(step, KEPT_VERSIONS);
        if let Some(secret) = secret {
            self.spare_generated(secret, &mut step.history, &mut surplus, stamp.time);
        }
        step.history
            .versions
            .retain(|version| !surplus.contains(&version.number));
        if step.history.versions.len() > MAX_VERSIONS {
            return Err(Refusal::precondition(format!(
                "tasks still hold {} earlier versions of this {kind}",
                MAX_VERSIONS - 1
            ))
            .hint("update their services with --force so that they get the current version"));
        }
        step.data = Some(data);
        Ok(())
    }

    /// Makes a retained version current again. `problem` is empty if an operator requested this.
    fn roll_back_version(
        &self,
        step: &mut Step,
        version: u64,
        (problem, cause): (&str, Option<Rejection>),
        stamp: &Stamp,
    ) -> Result<(), Refusal> {
        let secret = self
            .secret(&step.object_id)
            .filter(|_| step.kind == Kind::Secret);
        let Step { kind, history, .. } = step;
        let (current, is_recorded) = (history.current, self.records_version_history());
        let target = match version {
            0 if is_recorded => history.rollback_target(),
            0 => history.numbers().filter(|number| *number < current).max(),
            version => history.version(version).map(|kept| kept.number),
        };
        let target = target.ok_or_else(|| {
            Refusal::precondition(format!("this {kind} has no such version to roll back to")).hint(
                format!(
                    "run `waxseal {kind} history` to list its versions, and choose one with --to"
                ),
            )
        })?;
        if let Some(secret) = secret.filter(|secret| secret.is_placeholder(target)) {
            return Err(
                Refusal::precondition(format!("version {target} is only a placeholder")).hint(
                    format!(
                        "to get another certificate, run `waxseal secret refresh --force {}`",
                        secret.id
                    ),
                ),
            );
        }
        if version == 0 && target < history.valid_from {
            return Err(Refusal::precondition(format!(
                "version {target} was invalidated by a later version, so it no longer works"
            ))
            .hint(format!("to restore it anyway, pass --to {target}")));
        }
        if target == current && !is_recorded {
            return Ok(());
        }
        if !is_recorded || !problem.is_empty() {
            history.reject(current, problem, cause);
        } else if (version == 0 || target < current) && !history.is_rejected(current) {
            let cause = self
                .records_evidence()
                .then(|| Rejection::from_cause(Cause::RolledBack));
            history.reject(current, ROLLED_BACK, cause);
        }
        self.make_current(history, target, stamp);
        if problem.is_empty() {
            self.record_decision(history, stamp);
            self.select_current(history);
            if target < history.valid_from {
                history.valid_from = 0;
            }
            // An operator who names a version wants every task to get it.
            if let Some(chosen) = history.current_mut().filter(|_| version != 0) {
                chosen.trials.clear();
                chosen.set_rollout(Rollout::Immediate);
            }
        }
        Ok(())
    }

    fn make_current(&self, history: &mut VersionHistory, number: u64, stamp: &Stamp) {
        let is_recorded = self.records_version_history();
        history.accept(number, is_recorded.then_some(stamp.time));
        if is_recorded {
            history.record_end_of_current();
        }
        history.current = number;
        if let Some(current) = history.current_mut() {
            current.surplus_since = None;
            current.unread_by.clear();
        }
    }

    fn record_decision(&self, history: &mut VersionHistory, stamp: &Stamp) {
        if self.records_version_history() {
            history.overrule_deploy(stamp);
            history.saved_at = None;
            let gap = self.history_gap();
            history.decided_at = Some(gap.map_or(stamp.time, |gap| later(gap, stamp.time)));
        }
    }

    /// Returns the old versions beyond `keep` that no task needs, most useful first.
    fn surplus(&self, step: &Step, keep: usize) -> Vec<u64> {
        let history = &step.history;
        let mut in_use = self.versions().versions_in_use(step.object());
        in_use.extend(self.versions().chosen_versions(step.object(), history));
        let held = self.unsaved().values_to_save(step.object());
        in_use.extend(held.filter_map(|value| self.unsaved().saved_version(value)));
        if self.records_version_history() {
            history.surplus(keep, &in_use)
        } else {
            surplus_versions(&history.numbers().collect(), history.current, &in_use, keep)
        }
    }

    /// Stores a new history and moves data between the object's spec and the earlier versions.
    fn store_step(&mut self, step: Step, digest_key: &[u8], stamp: &Stamp) -> Option<Change> {
        let Step {
            kind,
            object_id: id,
            mut history,
            data,
            ..
        } = step;
        let earlier = self.full_history(PayloadId::new(kind, &id))?;
        if earlier == history {
            return None;
        }
        if history.version(FIRST_VERSION).is_none() {
            self.remember_original_data(PayloadId::new(kind, &id), digest_key);
        }
        let is_rescued = history
            .current()
            .is_some_and(|version| version.was_generated);
        if let Some(secret) = self
            .secret(&id)
            .filter(|secret| kind == Kind::Secret && (secret.uses_generate() || is_rescued))
            && data.is_some()
            && self.supports_safe_rollouts()
        {
            let secret = Secret {
                generated_in: stamp.version,
                ..Secret::clone(secret)
            };
            self.set_secret(secret, None);
        }
        let before = earlier.current;
        if history.current != before
            && let Some(data) = self.version_data(PayloadId::new(kind, &id), before)
        {
            let sealed = SealedData::new(&*self.cipher, &data);
            self.earlier_versions.insert(&id, before, sealed);
        }
        let restored = self.earlier_versions.remove(&id, history.current);
        let restored = restored.map(|content| self.cipher.open(&content.sealed));
        let data = data.as_deref().or(restored.as_deref());
        self.earlier_versions
            .retain(&id, &history.numbers().collect());
        let data = data.map(Vec::as_slice);
        if history.current != before && self.enforces_versions() {
            // Two versions can have the same data, such as after `update --replace`.
            let is_same =
                data.is_some_and(|it| self.is_current_data(PayloadId::new(kind, &id), it));
            history.changed_at = if is_same {
                earlier.data_changed_at()
            } else {
                Some(stamp.time)
            };
        }
        self.edit_payload(PayloadId::new(kind, &id), data, stamp, |_, stored| {
            *stored = Some(Box::new(history))
        })
    }

    /// Tells tasks to switch to the current versions. Skips missing, ended, and up-to-date tasks.
    pub(super) fn order_versions(&mut self, op: OrderVersions, stamp: &Stamp) -> Effect {
        let mut effect = Effect::default();
        for task_id in op.task_ids {
            let task = self.task(&task_id).map(Arc::clone);
            let task = task.filter(|task| !references::is_final(task));
            let Some(old) = task.filter(|task| self.versions().needs_order(task)) else {
                effect.skipped += 1;
                continue;
            };
            let mut new = (*old).clone();
            let mut order = self.versions().new_order(&old, &op.signal, stamp);
            if op.only_invalid {
                order.versions = self.versions().valid_versions(&old);
            }
            // The task may have been assigned, or a secret may have changed, since the leader
            // planned.
            if self.changes_variable(&old, &order.versions) {
                effect.skipped += 1;
                continue;
            }
            new.contents = Some(Box::new(order));
            new.meta = stamp.updated(old.meta.as_ref());
            effect.changes.push(self.set_task(&task_id, Some(new)));
        }
        effect
    }
}

#[cfg(test)]
mod tests;
