//! Stores the data of secret and config versions, and selects which versions to send to a node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use subtle::ConstantTimeEq;
use waxseal_secrets::{Kind, check_payload};
use zeroize::Zeroizing;

use crate::{
    PayloadId, Refusal,
    objects::{
        ChangeVersions, EarlierVersion, Service, Task, templates::check_payload_template,
        version_change::Change,
    },
    state::{State, history::current_version, index::User, secrecy::cipher::PayloadCipher},
};

/// Reserved version number under which an object's stack file digest and HMAC key are stored.
pub(crate) const DIGEST_SLOT: u64 = u64::MAX;

/// The data of non-current versions, by object ID and version. Config data is sealed too, because
/// it is rarely read.
#[derive(Clone, Default)]
pub(crate) struct EarlierVersions {
    objects: BTreeMap<String, BTreeMap<u64, SealedData>>,
    /// Total size of the plaintext.
    bytes: usize,
}

/// Data sealed by the cipher.
#[derive(Clone)]
pub(crate) struct SealedData {
    pub(crate) sealed: Arc<[u8]>,
    /// Size of the plaintext.
    pub(crate) bytes: usize,
}

impl SealedData {
    pub(crate) fn new(cipher: &dyn PayloadCipher, data: &[u8]) -> SealedData {
        SealedData {
            sealed: Arc::from(cipher.seal(data)),
            bytes: data.len(),
        }
    }
}

impl EarlierVersions {
    pub(crate) fn get(&self, object_id: &str, version: u64) -> Option<&SealedData> {
        self.objects.get(object_id)?.get(&version)
    }

    pub(crate) fn insert(&mut self, object_id: &str, version: u64, content: SealedData) {
        let versions = self.objects.entry(object_id.to_owned()).or_default();
        self.bytes += content.bytes;
        self.bytes -= versions.insert(version, content).map_or(0, |old| old.bytes);
    }

    pub(crate) fn remove(&mut self, object_id: &str, version: u64) -> Option<SealedData> {
        let versions = self.objects.get_mut(object_id)?;
        let removed = versions.remove(&version);
        self.bytes -= removed.as_ref().map_or(0, |old| old.bytes);
        if versions.is_empty() {
            self.objects.remove(object_id);
        }
        removed
    }

    /// Drops an object's versions except for those in `kept`. Also keeps its stack file digest.
    pub(crate) fn retain(&mut self, object_id: &str, kept: &BTreeSet<u64>) {
        if let Some(versions) = self.objects.get_mut(object_id) {
            let is_dropped = |version: &u64| *version != DIGEST_SLOT && !kept.contains(version);
            let dropped = versions.extract_if(.., |version, _| is_dropped(version));
            self.bytes -= dropped.map(|(_, old)| old.bytes).sum::<usize>();
            if versions.is_empty() {
                self.objects.remove(object_id);
            }
        }
    }

    pub(crate) fn forget(&mut self, object_id: &str) {
        let versions = self.objects.remove(object_id).unwrap_or_default();
        self.bytes -= versions.values().map(|old| old.bytes).sum::<usize>();
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn sealed_bytes(&self) -> usize {
        self.each().map(|(.., content)| content.sealed.len()).sum()
    }

    /// Iterates over all versions, opening the data of one at a time.
    pub(crate) fn opened<'a>(
        &'a self,
        cipher: &'a dyn PayloadCipher,
    ) -> impl Iterator<Item = EarlierVersion> + 'a {
        self.each().map(|(object_id, version, content)| {
            let mut data = cipher.open(&content.sealed);
            EarlierVersion {
                object_id: object_id.to_owned(),
                version,
                data: std::mem::take(&mut *data),
            }
        })
    }

    fn each(&self) -> impl Iterator<Item = (&str, u64, &SealedData)> {
        self.objects.iter().flat_map(|(object_id, versions)| {
            let versions = versions.iter();
            versions.map(move |(version, content)| (object_id.as_str(), *version, content))
        })
    }
}

impl State {
    /// Returns the current version of a secret or config.
    pub fn current_version(&self, object: PayloadId<'_>) -> u64 {
        current_version(self.history(object))
    }

