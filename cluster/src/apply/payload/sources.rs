//! Commands for sources, their keys, and retained values.

use std::{collections::BTreeMap, sync::Arc};

use waxseal_secrets::Kind;

use crate::{
    Change, PayloadId, Refusal, State,
    access::GrantKind,
    apply::effect::Effect,
    objects::{
        AcmeCertificate, GeneratedValue, PurgeSecret, RemoveSource, Secret, SecretSource,
        SetSecretKeys, SetSource, names::secret_name,
    },
    shell_word,
    state::{
        history::{FIRST_VERSION, kind_of},
        meta::{Stamp, check_version},
        replay_levels::{RELEASE_0_4_LEVEL, SOURCES_LEVEL},
        sources::{Retained, keys_in_stack},
        versions::DIGEST_SLOT,
    },
    versions::{STACK_LABEL, Supplied},
};

/// Each source has its own connections and its own limit on concurrent reads.
const MAX_SOURCES: usize = 256;
/// Maximum number of secrets that an error names.
const MAX_LISTED: usize = 10;

impl State {
    /// Normalizes a source, and checks that it can be created or can replace this version.
    ///
    /// # Errors
    /// Returns the [`Refusal`] that the command would get.
    pub fn check_source_change(
        &self,
        source: &mut SecretSource,
        expected_version: u64,
    ) -> Result<(), Refusal> {
        self.require_level(SOURCES_LEVEL, "a source")?;
        if source.acme.is_some() {
            self.require_level(RELEASE_0_4_LEVEL, "an ACME source")?;
        }
        source.normalize()?;
        match (self.source(&source.name), expected_version) {
            (None, 0) if self.sources().count() >= MAX_SOURCES => Err(Refusal::precondition(
                format!("the cluster already has {MAX_SOURCES} sources"),
            )
            .hint("remove one first")),
            (None, 0) => Ok(()),
            (None, _) => Err(Refusal::not_found("source", &source.name)),
            (Some(_), 0) => {
                let name = shell_word(&source.name);
                Err(Refusal::invalid(format!("source {name} already exists"))
                    .hint(format!("change it with `waxseal source update {name}`")))
            }
            (Some(old), expected) => check_version(expected, old.meta.as_ref()),
        }
    }

    pub(in crate::apply) fn set_source(
        &mut self,
        op: SetSource,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(SOURCES_LEVEL, "a source")?;
        let mut source = op.source.ok_or(Refusal::missing("source"))?;
        self.check_source_change(&mut source, op.expected_version)?;
        let old = self.source(&source.name);
        source.meta = old.map_or_else(|| stamp.created(), |old| stamp.updated(old.meta.as_ref()));
        let is_dropped = |old: &[u8]| credentials(&source).all(|new| new != old);
        let erases = old.is_some_and(|old| credentials(old).any(is_dropped));
        (self.sources.sources).insert(source.name.clone(), Arc::new(source));
        Ok(erasure(erases))
    }

    pub(in crate::apply) fn remove_source(&mut self, op: &RemoveSource) -> Result<Effect, Refusal> {
        let name = &op.name;
        if self.source(name).is_none() {
            return Err(Refusal::not_found("source", name));
        }
        let users = self.secrets_with_origin();
        let users = users.filter(|(_, origin)| origin.driver_name() == name);
        let mut users: Vec<_> = users.map(|(secret, _)| secret_name(secret)).collect();
        if !users.is_empty() {
            users.sort_unstable();
            let more = match users.len().saturating_sub(MAX_LISTED) {
                0 => String::new(),
                more => format!(", and {more} more"),
            };
            users.truncate(MAX_LISTED);
            return Err(Refusal::precondition(format!(
                "source {name} is in use by these secrets: {}{more}",
                users.join(", ")
            ))
            .hint("remove them, or deploy them with another driver or a file"));
        }
        self.sources.sources.remove(name);
        Ok(erasure(true))
    }

    pub(in crate::apply) fn set_secret_keys(
        &mut self,
        op: SetSecretKeys,
    ) -> Result<Effect, Refusal> {
        self.require_level(SOURCES_LEVEL, "a sealing or login key")?;
        let mut keys = op.keys.ok_or(Refusal::missing("keys"))?;
        let old = self.sources.keys.as_deref();
        if keys.version != old.map_or(0, |keys| keys.version) {
            return Err(Refusal::Stale);
        }
        let erases = old.is_some_and(|old| {
            old.sealing_keys.len() > keys.sealing_keys.len() || old.login_key != keys.login_key
        });
        keys.version += 1;
        self.sources.keys = Some(Arc::new(keys));
        Ok(erasure(erases))
    }

