//! Encrypts and decrypts buffers in place with AES-256-GCM.
//!
//! Key files use `aes-gcm`, which wipes its expanded keys. Bulk data uses ring, which is faster but
//! doesn't. Both produce the same bytes. Each call expands the key on the stack and then wipes the
//! stack.

use std::fmt;

use aes_gcm::{
    Aes256Gcm, KeyInit,
    aead::AeadInOut,
    aes::{Aes256, cipher::BlockCipherEncrypt},
};
use ghash::{Block, GHash, universal_hash::UniversalHash};
use ring::aead::{self, AES_256_GCM, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroizing;

use crate::scrub::scrub_stack;

/// Length of an authentication tag in bytes.
pub const TAG_LEN: usize = 16;

/// An authentication tag. In a chain of records, each tag also covers the previous tag.
pub type Tag = [u8; TAG_LEN];

/// Length of a nonce in bytes.
pub const NONCE_LEN: usize = 12;

/// An AES-256-GCM key, which is wiped on drop.
pub struct Sealer(Zeroizing<[u8; 32]>);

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
    /// Copies a key.
    pub fn new(key: &[u8; 32]) -> Self {
        Self(Zeroizing::new(*key))
    }

    /// Encrypts `buffer` in place. Never reuse a nonce with the same key.
    pub fn seal(&self, nonce: [u8; NONCE_LEN], aad: &[u8], buffer: &mut [u8]) -> Tag {
        let tag = self.with_expanded_key(|key| {
            let nonce = Nonce::assume_unique_for_key(nonce);
            key.seal_in_place_separate_tag(nonce, aead::Aad::from(aad), buffer)
        });
        scrub_stack();
        let tag = tag.expect("buffers are far smaller than the 64 GiB limit per nonce");
        tag.as_ref().try_into().expect("AES-GCM tags have 16 bytes")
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
        let opened = self.with_expanded_key(|key| {
            let (nonce, aad) = (Nonce::assume_unique_for_key(nonce), aead::Aad::from(aad));
            key.open_in_place_separate_tag(nonce, aad, (*tag).into(), buffer, 0..)
                .map(drop)
        });
        scrub_stack();
        opened.map_err(|_| Unauthentic)
    }

    /// Checks the tag like [`Self::open`], but doesn't decrypt, so no plaintext is ever in memory.
    pub(crate) fn verify(
        &self,
        nonce: [u8; NONCE_LEN],
        aad: &[u8],
        ciphertext: &[u8],
        tag: &Tag,
    ) -> Result<(), Unauthentic> {
        let verified = self.compare_tag(nonce, aad, ciphertext, tag);
        scrub_stack();
        verified
    }

    /// Follows section 7.2 of NIST SP 800-38D, because ring and `aes-gcm` always decrypt.
    /// Never inlined, so that [`scrub_stack`] reaches the expanded key.
    #[inline(never)]
    fn compare_tag(
        &self,
        nonce: [u8; NONCE_LEN],
        aad: &[u8],
        ciphertext: &[u8],
        tag: &Tag,
    ) -> Result<(), Unauthentic> {
        let cipher = Aes256::new((&*self.0).into());
        let (mut hash_key, mut mask) = (Block::default(), Block::default());
        mask[..NONCE_LEN].copy_from_slice(&nonce);
        mask[NONCE_LEN..].copy_from_slice(&1_u32.to_be_bytes());
        cipher.encrypt_block(&mut hash_key);
        cipher.encrypt_block(&mut mask);
        let bits = |bytes: &[u8]| bytes.len() as u128 * 8;
        let mut hash = GHash::new(&hash_key);
        hash.update_padded(aad);
        hash.update_padded(ciphertext);
        hash.update_padded(&(bits(aad) << 64 | bits(ciphertext)).to_be_bytes());
        let expected = Block::from_fn(|at| tag[at] ^ mask[at]);
        hash.verify(&expected).map_err(|_| Unauthentic)
    }

    /// Never inlined, so that the expanded key is below the caller's frame, where [`scrub_stack`]
    /// reaches it.
    #[inline(never)]
    fn with_expanded_key<T>(&self, work: impl FnOnce(&LessSafeKey) -> T) -> T {
        let key = UnboundKey::new(&AES_256_GCM, &*self.0).expect("the key has 32 bytes");
        work(&LessSafeKey::new(key))
    }
}

