//! Commands for secrets and configs, which can be removed only when nothing uses them. An update
//! changes only the labels, unless it includes a changed file from the object's stack.
//!
//! Secrets are sealed when they are created. Config data isn't sealed and can be read back.

#[cfg(test)]
mod config_tests;
mod import;
#[cfg(test)]
mod secret_tests;
mod sources;

use std::mem::{replace, take};

use waxseal_secrets::{Kind, check_labels, check_update};

use super::effect::Effect;
use crate::{
    Change, PayloadId, Refusal, State, Wiped,
    objects::{
        Annotations, Config, CreateConfig, CreateSecret, Driver, OriginChange, Secret,
        UpdateConfigObject, UpdateSecret, VersionHistory, VersionRecord, names,
        templates::is_template,
    },
    shell_word,
    state::{
        history::FIRST_VERSION,
        index::User,
        meta::{Stamp, check_version},
        replay_levels::TEMPLATES_LEVEL,
        sources::Retained,
    },
    validate::{labels_of, validate_payload},
    versions::Supplied,
};

pub(super) struct Update {
    kind: Kind,
    id: String,
    /// As in swarmkit, the request's driver and templating are ignored.
    spec: Option<(Option<Annotations>, Wiped)>,
    digest_key: Vec<u8>,
    expected_version: u64,
    origin_change: Option<OriginChange>,
}

impl From<UpdateSecret> for Update {
    fn from(op: UpdateSecret) -> Update {
        Update {
            kind: Kind::Secret,
            id: op.secret_id,
            spec: op
                .spec
                .map(|spec| (spec.annotations, Wiped::new(spec.data))),
            digest_key: op.digest_key,
            expected_version: op.expected_version,
            origin_change: op.origin_change,
        }
    }
}

impl From<UpdateConfigObject> for Update {
    fn from(op: UpdateConfigObject) -> Update {
        Update {
            kind: Kind::Config,
            id: op.config_id,
            spec: op
                .spec
                .map(|spec| (spec.annotations, Wiped::new(spec.data))),
            digest_key: op.digest_key,
            expected_version: op.expected_version,
            origin_change: None,
        }
    }
}

impl State {
    pub(super) fn create_secret(
        &mut self,
        op: CreateSecret,
        author: String,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let mut secret = op.secret.ok_or(Refusal::missing("secret"))?;
        // The payload is wiped when this function returns, even on error.
        let data = take_data(&mut secret);
        self.check_new_secret(&secret, &data)?;
        Ok(self.store_new_secret(secret, &data, author, stamp).into())
    }

    fn check_new_secret(&self, secret: &Secret, data: &[u8]) -> Result<(), Refusal> {
        let spec = secret
            .spec
            .as_ref()
            .ok_or(Refusal::missing("secret spec"))?;
        let (annotations, templating) = (spec.annotations.as_ref(), spec.templating.as_deref());
        let driver = spec.driver.as_deref();
        validate_payload(Kind::Secret, annotations, driver, templating, data)?;
        self.check_creation(PayloadId::secret(&secret.id), annotations, templating)?;
        match &secret.origin {
            Some(origin) => self.check_origin(names::secret_name(secret), origin),
            None => Ok(()),
        }
    }

    /// Checks that a secret could be created once its data has been fetched.
    ///
    /// # Errors
    /// Returns the [`Refusal`] that the command would get.
    pub fn check_secret_without_data(&self, secret: &Secret) -> Result<(), Refusal> {
        self.check_new_secret(secret, b"any data")
    }

