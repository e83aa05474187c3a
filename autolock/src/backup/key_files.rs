//! Extracts recipients, identities, or a passphrase from a file.
//!
//! Parsing for encryption is strict because a bad line would go unnoticed until the backup is
//! needed. Parsing for decryption is lenient because a wrong entry just fails to decrypt.

use zeroize::Zeroizing;

use super::{Identity, ParseKeyError, Recipient};
use crate::unlock::{
    saved_keys::saved_text,
    saved_text::{Entry, EntryKind, SavedText, SavedTextError},
};

/// Length of an X25519 recipient. Other key types that start with `age1` are longer.
const RECIPIENT_CHARS: usize = 62;
/// Prefixes of SSH public keys, which age supports and Waxseal doesn't.
const SSH_PREFIXES: [&str; 3] = ["ssh-", "ecdsa-", "sk-"];
/// Maximum number of lines to try as a passphrase. Each attempt is deliberately slow.
const MAX_PASSPHRASE_LINES: usize = 3;
/// Existing backups may use a file's first line as the passphrase, up to this many bytes.
const FIRST_LINE_BYTES: usize = 4097;

/// An error from reading a key or passphrase file. Messages never include the file's contents.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// The file can't be decoded.
    #[error(transparent)]
    Text(#[from] SavedTextError),
    /// A key is malformed.
    #[error("line {line}: {problem}")]
    Key {
        /// Line number.
        line: usize,
        /// The parse error.
        problem: ParseKeyError,
    },
    /// The file has no usable recipient.
    #[error("the file has no supported public key (X25519: `age1…`, 62 characters)")]
    NoRecipient,
    /// The file has no usable identity.
    #[error("the file has no supported secret key (X25519: `AGE-SECRET-KEY-1…`)")]
    NoIdentity,
    /// The file is empty or contains only comments.
    #[error("the file has no passphrase; lines that start with `# ` are comments")]
    NoPassphrase,
    /// The first of several lines starts with `#`, but not with `# `.
    #[error(
        "line {line} could be a comment or the passphrase; add a space after `#` if it is a \
         comment, or remove the other lines"
    )]
    AmbiguousComment {
        /// Line number.
        line: usize,
    },
    /// The passphrase contains bytes that can't be typed.
    #[error("the passphrase on line {line} is not valid text; save the file as UTF-8")]
    Encoding {
        /// Line number.
        line: usize,
    },
}

/// A warning about an unused part of a file. It must be shown to the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileWarning {
    /// The line contains a recipient whose type isn't X25519.
    #[error(
        "line {0} was skipped because its key type is not supported; that key can't decrypt the \
         backup"
    )]
    UnsupportedRecipient(usize),
    /// The line contains a malformed identity.
    #[error("line {0} was skipped because its key is malformed")]
    DamagedIdentity(usize),
    /// The passphrase on this line is followed by other lines.
    #[error(
        "the file has several lines, and only line {0} is the passphrase; start the other lines \
         with `# ` to mark them as comments"
    )]
    SeveralLines(usize),
    /// This line and all later lines aren't tried.
    #[error("line {0} and the lines after it are not tried as passphrases")]
    UntriedLines(usize),
}

/// Reads the public keys from a recipients file or from the saved output of `age-keygen`.
///
/// # Errors
/// Returns a [`KeyFileError`]. A line without a key is an error because it may be a mangled key.
pub fn read_recipients(
    bytes: &[u8],
    mut warn: impl FnMut(KeyFileWarning),
) -> Result<Vec<Recipient>, KeyFileError> {
    let text = SavedText::decode(bytes)?;
    let mut recipients = Vec::new();
    for Entry { line, text } in text.uncommented_lines() {
        if SSH_PREFIXES.iter().any(|prefix| text.starts_with(prefix)) {
            warn(KeyFileWarning::UnsupportedRecipient(line));
            continue;
        }
        let keys = text.trim_prefix("Public key:");
        let words = keys.split(|letter: char| letter.is_whitespace() || ",\"'".contains(letter));
        for word in words.filter(|word| !word.is_empty()) {
            match Recipient::parse(word) {
                Ok(recipient) if recipients.contains(&recipient) => {}
                Ok(recipient) => recipients.push(recipient),
                Err(_) if is_other_age_recipient(word) => {
                    warn(KeyFileWarning::UnsupportedRecipient(line));
                }
                Err(problem) => return Err(KeyFileError::Key { line, problem }),
            }
        }
    }
    if recipients.is_empty() {
        return Err(KeyFileError::NoRecipient);
    }
    Ok(recipients)
}

