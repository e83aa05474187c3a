//! Encrypts and decrypts buffers in place with AES-256-GCM. The expanded key is wiped on drop.

use std::fmt;

use aes_gcm::aead::AeadInOut;
use aes_gcm::{Aes256Gcm, KeyInit};

use crate::scrub_stack;

/// Length of an authentication tag in bytes.
pub const TAG_LEN: usize = 16;

/// An authentication tag. In a chain of records, each tag also covers the previous tag.
pub type Tag = [u8; TAG_LEN];

/// Length of a nonce in bytes.
pub const NONCE_LEN: usize = 12;

/// An expanded AES-256-GCM key.
pub struct Sealer(Aes256Gcm);

/// Authentication failed because of a wrong key, a wrong position, or modified data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the data was encrypted with a different key or has been modified")]
pub struct Unauthentic;

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sealer(..)")
    }
}

impl Sealer {
    /// Expands a key.
    pub fn new(key: &[u8; 32]) -> Self {
        Self(Aes256Gcm::new(key.into()))
    }

    /// Encrypts `buffer` in place. Never reuse a nonce with the same key.
    pub fn seal(&self, nonce: [u8; NONCE_LEN], aad: &[u8], buffer: &mut [u8]) -> Tag {
        let tag = self
            .0
            .encrypt_inout_detached(&nonce.into(), aad, buffer.into())
            .expect("buffers are far smaller than the 64 GiB limit per nonce")
            .into();
        scrub_stack();
        tag
    }

    /// Decrypts `buffer` in place. On failure, its contents are unspecified.
    ///
    /// # Errors
    /// Returns [`Unauthentic`] if the tag doesn't match.
    pub fn open(
        &self,
        nonce: [u8; NONCE_LEN],
        aad: &[u8],
        buffer: &mut [u8],
        tag: &Tag,
    ) -> Result<(), Unauthentic> {
        let opened = self
            .0
            .decrypt_inout_detached(&nonce.into(), aad, buffer.into(), tag.into())
            .map_err(|_| Unauthentic);
        scrub_stack();
        opened
    }
}

/// Builds a nonce from 4 zero bytes followed by the big-endian counter.
pub(crate) fn counter_nonce(counter: u64) -> [u8; NONCE_LEN] {
    let mut nonce = [0; NONCE_LEN];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    nonce
}

/// The nonce used for headers. It can't collide with a counter nonce.
pub(crate) const HEADER_NONCE: [u8; NONCE_LEN] = [0xff; NONCE_LEN];

/// Additional authenticated data (AAD). Each part is length-prefixed so that different lists of
/// parts never encode to the same bytes.
pub(crate) struct Aad {
    bytes: [u8; Self::CAPACITY],
    len: usize,
}

impl Aad {
    const CAPACITY: usize = 192;

    pub(crate) fn new(purpose: &str) -> Self {
        let aad = Self {
            bytes: [0; Self::CAPACITY],
            len: 0,
        };
        aad.part(purpose.as_bytes())
    }

    /// Adds a part of at most 255 bytes.
    pub(crate) fn part(mut self, part: &[u8]) -> Self {
        let len = u8::try_from(part.len()).expect("AAD parts are at most 255 bytes");
        self.bytes[self.len] = len;
        self.bytes[self.len + 1..self.len + 1 + part.len()].copy_from_slice(part);
        self.len += 1 + part.len();
        self
    }

    pub(crate) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}
