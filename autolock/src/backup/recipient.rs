//! Backup recipients (public keys) and their corresponding secrets.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use bech32::{Bech32, Hrp, primitives::decode::CheckedHrpstring};
use hkdf::Hkdf;
use sha2::Sha256;
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use crate::UnlockKey;

/// Length of a passphrase salt in bytes.
pub const SALT_BYTES: usize = 16;

const PUBLIC_PREFIX: &str = "age";
const SECRET_PREFIX: &str = "age-secret-key-";

/// The stanza type that `age` defines for public keys.
pub(super) const KEY_STANZA: &str = "X25519";
pub(super) const PASSPHRASE_STANZA: &str = "waxseal/argon2id";
pub(super) const UNLOCK_KEY_STANZA: &str = "waxseal/unlock-key";

/// A public key that a backup is encrypted to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipient {
    /// The stanza's type and arguments, except for the last argument, which is unique to each file.
    pub(super) words: Vec<String>,
    pub(super) key: [u8; 32],
}

/// The cost of trying a passphrase. It is stored in the header so that later releases can raise it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassphraseCost {
    /// Memory in KiB.
    pub memory_kib: u32,
    /// Number of passes over the memory.
    pub passes: u32,
}

impl Default for PassphraseCost {
    /// Uses the second recommended option in RFC 9106, which is meant for hosts with little memory.
    fn default() -> PassphraseCost {
        PassphraseCost {
            memory_kib: 64 * 1024,
            passes: 3,
        }
    }
}

impl PassphraseCost {
    /// The maximum cost. Backups that require more are rejected as too slow to decrypt.
    const MAX_COST: PassphraseCost = PassphraseCost {
        memory_kib: 1024 * 1024,
        passes: 16,
    };

    /// Limit on the total [`PassphraseCost::work`] that is spent on one file.
    pub(super) const MAX_WORK: u64 = Self::MAX_COST.work();

    /// Returns a value proportional to the time that one attempt takes.
    pub(super) const fn work(self) -> u64 {
        self.memory_kib as u64 * self.passes as u64
    }

    pub(super) fn is_within_limits(self) -> bool {
        self.memory_kib <= Self::MAX_COST.memory_kib && self.passes <= Self::MAX_COST.passes
    }
}

/// A secret that can decrypt a backup.
pub enum Identity {
    /// An age secret key (`AGE-SECRET-KEY-1…`).
    Key(Box<StaticSecret>),
    /// A passphrase.
    Passphrase(Zeroizing<String>),
    /// The cluster's unlock key at the time of the backup.
    UnlockKey(UnlockKey),
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Identity::Key(_) => "Key(..)",
            Identity::Passphrase(_) => "Passphrase(..)",
            Identity::UnlockKey(_) => "UnlockKey(..)",
        })
    }
}

/// An error from parsing a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseKeyError {
    /// The text is mistyped or isn't an age X25519 public key.
    #[error("not a valid age public key (`age1…`, 62 characters); copy the entire key")]
    Public,
    /// A secret key was given instead of a public key.
    #[error(
        "this is a secret key, but backups are encrypted with the public key (`age1…`); run \
         `age-keygen -y` to print it"
    )]
    SecretGiven,
    /// The text is mistyped or isn't an age secret key.
    #[error("not a valid age secret key (`AGE-SECRET-KEY-1…`, 74 characters); copy the entire key")]
    Secret,
    /// The stanza type or arguments are invalid.
    #[error("the backup recipient is malformed")]
    Stanza,
}

impl Recipient {
    /// Parses an `age1…` public key.
    ///
    /// # Errors
    /// Returns a [`ParseKeyError`], which never includes the input.
    pub fn parse(text: &str) -> Result<Recipient, ParseKeyError> {
        if text.to_ascii_lowercase().starts_with(SECRET_PREFIX) {
            return Err(ParseKeyError::SecretGiven);
        }
        let key = decode(PUBLIC_PREFIX, text).ok_or(ParseKeyError::Public)?;
        Ok(Recipient {
            words: vec![KEY_STANZA.to_owned()],
            key: *key,
        })
    }

    /// Derives the public key for a passphrase, using the time and memory set by `cost`.
    pub fn of_passphrase(
        passphrase: &str,
        salt: [u8; SALT_BYTES],
        cost: PassphraseCost,
    ) -> Recipient {
        let secret = secret_from_passphrase(passphrase, &salt, cost)
            .expect("the salt length is valid, and the cost is at most the default");
        Recipient {
            words: vec![
                PASSPHRASE_STANZA.to_owned(),
                STANDARD_NO_PAD.encode(salt),
                cost.memory_kib.to_string(),
                cost.passes.to_string(),
            ],
            key: PublicKey::from(&secret).to_bytes(),
        }
    }

