//! Retains a stack's secret or config if its value differs from what the stack supplied.
//!
//! After an update or a rollback, the tasks' data differs from the stack's file or source.
//! `docker stack rm` keeps volumes, which may depend on the value in use. The history is therefore
//! retained, and the stack's next deploy continues it as if the object had never been removed.

use waxseal_secrets::Kind;

use crate::{
    PayloadId, State,
    objects::{
        Annotations, Config, Driver, Secret, VersionHistory, VersionRecord, names::name_of,
        templates::is_template,
    },
    secret_name,
    state::{
        history::FIRST_VERSION,
        meta::Stamp,
        sources::Retained,
        versions::{DIGEST_SLOT, SealedData},
    },
    versions::{Supplied, stack_of},
};

impl VersionHistory {
    /// Returns the current version. If it was rejected, returns the version that new tasks get.
    fn working_version(&self) -> u64 {
        let is_paused = self
            .current()
            .is_some_and(|version| version.is_rejected() && !version.is_selected);
        let target = self.rollback_target();
        let target = target.filter(|target| is_paused && *target >= self.valid_from);
        target.unwrap_or(self.current)
    }

    /// Returns true if a deployed file followed an update, but hasn't passed all of its trials. After
    /// a failed deploy, services still use the updated value.
    fn may_still_use_update(&self) -> bool {
        let is_untried = |version: &VersionRecord| version.deployed && !version.trials.is_empty();
        let mut usable = (self.by_usefulness().into_iter()).filter(|it| self.is_usable(it));
        self.current().is_some_and(is_untried)
            && (usable.find(|version| !is_untried(version)))
                .is_some_and(|version| !version.deployed && version.number != FIRST_VERSION)
    }

    /// Ends all rollouts, because their services are gone, and makes the working version current.
    fn settle(&mut self, stamp: &Stamp) {
        let working = self.working_version();
        if working != self.current {
            self.record_end_of_current();
            (self.current, self.changed_at) = (working, Some(stamp.time));
        }
        self.accept(working, Some(stamp.time));
        self.deployed_in = 0;
        for record in &mut self.versions {
            record.trials.clear();
            record.unread_by.clear();
            // Generated values are retained separately.
            (record.was_generated, record.is_guessed) = (false, false);
            record.surplus_since = None;
        }
    }
}

impl State {
    /// Returns true if a deploy couldn't restore this object's value after its removal.
    pub(crate) fn is_overridden(&self, object: PayloadId<'_>) -> bool {
        let Some(history) = self.history(object).filter(|_| self.enforces_versions()) else {
            return false;
        };
        let secret = self
            .secret(object.id)
            .filter(|_| object.kind == Kind::Secret);
        let is_supplied = |number| {
            self.version_data(object, number)
                .is_some_and(|data| self.compare_supplied(object, &data) == Supplied::Unchanged)
        };
        stack_of(self.payload_annotations(object)).is_some_and(|stack| !stack.is_empty())
            && !secret.is_some_and(|secret| secret.uses_generate() || self.uses_acme(secret))
            && (!(is_supplied(history.current) && is_supplied(history.working_version()))
                || history.may_still_use_update())
    }

    /// Returns what to retain when an object is removed, if it is overridden.
    pub(crate) fn overridden_to_retain(
        &self,
        object: PayloadId<'_>,
        stamp: &Stamp,
    ) -> Option<Retained> {
        let payload = self
            .payload(object)
            .filter(|_| self.is_overridden(object))?;
        let mut history = payload.history?.clone();
        history.settle(stamp);
        let sealed = |number| match self.earlier_versions.get(object.id, number) {
            Some(earlier) => Some(earlier.clone()),
            None => Some(SealedData::new(
                &*self.cipher,
                &self.version_data(object, number)?,
            )),
        };
        let others = history.numbers().filter(|it| *it != history.current);
        let others = others.chain([DIGEST_SLOT]);
        Some(Retained {
            name: name_of(payload.annotations).to_owned(),
            data: sealed(history.current)?,
            removed_at: stamp.time,
            policy: self.use_policy(object).cloned().map(Box::new),
            earlier: others.filter_map(|it| Some((it, sealed(it)?))).collect(),
            history: Some(Box::new(history)),
            generated_in: 0,
            stack: stack_of(payload.annotations)?.clone(),
            certificate: None,
            removed_in: stamp.version,
            kind: object.kind,
            is_template: is_template(payload.templating),
        })
    }

    /// Returns the retained history that a new secret continues.
    pub(crate) fn retained_for_secret(&self, secret: &Secret) -> Option<&Retained> {
        let generated = self.retained_generated(secret_name(secret));
        generated.filter(|_| secret.uses_generate()).or_else(|| {
            let spec = secret.spec.as_ref().filter(|_| !self.uses_acme(secret))?;
            self.last_overridden(
                Kind::Secret,
                spec.annotations.as_ref(),
                spec.templating.as_deref(),
            )
        })
    }

    /// Returns the retained history that a new config continues.
    pub(crate) fn retained_for_config(&self, config: &Config) -> Option<&Retained> {
        let spec = config.spec.as_ref()?;
        self.last_overridden(
            Kind::Config,
            spec.annotations.as_ref(),
            spec.templating.as_deref(),
        )
    }

    /// Only the same stack gets a value back. A plain value doesn't become a template, or the
    /// reverse, because tasks would get other content.
    fn last_overridden(
        &self,
        kind: Kind,
        annotations: Option<&Annotations>,
        templating: Option<&Driver>,
    ) -> Option<&Retained> {
        let stack = stack_of(annotations)?;
        self.retained_under(kind, name_of(annotations))
            .rfind(|retained| {
                retained.is_overridden()
                    && retained.stack == *stack
                    && retained.is_template == is_template(templating)
            })
    }

    /// Returns true if a secret comes from an ACME source. It then retains only its certificate,
    /// because every renewal replaces a manual update.
    pub(crate) fn uses_acme(&self, secret: &Secret) -> bool {
        let origin = secret.origin.as_deref();
        origin.is_some_and(|origin| self.certificate_request(origin).is_some())
    }
}