/// Like [`Sealer`], for the files that hold keys.
pub(crate) struct KeySealer<'a>(pub(crate) &'a [u8; 32]);

impl KeySealer<'_> {
    pub(crate) fn seal(&self, nonce: [u8; NONCE_LEN], aad: &[u8], buffer: &mut [u8]) -> Tag {
        let tag = self
            .with_expanded_key(|key| key.encrypt_inout_detached(&nonce.into(), aad, buffer.into()));
        scrub_stack();
        tag.expect("key files are far smaller than the 64 GiB limit per nonce")
            .into()
    }

    pub(crate) fn open(
        &self,
        nonce: [u8; NONCE_LEN],
        aad: &[u8],
        buffer: &mut [u8],
        tag: &Tag,
    ) -> Result<(), Unauthentic> {
        let opened = self.with_expanded_key(|key| {
            key.decrypt_inout_detached(&nonce.into(), aad, buffer.into(), tag.into())
        });
        scrub_stack();
        opened.map_err(|_| Unauthentic)
    }

    /// Never inlined, so that [`scrub_stack`] reaches the blocks that the cipher copies.
    #[inline(never)]
    fn with_expanded_key<T>(&self, work: impl FnOnce(&Aes256Gcm) -> T) -> T {
        work(&Aes256Gcm::new(self.0.into()))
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

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn both_ciphers_produce_the_same_bytes(
            key in any::<[u8; 32]>(),
            nonce in any::<[u8; NONCE_LEN]>(),
            aad in vec(any::<u8>(), 0..300),
            plain in vec(any::<u8>(), 0..3000),
        ) {
            let (mut stored, mut sealed) = (plain.clone(), plain.clone());
            let tag = Sealer::new(&key).seal(nonce, &aad, &mut stored);
            let sealer = KeySealer(&key);
            prop_assert_eq!(sealer.seal(nonce, &aad, &mut sealed), tag);
            prop_assert_eq!(&sealed, &stored);
            let wrong = tag.map(|byte| !byte);
            prop_assert_eq!(sealer.open(nonce, &aad, &mut sealed, &wrong), Err(Unauthentic));
            prop_assert_eq!(sealer.open(nonce, &aad, &mut stored, &tag), Ok(()));
            prop_assert_eq!(stored, plain);
        }

        #[test]
        fn verifying_accepts_exactly_what_opening_accepts(
            key in any::<[u8; 32]>(),
            nonce in any::<[u8; NONCE_LEN]>(),
            aad in vec(any::<u8>(), 0..300),
            mut body in prop_oneof![vec(any::<u8>(), 0..34), vec(any::<u8>(), 0..3000)],
            flipped in any::<(prop::sample::Index, u8)>(),
        ) {
            let tag = Sealer::new(&key).seal(nonce, &aad, &mut body);
            let intact = [key.to_vec(), nonce.to_vec(), aad, body, tag.to_vec()];
            let mut cases = vec![(intact.clone(), Ok(()))];
            for part in (0..intact.len()).filter(|part| !intact[*part].is_empty()) {
                let mut damaged = intact.clone();
                damaged[part][flipped.0.index(intact[part].len())] ^= 1 << (flipped.1 % 8);
                cases.push((damaged, Err(Unauthentic)));
            }
            // The hash pads with zeros, so only the lengths reveal an added zero.
            for part in [2, 3] {
                let mut longer = intact.clone();
                longer[part].push(0);
                cases.push((longer, Err(Unauthentic)));
            }
            for ([key, nonce, aad, mut body, tag], expected) in cases {
                let sealer = Sealer::new(&key.try_into().unwrap());
                let (nonce, tag) = (nonce.try_into().unwrap(), tag.try_into().unwrap());
                prop_assert_eq!(sealer.verify(nonce, &aad, &body, &tag), expected);
                prop_assert_eq!(sealer.open(nonce, &aad, &mut body, &tag), expected);
            }
        }
    }
}
