//! Decides which secrets are read together, and what a supplied value changes.

use std::{collections::BTreeMap, sync::Arc};

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::{
    PayloadId, Refusal, State,
    objects::{
        AcmeCertificate, Annotations, Secret, SecretOrigin, SecretSource, StoreRevision,
        SuppliedData, VersionChange, VersionRecord,
        names::{name_of, secret_name},
        service_spec::Mode,
        version_change::Change,
    },
    state::index::User,
    version_of,
    versions::{Supplied, stack_of},
};

/// The login subject of secrets outside any stack. A confined stack can't have this name.
const CLUSTER_SUBJECT: &str = "_cluster";

/// Identifies secrets that are refreshed in one step and change together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    /// The name of the source, or the driver for generated values.
    pub driver: String,
    /// The path in the source. A generated secret is a group of its own, so this is its ID.
    pub reference: String,
    /// The stack on whose behalf the store is read.
    pub subject: String,
}

/// An allowed read of one reference.
#[derive(Clone, Debug)]
pub struct Fetch {
    /// The source to read from.
    pub source: Arc<SecretSource>,
    /// The path in the source.
    pub reference: String,
    /// The stack on whose behalf the store is read.
    pub subject: String,
    /// The secrets that need a value.
    pub members: Vec<Member>,
    /// The revisions that the store has already returned. An older response is rejected.
    pub known: Vec<StoreRevision>,
    /// Accepts an older response if no server has a newer one.
    pub accepts_older: bool,
}

/// What an operator allows a refresh to override.
#[derive(Clone, Copy, Debug, Default)]
pub struct RefreshOptions {
    /// Uses the store's value even if it hasn't changed.
    pub force: bool,
    /// Accepts a value that is older than a previously read value.
    pub accept_older: bool,
}

/// A value that a store returned.
#[derive(Default)]
pub struct StoredValue {
    /// The value itself.
    pub data: Zeroizing<Vec<u8>>,
    /// Absent if the store doesn't order its values.
    pub revision: Option<StoreRevision>,
    /// True if the store's earlier values stopped working when it created this one.
    pub invalidates_earlier: bool,
    /// Describes the data if it is a certificate from an ACME source.
    pub certificate: Option<Box<AcmeCertificate>>,
}

impl From<Zeroizing<Vec<u8>>> for StoredValue {
    fn from(data: Zeroizing<Vec<u8>>) -> StoredValue {
        StoredValue {
            data,
            ..StoredValue::default()
        }
    }
}

/// A secret that needs a value from a [`Fetch`].
#[derive(Clone, Debug)]
pub struct Member {
    /// The secret's name.
    pub name: String,
    /// The field to read, which may be empty.
    pub field: String,
}

/// What a supplied value means for a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The supplier's value is new, so it must be proposed.
    New,
    /// The supplier's value is unchanged, and the secret has it.
    Unchanged,
    /// The supplier's value is unchanged, but a rollback or an update has replaced it.
    Overridden,
}

impl Fetch {
    /// Returns the stack that the secrets belong to, or an empty string.
    pub fn stack(&self) -> &str {
        match self.subject.as_str() {
            CLUSTER_SUBJECT => "",
            stack => stack,
        }
    }
}

impl State {
    /// Returns the group of a secret that the leader refreshes or rotates.
    pub fn group_of(&self, secret: &Secret) -> Option<Group> {
        let origin = secret.origin.as_deref()?;
        let reference = match origin.sourced() {
            Some(sourced) => &sourced.reference,
            None => self.next_rotation(secret).map(|_| &secret.id)?,
        };
        Some(Group {
            driver: origin.driver_name().to_owned(),
            reference: reference.clone(),
            subject: self.subject_of(secret.spec.as_ref()?.annotations.as_ref(), origin),
        })
    }