/// Returns true for `age1TYPE1…`. Bech32 data never contains `1`, so a second `1` ends a type name.
fn is_other_age_recipient(word: &str) -> bool {
    let parts = word
        .strip_prefix("age1")
        .and_then(|rest| rest.split_once('1'));
    // Two X25519 keys joined without a line break are malformed, not a different key type.
    parts.is_some_and(|(name, _)| !name.ends_with("age")) && word.len() > RECIPIENT_CHARS
}

/// Reads the secret keys from an identity file. Keys of other types are skipped, just as age skips
/// keys that don't match.
///
/// # Errors
/// Returns a [`KeyFileError`] if there is no usable key.
pub fn read_identities(
    bytes: &[u8],
    mut warn: impl FnMut(KeyFileWarning),
) -> Result<Vec<Identity>, KeyFileError> {
    let text = SavedText::decode(bytes)?;
    let (mut identities, mut damaged) = (Vec::new(), Vec::new());
    for entry in text.entries(EntryKind::Identity) {
        match Identity::parse(entry.text) {
            Ok(identity) => identities.push(identity),
            Err(_) => damaged.push(entry.line),
        }
    }
    if identities.is_empty() {
        let problem = ParseKeyError::Secret;
        let first = damaged
            .first()
            .map(|&line| KeyFileError::Key { line, problem });
        return Err(first.unwrap_or(KeyFileError::NoIdentity));
    }
    for line in damaged {
        warn(KeyFileWarning::DamagedIdentity(line));
    }
    Ok(identities)
}

/// Reads the passphrase for a new backup from the first line that isn't a comment.
///
/// # Errors
/// Returns a [`KeyFileError`] if there is no usable passphrase.
pub fn read_new_passphrase(
    bytes: &[u8],
    mut warn: impl FnMut(KeyFileWarning),
) -> Result<Zeroizing<String>, KeyFileError> {
    let text = SavedText::decode(bytes)?;
    let mut lines = passphrase_lines(&text);
    let first = lines.next().ok_or(KeyFileError::NoPassphrase)?;
    let line = first.line;
    if first.text.contains(['\0', char::REPLACEMENT_CHARACTER]) {
        return Err(KeyFileError::Encoding { line });
    }
    if lines.next().is_some() {
        if first.text.starts_with('#') {
            return Err(KeyFileError::AmbiguousComment { line });
        }
        warn(KeyFileWarning::SeveralLines(line));
    }
    Ok(Zeroizing::new(first.text.to_owned()))
}

/// Reads the passphrases to try on an existing backup.
///
/// The first line is included even if it's a comment, because existing backups may be encrypted
/// with it.
///
/// # Errors
/// Returns a [`KeyFileError`] if there is nothing to try.
pub fn read_passphrases(
    bytes: &[u8],
    mut warn: impl FnMut(KeyFileWarning),
) -> Result<Vec<Identity>, KeyFileError> {
    let text = SavedText::decode(bytes);
    let mut lines = text.iter().flat_map(passphrase_lines);
    let tried = lines.by_ref().take(MAX_PASSPHRASE_LINES);
    let mut found: Vec<&str> = tried.map(|entry| entry.text).collect();
    if let Some(untried) = lines.next() {
        warn(KeyFileWarning::UntriedLines(untried.line));
    }
    let head = saved_text(&bytes[..bytes.len().min(FIRST_LINE_BYTES)]);
    let mut head_lines = head.iter().flat_map(|head| head.lines()).map(str::trim);
    if let Some(first) = head_lines.find(|line| !line.is_empty())
        && !found.contains(&first)
    {
        // Try the first line early, because the other lines could use up the key derivation limit.
        found.insert(found.len().min(1), first);
    }
    if found.is_empty() {
        let error = text.as_ref().err().cloned();
        return Err(error.map_or(KeyFileError::NoPassphrase, KeyFileError::Text));
    }
    let owned = found
        .into_iter()
        .map(|text| Zeroizing::new(text.to_owned()));
    Ok(owned.map(Identity::Passphrase).collect())
}