    /// Marks the versions that may have been generated before their secret got another supplier.
    /// Earlier feature levels didn't record this, so a version is protected when in doubt.
    pub(in crate::apply) fn mark_formerly_generated(&mut self) -> Vec<Change> {
        let marked: Vec<_> = self
            .secrets()
            .filter_map(|secret| self.with_generated_marks(secret))
            .collect();
        marked
            .into_iter()
            .map(|secret| self.set_secret(secret, None))
            .collect()
    }

    /// Returns `None` if the secret has no version to mark.
    fn with_generated_marks(&self, secret: &Secret) -> Option<Secret> {
        let object = PayloadId::secret(&secret.id);
        let has_first_origin = secret
            .origin
            .as_ref()
            .is_some_and(|origin| origin.changed_at.is_none());
        // A secret can't have used the driver while a value was retained under its name.
        let is_shadowing = self.retained(secret_name(secret)).is_some();
        if has_first_origin || secret.uses_generate() || is_shadowing || secret.history.is_none() {
            return None;
        }
        let mut secret = secret.clone();
        for record in &mut secret.history.as_mut()?.versions {
            let data = self.version_data(object, record.number)?;
            let is_supplied = record.deployed || record.created_by.starts_with("source ");
            record.was_generated = !is_supplied
                && GeneratedValue::could_be(&data)
                && self.earlier_versions.get(object.id, DIGEST_SLOT).is_some()
                && self.compare_supplied(object, &data) == Supplied::Changed;
            record.is_guessed = record.was_generated;
        }
        secret.has_generated_values().then_some(secret)
    }

    /// Removes a secret or config, and retains its certificate and the values that only the cluster
    /// has.
    pub(in crate::apply) fn remove_and_retain(
        &mut self,
        object: PayloadId<'_>,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let values = self.values_to_retain(object, stamp);
        for value in &values {
            let replaces = self.sources.retained.contains_key(&value.key());
            if !replaces {
                self.check_retention_limit(value.kind, &value.name, value.certificate.is_some())?;
            }
        }
        let effect = self.remove_payload(object)?;
        for value in values {
            self.sources.retained.insert(value);
        }
        Ok(effect)
    }

    /// A secret that used to be generated can have both kinds of values. They are kept apart,
    /// because only the secret's stack may get an overridden value back.
    fn values_to_retain(&self, object: PayloadId<'_>, stamp: &Stamp) -> Vec<Retained> {
        let secret = (object.kind == Kind::Secret).then_some(object.id);
        let created = secret.and_then(|id| self.driver_values_to_retain(id, stamp));
        let overridden = self.overridden_to_retain(object, stamp);
        created.into_iter().chain(overridden).collect()
    }

    /// Returns a secret's generated values or its certificate.
    fn driver_values_to_retain(&self, id: &str, stamp: &Stamp) -> Option<Retained> {
        let stored = self.secrets.get(id)?;
        let secret = &stored.object;
        let certificate = self.certificate_to_retain(secret);
        if certificate.is_none() && !secret.has_generated_values() {
            return None;
        }
        let annotations = self.payload_annotations(PayloadId::secret(id));
        let stack = annotations
            .filter(|_| self.supports_safe_rollouts())
            .and_then(|annotations| annotations.labels.get(STACK_LABEL));
        let mut retained = Retained {
            name: secret_name(secret).to_owned(),
            data: stored.data.clone(),
            removed_at: stamp.time,
            policy: secret.policy.clone(),
            history: secret
                .history
                .clone()
                .filter(|_| self.supports_safe_rollouts()),
            earlier: BTreeMap::new(),
            generated_in: secret.generated_in,
            stack: stack.cloned().unwrap_or_default(),
            certificate: None,
            removed_in: 0,
            kind: Kind::Secret,
            is_template: false,
        };
        if self.enforces_versions() {
            // The next secret with this name lists the value with its original author and time.
            retained.history = self.full_history(PayloadId::secret(id)).map(Box::new);
        }
        if let Some(certificate) = certificate {
            let earlier = self.earlier_versions.get(id, certificate.version);
            (retained.data, retained.history) = (earlier.unwrap_or(&stored.data).clone(), None);
            retained.certificate = Some(AcmeCertificate {
                version: FIRST_VERSION,
                ..certificate.clone()
            });
        }
        if let Some(history) = &mut retained.history {
            history
                .versions
                .retain(|version| secret.is_generated_version(version.number));
            for record in &mut history.versions {
                record.trials.clear();
                record.is_guessed &= !(secret.uses_generate() && record.number == history.current);
                if record.is_guessed {
                    "an old value that may not have been generated".clone_into(&mut record.problem);
                }
            }
            (history.valid_from, history.deployed_in, history.reverted_at) = (0, 0, None);
            let generated = history.by_usefulness().first()?.number;
            if generated != history.current && self.enforces_versions() {
                history.changed_at = Some(stamp.time);
            }
            history.current = generated;
            for number in history.numbers() {
                let data = self
                    .earlier_versions
                    .get(id, number)
                    .unwrap_or(&stored.data)
                    .clone();
                if number == history.current {
                    retained.data = data;
                } else {
                    retained.earlier.insert(number, data);
                }
            }
        }
        Some(retained)
    }

