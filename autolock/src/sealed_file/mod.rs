//! Sealed files: secret values that are encrypted to a cluster's public key, so that they can be
//! stored in git.
//!
//! A sealed file is an age file in text armor. The secret's name is encrypted along with the value,
//! so the file can't be used for a different secret. The armor repeats the name and the public key
//! in clear text, but they are only used in error messages. Anyone who has the public key can
//! create a sealed file, so a file proves nothing about its author.

mod armor;
#[cfg(test)]
mod tests;

use std::io::{self, Read, Write};

use bech32::{Bech32, Hrp};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use crate::backup::{
    FileKey, Header, HeaderError, Identity, OpenReader, Recipient, SealWriter, seal_header,
};
use crate::scrub::scrub_stack;
use armor::Armor;
pub use armor::is_sealed;

/// The format version that [`seal`] writes.
pub const FORMAT: u8 = 1;
/// Number of random bytes that [`seal`] needs: a file key, an ephemeral key, and a salt.
pub const RANDOM_BYTES: usize = 16 + 32 + 16;
/// Maximum size of a value in bytes, which is the size limit for secrets.
pub const MAX_VALUE_BYTES: usize = 500 * 1024 - 1;
/// Maximum size of a sealed file in bytes. The largest value fits even as UTF-16 with CRLF.
pub const MAX_FILE_BYTES: usize = 1536 * 1024;

/// Starts the plaintext, so that a cluster doesn't accept age files that have another purpose.
const MAGIC: &[u8] = b"WXSEALED";
const MAX_NAME_BYTES: usize = 64;
/// Values are padded to a multiple of this size, so all passwords and most tokens look alike.
const PADDING_BYTES: usize = 256;
/// An age header with one recipient has 168 bytes. More recipients would only add work.
const MAX_HEADER_BYTES: usize = 200;

/// An error from creating or opening a sealed file. Messages never include decrypted data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SealedFileError {
    /// The name to seal for can't be a secret's name.
    #[error("a secret's name must have 1 to 64 letters, digits, dashes, underscores, or periods")]
    InvalidName,
    /// The value to seal is empty or too large.
    #[error("the value has {bytes} bytes, but a secret must have 1 to {MAX_VALUE_BYTES} bytes")]
    InvalidSize {
        /// Size of the value.
        bytes: usize,
    },
    /// The recipient was derived from a passphrase or an unlock key.
    #[error("a sealed file requires an age public key; run `waxseal secret seal-key` to print it")]
    InvalidRecipient,
    /// The file exceeds [`MAX_FILE_BYTES`].
    #[error(
        "the sealed file is larger than {MAX_FILE_BYTES} bytes; create it again with `waxseal \
         secret seal`"
    )]
    TooLarge,
    /// The file contains git's conflict markers.
    #[error(
        "the sealed file has a merge conflict on line {line}; sealed files can't be merged, so \
         keep one complete version, or create it again with `waxseal secret seal`"
    )]
    MergeConflict {
        /// Line number of the first marker, starting at 1.
        line: usize,
    },
    /// A line doesn't belong where it is.
    #[error(
        "the sealed file has unexpected text on line {line}; restore the file, or create it again \
         with `waxseal secret seal`"
    )]
    Malformed {
        /// Line number, starting at 1.
        line: usize,
    },
    /// The last line is missing.
    #[error(
        "the sealed file is incomplete because its END line is missing; restore the file, or \
         create it again with `waxseal secret seal`"
    )]
    Truncated,
    /// The encrypted data was modified.
    #[error(
        "the sealed file is damaged; restore the file, or create it again with `waxseal secret \
         seal`"
    )]
    Damaged,
    /// A later release wrote the file.
    #[error(
        "the sealed file has format version {found}, but this version of Waxseal reads only \
         version {FORMAT}; upgrade the managers, or seal the value with their version of Waxseal"
    )]
    NewerFormat {
        /// The file's version.
        found: u32,
    },
    /// None of the given keys decrypts the file.
    #[error(
        "the file was sealed with the key {key}, which belongs to another cluster or was removed; \
         seal the value again with the key that `waxseal secret seal-key` prints"
    )]
    UnknownKey {
        /// The public key in the file's clear text.
        key: String,
    },
    /// The file belongs to another secret.
    #[error(
        "the file was sealed for the secret {sealed_for}, not {name}; seal the value again with \
         `waxseal secret seal {name}`"
    )]
    WrongName {
        /// The name in the file's clear text.
        sealed_for: String,
        /// The name of the secret that the file was given for.
        name: String,
    },
    /// The file belongs to another secret, although its clear text has the right name.
    #[error(
        "the file was sealed for a different secret, and editing its Name line doesn't change \
         that; seal the value again with `waxseal secret seal {name}`"
    )]
    EditedName {
        /// The name of the secret that the file was given for.
        name: String,
    },
}

/// Returns the public key (`age1…`) for an X25519 secret key.
pub fn public_key(secret: &[u8; 32]) -> String {
    let key = encode_key(PublicKey::from(&StaticSecret::from(*secret)).as_bytes());
    scrub_stack();
    key
}

