//! Storage for sources, their keys, and retained values. The rules are in `crate::sources`.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    ops::Range,
    sync::Arc,
};

use prost_types::Timestamp;
use waxseal_secrets::Kind;
use zeroize::Zeroize;

use super::secrecy::{cipher::PayloadCipher, wiped::wipe};
use crate::{
    objects::{
        AcmeAccount, AcmeCertificate, CertificateOrder, RetainedValue, SealingKey, Secret,
        SecretKeys, SecretOrigin, SecretSource, StateSnapshot, UsePolicy, VaultSource,
        VersionHistory,
    },
    state::{State, history::kind_of, usage::RetainedValues, versions::SealedData},
};

#[derive(Clone, Default)]
pub(crate) struct SourceTables {
    pub(crate) sources: BTreeMap<String, Arc<SecretSource>>,
    pub(crate) keys: Option<Arc<SecretKeys>>,
    /// Retained values by lowercase name and [`Retained::removed_in`]. A name has at most one
    /// generated value or certificate, but overridden values never displace each other.
    pub(crate) retained: RetainedValues,
    /// Ordered by their last change.
    pub(crate) orders: Vec<CertificateOrder>,
}

/// The IDs of the secrets that have an origin.
pub(crate) type OriginIndex = BTreeSet<String>;

/// A [`RetainedValue`] with sealed data.
#[derive(Clone)]
pub(crate) struct Retained {
    pub(crate) name: String,
    pub(crate) data: SealedData,
    pub(crate) removed_at: Timestamp,
    pub(crate) policy: Option<Box<UsePolicy>>,
    pub(crate) history: Option<Box<VersionHistory>>,
    /// The data of the history's other versions, and the digest of an overridden value's file.
    pub(crate) earlier: BTreeMap<u64, SealedData>,
    pub(crate) generated_in: u64,
    /// The object's stack label. Empty if it had none, or was removed below feature level 15.
    pub(crate) stack: String,
    /// Set if the data is a certificate instead of a generated value.
    pub(crate) certificate: Option<AcmeCertificate>,
    /// The state version of the removal if this is an overridden value, and otherwise 0.
    pub(crate) removed_in: u64,
    pub(crate) kind: Kind,
    /// Recorded only for an overridden value.
    pub(crate) is_template: bool,
}

impl Retained {
    pub(crate) fn key(&self) -> (String, u64) {
        (self.name.to_ascii_lowercase(), self.removed_in)
    }

    /// Returns true if the value had replaced the data that its stack supplied.
    pub(crate) fn is_overridden(&self) -> bool {
        self.removed_in != 0
    }

    /// Returns the term that messages use for the object.
    pub(crate) fn noun(&self) -> &'static str {
        match self.kind {
            Kind::Secret => "removed secret",
            Kind::Config => "removed config",
        }
    }

    pub(crate) fn is_generated(&self) -> bool {
        !self.is_overridden() && self.certificate.is_none()
    }

    pub(crate) fn all_data(&self) -> impl Iterator<Item = &SealedData> {
        self.earlier.values().chain([&self.data])
    }
}

/// Returns the range of keys whose names belong to a confined stack.
pub(crate) fn keys_in_stack(stack: &str) -> Range<(String, u64)> {
    // The backtick is the character after the underscore.
    (format!("{stack}_"), 0)..(format!("{stack}`"), 0)
}

impl SourceTables {
    /// Iterates over the retained values, opening the data of one at a time.
    pub(crate) fn opened<'a>(
        &'a self,
        cipher: &'a dyn PayloadCipher,
    ) -> impl Iterator<Item = RetainedValue> + 'a {
        self.retained.values().map(|retained| RetainedValue {
            name: retained.name.clone(),
            data: take(&mut *cipher.open(&retained.data.sealed)),
            removed_at: Some(retained.removed_at),
            policy: retained.policy.as_deref().cloned(),
            history: retained.history.as_deref().cloned(),
            earlier: retained
                .earlier
                .iter()
                .map(|(number, data)| (*number, take(&mut *cipher.open(&data.sealed))))
                .collect(),
            generated_in: retained.generated_in,
            stack: retained.stack.clone(),
            certificate: retained.certificate.clone(),
            removed_in: retained.removed_in,
            is_config: retained.kind == Kind::Config,
            is_template: retained.is_template,
        })
    }

    pub(crate) fn take_from(&mut self, piece: &mut StateSnapshot, cipher: &dyn PayloadCipher) {
        if let Some(keys) = piece.secret_keys.take() {
            self.keys = Some(Arc::new(keys));
        }
        for source in take(&mut piece.secret_sources) {
            self.sources.insert(source.name.clone(), Arc::new(source));
        }
        self.orders.append(&mut piece.certificate_orders);
        for mut value in take(&mut piece.retained_values) {
            let retained = Retained {
                name: value.name.clone(),
                data: SealedData::new(cipher, &value.data),
                removed_at: value.removed_at.unwrap_or_default(),
                policy: value.policy.take().map(Box::new),
                history: value.history.take().map(Box::new),
                earlier: value
                    .earlier
                    .iter()
                    .map(|(number, data)| (*number, SealedData::new(cipher, data)))
                    .collect(),
                generated_in: value.generated_in,
                stack: value.stack.clone(),
                certificate: value.certificate.take(),
                removed_in: value.removed_in,
                kind: kind_of(value.is_config),
                is_template: value.is_template,
            };
            self.retained.insert(retained);
        }
    }
}

impl Drop for RetainedValue {
    fn drop(&mut self) {
        wipe(&mut self.data);
        self.earlier.values_mut().for_each(wipe);
    }
}

impl Drop for SealingKey {
    fn drop(&mut self) {
        wipe(&mut self.secret);
    }
}

impl Drop for AcmeAccount {
    fn drop(&mut self) {
        wipe(&mut self.key);
    }
}

impl Drop for VaultSource {
    fn drop(&mut self) {
        self.secret_id.zeroize();
    }
}

impl State {
    /// Returns all sources, ordered by name.
    pub fn sources(&self) -> impl Iterator<Item = &Arc<SecretSource>> {
        self.sources.sources.values()
    }

    /// Returns the source with this name.
    pub fn source(&self, name: &str) -> Option<&Arc<SecretSource>> {
        self.sources.sources.get(name)
    }

    /// Returns the secrets that are generated or come from a source.
    pub fn secrets_with_origin(&self) -> impl Iterator<Item = (&Arc<Secret>, &SecretOrigin)> {
        self.with_origin.iter().filter_map(|id| {
            let secret = self.secret(id)?;
            Some((secret, secret.origin.as_deref()?))
        })
    }
}
