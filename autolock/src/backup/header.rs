//! The backup header, which holds the file key sealed once for each recipient.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use chacha20poly1305::{
    ChaCha20Poly1305, KeyInit,
    aead::{AeadInOut, Nonce, Tag},
};
use hkdf::Hkdf;
use hmac::{Hmac, Mac};
use sha2::Sha256;
use subtle::ConstantTimeEq;
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use super::mark::{ClusterMark, MARK_STANZA};
use super::recipient::{
    Identity, KEY_STANZA, PASSPHRASE_STANZA, PassphraseCost, Recipient, UNLOCK_KEY_STANZA,
    secret_from_passphrase, secret_from_unlock_key,
};

/// Maximum header size in bytes, enough for about 300 recipients.
pub const MAX_HEADER_BYTES: usize = 64 * 1024;

/// Maximum number of arguments in all of a header's stanzas, which limits the memory to parse it. A
/// header that is full of real recipients has fewer.
const MAX_WORDS: usize = 2048;

/// Maximum number of passphrases in one header. Each one slows down decryption with another key
/// derivation. The CLI writes only one, but API clients can request more.
const MAX_PASSPHRASES: usize = 3;

const INTRO: &str = "age-encryption.org/v1";
const FILE_KEY_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
/// Line length in a stanza body. The last line is always shorter.
const LINE: usize = 64;

/// The key for a backup's contents. It is boxed because moves leave copies on the stack.
pub struct FileKey(Box<Zeroizing<[u8; FILE_KEY_BYTES]>>);

impl fmt::Debug for FileKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FileKey(..)")
    }
}

impl FileKey {
    /// Creates a key from random bytes or from the output of [`FileKey::expose_bytes`].
    pub fn new(bytes: &[u8; FILE_KEY_BYTES]) -> FileKey {
        let mut key = Box::new(Zeroizing::new([0; FILE_KEY_BYTES]));
        key.copy_from_slice(bytes);
        FileKey(key)
    }

    /// Returns the key bytes, to send to the daemon that restores the backup.
    pub fn expose_bytes(&self) -> &[u8; FILE_KEY_BYTES] {
        &self.0
    }

    /// Derives a key for the given purpose.
    pub(super) fn derive(&self, salt: &[u8], purpose: &str) -> Zeroizing<[u8; 32]> {
        derive(self.expose_bytes(), salt, purpose)
    }

    fn mac(&self, header: &[u8]) -> [u8; 32] {
        let key = self.derive(&[], "header");
        let mac = <Hmac<Sha256> as KeyInit>::new_from_slice(&*key);
        let mac = mac
            .expect("HMAC accepts keys of any length")
            .chain_update(header);
        mac.finalize().into_bytes().into()
    }
}

fn derive(secret: &[u8], salt: &[u8], purpose: &str) -> Zeroizing<[u8; 32]> {
    let mut key = Zeroizing::new([0; 32]);
    Hkdf::<Sha256>::new(Some(salt), secret)
        .expand(purpose.as_bytes(), &mut *key)
        .expect("32 bytes is a valid output length");
    key
}

/// Builds the header for a new backup. Each recipient comes with a random, single-use secret.
pub fn seal_header(file_key: &FileKey, recipients: &[(Recipient, Zeroizing<[u8; 32]>)]) -> Vec<u8> {
    seal_after(format!("{INTRO}\n"), file_key, recipients)
}

/// Like [`seal_header`], but adds a stanza that identifies the cluster. Readers that don't know the
/// stanza ignore it.
pub fn seal_marked_header(
    mark: &ClusterMark,
    file_key: &FileKey,
    recipients: &[(Recipient, Zeroizing<[u8; 32]>)],
) -> Vec<u8> {
    seal_after(
        format!("{INTRO}\n-> {MARK_STANZA} {mark}\n\n"),
        file_key,
        recipients,
    )
}