/// Returns the lines that aren't comments. A passphrase can contain or start with `#`, so a comment
/// must be a full line whose leading `#` signs are followed by whitespace or nothing.
fn passphrase_lines(text: &SavedText) -> impl Iterator<Item = Entry<'_>> {
    text.lines().filter(|entry| {
        let mut words = entry.text.split_whitespace();
        words
            .next()
            .is_some_and(|word| word.contains(|letter| letter != '#'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLIC: &str = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";
    const SECRET: &str =
        "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";

    fn no_warning(warning: KeyFileWarning) {
        panic!("{warning}");
    }

    fn tried(file: &[u8]) -> Vec<String> {
        let text = |identity| match identity {
            Identity::Passphrase(text) => String::clone(&text),
            other => panic!("{other:?}"),
        };
        let found = read_passphrases(file, drop).unwrap();
        found.into_iter().map(text).collect()
    }

    #[test]
    fn a_recipient_is_never_skipped_silently() {
        let error = |file: &str| read_recipients(file.as_bytes(), drop).unwrap_err();
        for (second, problem) in [
            (PUBLIC[1..].to_owned(), ParseKeyError::Public),
            (PUBLIC.replacen('l', "1", 1), ParseKeyError::Public),
            (PUBLIC.repeat(2), ParseKeyError::Public),
            (SECRET.to_owned(), ParseKeyError::SecretGiven),
        ] {
            let expected = KeyFileError::Key { line: 2, problem };
            assert_eq!(error(&format!("{PUBLIC}\n{second}")), expected);
        }
        let others = format!("ssh-ed25519 AAAA ann\nage1pq1{}\n", "q".repeat(100));
        assert_eq!(error(&others), KeyFileError::NoRecipient);
        let file = format!("{others}Public key: {PUBLIC}\r\n\u{feff}{PUBLIC} # Ann");
        let mut warnings = Vec::new();
        let found = read_recipients(file.as_bytes(), |warning| warnings.push(warning)).unwrap();
        assert_eq!(found, [Recipient::parse(PUBLIC).unwrap()]);
        assert_eq!(warnings, [1, 2].map(KeyFileWarning::UnsupportedRecipient));
    }

    #[test]
    fn identities_are_found_among_other_keys() {
        let others = "# created: today\nAGE-SECRET-KEY-PQ-1XX76\nAGE-PLUGIN-YUBIKEY-1QQ\n";
        let error = read_identities(others.as_bytes(), no_warning).unwrap_err();
        assert_eq!(error, KeyFileError::NoIdentity);
        let file = format!("{others}{}\n{SECRET}\n", &SECRET[..70]);
        let mut warnings = Vec::new();
        let found = read_identities(file.as_bytes(), |warning| warnings.push(warning)).unwrap();
        assert_eq!(found.len(), 1);
        assert_eq!(warnings, [KeyFileWarning::DamagedIdentity(4)]);
    }

    #[test]
    fn a_comment_is_never_the_passphrase_of_a_new_backup() {
        for (file, error) in [
            (&b"# write it here\n"[..], KeyFileError::NoPassphrase),
            (
                &b"#backup\nsecret"[..],
                KeyFileError::AmbiguousComment { line: 1 },
            ),
            (&b"\ngr\xfcn"[..], KeyFileError::Encoding { line: 2 }),
        ] {
            assert_eq!(read_new_passphrase(file, no_warning).unwrap_err(), error);
        }
        for (file, passphrase) in [
            ("## backup\r\n#\r\nmy # secret\r\n", "my # secret"),
            ("\u{feff}#secret\n# a note", "#secret"),
        ] {
            let found = read_new_passphrase(file.as_bytes(), no_warning).unwrap();
            assert_eq!(*found, passphrase);
            assert_eq!(tried(file.as_bytes())[0], passphrase);
        }
        let mut warnings = Vec::new();
        let found = read_new_passphrase(b"secret\nuser: ann", |warning| warnings.push(warning));
        assert_eq!(*found.unwrap(), "secret");
        assert_eq!(warnings, [KeyFileWarning::SeveralLines(1)]);
    }

    #[test]
    fn a_backup_that_was_encrypted_with_the_first_line_still_opens() {
        assert_eq!(tried(b"# backup\nsecret\n"), ["secret", "# backup"]);
        assert_eq!(tried(b"# only this\n"), ["# only this"]);
        assert_eq!(tried(b"a\rb\r"), ["a", "a\rb", "b"]);
        assert_eq!(tried(b"a\0b\0"), ["ab", "a\0b\0"]);
        let huge = "x".repeat(100_000);
        assert_eq!(tried(huge.as_bytes()), [&huge[..FIRST_LINE_BYTES]]);
    }
}