    /// The secret gets the versions and the policy that are retained for it, if any. For a secret
    /// from an ACME source, `data` is a placeholder.
    fn store_new_secret(
        &mut self,
        mut secret: Secret,
        data: &[u8],
        author: String,
        stamp: &Stamp,
    ) -> Vec<Change> {
        let mut supersedes = self.supersedes_retained(&secret);
        let key = self.retained_for_secret(&secret).map(Retained::key);
        let retained = key.and_then(|key| self.sources.retained.remove(&key));
        let is_overridden = retained.as_ref().is_some_and(Retained::is_overridden);
        let mut retained_data = retained
            .as_ref()
            .map(|retained| self.cipher.open(&retained.data.sealed));
        secret.meta = stamp.created();
        secret.policy = None;
        if self.uses_acme(&secret) {
            retained_data = self.reuse_certificate(&mut secret);
            secret.starts_with_placeholder = retained_data.is_none();
        }
        if secret.uses_generate() && self.supports_safe_rollouts() {
            secret.generated_in = stamp.version;
        }
        if let Some(retained) = retained {
            (secret.policy, secret.history) = (retained.policy, retained.history);
            if !is_overridden {
                secret.generated_in = retained.generated_in;
            }
            // A version marked `is_guessed` could be a deliberately retired password, so only an
            // operator may restore it.
            if let Some(history) = &mut secret.history
                && history.current().is_some_and(|version| version.is_guessed)
            {
                self.earlier_versions
                    .insert(&secret.id, history.current, retained.data);
                history.last += 1;
                (history.current, history.changed_at) = (history.last, None);
                history.versions.push(VersionRecord {
                    number: history.last,
                    created_at: Some(stamp.time),
                    created_by: author.clone(),
                    ..VersionRecord::default()
                });
                (retained_data, secret.generated_in, supersedes) = (None, stamp.version, false);
            }
            for (number, data) in retained.earlier {
                self.earlier_versions.insert(&secret.id, number, data);
            }
        }
        secret.created_by.clone_from(&author);
        // As in a deploy, a secret that becomes a generated one keeps its value.
        let is_supplied = is_overridden && !secret.uses_generate();
        let id = secret.id.clone();
        let current = retained_data.as_deref().map_or(data, Vec::as_slice);
        let created = self.set_secret(secret, Some(current));
        if supersedes {
            let added = self.supersede(PayloadId::secret(&id), data, &author, stamp);
            return as_one_creation(created, added);
        }
        if !is_supplied {
            return vec![created];
        }
        self.deploy_again(created, PayloadId::secret(&id), data, &author, stamp)
    }

    /// Supplies data to a new object whose retained history was restored, as if the object had
    /// never been removed. The data becomes a version only if it has changed since the last deploy.
    fn deploy_again(
        &mut self,
        created: Change,
        object: PayloadId<'_>,
        data: &[u8],
        author: &str,
        stamp: &Stamp,
    ) -> Vec<Change> {
        // A digest is stored with its key, which only has to be unique. The ID is random.
        let key = object.id.as_bytes();
        let annotations = self.payload_annotations(object);
        // This can't fail, because the data is valid and no task holds any of the versions.
        let deployment = self.check_deployment(object, annotations, data, key, author, stamp);
        let has_changed = self.compare_supplied(object, data) != Supplied::Unchanged;
        let deployed = self.deploy(deployment.ok().flatten(), object, data, key, stamp);
        let settled = self.edit_payload(object, None, stamp, |_, history| {
            let Some(history) = history else { return };
            if deployed.is_none() {
                history.record_deploy(has_changed, stamp);
            }
            // A file that a task failed with gets another try, as after any change to that task's
            // spec. Otherwise, no task has to switch, so there is no rollout to wait for.
            let is_retried = history.retriable_failure().is_some();
            history.deployed_in = if is_retried { stamp.version } else { 0 };
        });
        let mut changes = Change::merged([created].into_iter().chain(settled).collect());
        changes.extend(
            deployed
                .filter(Change::erases_versions)
                .map(|_| Change::Erasure),
        );
        changes
    }

    pub(super) fn create_config(
        &mut self,
        op: CreateConfig,
        author: String,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let mut config = op.config.ok_or(Refusal::missing("config"))?;
        let spec = config
            .spec
            .as_ref()
            .ok_or(Refusal::missing("config spec"))?;
        let (annotations, templating) = (spec.annotations.as_ref(), spec.templating.as_deref());
        validate_payload(Kind::Config, annotations, None, templating, &spec.data)?;
        self.check_creation(PayloadId::config(&config.id), annotations, templating)?;
        config.meta = stamp.created();
        config.policy = None;
        config.created_by.clone_from(&author);
        let id = config.id.clone();
        let key = self.retained_for_config(&config).map(Retained::key);
        let Some(retained) = key.and_then(|key| self.sources.retained.remove(&key)) else {
            return Ok(self.set_config(&id, Some(config)).into());
        };
        let current = self.cipher.open(&retained.data.sealed).to_vec();
        let file = replace(&mut config.spec.get_or_insert_default().data, current);
        (config.policy, config.history) = (retained.policy, retained.history);
        for (number, data) in retained.earlier {
            self.earlier_versions.insert(&id, number, data);
        }
        let created = self.set_config(&id, Some(config));
        Ok(self
            .deploy_again(created, PayloadId::config(&id), &file, &author, stamp)
            .into())
    }

