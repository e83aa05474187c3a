//! Unlock keys as people and programs save them: in a file, a systemd credential, a vault.
//!
//! There may be several: while the key is rotated, a manager can be sealed under either one.

use zeroize::Zeroizing;

use crate::{ParseUnlockKeyError, SavedText, SavedTextError, UNLOCK_KEY_PREFIX, UnlockKey};

/// Most bytes of a text with saved keys.
pub const MAX_SAVED_KEYS_BYTES: usize = 64 * 1024;
/// Most different keys in one text. Each is tried, so more would only hide which one counts.
const MAX_KEYS: usize = 8;

/// Unlock keys from one text, in its order and without repetitions; at least one.
#[derive(Debug)]
pub struct SavedKeys {
    keys: Vec<UnlockKey>,
    /// Whether the text has nothing but keys and white space.
    is_bare: bool,
}

/// Reasons why a text has no usable unlock key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SavedKeysError {
    /// It is empty, or only white space.
    #[error("it is empty")]
    Empty,
    /// It is neither UTF-8 nor UTF-16.
    #[error("it is not text, so it holds no unlock key")]
    NotText,
    /// It is too long.
    #[error("it is longer than {MAX_SAVED_KEYS_BYTES} bytes, so it is no saved unlock key")]
    TooLong,
    /// There is no `SWMKEY-` in it.
    #[error("it holds no unlock key: none of its words begins with {UNLOCK_KEY_PREFIX}")]
    NoKey,
    /// There are too many keys in it.
    #[error("it holds more than {MAX_KEYS} unlock keys; leave only the present one in it")]
    TooMany,
    /// None of its keys is whole.
    #[error(transparent)]
    Malformed(#[from] ParseUnlockKeyError),
}

impl SavedKeys {
    /// Finds the keys in a text: alone, with any line ends and byte-order marks, or within other
    /// words, as in the output of `docker swarm unlock-key`.
    ///
    /// # Errors
    /// [`SavedKeysError`]; none repeats the text.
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

    /// The text that [`SavedKeys::parse`] reads: a line for each key.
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

    /// The keys.
    pub fn keys(&self) -> &[UnlockKey] {
        &self.keys
    }

    /// The keys, without the text's other properties.
    pub fn into_keys(self) -> Vec<UnlockKey> {
        self.keys
    }

    /// Returns true if the text has nothing but keys, so that it may be replaced by newer ones.
    pub fn is_bare(&self) -> bool {
        self.is_bare
    }
}

/// Decodes UTF-8, or UTF-16 with its byte-order mark, which editors and shells on Windows write.
pub fn saved_text(bytes: &[u8]) -> Option<Zeroizing<String>> {
    // Two bytes become three at most, and a buffer that has to grow leaves copies.
    let mut text = Zeroizing::new(String::with_capacity(2 * bytes.len()));
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => {
            let plain = str::from_utf8(bytes).ok()?;
            text.push_str(plain.strip_prefix('\u{feff}').unwrap_or(plain));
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
            (format!("{}\n", &*text).into_bytes(), bare),
            (format!("\u{feff}  {}\t\r\n\r\n", &*text).into_bytes(), bare),
            (utf16(&format!("{}\r\n", &*text)), bare),
            (format!("UNLOCK_KEY=\"{}\"\n", &*text).into_bytes(), within),
            (
                format!("run `docker swarm unlock` and\n\n    {}\n", &*text).into_bytes(),
                within,
            ),
            (
                format!("{{\"UnlockKey\":\"{}\"}}", &*text).into_bytes(),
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
        // A damaged one beside a whole one: that one counts, and the text is left alone.
        let mixed = format!("SWMKEY-1-x\n{}", &*key(1).to_text());
        let found = SavedKeys::parse(mixed.as_bytes()).unwrap();
        assert_eq!((found.keys(), found.is_bare()), (&[key(1)][..], false));
    }
}
