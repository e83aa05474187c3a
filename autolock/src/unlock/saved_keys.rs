//! Parses unlock keys saved in a file, a systemd credential, or a vault.
//!
//! Several keys are allowed because a manager may need the old or the new key during a rotation.

use zeroize::Zeroizing;

use crate::{
    UnlockKey,
    unlock::{
        saved_text::{SavedText, SavedTextError},
        unlock_key::{ParseUnlockKeyError, UNLOCK_KEY_PREFIX},
    },
};

/// Maximum size in bytes of the text that holds saved keys.
pub const MAX_SAVED_KEYS_BYTES: usize = 64 * 1024;
/// Maximum number of distinct keys. More would make it hard to tell which key is current.
const MAX_KEYS: usize = 8;

/// A non-empty list of distinct unlock keys, in the order that they were found.
#[derive(Debug)]
pub struct SavedKeys {
    keys: Vec<UnlockKey>,
    /// Whether the text contains only keys and whitespace.
    is_bare: bool,
}

/// An error from parsing saved unlock keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SavedKeysError {
    /// The text is empty or contains only whitespace.
    #[error("it is empty")]
    Empty,
    /// The data is neither UTF-8 nor UTF-16.
    #[error("it is not text, so it can't contain an unlock key")]
    NotText,
    /// The text exceeds the size limit.
    #[error(
        "it is larger than {MAX_SAVED_KEYS_BYTES} bytes, which is too large for a saved unlock key"
    )]
    TooLong,
    /// The text doesn't contain `SWMKEY-`.
    #[error("it does not contain an unlock key (keys start with {UNLOCK_KEY_PREFIX})")]
    NoKey,
    /// The text contains too many keys.
    #[error("it contains more than {MAX_KEYS} unlock keys; remove all but the current key")]
    TooMany,
    /// All keys in the text are malformed.
    #[error(transparent)]
    Malformed(#[from] ParseUnlockKeyError),
}

impl SavedKeys {
    /// Finds the unlock keys in `bytes`. Any line endings and byte order marks are accepted, and
    /// keys may be surrounded by other text, as in the output of `docker swarm unlock-key`.
    ///
    /// # Errors
    /// Returns a [`SavedKeysError`], which never includes the input.
    pub fn parse(bytes: &[u8]) -> Result<Self, SavedKeysError> {
        let text = SavedText::decode(bytes).map_err(|error| match error {
            SavedTextError::TooLong => SavedKeysError::TooLong,
            SavedTextError::NotText => SavedKeysError::NotText,
        })?;
        if text.lines().next().is_none() {
            return Err(SavedKeysError::Empty);
        }
        let mut keys: Vec<UnlockKey> = Vec::new();
        let mut malformed = None;
        for entry in text.unlock_keys() {
            match UnlockKey::parse(entry.text) {
                Ok(key) if keys.contains(&key) => {}
                Ok(_) if keys.len() == MAX_KEYS => return Err(SavedKeysError::TooMany),
                Ok(key) => keys.push(key),
                Err(error) => malformed = Some(error),
            }
        }
        let mut words = text.lines().flat_map(|line| line.text.split_whitespace());
        let is_bare = words.all(|word| UnlockKey::parse(word).is_ok());
        match (keys.is_empty(), malformed) {
            (false, _) => Ok(Self { keys, is_bare }),
            (true, Some(error)) => Err(error.into()),
            (true, None) => Err(SavedKeysError::NoKey),
        }
    }

    /// Encodes the keys, one per line, in a form that [`SavedKeys::parse`] accepts.
    pub fn encode(keys: &[&UnlockKey]) -> Zeroizing<String> {
        let lines: Vec<_> = keys.iter().map(|key| key.to_text()).collect();
        let length = lines.iter().map(|line| line.len() + 1).sum();
        let mut text = Zeroizing::new(String::with_capacity(length));
        for line in &lines {
            text.push_str(line);
            text.push('\n');
        }
        text
    }

    /// Returns the keys.
    pub fn keys(&self) -> &[UnlockKey] {
        &self.keys
    }

    /// Consumes `self` and returns the keys.
    pub fn into_keys(self) -> Vec<UnlockKey> {
        self.keys
    }