    /// Derives the public key for an unlock key.
    pub fn of_unlock_key(key: &UnlockKey) -> Recipient {
        Recipient {
            words: vec![UNLOCK_KEY_STANZA.to_owned()],
            key: PublicKey::from(&secret_from_unlock_key(key)).to_bytes(),
        }
    }

    /// Rebuilds a recipient from the output of [`Recipient::words`] and [`Recipient::key`].
    ///
    /// # Errors
    /// Returns [`ParseKeyError::Stanza`] if `words` is invalid.
    pub fn from_parts(words: Vec<String>, key: [u8; 32]) -> Result<Recipient, ParseKeyError> {
        let known = matches!(
            words.first().map(String::as_str),
            Some(KEY_STANZA | PASSPHRASE_STANZA | UNLOCK_KEY_STANZA)
        );
        let is_word = |word: &String| {
            (1..=64).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if known && words.len() <= 4 && words.iter().all(is_word) {
            Ok(Recipient { words, key })
        } else {
            Err(ParseKeyError::Stanza)
        }
    }

    /// Returns the stanza's type and arguments.
    pub fn words(&self) -> &[String] {
        &self.words
    }

    /// Returns the public key.
    pub fn key(&self) -> &[u8; 32] {
        &self.key
    }
}

impl Identity {
    /// Parses an `AGE-SECRET-KEY-1…` secret key.
    ///
    /// # Errors
    /// Returns [`ParseKeyError::Secret`], which never includes the input.
    pub fn parse(text: &str) -> Result<Identity, ParseKeyError> {
        let key = decode(SECRET_PREFIX, text).ok_or(ParseKeyError::Secret)?;
        Ok(Identity::Key(Box::new(StaticSecret::from(*key))))
    }
}

/// Decodes a 32-byte Bech32 value with the given prefix.
fn decode(prefix: &str, text: &str) -> Option<Zeroizing<[u8; 32]>> {
    let checked = CheckedHrpstring::new::<Bech32>(text).ok()?;
    if checked.hrp() != Hrp::parse(prefix).ok()? {
        return None;
    }
    let mut key = Zeroizing::new([0; 32]);
    let mut bytes = checked.byte_iter();
    for place in key.iter_mut() {
        *place = bytes.next()?;
    }
    bytes.next().is_none().then_some(key)
}

/// Derives the secret key for a passphrase. Returns `None` if Argon2 rejects the parameters.
pub(super) fn secret_from_passphrase(
    passphrase: &str,
    salt: &[u8],
    cost: PassphraseCost,
) -> Option<StaticSecret> {
    let params = Params::new(cost.memory_kib, cost.passes, 1, Some(32)).ok()?;
    let mut secret = Zeroizing::new([0; 32]);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(passphrase.as_bytes(), salt, secret.as_mut_slice())
        .ok()?;
    Some(StaticSecret::from(*secret))
}

pub(super) fn secret_from_unlock_key(key: &UnlockKey) -> StaticSecret {
    let mut secret = Zeroizing::new([0; 32]);
    Hkdf::<Sha256>::new(None, key.expose_bytes())
        .expand(b"waxseal backup for an unlock key, version 1", &mut *secret)
        .expect("32 bytes is a valid output length");
    StaticSecret::from(*secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    // The secret key is 32 bytes of 0x42.
    const PUBLIC: &str = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";
    const SECRET: &str =
        "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";

    #[test]
    fn keys_that_are_none_are_refused_and_never_shown() {
        for text in [
            "",
            "age1",
            &PUBLIC[..61],
            &PUBLIC.replace('z', "y"),
            "ssh-ed25519 AAAA",
        ] {
            assert_eq!(Recipient::parse(text), Err(ParseKeyError::Public), "{text}");
            assert_eq!(Identity::parse(text).unwrap_err(), ParseKeyError::Secret);
        }
        assert_eq!(Recipient::parse(SECRET), Err(ParseKeyError::SecretGiven));
        assert_eq!(Identity::parse(PUBLIC).unwrap_err(), ParseKeyError::Secret);
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        for bad in [
            &[][..],
            &["scrypt"],
            &["X25519", "a b"],
            &["X25519", "\n---"],
            &["X25519", ""],
        ] {
            assert!(
                Recipient::from_parts(words(bad), [1; 32]).is_err(),
                "{bad:?}"
            );
        }
        let identity = Identity::parse(SECRET).unwrap();
        assert_eq!(format!("{identity:?}"), "Key(..)");
    }

    #[test]
    fn a_secret_key_belongs_to_its_public_one() {
        let Identity::Key(secret) = Identity::parse(SECRET).unwrap() else {
            panic!("a key");
        };
        let public = Recipient::parse(PUBLIC).unwrap();
        assert_eq!(PublicKey::from(&*secret).as_bytes(), public.key());
    }
}