    fn check_creation(
        &self,
        object: PayloadId<'_>,
        annotations: Option<&Annotations>,
        templating: Option<&Driver>,
    ) -> Result<(), Refusal> {
        let kind = object.kind;
        if is_template(templating) {
            self.require_level(TEMPLATES_LEVEL, &format!("a {kind} that is a template"))?;
        }
        if object.id.is_empty() {
            return Err(Refusal::missing(format!("{kind} id")));
        }
        let name = names::name_of(annotations);
        if self.is_payload_taken(object, name) {
            return Err(Refusal::NameTaken {
                kind: kind.as_str(),
                name: name.to_owned(),
            });
        }
        self.check_payload_rules(kind, annotations)
    }

    pub(super) fn update_payload(
        &mut self,
        op: Update,
        author: &str,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let (kind, id, key) = (op.kind, op.id.as_str(), &op.digest_key);
        let (annotations, data) = op.spec.ok_or(Refusal::missing(format!("{kind} spec")))?;
        let object = PayloadId::new(kind, id);
        let old = self.payload(object);
        let old = old.ok_or_else(|| Refusal::not_found(kind.as_str(), id))?;
        let name = names::name_of(old.annotations);
        if name == names::name_of(annotations.as_ref()) {
            self.check_payload_rules(kind, annotations.as_ref())?;
        }
        let deployment = match op.origin_change.as_ref().map(|it| it.origin.as_ref()) {
            None => {
                self.check_deployment(object, annotations.as_ref(), &data, key, author, stamp)?
            }
            Some(origin) => {
                origin.map_or(Ok(()), |origin| self.check_origin(name, origin))?;
                let is_generated = origin.is_some_and(|origin| origin.generated().is_some());
                if is_generated && self.retained_generated(name).is_some() {
                    return Err(Refusal::precondition(format!(
                        "secret {name} can't become a generated secret, because an earlier value \
                         is retained under its name"
                    ))
                    .hint(format!(
                        "to use that value, remove the secret and deploy again, or to erase it, \
                         run `waxseal secret rm --retained {}`",
                        shell_word(name)
                    )));
                }
                // A secret keeps its value if it is generated or is waiting for a certificate.
                let keeps_value = is_generated
                    || origin.is_some_and(|origin| self.certificate_request(origin).is_some());
                let checked =
                    (!keeps_value).then(|| self.check_new_supplier(id, &data, author, stamp));
                checked.transpose()?
            }
        };
        let current = self.current_version(PayloadId::new(kind, id));
        check_update(
            name,
            names::name_of(annotations.as_ref()),
            if deployment.is_some() { &[] } else { &data },
            || {
                self.version_data(PayloadId::new(kind, id), current)
                    .unwrap_or_default()
            },
        )?;
        check_labels(labels_of(annotations.as_ref()))?;
        check_version(op.expected_version, old.meta)?;
        let before = self.secret(id).cloned();
        let is_deploy =
            self.supports_safe_rollouts() && (!key.is_empty() || op.origin_change.is_some());
        let has_changed = op.origin_change.is_some()
            || deployment.is_some()
                && self.compare_supplied(PayloadId::new(kind, id), &data) != Supplied::Unchanged;
        let labeled = self.edit_payload(object, None, stamp, |stored, history| {
            *stored = annotations;
            if let Some(history) = history.as_mut().filter(|_| is_deploy) {
                history.record_deploy(has_changed, stamp);
            }
        });
        let deployed = self.deploy(deployment, object, &data, key, stamp);
        let moved = op
            .origin_change
            .zip(before)
            .and_then(|(change, before)| self.change_origin(&before, change, stamp));
        let changes = [labeled, deployed, moved].into_iter().flatten();
        Ok(Change::merged(changes.collect()).into())
    }