    /// Returns true if the text contained only keys, so it is safe to overwrite with newer keys.
    pub fn is_bare(&self) -> bool {
        self.is_bare
    }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark as written by Windows editors and shells.
pub fn saved_text(bytes: &[u8]) -> Option<Zeroizing<String>> {
    // Decoding turns two bytes into at most three. Preallocate to avoid leaving unwiped copies.
    let mut text = Zeroizing::new(String::with_capacity(2 * bytes.len()));
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => {
            let plain = str::from_utf8(bytes).ok()?;
            text.push_str(plain.trim_prefix('\u{feff}'));
            return Some(text);
        }
    };
    let (pairs, []) = bytes[2..].as_chunks() else {
        return None;
    };
    for character in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        text.push(character.ok()?);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> UnlockKey {
        UnlockKey::from_slice(&[byte; 32]).unwrap()
    }

    fn refused(text: &str) -> SavedKeysError {
        SavedKeys::parse(text.as_bytes()).unwrap_err()
    }

    #[test]
    fn texts_without_a_whole_key_are_refused() {
        assert_eq!(refused(""), SavedKeysError::Empty);
        assert_eq!(refused("\u{feff} \r\n"), SavedKeysError::Empty);
        assert_eq!(refused("hunter2"), SavedKeysError::NoKey);
        let cut = &key(1).to_text()[..50];
        let length = ParseUnlockKeyError::Length { found: 41 };
        assert_eq!(refused(cut), length.into());
        assert_eq!(
            refused("SWMKEY-2-abc"),
            SavedKeysError::Malformed(ParseUnlockKeyError::Prefix)
        );
        let binary = SavedKeys::parse(b"\xff\x00\x01").unwrap_err();
        assert_eq!(binary, SavedKeysError::NotText);
        let long = vec![b' '; MAX_SAVED_KEYS_BYTES + 1];
        assert_eq!(
            SavedKeys::parse(&long).unwrap_err(),
            SavedKeysError::TooLong
        );
        let many: Vec<_> = (0..=8).map(key).collect();
        let many: Vec<_> = many.iter().collect();
        assert_eq!(refused(&SavedKeys::encode(&many)), SavedKeysError::TooMany);
    }

    #[test]
    fn keys_are_found_however_they_were_saved() {
        let text = key(7).to_text();
        let utf16 = |text: &str| -> Vec<u8> {
            let units = text.encode_utf16().flat_map(u16::to_le_bytes);
            [0xff, 0xfe].into_iter().chain(units).collect()
        };
        let (bare, within) = (true, false);
        for (saved, is_bare) in [
            (text.as_bytes().to_vec(), bare),
            (format!("{}\n", *text).into_bytes(), bare),
            (format!("\u{feff}  {}\t\r\n\r\n", *text).into_bytes(), bare),
            (utf16(&format!("{}\r\n", *text)), bare),
            (format!("UNLOCK_KEY=\"{}\"\n", *text).into_bytes(), within),
            (
                format!("run `docker swarm unlock` and\n\n    {}\n", *text).into_bytes(),
                within,
            ),
            (
                format!("{{\"UnlockKey\":\"{}\"}}", *text).into_bytes(),
                within,
            ),
        ] {
            let found = SavedKeys::parse(&saved).unwrap();
            assert_eq!((found.keys(), found.is_bare()), (&[key(7)][..], is_bare));
        }
    }

    #[test]
    fn several_keys_keep_their_order() {
        let text = SavedKeys::encode(&[&key(2), &key(1), &key(2)]);
        let found = SavedKeys::parse(text.as_bytes()).unwrap();
        assert_eq!(found.keys(), [key(2), key(1)]);
        assert!(found.is_bare());
        assert!(!format!("{found:?}").contains("SWMKEY"));
        // With one damaged and one intact key, the intact key is used and the text is left
        // unchanged.
        let mixed = format!("SWMKEY-1-x\n{}", *key(1).to_text());
        let found = SavedKeys::parse(mixed.as_bytes()).unwrap();
        assert_eq!((found.keys(), found.is_bare()), (&[key(1)][..], false));
    }
}