/// Encrypts `value` for the secret called `name` and returns the file's text. `random` must be new
/// for every call.
///
/// # Errors
/// Returns an error if the name, the size of the value, or the type of recipient is invalid.
pub fn seal(
    name: &str,
    value: &[u8],
    recipient: &Recipient,
    random: &[u8; RANDOM_BYTES],
) -> Result<String, SealedFileError> {
    if !is_name(name) {
        return Err(SealedFileError::InvalidName);
    }
    if !(1..=MAX_VALUE_BYTES).contains(&value.len()) {
        return Err(SealedFileError::InvalidSize { bytes: value.len() });
    }
    let key = encode_key(recipient.key());
    if Recipient::parse(&key).as_ref() != Ok(recipient) {
        return Err(SealedFileError::InvalidRecipient);
    }
    let padding = value.len().next_multiple_of(PADDING_BYTES) - value.len();
    let name_length = u8::try_from(name.len()).expect("the name was checked above");
    let value_length = u32::try_from(value.len()).expect("the size was checked above");
    let parts = [
        MAGIC,
        &[FORMAT, name_length],
        name.as_bytes(),
        &value_length.to_be_bytes(),
        value,
        &[0; PADDING_BYTES][..padding],
    ];
    let body = encrypt(&parts, recipient, random).expect("writing to a vector can't fail");
    let name = name.to_owned();
    Ok(Armor { name, key, body }.encode())
}

/// Decrypts a file with one of `secrets`, and checks that it was sealed for the secret called
/// `name`. Like secret names, the check ignores case.
///
/// # Errors
/// Returns a [`SealedFileError`], whose message is safe to show to the sender of the file.
pub fn open(
    file: &[u8],
    name: &str,
    secrets: &[&[u8; 32]],
) -> Result<Zeroizing<Vec<u8>>, SealedFileError> {
    let armor = Armor::decode(file)?;
    let plaintext = decrypt(&armor, secrets);
    scrub_stack();
    let plaintext = plaintext?;
    let (sealed_for, value) = split_plaintext(&plaintext).ok_or(SealedFileError::Damaged)?;
    if sealed_for.eq_ignore_ascii_case(name.as_bytes()) {
        return Ok(Zeroizing::new(value.to_vec()));
    }
    // The caller may not have validated the name yet.
    if !is_name(name) {
        return Err(SealedFileError::InvalidName);
    }
    let name = name.to_owned();
    Err(if armor.name.eq_ignore_ascii_case(&name) {
        SealedFileError::EditedName { name }
    } else {
        let sealed_for = armor.name;
        SealedFileError::WrongName { sealed_for, name }
    })
}

fn encrypt(
    parts: &[&[u8]],
    recipient: &Recipient,
    random: &[u8; RANDOM_BYTES],
) -> io::Result<Vec<u8>> {
    let file_key = FileKey::new(random.first_chunk().expect("16 of 64 bytes"));
    let mut ephemeral = Zeroizing::new([0; 32]);
    ephemeral.copy_from_slice(&random[16..48]);
    let salt = *random.last_chunk().expect("16 of 64 bytes");
    let header = seal_header(&file_key, &[(recipient.clone(), ephemeral)]);
    let mut writer = SealWriter::new(header, &file_key, salt)?;
    for part in parts {
        writer.write_all(part)?;
    }
    writer.finish()
}

#[inline(never)]
fn decrypt(armor: &Armor, secrets: &[&[u8; 32]]) -> Result<Zeroizing<Vec<u8>>, SealedFileError> {
    let start = &armor.body[..armor.body.len().min(MAX_HEADER_BYTES)];
    let Ok(Some((header, header_length))) = Header::parse(start) else {
        return Err(SealedFileError::Damaged);
    };
    let identities: Vec<_> = secrets
        .iter()
        .map(|secret| Identity::Key(Box::new(StaticSecret::from(**secret))))
        .collect();
    let file_key = header.open_with_any(&identities).map_err(|error| {
        let is_known = secrets.iter().any(|secret| public_key(secret) == armor.key);
        if is_known || error == HeaderError::Changed {
            return SealedFileError::Damaged;
        }
        let key = armor.key.clone();
        SealedFileError::UnknownKey { key }
    })?;
    let payload = &armor.body[header_length..];
    // The plaintext is shorter than the payload, so the buffer never grows and leaves no copies.
    let mut plaintext = Zeroizing::new(Vec::with_capacity(payload.len()));
    OpenReader::new(payload, &file_key)
        .and_then(|mut reader| reader.read_to_end(&mut plaintext))
        .map_err(|_| SealedFileError::Damaged)?;
    Ok(plaintext)
}

/// Returns the name and the value.
fn split_plaintext(plaintext: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = plaintext.strip_prefix(MAGIC)?.strip_prefix(&[FORMAT])?;
    let (name_length, rest) = rest.split_first()?;
    let (name, rest) = rest.split_at_checked(usize::from(*name_length))?;
    let (length, padded) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    let (value, padding) = padded.split_at_checked(length)?;
    let is_valid = (1..=MAX_VALUE_BYTES).contains(&length) && padding.iter().all(|byte| *byte == 0);
    is_valid.then_some((name, value))
}

fn encode_key(key: &[u8; 32]) -> String {
    bech32::encode::<Bech32>(Hrp::parse_unchecked("age"), key)
        .expect("32 bytes are within Bech32's length limit")
}

/// Returns true if `name` is safe to put in the armor and in messages.
fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed)
}