    /// Stores a secret's new origin. `before` is the secret without the new supplier's data.
    fn change_origin(
        &mut self,
        before: &Secret,
        change: OriginChange,
        stamp: &Stamp,
    ) -> Option<Change> {
        let mut secret = Secret::clone(self.secret(&before.id)?);
        secret.origin = change.origin.map(|mut origin| {
            origin.changed_at = Some(stamp.time);
            if self.certificate_request(&origin).is_some() {
                // The names may be the same, or may change back before the next order.
                origin.certificate = before
                    .origin
                    .as_ref()
                    .and_then(|old| old.certificate.clone());
            }
            Box::new(origin)
        });
        secret.generated_in = before.generated_in;
        if self.supports_safe_rollouts() && before.uses_generate() && !secret.uses_generate() {
            let last = before.history.as_ref().map_or(FIRST_VERSION, |it| it.last);
            let mut history = self.full_history(PayloadId::secret(&secret.id))?;
            for record in &mut history.versions {
                record.was_generated = record.number <= last;
            }
            secret.history = Some(Box::new(history));
        } else if self.supports_safe_rollouts() && !before.uses_generate() && secret.uses_generate()
        {
            secret.generated_in = stamp.version;
        }
        Some(self.set_secret(secret, None))
    }

    /// Changes the annotations or the history of a secret or config, and its data if that is given.
    pub(super) fn edit_payload(
        &mut self,
        object: PayloadId<'_>,
        data: Option<&[u8]>,
        stamp: &Stamp,
        edit: impl FnOnce(&mut Option<Annotations>, &mut Option<Box<VersionHistory>>),
    ) -> Option<Change> {
        Some(match object.kind {
            Kind::Secret => {
                let mut secret = Secret::clone(self.secret(object.id)?);
                secret.meta = stamp.updated(secret.meta.as_ref());
                edit(&mut secret.spec.as_mut()?.annotations, &mut secret.history);
                self.set_secret(secret, data)
            }
            Kind::Config => {
                let mut config = Config::clone(self.config(object.id)?);
                config.meta = stamp.updated(config.meta.as_ref());
                let spec = config.spec.as_mut()?;
                edit(&mut spec.annotations, &mut config.history);
                if let Some(data) = data {
                    data.clone_into(&mut spec.data);
                }
                self.set_config(object.id, Some(config))
            }
        })
    }

    fn remove_payload(&mut self, object: PayloadId<'_>) -> Result<Effect, Refusal> {
        let payload = self.payload(object);
        let payload = payload.ok_or_else(|| Refusal::not_found(object.kind.as_str(), object.id))?;
        let services = self.user_names(object);
        if !services.is_empty() {
            return Err(Refusal::InUse {
                kind: object.kind.as_str(),
                name: names::name_of(payload.annotations).to_owned(),
                services,
            });
        }
        Ok(match object.kind {
            Kind::Secret => self.remove_secret_object(object.id).into(),
            Kind::Config => self.set_config(object.id, None).into(),
        })
    }

    /// Returns the sorted names of the services that prevent the removal of a secret or config. As
    /// in swarmkit, only current specs prevent removal. Tasks with an earlier spec keep the files
    /// that they have.
    fn user_names(&self, object: PayloadId<'_>) -> Vec<String> {
        let name_of_user = |user: &User| match user {
            User::Service(id) => self.service_label(id, ""),
            User::Task(id) => match self.task(id) {
                Some(task) => {
                    self.service_label(&task.service_id, &task.service_annotations().name)
                }
                None => id.clone(),
            },
        };
        let name = names::name_of(self.payload_annotations(object));
        let conceal = |service: String| {
            if self.is_outsider(name, &service) {
                "(outside its stack)".to_owned()
            } else {
                service
            }
        };
        let users = self.users_of(object).filter(|user| {
            !self.supports_safe_rollouts()
                || matches!(user, User::Service(_)) && self.still_needs(user, object)
        });
        let names = users.map(name_of_user);
        let mut names: Vec<_> = names.map(conceal).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Returns a service's name. For a removed service, falls back to `gone` and then to the ID.
    fn service_label(&self, service_id: &str, gone: &str) -> String {
        let name = self
            .service(service_id)
            .map_or(gone, |service| names::service_name(service));
        match name {
            "" => service_id.to_owned(),
            name => name.to_owned(),
        }
    }
}

/// Merges a new object's change with the version that the same command added to it.
fn as_one_creation(created: Change, added: Option<Change>) -> Vec<Change> {
    let erases = added.as_ref().is_some_and(Change::erases_versions);
    let mut changes = Change::merged([created].into_iter().chain(added).collect());
    changes.extend(erases.then_some(Change::Erasure));
    changes
}

fn take_data(secret: &mut Secret) -> Wiped {
    let spec = secret.spec.as_mut();
    Wiped::new(spec.map(|spec| take(&mut spec.data)).unwrap_or_default())
}