    /// Returns the certificate to keep when a secret is removed, so that deploying the stack again
    /// doesn't need a new one. It never displaces a generated value or prevents the removal.
    pub(crate) fn certificate_to_retain<'a>(
        &self,
        secret: &'a Secret,
    ) -> Option<&'a AcmeCertificate> {
        let (name, object) = (secret_name(secret), PayloadId::secret(&secret.id));
        let certificate = secret.origin.as_ref()?.certificate.as_deref()?;
        let is_kept = self.version_bytes(object, certificate.version).is_some()
            && !secret.has_generated_values()
            && self.retained_generated(name).is_none()
            && (self.retained(name).is_some()
                || self.check_retention_limit(Kind::Secret, name, true).is_ok());
        is_kept.then_some(certificate)
    }

    /// A confined stack can retain as many values of each kind as it can have secrets.
    fn check_retention_limit(
        &self,
        kind: Kind,
        name: &str,
        is_certificate: bool,
    ) -> Result<(), Refusal> {
        let Some(stack) = self.rules().owner(name) else {
            return Ok(());
        };
        let limit = stack.limit(GrantKind::MaxObjects).unwrap_or(u64::MAX);
        let stack = &stack.stack;
        let retained = self.sources.retained.range(keys_in_stack(stack));
        let retained = retained.filter(|(_, value)| {
            value.kind == kind && value.certificate.is_some() == is_certificate
        });
        if (retained.count() as u64) < limit {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "the value of {name} can't be retained, because stack {stack} has reached its limit \
             of {limit} retained values"
        ))
        .hint(format!(
            "list them with `waxseal {kind} ls --retained`, and erase those that you no longer \
             need with `waxseal {kind} rm --retained NAME`",
        )))
    }

    pub(in crate::apply) fn purge_secret(
        &mut self,
        op: &PurgeSecret,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let kind = kind_of(op.is_config);
        let is_due = |retained: &&Retained| {
            !op.only_if_expired || self.retained_until(retained.removed_at) <= stamp.time.seconds
        };
        let due = self.retained_under(kind, &op.name).filter(is_due);
        let keys: Vec<_> = due.map(Retained::key).collect();
        if op.only_if_expired && keys.is_empty() {
            return Err(Refusal::Stale);
        }
        let effect = match op.secret_id.as_str() {
            "" if keys.is_empty() => return Err(Refusal::not_found(kind.as_str(), &op.name)),
            "" => erasure(true),
            id => self.remove_payload(PayloadId::secret(id))?,
        };
        for key in keys {
            self.sources.retained.remove(&key);
        }
        Ok(effect)
    }
}

fn credentials(source: &SecretSource) -> impl Iterator<Item = &[u8]> {
    let secret_id = source.vault.iter().map(|vault| vault.secret_id.as_bytes());
    let accounts = source
        .acme
        .iter()
        .flat_map(|acme| [&acme.account, &acme.next_account]);
    let keys = accounts.flatten().map(|account| account.key.as_slice());
    secret_id
        .chain(keys)
        .filter(|credential| !credential.is_empty())
}

fn erasure(erases: bool) -> Effect {
    Vec::from_iter(erases.then_some(Change::Erasure)).into()
}