fn seal_after(
    mut text: String,
    file_key: &FileKey,
    recipients: &[(Recipient, Zeroizing<[u8; 32]>)],
) -> Vec<u8> {
    for (recipient, secret) in recipients {
        let ephemeral = StaticSecret::from(**secret);
        let share = PublicKey::from(&ephemeral);
        let shared = ephemeral.diffie_hellman(&PublicKey::from(recipient.key));
        let key = wrapping_key(shared.as_bytes(), share.as_bytes(), &recipient.key);
        let mut body = Zeroizing::new(file_key.0.to_vec());
        let tag = ChaCha20Poly1305::new((&*key).into())
            .encrypt_inout_detached(
                &Nonce::<ChaCha20Poly1305>::default(),
                &[],
                body.as_mut_slice().into(),
            )
            .expect("16 bytes is a valid length");
        body.extend_from_slice(&tag);
        let words = recipient.words.join(" ");
        let (share, body) = (
            STANDARD_NO_PAD.encode(share.as_bytes()),
            STANDARD_NO_PAD.encode(&*body),
        );
        text.push_str(&format!("-> {words} {share}\n{body}\n"));
    }
    text.push_str("---");
    let mac = STANDARD_NO_PAD.encode(file_key.mac(text.as_bytes()));
    text.push_str(&format!(" {mac}\n"));
    text.into_bytes()
}

fn wrapping_key(shared: &[u8; 32], share: &[u8; 32], recipient: &[u8; 32]) -> Zeroizing<[u8; 32]> {
    let salt = [share.as_slice(), recipient].concat();
    derive(shared, &salt, "age-encryption.org/v1/X25519")
}

/// The header entry for one recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Stanza {
    words: Vec<String>,
    body: Vec<u8>,
}

/// A parsed header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    stanzas: Vec<Stanza>,
    /// The bytes that the MAC covers.
    covered: Vec<u8>,
    mac: [u8; 32],
}

/// An error from parsing a header or recovering its key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeaderError {
    /// The file isn't a backup.
    #[error("the file is not a Waxseal backup")]
    NoBackup,
    /// The file is ASCII-armored, as written by `age -a`.
    #[error(
        "the file is ASCII-armored; decrypt it with `age -d` and encrypt it again without `-a`"
    )]
    Armored,
    /// Part of the header can't be parsed.
    #[error("the backup header is corrupt at line {line}")]
    Malformed {
        /// Line number, starting at 1.
        line: usize,
    },
    /// The file ends in the middle of the header.
    #[error(
        "the backup ends in the middle of its header; only the beginning of the file was copied"
    )]
    Cut,
    /// The header exceeds the size limit.
    #[error("the backup header is larger than {MAX_HEADER_BYTES} bytes")]
    TooLong,
    /// The backup accepts this kind of key or passphrase, but the given one doesn't match.
    #[error("{given} is not the right one for this backup")]
    Wrong {
        /// The kind of identity that was tried.
        given: &'static str,
    },
    /// The header has no entry for this kind of identity.
    #[error("{given} cannot decrypt this backup; it requires {openers}")]
    Unopened {
        /// The kind of identity that was tried.
        given: &'static str,
        /// The kinds of identities that the header accepts.
        openers: String,
    },
    /// The key is correct, but the header has been modified.
    #[error("the backup header was modified after the backup was created")]
    Changed,
    /// The header requires more memory or time than any Waxseal release uses.
    #[error(
        "the backup is corrupt: checking a passphrase would require an unusual amount of memory"
    )]
    Cost,
    /// The header has so many passphrase entries that trying them all would take too long.
    #[error("the backup has {found} passphrases, but the maximum is {MAX_PASSPHRASES}")]
    TooManyPassphrases {
        /// Number of passphrase entries.
        found: usize,
    },
}

/// Checks that a backup for these recipients stays within the limits of [`Header::open`].
///
/// # Errors
/// Returns [`HeaderError::Cost`] or [`HeaderError::TooManyPassphrases`].
pub fn check_passphrase_cost(recipients: &[Recipient]) -> Result<(), HeaderError> {
    passphrase_work(recipients.iter().map(Recipient::words)).map(drop)
}