    /// Returns the data of one version of a secret or config, or `None` if it wasn't retained.
    pub fn version_data(&self, object: PayloadId<'_>, version: u64) -> Option<Zeroizing<Vec<u8>>> {
        if version != self.current_version(object) {
            let earlier = self.earlier_versions.get(object.id, version)?;
            return Some(self.cipher.open(&earlier.sealed));
        }
        match object.kind {
            Kind::Secret => self.secret_payload(object.id),
            Kind::Config => {
                let spec = self.config(object.id)?.spec.as_ref()?;
                Some(Zeroizing::new(spec.data.clone()))
            }
        }
    }

    /// Checks the size of new data, and its syntax if the object is a template. This runs before
    /// the command is proposed, because managers that support different template features must
    /// still apply the command identically.
    pub fn check_new_versions(&self, op: &ChangeVersions) -> Result<(), Refusal> {
        for change in &op.changes {
            let object = PayloadId::new(change.kind(), &change.object_id);
            match &change.change {
                Some(Change::Data(data)) => self.check_new_data(object, data)?,
                // The version may predate the service that uses the secret as a variable.
                Some(Change::Rollback(number)) if object.kind == Kind::Secret => {
                    let default = || self.history(object)?.rollback_target();
                    let target = Some(*number).filter(|number| *number != 0).or_else(default);
                    if let Some(data) = target.and_then(|number| self.version_data(object, number))
                    {
                        self.check_variable_data(object.id, &data)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks the data of one new version, like [`State::check_new_versions`].
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`]. The message never includes the data.
    pub fn check_new_data(&self, object: PayloadId<'_>, data: &[u8]) -> Result<(), Refusal> {
        check_payload(object.kind, data.len())?;
        if object.kind == Kind::Secret {
            self.check_variable_data(object.id, data)?;
        }
        let templating = self.payload(object).and_then(|payload| payload.templating);
        check_payload_template(object.kind, templating, data)
    }

    /// Compares data with a retained version in constant time.
    pub(crate) fn has_data(&self, object: PayloadId<'_>, version: u64, data: &[u8]) -> bool {
        let stored = self.version_data(object, version);
        stored.is_some_and(|stored| stored.as_slice().ct_eq(data).into())
    }

    /// Returns a version's size in bytes without opening it, or `None` if it wasn't retained.
    pub fn version_bytes(&self, object: PayloadId<'_>, version: u64) -> Option<usize> {
        if version != self.current_version(object) {
            return Some(self.earlier_versions.get(object.id, version)?.bytes);
        }
        match object.kind {
            Kind::Secret => self.secret_payload_bytes(object.id),
            Kind::Config => Some(self.config(object.id)?.spec.as_ref()?.data.len()),
        }
    }

    /// Returns the live tasks that use a secret or config.
    pub fn tasks_with(&self, object: PayloadId<'_>) -> impl Iterator<Item = &Arc<Task>> {
        self.users_of(object).filter_map(|user| match user {
            User::Task(id) => self.task(id),
            User::Service(_) => None,
        })
    }

    /// Returns the IDs of services whose spec or tasks use a secret or config. IDs can repeat.
    pub fn services_using(&self, object: PayloadId<'_>) -> impl Iterator<Item = &str> {
        self.users_of(object).filter_map(|user| match user {
            User::Task(id) => Some(self.task(id)?.service_id.as_str()),
            User::Service(id) => Some(id.as_str()),
        })
    }

    /// Like [`State::services_using`], but omits a service that would use the object again only
    /// after a rollback.
    pub fn current_users(&self, object: PayloadId<'_>) -> impl Iterator<Item = &str> {
        self.users_of(object).filter_map(move |user| match user {
            User::Task(id) => Some(self.task(id)?.service_id.as_str()),
            User::Service(id) => self.still_needs(user, object).then_some(id.as_str()),
        })
    }

    /// Like [`State::services_using`], but returns each service once, ordered by ID.
    pub(crate) fn distinct_services_using(
        &self,
        object: PayloadId<'_>,
    ) -> impl Iterator<Item = &Service> {
        let ids = BTreeSet::from_iter(self.services_using(object)).into_iter();
        ids.filter_map(|id| self.service(id).map(AsRef::as_ref))
    }

    /// Returns the secrets and configs that have a version history.
    pub fn versioned(&self) -> impl Iterator<Item = PayloadId<'_>> {
        self.versioned
            .iter()
            .map(|(kind, id)| PayloadId::new(*kind, id))
    }
}
