//! The operator's unlock key.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use secrecy::{ExposeSecret, SecretBox};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// Length of an unlock key in bytes.
pub const UNLOCK_KEY_LEN: usize = 32;

/// Prefix of an unlock key in text form. Matches swarmkit.
pub const UNLOCK_KEY_PREFIX: &str = "SWMKEY-1-";

/// Number of characters after the prefix (32 bytes in unpadded base64).
const ENCODED_LEN: usize = 43;

/// The operator's unlock key: 256 random bits shared by all managers in a cluster.
///
/// `Debug` hides the key, comparisons run in constant time, and `Clone` isn't implemented.
pub struct UnlockKey(SecretBox<[u8; UNLOCK_KEY_LEN]>);

/// An error from parsing an unlock key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseUnlockKeyError {
    /// The text doesn't start with `SWMKEY-1-`.
    #[error("the unlock key does not start with {UNLOCK_KEY_PREFIX}; copy the entire key")]
    Prefix,
    /// The text after the prefix isn't 43 characters long.
    #[error(
        "the unlock key has {found} characters after {UNLOCK_KEY_PREFIX} instead of \
         {ENCODED_LEN}; copy the entire key"
    )]
    Length {
        /// Number of characters after the prefix.
        found: usize,
    },
    /// The text after the prefix isn't standard unpadded base64.
    #[error("the unlock key contains an invalid character; check it for typos")]
    Encoding,
    /// The raw key isn't 32 bytes long.
    #[error("the stored unlock key is {found} bytes long instead of {UNLOCK_KEY_LEN}")]
    ByteLength {
        /// The actual length in bytes.
        found: usize,
    },
}

impl UnlockKey {
    /// Generates a key by calling `fill` to write random bytes in place.
    ///
    /// # Errors
    /// Returns any error from `fill`.
    pub fn generate<E>(
        fill: impl FnOnce(&mut [u8; UNLOCK_KEY_LEN]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut filled = Ok(());
        let key = SecretBox::init_with_mut(|bytes: &mut [u8; UNLOCK_KEY_LEN]| {
            filled = fill(bytes);
        });
        filled.map(|()| Self(key))
    }

    /// Creates a key from the raw bytes stored in the cluster state.
    ///
    /// # Errors
    /// Returns [`ParseUnlockKeyError::ByteLength`] if the length is wrong.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, ParseUnlockKeyError> {
        if bytes.len() != UNLOCK_KEY_LEN {
            return Err(ParseUnlockKeyError::ByteLength { found: bytes.len() });
        }
        Ok(Self(SecretBox::init_with_mut(
            |key: &mut [u8; UNLOCK_KEY_LEN]| {
                key.copy_from_slice(bytes);
            },
        )))
    }

    /// Parses `SWMKEY-1-` followed by 43 base64 characters. swarmkit accepts any length, but
    /// Waxseal treats a key that isn't 32 bytes long as a typo.
    ///
    /// # Errors
    /// Returns an error that describes the problem without including the input.
    pub fn parse(text: &str) -> Result<Self, ParseUnlockKeyError> {
        let encoded = text
            .strip_prefix(UNLOCK_KEY_PREFIX)
            .ok_or(ParseUnlockKeyError::Prefix)?;
        let found = encoded.chars().count();
        if found != ENCODED_LEN {
            return Err(ParseUnlockKeyError::Length { found });
        }
        // The decoder needs space for complete three-byte groups.
        let mut bytes = Zeroizing::new([0; UNLOCK_KEY_LEN + 3]);
        match STANDARD_NO_PAD.decode_slice(encoded, &mut bytes[..]) {
            Ok(UNLOCK_KEY_LEN) => Self::from_slice(&bytes[..UNLOCK_KEY_LEN]),
            _ => Err(ParseUnlockKeyError::Encoding),
        }
    }