/// Returns the work needed to try one passphrase against stanzas with these arguments.
fn passphrase_work<'a>(stanzas: impl Iterator<Item = &'a [String]>) -> Result<u64, HeaderError> {
    let (mut found, mut work) = (0, 0);
    for words in stanzas.filter(|words| words[0] == PASSPHRASE_STANZA) {
        let (_, cost) = passphrase_settings(words).ok_or(HeaderError::Cost)?;
        found += 1;
        work += cost.work();
    }
    if found > MAX_PASSPHRASES {
        return Err(HeaderError::TooManyPassphrases { found });
    }
    if work > PassphraseCost::MAX_WORK {
        return Err(HeaderError::Cost);
    }
    Ok(work)
}

impl Header {
    /// Parses the header at the start of `bytes` and returns it with its length. Returns `None` if
    /// more bytes are needed.
    ///
    /// # Errors
    /// Returns a [`HeaderError`] if the header is invalid.
    pub fn parse(bytes: &[u8]) -> Result<Option<(Header, usize)>, HeaderError> {
        let mut stanzas: Vec<Stanza> = Vec::new();
        let (mut at, mut number, mut is_open) = (0, 0, false);
        let mut word_count = 0;
        loop {
            let rest = &bytes[at..];
            if number == 0 && rest.starts_with(b"-----BEGIN AGE") {
                return Err(HeaderError::Armored);
            }
            let intro = &INTRO.as_bytes()[..rest.len().min(INTRO.len())];
            if number == 0 && !rest.starts_with(intro) {
                return Err(HeaderError::NoBackup);
            }
            let Some(length) = rest.iter().position(|byte| *byte == b'\n') else {
                return if bytes.len() > MAX_HEADER_BYTES {
                    Err(HeaderError::TooLong)
                } else {
                    Ok(None)
                };
            };
            number += 1;
            let malformed = HeaderError::Malformed { line: number };
            let line = std::str::from_utf8(&rest[..length]).map_err(|_| malformed.clone())?;
            let next = at + length + 1;
            if next > MAX_HEADER_BYTES {
                return Err(HeaderError::TooLong);
            }
            match line {
                INTRO if number == 1 => {}
                _ if number == 1 => return Err(HeaderError::NoBackup),
                _ if is_open => {
                    let stanza = stanzas.last_mut().ok_or(malformed.clone())?;
                    let part = STANDARD_NO_PAD.decode(line);
                    stanza.body.extend(part.map_err(|_| malformed.clone())?);
                    if line.len() > LINE {
                        return Err(malformed);
                    }
                    is_open = line.len() == LINE;
                }
                _ => {
                    if let Some(mac) = line.strip_prefix("--- ") {
                        let mac = STANDARD_NO_PAD.decode(mac).ok();
                        let mac = mac.and_then(|mac| mac.try_into().ok()).ok_or(malformed)?;
                        let covered = bytes[..at + 3].to_vec();
                        let header = Header {
                            stanzas,
                            covered,
                            mac,
                        };
                        return Ok(Some((header, next)));
                    }
                    let words = line.strip_prefix("-> ").ok_or(malformed.clone())?;
                    word_count += words.split(' ').count();
                    if word_count > MAX_WORDS {
                        return Err(malformed);
                    }
                    let words: Vec<_> = words.split(' ').map(str::to_owned).collect();
                    let is_word = |word: &String| {
                        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic())
                    };
                    if !words.iter().all(is_word) {
                        return Err(malformed);
                    }
                    stanzas.push(Stanza {
                        words,
                        body: Vec::new(),
                    });
                    is_open = true;
                }
            }
            at = next;
        }
    }

    /// Returns the cluster that wrote the backup, if the header names one. Only [`Header::open`]
    /// can tell whether the header is authentic.
    pub fn mark(&self) -> Option<ClusterMark> {
        self.stanzas
            .iter()
            .find_map(|stanza| match &stanza.words[..] {
                [kind, id, lineage] if kind == MARK_STANZA => Some(ClusterMark::new(id, lineage)),
                _ => None,
            })
    }

    /// Returns true if a passphrase or a recipient's secret key can decrypt the backup.
    pub fn has_recipients(&self) -> bool {
        let is_recipient = |it: &Stanza| [KEY_STANZA, PASSPHRASE_STANZA].contains(&&*it.words[0]);
        self.stanzas.iter().any(is_recipient)
    }

    /// Describes the kinds of identities that can decrypt the backup.
    pub fn openers(&self) -> String {
        let kinds = [
            (PASSPHRASE_STANZA, "a passphrase"),
            (KEY_STANZA, "a recipient's secret key"),
            (
                UNLOCK_KEY_STANZA,
                "the cluster's unlock key from when the backup was created",
            ),
        ];
        let is_there = |kind: &str| self.stanzas.iter().any(|stanza| stanza.words[0] == kind);
        let found: Vec<_> = kinds
            .into_iter()
            .filter(|(kind, _)| is_there(kind))
            .map(|(_, text)| text)
            .collect();
        if found.is_empty() {
            "a type of key that this version does not support".to_owned()
        } else {
            found.join(", or ")
        }
    }

    /// Tries the identities in order, within one limit on the total key derivation work.
    ///
    /// # Errors
    /// See [`Header::open`].
    pub fn open_with_any(&self, identities: &[Identity]) -> Result<FileKey, HeaderError> {
        let mut spent = 0;
        let mut rejection = HeaderError::Unopened {
            given: "an empty list of keys",
            openers: self.openers(),
        };
        for identity in identities {
            spent += self.work_for(identity)?;
            if spent > PassphraseCost::MAX_WORK {
                return Err(HeaderError::Cost);
            }
            match self.open(identity) {
                Err(error @ (HeaderError::Wrong { .. } | HeaderError::Unopened { .. })) => {
                    rejection = error;
                }
                outcome => return outcome,
            }
        }
        Err(rejection)
    }

    fn work_for(&self, identity: &Identity) -> Result<u64, HeaderError> {
        match identity {
            Identity::Passphrase(_) => {
                passphrase_work(self.stanzas.iter().map(|stanza| stanza.words.as_slice()))
            }
            Identity::Key(_) | Identity::UnlockKey(_) => Ok(0),
        }
    }

    /// Decrypts the file key.
    ///
    /// # Errors
    /// Returns [`HeaderError::Wrong`], [`HeaderError::Unopened`], [`HeaderError::Changed`], or an
    /// error from [`check_passphrase_cost`].
    pub fn open(&self, identity: &Identity) -> Result<FileKey, HeaderError> {
        self.work_for(identity)?;
        let (kind, given) = match identity {
            Identity::Key(_) => (KEY_STANZA, "this secret key"),
            Identity::Passphrase(_) => (PASSPHRASE_STANZA, "this passphrase"),
            Identity::UnlockKey(_) => (UNLOCK_KEY_STANZA, "this unlock key"),
        };
        let mut alike = self.stanzas.iter().filter(|stanza| stanza.words[0] == kind);
        for stanza in alike.clone() {
            let secret = match identity {
                Identity::Key(secret) => StaticSecret::clone(secret),
                Identity::UnlockKey(key) => secret_from_unlock_key(key),
                Identity::Passphrase(passphrase) => {
                    let (salt, cost) =
                        passphrase_settings(&stanza.words).ok_or(HeaderError::Cost)?;
                    secret_from_passphrase(passphrase, &salt, cost).ok_or(HeaderError::Cost)?
                }
            };
            if let Some(key) = stanza.open(&secret) {
                let is_whole = key.mac(&self.covered).ct_eq(&self.mac);
                return if bool::from(is_whole) {
                    Ok(key)
                } else {
                    Err(HeaderError::Changed)
                };
            }
        }
        Err(match alike.next() {
            Some(_) => HeaderError::Wrong { given },
            None => HeaderError::Unopened {
                given,
                openers: self.openers(),
            },
        })
    }
}

