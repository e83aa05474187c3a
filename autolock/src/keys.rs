//! The keys that the unlock key protects, and how they are derived.

use std::fmt;
use std::sync::Arc;

use hkdf::Hkdf;
use secrecy::{ExposeSecret, SecretBox};
use sha2::Sha256;
use subtle::ConstantTimeEq;

use crate::aead::{KeySealer, Sealer};
use crate::{Owner, UnlockKey};

/// Length in bytes of the salt in a key file or vote slot.
pub const SALT_LEN: usize = 32;

/// A public value derived from the unlock key, used to tell a wrong key from a corrupt file.
#[derive(Debug, Clone, Copy)]
pub struct KeyCheck(pub [u8; 16]);

impl PartialEq for KeyCheck {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for KeyCheck {}

/// The key encryption key (KEK), which seals a key file. A new KEK is derived from the unlock key
/// for every write, so a nonce is never reused with the same key.
pub struct Kek {
    key: SecretBox<[u8; 32]>,
    check: KeyCheck,
}

impl Kek {
    /// Derives the key from the unlock key, a salt, and the file's owner.
    pub fn derive(unlock_key: &UnlockKey, salt: &[u8; SALT_LEN], context: &[&[u8]]) -> Self {
        let hkdf = Hkdf::<Sha256>::new(Some(salt), unlock_key.expose_bytes());
        let mut check = KeyCheck([0; 16]);
        expand(&hkdf, "waxseal key check v1", context, &mut check.0);
        let key = SecretBox::init_with_mut(|key: &mut [u8; 32]| {
            expand(&hkdf, "waxseal kek v1", context, key);
        });
        Self { key, check }
    }

    /// Returns the check value, which is stored in the file to recognize the correct key.
    pub fn check(&self) -> KeyCheck {
        self.check
    }

    pub(crate) fn sealer(&self) -> KeySealer<'_> {
        KeySealer(self.key.expose_secret())
    }
}

impl fmt::Debug for Kek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Kek([REDACTED])")
    }
}

/// A DEK's public ID, which files use to refer to their key. It reveals nothing about the key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DekId(pub [u8; 8]);

impl fmt::Display for DekId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for DekId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DekId({self})")
    }
}

/// The data encryption key (DEK) for one manager's log, vote, and snapshots. `Debug` prints only
/// the ID, and `Clone` isn't implemented.
pub struct Dek {
    key: SecretBox<[u8; 32]>,
    id: DekId,
}

impl Dek {
    /// Generates a key by calling `fill` to write random bytes in place.
    ///
    /// # Errors
    /// Returns any error from `fill`.
    pub fn generate<E>(fill: impl FnOnce(&mut [u8; 32]) -> Result<(), E>) -> Result<Self, E> {
        let mut filled = Ok(());
        let key = SecretBox::init_with_mut(|bytes: &mut [u8; 32]| filled = fill(bytes));
        filled.map(|()| Self::with_id(key))
    }

    pub(crate) fn from_bytes(bytes: &[u8; 32]) -> Self {
        Self::with_id(SecretBox::init_with_mut(|key: &mut [u8; 32]| {
            key.copy_from_slice(bytes)
        }))
    }

    fn with_id(key: SecretBox<[u8; 32]>) -> Self {
        let mut id = DekId([0; 8]);
        let hkdf = Hkdf::<Sha256>::new(None, key.expose_secret());
        expand(&hkdf, "waxseal dek id v1", &[], &mut id.0);
        Self { key, id }
    }

    /// Returns the key's public ID.
    pub fn id(&self) -> DekId {
        self.id
    }

    /// Returns a copy of the key, since the key file and the store each need one. This isn't
    /// `Clone` so that every copy stands out in code review.
    pub fn duplicate(&self) -> Self {
        Self::from_bytes(self.key.expose_secret())
    }

    pub(crate) fn expose_bytes(&self) -> &[u8; 32] {
        self.key.expose_secret()
    }

    /// Derives the key for a segment, snapshot, or vote slot using HKDF.
    pub(crate) fn sealer(&self, purpose: &str, owner: &Owner, id: &[u8]) -> Sealer {
        let hkdf = Hkdf::<Sha256>::new(None, self.key.expose_secret());
        let raft_id = owner.raft_id.to_be_bytes();
        let context = [
            owner.cluster_id.as_bytes(),
            owner.node_id.as_bytes(),
            &raft_id,
            id,
        ];
        let key = SecretBox::init_with_mut(|key: &mut [u8; 32]| {
            expand(&hkdf, purpose, &context, key);
        });
        Sealer::new(key.expose_secret())
    }
}

impl fmt::Debug for Dek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Dek({})", self.id)
    }
}

/// A store's DEKs. The current key seals new data and any key can open existing data, so rotation
/// doesn't require a restart.
#[derive(Debug, Clone)]
pub struct DekRing {
    current: Arc<Dek>,
    retired: Vec<Arc<Dek>>,
}

impl DekRing {
    /// Creates a ring that seals with `current` and opens data with any of the keys.
    pub fn new(current: Dek, retired: impl IntoIterator<Item = Dek>) -> Self {
        Self {
            current: Arc::new(current),
            retired: retired.into_iter().map(Arc::new).collect(),
        }
    }

    /// Returns the key used to seal new data.
    pub fn current(&self) -> &Arc<Dek> {
        &self.current
    }

    /// Returns the key with this ID, if the ring has it.
    pub fn find(&self, id: DekId) -> Option<&Arc<Dek>> {
        std::iter::once(&self.current)
            .chain(&self.retired)
            .find(|dek| dek.id() == id)
    }

    /// Returns the IDs of the retired keys, which are used only to open existing data.
    pub fn retired(&self) -> impl Iterator<Item = DekId> + '_ {
        self.retired.iter().map(|dek| dek.id())
    }

    /// Makes `new` the current key and retires the previous key. Does nothing if `new` is already
    /// the current key.
    pub fn rotate(&mut self, new: Dek) {
        if new.id() != self.current.id() {
            let former = std::mem::replace(&mut self.current, Arc::new(new));
            self.retired.insert(0, former);
        }
    }

    /// Drops the retired keys that aren't listed in `in_use`.
    pub fn forget_retired_except(&mut self, in_use: &[DekId]) {
        self.retired.retain(|dek| in_use.contains(&dek.id()));
    }
}

/// Runs HKDF-Expand with a purpose and a length-prefixed context.
fn expand(hkdf: &Hkdf<Sha256>, purpose: &str, context: &[&[u8]], out: &mut [u8]) {
    let mut info = Vec::with_capacity(160);
    for part in std::iter::once(purpose.as_bytes()).chain(context.iter().copied()) {
        info.extend_from_slice(&(part.len() as u64).to_be_bytes());
        info.extend_from_slice(part);
    }
    hkdf.expand(&info, out)
        .expect("the output is within HKDF's limit of 255 blocks");
}

#[cfg(test)]
mod tests;