    /// Returns the key in text form. Send it only to the operator who requested it.
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(UNLOCK_KEY_PREFIX.len() + ENCODED_LEN));
        text.push_str(UNLOCK_KEY_PREFIX);
        STANDARD_NO_PAD.encode_string(self.expose_bytes(), &mut text);
        text
    }

    /// Returns the raw bytes. Use them only for the cluster state and mTLS streams.
    pub fn expose_bytes(&self) -> &[u8; UNLOCK_KEY_LEN] {
        self.0.expose_secret()
    }

    /// Returns a copy of the key. This isn't `Clone` so that every copy stands out in code review.
    pub fn duplicate(&self) -> Self {
        Self(SecretBox::init_with_mut(
            |key: &mut [u8; UNLOCK_KEY_LEN]| {
                key.copy_from_slice(self.expose_bytes());
            },
        ))
    }
}

impl PartialEq for UnlockKey {
    fn eq(&self, other: &Self) -> bool {
        self.expose_bytes().ct_eq(other.expose_bytes()).into()
    }
}

impl Eq for UnlockKey {}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey([REDACTED])")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example from Docker's API reference.
    const EXAMPLE: &str = "SWMKEY-1-7c37Cc8654o6p38HnroywCi19pllOnGtbdZEgtKxZu8";

    #[test]
    fn refuses_what_is_not_a_key() {
        let err = |text: &str| UnlockKey::parse(text).unwrap_err();
        assert_eq!(err(""), ParseUnlockKeyError::Prefix);
        assert_eq!(err("SWMTKN-1-abc"), ParseUnlockKeyError::Prefix);
        assert_eq!(err(&EXAMPLE.to_lowercase()), ParseUnlockKeyError::Prefix);
        assert_eq!(err("SWMKEY-1-"), ParseUnlockKeyError::Length { found: 0 });
        assert_eq!(
            err("SWMKEY-1-YWJj"),
            ParseUnlockKeyError::Length { found: 4 }
        );
        assert_eq!(
            err(&format!("{EXAMPLE}=")),
            ParseUnlockKeyError::Length { found: 44 }
        );
        assert_eq!(
            err(&format!("{EXAMPLE}\n")),
            ParseUnlockKeyError::Length { found: 44 }
        );
        let typo = EXAMPLE.replace("7c37", "7c3_");
        assert_eq!(err(&typo), ParseUnlockKeyError::Encoding);
        // The last two bits of these 43 characters aren't zero, so this is a noncanonical encoding
        // of the same bytes.
        let sloppy = format!("{}9", &EXAMPLE[..EXAMPLE.len() - 1]);
        assert_eq!(err(&sloppy), ParseUnlockKeyError::Encoding);
        let wide = format!("SWMKEY-1-{}", "é".repeat(43));
        assert_eq!(err(&wide), ParseUnlockKeyError::Encoding);
        for text in [typo.as_str(), sloppy.as_str()] {
            assert!(!format!("{:?} {}", err(text), err(text)).contains("Cc8654"));
        }
        assert_eq!(
            UnlockKey::from_slice(&[0; 31]).unwrap_err(),
            ParseUnlockKeyError::ByteLength { found: 31 }
        );
    }

    #[test]
    fn a_random_source_that_fails_gives_no_key() {
        assert_eq!(
            UnlockKey::generate(|_| Err("no entropy")).unwrap_err(),
            "no entropy"
        );
    }

    #[test]
    fn text_and_bytes_agree() {
        let key = UnlockKey::parse(EXAMPLE).unwrap();
        assert_eq!(&*key.to_text(), EXAMPLE);
        assert_eq!(key.expose_bytes()[..4], [0xed, 0xcd, 0xfb, 0x09]);
        assert_eq!(key, key.duplicate());
        assert_eq!(key, UnlockKey::from_slice(key.expose_bytes()).unwrap());
        let other = UnlockKey::generate(|b| {
            b.fill(7);
            Ok::<_, ()>(())
        })
        .unwrap();
        assert_ne!(key, other);
        assert_eq!(format!("{key:?}"), "UnlockKey([REDACTED])");
    }
}
