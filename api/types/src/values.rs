//! Values that need a special encoding or special care: times, bytes, and keys.

use std::{fmt, ops::Deref};

use base64::{
    DecodeError, Engine,
    display::Base64Display,
    engine::general_purpose::{PAD, STANDARD},
};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use zeroize::Zeroizing;

/// A time in RFC 3339 format, in UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline, extend("format" = "date-time"))]
pub struct DateTime(pub String);

impl Deref for DateTime {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// Line break characters.
pub const LINE_ENDS: [char; 2] = ['\r', '\n'];

/// Bytes that are sent as standard padded base64. Decoded in one allocation and wiped on drop.
#[derive(Clone, Default, PartialEq, Eq, JsonSchema)]
#[schemars(inline, description = "", extend("contentEncoding" = "base64"))]
pub struct Base64(#[schemars(with = "String")] pub Zeroizing<Vec<u8>>);

impl Base64 {
    /// Returns the bytes.
    pub fn into_vec(mut self) -> Vec<u8> {
        std::mem::take(&mut *self.0)
    }
}

impl fmt::Debug for Base64 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Base64({} bytes)", self.0.len())
    }
}

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(&self.0, &STANDARD))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Base64, D::Error> {
        struct Decode;
        impl de::Visitor<'_> for Decode {
            type Value = Base64;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("base64")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Base64, E> {
                self.visit_bytes(text.as_bytes())
            }
            fn visit_bytes<E: de::Error>(self, text: &[u8]) -> Result<Base64, E> {
                decode(text)
                    .map(Base64)
                    .map_err(|at| E::custom(format_args!("illegal base64 data at input byte {at}")))
            }
        }
        deserializer.deserialize_bytes(Decode)
    }
}

/// Decodes base64, ignoring line breaks, which the `base64` command inserts.
///
/// # Errors
/// Returns the position of the first invalid byte.
fn decode(text: &[u8]) -> Result<Zeroizing<Vec<u8>>, usize> {
    // Searching for line breaks takes longer than decoding, so do it only if decoding fails.
    decode_line(text).or_else(|_| {
        let mut line = Zeroizing::new(Vec::with_capacity(text.len()));
        let is_data = |byte: &&u8| !LINE_ENDS.contains(&char::from(**byte));
        line.extend(text.iter().filter(is_data));
        decode_line(&line)
    })
}

fn decode_line(line: &[u8]) -> Result<Zeroizing<Vec<u8>>, usize> {
    // Like Docker, ignore the unused bits of the last symbol.
    let config = PAD.with_decode_allow_trailing_bits(true);
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    let engine = base64::engine::Simd::standard(config);
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let engine = base64::engine::GeneralPurpose::new(&base64::alphabet::STANDARD, config);
    let mut bytes = Zeroizing::new(Vec::with_capacity(line.len() / 4 * 3 + 3));
    match engine.decode_vec(line, &mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) => Err(match error {
            DecodeError::InvalidByte(at, _) => at,
            DecodeError::InvalidLastSymbol { offset, .. } => offset / 4 * 4,
            DecodeError::InvalidLength(_) | DecodeError::InvalidPadding => line.len() / 4 * 4,
        }),
    }
}

/// A key or token that is wiped on drop and hidden from `Debug`.
#[derive(Clone, Default, JsonSchema)]
#[schemars(inline, description = "")]
pub struct Concealed(#[schemars(with = "String")] pub Zeroizing<String>);

impl Concealed {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the text without line breaks, which it may have if it was read from a file.
    pub fn in_one_line(mut self) -> Zeroizing<String> {
        self.0.retain(|letter| !LINE_ENDS.contains(&letter));
        self.0
    }
}

impl fmt::Debug for Concealed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Concealed")
    }
}

impl Serialize for Concealed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Concealed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Concealed, D::Error> {
        struct Text;
        impl de::Visitor<'_> for Text {
            type Value = Concealed;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Concealed, E> {
                Ok(Concealed(Zeroizing::new(text.to_owned())))
            }
        }
        deserializer.deserialize_str(Text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_sent_but_never_shown_by_debug() {
        let data = Base64(Zeroizing::new(b"hunter2".to_vec()));
        let key = Concealed(Zeroizing::new("hunter2".to_owned()));
        assert_eq!(format!("{data:?} {key:?}"), "Base64(7 bytes) Concealed");
        let sent = serde_json::to_string(&(data, key)).unwrap();
        assert_eq!(sent, r#"["aHVudGVyMg==","hunter2"]"#);
    }
}