    /// Returns the secrets that the leader refreshes or rotates.
    pub fn refresh_groups(&self) -> BTreeMap<Group, Vec<Arc<Secret>>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (secret, _) in self.secrets_with_origin() {
            if let Some(group) = self.group_of(secret) {
                groups.entry(group).or_default().push(Arc::clone(secret));
            }
        }
        groups
    }

    /// Returns the read that gives a secret its value, or `None` if the value is generated.
    ///
    /// # Errors
    /// Fails like [`State::check_origin`].
    pub fn fetch_for(
        &self,
        annotations: Option<&Annotations>,
        origin: &SecretOrigin,
    ) -> Result<Option<Fetch>, Refusal> {
        let name = name_of(annotations);
        self.check_origin(name, origin)?;
        Ok(origin.sourced().and_then(|sourced| {
            Some(Fetch {
                source: Arc::clone(self.source(&sourced.source)?),
                reference: sourced.reference.clone(),
                subject: self.subject_of(annotations, origin),
                known: Vec::from_iter(origin.revision.clone()),
                accepts_older: false,
                members: vec![Member {
                    name: name.to_owned(),
                    field: sourced.field.clone(),
                }],
            })
        }))
    }

    /// Returns the revisions that secrets in use have read from the same reference.
    pub fn known_revisions(&self, fetch: &Fetch) -> Vec<StoreRevision> {
        let same = self.secrets_with_origin().filter(|(_, origin)| {
            origin.sourced().is_some_and(|value| {
                value.reference == fetch.reference && value.source == fetch.source.name
            })
        });
        same.filter(|(secret, _)| self.has_readers(&secret.id))
            .filter_map(|(_, origin)| origin.revision.clone())
            .collect()
    }

    /// Returns true if a task uses a secret, or if a service may start such a task at any time.
    pub fn has_readers(&self, id: &str) -> bool {
        let is_scaled_to_zero = |user: &User| {
            let User::Service(id) = user else {
                return false;
            };
            let mode = self
                .service(id)
                .and_then(|service| service.spec().mode.as_ref());
            matches!(mode, Some(Mode::Replicated(mode)) if mode.replicas == 0)
        };
        self.users_of(PayloadId::secret(id))
            .any(|user| self.still_needs(user, PayloadId::secret(id)) && !is_scaled_to_zero(user))
    }

    /// Returns the change that tries a field's rejected value again, if a field that was rejected
    /// with it is among the `changed` secrets. Otherwise, a corrected key would reach the tasks
    /// without its certificate.
    pub fn retry_with(
        &self,
        secret: &Secret,
        data: &[u8],
        changed: &[&Secret],
    ) -> Option<VersionChange> {
        fn rejected(secret: &Secret) -> Option<&VersionRecord> {
            let history = secret.history.as_ref()?;
            history
                .version(history.last)
                .filter(|version| !version.problem.is_empty())
        }
        let (history, last) = (secret.history.as_deref()?, rejected(secret)?);
        let mut others = changed.iter().filter_map(|secret| rejected(secret));
        let is_due = others.any(|version| version.began_at() == last.began_at())
            && bool::from(
                self.version_data(PayloadId::secret(&secret.id), last.number)?
                    .ct_eq(data),
            );
        is_due.then(|| VersionChange {
            object_id: secret.id.clone(),
            expected: history.current,
            change: Some(Change::Retry(last.number)),
            ..VersionChange::default()
        })
    }

    /// A deployer can set labels, so a confined stack is determined by the name. Only
    /// administrators can create other secrets.
    fn subject_of(&self, annotations: Option<&Annotations>, origin: &SecretOrigin) -> String {
        let released = Some(origin.released_stack.as_str()).filter(|stack| !stack.is_empty());
        let confined = self.confined_owner(name_of(annotations)).or(released);
        let stack = confined.or(stack_of(annotations).map(String::as_str));
        let stack = stack.filter(|stack| !stack.is_empty());
        stack.unwrap_or(CLUSTER_SUBJECT).to_ascii_lowercase()
    }

    /// Compares a value with the secret's most recently supplied value.
    pub fn compare_value(&self, id: &str, data: &[u8]) -> Comparison {
        if self.compare_supplied(PayloadId::secret(id), data) != Supplied::Unchanged {
            Comparison::New
        } else if self.is_current_data(PayloadId::secret(id), data) {
            Comparison::Unchanged
        } else {
            Comparison::Overridden
        }
    }

    /// Returns the change that supplies a value for `secret`, which must have been read from the
    /// state before the value was fetched. With `force`, the value becomes current even if it isn't
    /// new.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if the value can't become a version.
    pub fn supply(
        &self,
        secret: &Secret,
        value: &StoredValue,
        force: bool,
    ) -> Result<VersionChange, Refusal> {
        let data = &value.data;
        self.check_new_data(PayloadId::secret(&secret.id), data)
            .map_err(|error| {
                let name = secret_name(secret);
                Refusal::invalid(format!("the value for {name} can't be used: {error}"))
            })?;
        Ok(VersionChange {
            object_id: secret.id.clone(),
            change: Some(Change::Supplied(SuppliedData {
                data: data.to_vec(),
                object_version: version_of(secret.meta.as_ref()),
                force,
                revision: value.revision.clone(),
                invalidates_earlier: value.invalidates_earlier,
                certificate: value.certificate.clone(),
            })),
            ..VersionChange::default()
        })
    }
}
