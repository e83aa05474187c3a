//! Remembers the last data that a stack file or a source supplied for a secret or config.
//!
//! Every deploy and every refresh supplies the data again, but creates a version only if that data
//! itself has changed. Otherwise, it would undo a manual rotation or a rollback. The original data
//! is version 1. Once that version is pruned or other data is supplied, a keyed digest takes its
//! place.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use subtle::ConstantTimeEq;
use waxseal_secrets::Kind;
use zeroize::{Zeroize, Zeroizing};

use crate::{
    PayloadId, Refusal, State,
    objects::{Annotations, Driver, command::Op, templates::is_template},
    state::{
        history::FIRST_VERSION,
        versions::{DIGEST_SLOT, SealedData},
    },
};

/// The label that the Docker CLI puts on every object in a stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Length of the HMAC-SHA-256 digest, which is stored in front of its key.
const DIGEST_BYTES: usize = 32;

/// How supplied data compares with the data that was supplied before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supplied {
    Unchanged,
    Changed,
    /// The original file was pruned before digests were recorded.
    Unknown,
}

/// Returns the value of an object's [`STACK_LABEL`].
pub fn stack_of(annotations: Option<&Annotations>) -> Option<&String> {
    annotations?.labels.get(STACK_LABEL)
}

fn digest(key: &[u8], data: &[u8]) -> [u8; DIGEST_BYTES] {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    mac.chain_update(data).finalize().into_bytes().into()
}

impl State {
    /// Checks a deployed file before its command is proposed. An unchanged file is stripped from
    /// the command, so that pruned data isn't written to the log again with every deploy.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if the file can't become a version.
    pub fn prepare_deployment(&self, op: &mut Op) -> Result<(), Refusal> {
        let (kind, id, key, spec) = match op {
            // A new supplier's data always applies.
            Op::UpdateSecret(op) if op.origin_change.is_some() => {
                return match op.spec.as_ref().filter(|spec| !spec.data.is_empty()) {
                    Some(spec) => self.check_deployed_data(
                        PayloadId::secret(&op.secret_id),
                        spec.templating.as_deref(),
                        &spec.data,
                    ),
                    None => Ok(()),
                };
            }
            Op::UpdateSecret(op) => {
                let spec = op.spec.as_mut();
                let spec =
                    spec.map(|spec| (&mut spec.annotations, &spec.templating, &mut spec.data));
                (Kind::Secret, &op.secret_id, &mut op.digest_key, spec)
            }
            Op::UpdateConfig(op) => {
                let spec = op.spec.as_mut();
                let spec =
                    spec.map(|spec| (&mut spec.annotations, &spec.templating, &mut spec.data));
                (Kind::Config, &op.config_id, &mut op.digest_key, spec)
            }
            _ => return Ok(()),
        };
        let Some((annotations, templating, data)) = spec else {
            return Ok(());
        };
        if key.is_empty() || (data.is_empty() && !self.with_origin.contains(id)) {
            return Ok(());
        }
        // A second stack can use the same name, but it doesn't take ownership of the object.
        if let (Some(owner), Some(annotations)) = (
            stack_of(self.payload_annotations(PayloadId::new(kind, id))),
            annotations,
        ) && annotations
            .labels
            .insert(STACK_LABEL.to_owned(), owner.clone())
            .as_ref()
            != Some(owner)
        {
            key.clear();
        }
        if data.is_empty()
            || self.compare_supplied(PayloadId::new(kind, id), data) == Supplied::Unchanged
        {
            data.zeroize();
            return Ok(());
        }
        self.check_deployed_data(PayloadId::new(kind, id), templating.as_deref(), data)
    }

    fn check_deployed_data(
        &self,
        object: PayloadId<'_>,
        templating: Option<&Driver>,
        data: &[u8],
    ) -> Result<(), Refusal> {
        let kind = object.kind;
        if is_template(templating) != self.is_template(object) {
            return Err(
                Refusal::invalid(format!("the template driver of a {kind} can't change"))
                    .hint(format!("give the {kind} a new name")),
            );
        }
        self.check_new_data(object, data)
    }

    pub(crate) fn is_current_data(&self, object: PayloadId<'_>, data: &[u8]) -> bool {
        self.has_data(object, self.current_version(object), data)
    }

    /// Compares data with the last data that was supplied for this object.
    pub(crate) fn compare_supplied(&self, object: PayloadId<'_>, data: &[u8]) -> Supplied {
        let is_same = if let Some(stored) = self.version_data(object, DIGEST_SLOT) {
            let Some((known, key)) = stored.split_at_checked(DIGEST_BYTES) else {
                return Supplied::Unknown;
            };
            known.ct_eq(&digest(key, data))
        } else if let Some(original) = self.version_data(object, FIRST_VERSION) {
            original.as_slice().ct_eq(data)
        } else {
            return Supplied::Unknown;
        };
        if is_same.into() {
            Supplied::Unchanged
        } else {
            Supplied::Changed
        }
    }

    pub(crate) fn record_supplied(&mut self, object: PayloadId<'_>, data: &[u8], key: &[u8]) {
        if self.compare_supplied(object, data) != Supplied::Unchanged {
            self.store_digest(object.id, data, key);
        }
    }

    /// Keeps a digest of the data that a stack or a source first supplied, before it is erased.
    pub(crate) fn remember_original_data(&mut self, object: PayloadId<'_>, key: &[u8]) {
        if self.records_version_history()
            && !key.is_empty()
            && (stack_of(self.payload_annotations(object)).is_some()
                || self.with_origin.contains(object.id))
            && self.earlier_versions.get(object.id, DIGEST_SLOT).is_none()
            && let Some(original) = self.version_data(object, FIRST_VERSION)
        {
            self.store_digest(object.id, &original, key);
        }
    }

    fn store_digest(&mut self, id: &str, data: &[u8], key: &[u8]) {
        let stored = Zeroizing::new([&digest(key, data), key].concat());
        let sealed = SealedData::new(&*self.cipher, &stored);
        self.earlier_versions.insert(id, DIGEST_SLOT, sealed);
    }
}