fn passphrase_settings(words: &[String]) -> Option<(Vec<u8>, PassphraseCost)> {
    let [_, salt, memory, passes, ..] = words else {
        return None;
    };
    let cost = PassphraseCost {
        memory_kib: memory.parse().ok()?,
        passes: passes.parse().ok()?,
    };
    let salt = STANDARD_NO_PAD.decode(salt).ok()?;
    cost.is_within_limits().then_some((salt, cost))
}

impl Stanza {
    fn open(&self, secret: &StaticSecret) -> Option<FileKey> {
        let share = STANDARD_NO_PAD.decode(self.words.last()?).ok()?;
        let share = <[u8; 32]>::try_from(share).ok()?;
        let shared = secret.diffie_hellman(&PublicKey::from(share));
        let recipient = PublicKey::from(secret);
        let key = wrapping_key(shared.as_bytes(), &share, recipient.as_bytes());
        if !shared.was_contributory() || self.body.len() != FILE_KEY_BYTES + TAG_BYTES {
            return None;
        }
        let (body, tag) = self.body.split_at(FILE_KEY_BYTES);
        let mut body = Zeroizing::new(<[u8; FILE_KEY_BYTES]>::try_from(body).ok()?);
        let tag = Tag::<ChaCha20Poly1305>::try_from(tag).ok()?;
        ChaCha20Poly1305::new((&*key).into())
            .decrypt_inout_detached(
                &Nonce::<ChaCha20Poly1305>::default(),
                &[],
                body.as_mut_slice().into(),
                &tag,
            )
            .ok()?;
        Some(FileKey::new(&body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::UnlockKey;

    fn sealed(recipients: &[Recipient]) -> Vec<u8> {
        let secrets = recipients.iter().zip(1..);
        let secrets = secrets.map(|(one, secret)| (one.clone(), Zeroizing::new([secret; 32])));
        seal_header(&FileKey::new(&[7; 16]), &secrets.collect::<Vec<_>>())
    }

    fn open(header: &[u8], identity: &Identity) -> Result<[u8; 16], HeaderError> {
        let (parsed, length) = Header::parse(header)?.ok_or(HeaderError::Cut)?;
        assert!(length <= header.len());
        parsed.open(identity).map(|key| *key.expose_bytes())
    }

    fn passphrase(text: &str) -> Identity {
        Identity::Passphrase(Zeroizing::new(text.to_owned()))
    }

    fn unlock_key(byte: u8) -> UnlockKey {
        UnlockKey::from_slice(&[byte; 32]).unwrap()
    }

    const CHEAP: PassphraseCost = PassphraseCost {
        memory_kib: 8,
        passes: 1,
    };

    #[test]
    fn wrong_keys_and_changed_headers_are_refused() {
        let header = sealed(&[
            Recipient::of_passphrase("right", [1; 16], CHEAP),
            Recipient::of_unlock_key(&unlock_key(1)),
        ]);
        let wrong = |given| Err(HeaderError::Wrong { given });
        assert_eq!(
            open(&header, &passphrase("wrong")),
            wrong("this passphrase")
        );
        let other = Identity::UnlockKey(unlock_key(2));
        assert_eq!(open(&header, &other), wrong("this unlock key"));
        let key = Identity::Key(Box::new(StaticSecret::from([5; 32])));
        let told = open(&header, &key).unwrap_err().to_string();
        assert!(
            told.contains("it requires a passphrase, or the cluster's unlock key"),
            "{told}"
        );
        // A flipped bit is detected at any position.
        for place in 0..header.len() {
            let mut changed = header.clone();
            changed[place] ^= 1;
            assert!(
                open(&changed, &passphrase("right")).is_err(),
                "byte {place}"
            );
        }
        for length in 0..header.len() {
            let cut = Header::parse(&header[..length]);
            assert_eq!(cut, Ok(None), "{length} bytes");
        }
    }

    #[test]
    fn other_files_are_named_as_such() {
        for (file, error) in [
            (&b"PK\x03\x04"[..], HeaderError::NoBackup),
            (
                b"-----BEGIN AGE ENCRYPTED FILE-----\n",
                HeaderError::Armored,
            ),
            (b"age-encryption.org/v2\n", HeaderError::NoBackup),
            (
                b"age-encryption.org/v1\nX\n",
                HeaderError::Malformed { line: 2 },
            ),
            (
                b"age-encryption.org/v1\n-> a  b\n",
                HeaderError::Malformed { line: 2 },
            ),
            (
                b"age-encryption.org/v1\n-> a\n!\n",
                HeaderError::Malformed { line: 3 },
            ),
        ] {
            assert_eq!(Header::parse(file), Err(error));
        }
        let endless = [INTRO.as_bytes(), b"\n", &[b'x'; MAX_HEADER_BYTES]].concat();
        assert_eq!(Header::parse(&endless), Err(HeaderError::TooLong));
        // A passphrase entry can't demand more resources than a host has.
        let dear = b"age-encryption.org/v1\n-> waxseal/argon2id AQ 4000000000 1 AQ\nAA\n--- ";
        let dear = [dear.as_slice(), &[b'A'; 43], b"\n"].concat();
        assert_eq!(open(&dear, &passphrase("x")), Err(HeaderError::Cost));
    }

    #[test]
    fn the_number_of_arguments_is_limited() {
        let parse = |stanzas: String| Header::parse(format!("{INTRO}\n{stanzas}").as_bytes());
        assert_eq!(parse("-> a\n\n".repeat(MAX_WORDS)), Ok(None));
        let line = 2 * MAX_WORDS + 2;
        let many_stanzas = parse("-> a\n\n".repeat(MAX_WORDS + 1));
        assert_eq!(many_stanzas, Err(HeaderError::Malformed { line }));
        let one_stanza = parse(format!("->{}\n", " a".repeat(MAX_WORDS + 1)));
        assert_eq!(one_stanza, Err(HeaderError::Malformed { line: 2 }));
    }

    #[test]
    fn the_total_work_for_one_header_is_limited() {
        let cheap = Recipient::of_passphrase("right", [1; 16], CHEAP);
        let many = vec![cheap.clone(); MAX_PASSPHRASES + 1];
        let too_many = HeaderError::TooManyPassphrases { found: many.len() };
        assert_eq!(check_passphrase_cost(&many), Err(too_many.clone()));
        assert_eq!(open(&sealed(&many), &passphrase("right")), Err(too_many));
        assert_eq!(open(&sealed(&many[1..]), &passphrase("right")), Ok([7; 16]));
        // Each entry is within the limit, but their sum isn't.
        let mut costly = cheap.clone();
        costly.words[2] = (1024 * 1024).to_string();
        costly.words[3] = "16".to_owned();
        assert_eq!(check_passphrase_cost(std::slice::from_ref(&costly)), Ok(()));
        let header = sealed(&[cheap, costly, Recipient::of_unlock_key(&unlock_key(1))]);
        assert_eq!(open(&header, &passphrase("right")), Err(HeaderError::Cost));
        let key = Identity::UnlockKey(unlock_key(1));
        assert_eq!(open(&header, &key), Ok([7; 16]));
    }

    #[test]
    fn each_who_may_opens_it() {
        let secret = StaticSecret::from([9; 32]);
        let public = PublicKey::from(&secret).to_bytes();
        let header = sealed(&[
            Recipient::from_parts(vec![KEY_STANZA.to_owned()], public).unwrap(),
            Recipient::of_passphrase("right", [1; 16], CHEAP),
            Recipient::of_unlock_key(&unlock_key(1)),
        ]);
        for identity in [
            Identity::Key(Box::new(secret)),
            passphrase("right"),
            Identity::UnlockKey(unlock_key(1)),
        ] {
            assert_eq!(open(&header, &identity), Ok([7; 16]), "{identity:?}");
        }
    }
}
