//! The encrypted records in a stock manager's files, which use NaCl's secretbox.
//!
//! A record is a protobuf message with an algorithm (1), data (2), and a nonce (3).
//!
//! | Algorithm | Meaning |
//! |---|---|
//! | 0 | Plaintext, which Waxseal accepts only in the key file |
//! | 1 | XSalsa20-Poly1305, with a 24-byte nonce and the tag before the ciphertext |
//! | 2 | Fernet, which FIPS mode uses and Waxseal doesn't support |

use std::io;

use poly1305::{Poly1305, universal_hash::KeyInit};
use salsa20::{
    XSalsa20,
    cipher::{KeyIvInit, StreamCipher},
};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::{
    error::{Fault, damaged, unsupported},
    protobuf::{self, Value},
};

const SECRETBOX: u64 = 1;
const FERNET: u64 = 2;
const TAG_LEN: usize = 16;
const NONCE_LEN: usize = 24;

/// The key that encrypts a stock manager's Raft log.
pub struct RaftKey(Box<Zeroizing<[u8; 32]>>);

impl RaftKey {
    /// Copies a key.
    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        let mut key = Self(Box::default());
        key.0.copy_from_slice(bytes);
        key
    }

    /// Encrypts data and encodes it as a record.
    ///
    /// # Errors
    /// Fails if the operating system doesn't provide random bytes.
    pub fn seal(&self, plaintext: &[u8]) -> io::Result<Zeroizing<Vec<u8>>> {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).map_err(io::Error::other)?;
        let (mut cipher, mac) = self.start(&nonce);
        let mut data = [&[0; TAG_LEN], plaintext].concat();
        let (tag, ciphertext) = data.split_at_mut(TAG_LEN);
        cipher.apply_keystream(ciphertext);
        tag.copy_from_slice(&mac.compute_unpadded(ciphertext));
        Ok(protobuf::message(&[
            (1, Value::Number(SECRETBOX)),
            (2, Value::Bytes(&data)),
            (3, Value::Bytes(&nonce)),
        ]))
    }

    /// Decrypts a record. Returns `None` if another key encrypted it.
    pub(super) fn open(&self, record: &Record<'_>) -> Option<Zeroizing<Vec<u8>>> {
        let Record::Secretbox { nonce, data } = record else {
            return None;
        };
        let (tag, ciphertext) = data.split_at_checked(TAG_LEN)?;
        let (mut cipher, mac) = self.start(nonce);
        let is_authentic = mac.compute_unpadded(ciphertext).as_slice().ct_eq(tag);
        bool::from(is_authentic).then(|| {
            let mut plaintext = Zeroizing::new(ciphertext.to_vec());
            cipher.apply_keystream(&mut plaintext);
            plaintext
        })
    }

    /// The first 32 bytes of the key stream are the authenticator's key.
    fn start(&self, nonce: &[u8; NONCE_LEN]) -> (XSalsa20, Poly1305) {
        let mut cipher = XSalsa20::new((&**self.0).into(), nonce.into());
        let mut mac_key = Zeroizing::new([0; 32]);
        cipher.apply_keystream(mac_key.as_mut_slice());
        (cipher, Poly1305::new((&*mac_key).into()))
    }
}

/// Data that may be encrypted.
pub(super) enum Record<'a> {
    Plain(&'a [u8]),
    Secretbox {
        nonce: &'a [u8; NONCE_LEN],
        /// The tag, followed by the ciphertext.
        data: &'a [u8],
    },
}

impl<'a> Record<'a> {
    pub(super) fn parse(encoded: &'a [u8]) -> Result<Self, Fault> {
        let [algorithm, data, nonce] = protobuf::fields(encoded)?;
        let data = data.bytes()?;
        match algorithm.number()? {
            0 => Ok(Self::Plain(data)),
            SECRETBOX => {
                let nonce = nonce.bytes()?.try_into();
                let nonce = nonce.map_err(|_| damaged("a nonce has the wrong length"))?;
                Ok(Self::Secretbox { nonce, data })
            }
            FERNET => Err(unsupported(
                "the swarm uses FIPS mode (Fernet encryption), which Waxseal doesn't support",
            )),
            other => Err(protobuf::unknown("encryption algorithm", other)),
        }
    }
}

/// Decrypts a log entry or a snapshot. During a key rotation, either key may have encrypted it.
pub(super) fn decrypt(keys: &[RaftKey], encoded: &[u8]) -> Result<Zeroizing<Vec<u8>>, Fault> {
    let record = Record::parse(encoded)?;
    let plaintext = keys.iter().find_map(|key| key.open(&record));
    plaintext.ok_or_else(|| {
        damaged(
            "the key in swarm-node.key doesn't decrypt it; copy the entire swarm directory \
             while the engine is stopped",
        )
    })
}
