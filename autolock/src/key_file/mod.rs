//! A node's key file, which holds its TLS key and, on a manager, the DEKs for its log.
//!
//! All keys are in a single PEM file so that one rename replaces them atomically. An unsealed file
//! has a `PRIVATE KEY` block, which OpenSSL can read, and a `WAXSEAL KEY CHAIN` block. A sealed
//! file has a single `WAXSEAL SEALED KEY CHAIN` block with all keys. The `WAXSEAL` blocks use this
//! format:
//!
//! | Offset | Length | Contents |
//! |---|---|---|
//! | 0 | 16 | preamble: magic `WXSKEYCH`, format version, CRC-32 |
//! | 16 | 1 | 0 if unsealed, 1 if sealed |
//! | 17 | 8 | unlock key epoch |
//! | 25 | 2 + n | cluster ID, empty until the node has one |
//! | | 2 + n | node ID, empty until the node has one |
//! | | 32 | salt if sealed, otherwise SHA-256 of the rest of the block and the PKCS#8 DER |
//! | | 16 | key check value, if sealed |
//! | | rest | the keys; if sealed, AES-256-GCM under the KEK plus its tag, with the above as AAD |
//! | | 4 | CRC-32 of all preceding bytes, if sealed; distinguishes corruption from a wrong key |

mod pem;

use std::fmt;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::aead::{HEADER_NONCE, TAG_LEN};
use crate::codec::{FormatError, PREAMBLE_LEN, Reader};
use crate::keys::{Dek, DekRing, Kek, KeyCheck, SALT_LEN};
use crate::{UnlockKey, codec};

/// The format version that this binary writes.
pub const KEY_FILE_FORMAT: u16 = 1;

/// Maximum key file size. A PKCS#8 key, 17 DEKs, and two IDs take about 2 KiB.
pub const MAX_KEY_FILE_BYTES: usize = 64 * 1024;

/// Maximum number of DEKs from unfinished rotations. Taking a snapshot finishes a rotation.
pub const MAX_RETIRED_DEKS: usize = 16;

const MAGIC: &[u8; 8] = b"WXSKEYCH";
const LABEL_PKCS8: &str = "PRIVATE KEY";
const LABEL_OPEN: &str = "WAXSEAL KEY CHAIN";
const LABEL_SEALED: &str = "WAXSEAL SEALED KEY CHAIN";
const WHAT: &str = "the key file";

/// A node's decrypted key file.
pub struct KeyFile {
    /// The unencrypted header.
    pub header: KeyFileHeader,
    /// The TLS key in PKCS#8 DER format.
    node_key: Zeroizing<Vec<u8>>,
    /// The keys for the Raft log, or `None` on a worker.
    pub raft: Option<RaftKeys>,
}

/// The unencrypted header of a key file. It is authenticated if the file is sealed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFileHeader {
    /// The cluster ID. Empty until the node has been accepted.
    pub cluster_id: String,
    /// The node ID. Empty until the node has been accepted.
    pub node_id: String,
    /// The unlock key epoch, which is tracked even without a key. See
    /// [`UnlockState`](crate::unlock::key_change::UnlockState).
    pub kek_epoch: u64,
}

/// The keys for a manager's Raft log.
#[derive(Debug)]
pub struct RaftKeys {
    /// The manager's random Raft ID.
    pub raft_id: u64,
    /// The key used to seal new data.
    pub current: Dek,
    /// Keys from unfinished rotations, newest first. Files on disk may still use them.
    pub retired: Vec<Dek>,
}

impl RaftKeys {
    /// Returns copies of all DEKs for opening the log.
    pub fn deks(&self) -> DekRing {
        DekRing::new(
            self.current.duplicate(),
            self.retired.iter().map(Dek::duplicate),
        )
    }
}

/// An error from opening a key file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The file is sealed, but no unlock key was given.
    #[error("the key file is locked")]
    Locked(KeyFileHeader),
    /// The file was sealed with a different key.
    #[error(
        "this unlock key cannot decrypt the key file; use the key from epoch {}, which is the \
         last key that this node received",
        .0.kek_epoch
    )]
    WrongKey(KeyFileHeader),
    /// An unlock key was given, but the file isn't sealed. The file is rejected because an attacker
    /// may have replaced it.
    #[error(
        "an unlock key was given, but the key file is not encrypted; if autolock was disabled, \
         start without a key"
    )]
    NotSealed(KeyFileHeader),
    /// The file is corrupt.
    #[error("the key file is corrupt ({what})")]
    Damaged {
        /// Description of the problem.
        what: &'static str,
    },
    /// The file was written by a newer version of Waxseal.
    #[error(
        "the key file uses format version {version}, but this binary only supports up to version \
         {supported}"
    )]
    TooNew {
        /// The file's format version.
        version: u16,
        /// The latest format version that this binary supports.
        supported: u16,
    },
}

/// Too many DEK rotations are unfinished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "{MAX_RETIRED_DEKS} rotations of the Raft log key are unfinished; wait for the next snapshot"
)]
pub struct TooManyRetiredDeks;

impl KeyFile {
    /// Creates a key file from a node's TLS key in PKCS#8 PEM format.
    ///
    /// # Errors
    /// Returns [`OpenError::Damaged`] if `pkcs8_pem` isn't a single `PRIVATE KEY` block.
    pub fn new(
        header: KeyFileHeader,
        pkcs8_pem: &str,
        raft: Option<RaftKeys>,
    ) -> Result<Self, OpenError> {
        let mut file = Self {
            header,
            node_key: Zeroizing::default(),
            raft,
        };
        file.replace_node_key(pkcs8_pem)?;
        Ok(file)
    }

    /// Returns the TLS key in PKCS#8 PEM format.
    pub fn node_key_pkcs8_pem(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::default();
        pem::encode(&mut text, LABEL_PKCS8, &self.node_key);
        text
    }

    /// Replaces the TLS key. On error, the key is unchanged.
    ///
    /// # Errors
    /// Returns [`OpenError::Damaged`] if `pkcs8_pem` isn't a single `PRIVATE KEY` block.
    pub fn replace_node_key(&mut self, pkcs8_pem: &str) -> Result<(), OpenError> {
        let what = "expected exactly one PKCS#8 private key";
        let blocks = parse_bounded(pkcs8_pem)?;
        match <[pem::Block; 1]>::try_from(blocks) {
            Ok([block]) if block.label == LABEL_PKCS8 && !block.bytes.is_empty() => {
                self.node_key = block.bytes;
                Ok(())
            }
            _ => Err(OpenError::Damaged { what }),
        }
    }

    /// Makes `new` the current DEK and keeps the previous DEK for the files that still use it.
    /// Write the key file before passing the new key to the store. Does nothing on a worker or if
    /// `new` is already the current key.
    ///
    /// # Errors
    /// Returns [`TooManyRetiredDeks`] without changing anything.
    pub fn rotate_dek(&mut self, new: Dek) -> Result<(), TooManyRetiredDeks> {
        let Some(raft) = &mut self.raft else {
            return Ok(());
        };
        if raft.current.id() == new.id() {
            return Ok(());
        }
        if raft.retired.len() >= MAX_RETIRED_DEKS {
            return Err(TooManyRetiredDeks);
        }
        let former = std::mem::replace(&mut raft.current, new);
        raft.retired.insert(0, former);
        Ok(())
    }

    /// Encodes the file as unsealed PEM.
    pub fn encode_open(&self) -> Zeroizing<String> {
        let mut head = self.encode_header(false);
        let keys = self.encode_raft_keys();
        head.extend_from_slice(&self.digest_open(&head, &keys));
        let mut block = Zeroizing::new(Vec::with_capacity(head.len() + keys.len()));
        block.extend_from_slice(&head);
        block.extend_from_slice(&keys);
        let mut text = self.node_key_pkcs8_pem();
        pem::encode(&mut text, LABEL_OPEN, &block);
        text
    }

    /// Encodes the file as PEM, sealed with the unlock key. `salt` must be random and never reused.
    pub fn encode_sealed(
        &self,
        unlock_key: &UnlockKey,
        salt: &[u8; SALT_LEN],
    ) -> Zeroizing<String> {
        let mut block = self.encode_header(true);
        let kek = Kek::derive(unlock_key, salt, &[&block]);
        block.extend_from_slice(salt);
        block.extend_from_slice(&kek.check().0);
        let raft = self.encode_raft_keys();
        let mut body = Zeroizing::new(Vec::with_capacity(2 + self.node_key.len() + raft.len()));
        codec::put_short_bytes(&mut body, &self.node_key);
        body.extend_from_slice(&raft);
        let tag = kek.sealer().seal(HEADER_NONCE, &block, &mut body);
        block.extend_from_slice(&body);
        block.extend_from_slice(&tag);
        let crc = crc32fast::hash(&block);
        block.extend_from_slice(&crc.to_be_bytes());
        let mut text = Zeroizing::default();
        pem::encode(&mut text, LABEL_SEALED, &block);
        text
    }

    /// Returns a file's header and whether the file is sealed. This needs no key and isn't
    /// authenticated, so use it only for status output and messages.
    ///
    /// # Errors
    /// Returns [`OpenError::Damaged`] or [`OpenError::TooNew`].
    pub fn peek(text: &str) -> Result<(KeyFileHeader, Sealing), OpenError> {
        let parts = Parts::split(text)?;
        let mut reader = Reader(&parts.block);
        let (header, sealed) = read_header(&mut reader)?;
        Ok((
            header,
            if sealed {
                Sealing::Sealed
            } else {
                Sealing::Open
            },
        ))
    }

    /// Opens a key file. The file must be sealed if an unlock key is given, and unsealed otherwise.
    ///
    /// # Errors
    /// See [`OpenError`]. Only [`OpenError::Locked`] and [`OpenError::WrongKey`] mean "locked".
    pub fn open(text: &str, unlock_key: Option<&UnlockKey>) -> Result<Self, OpenError> {
        let parts = Parts::split(text)?;
        let mut reader = Reader(&parts.block);
        let (header, sealed) = read_header(&mut reader)?;
        let head_len = parts.block.len() - reader.0.len();
        match (sealed, parts.node_key, unlock_key) {
            (true, None, Some(key)) => Self::open_sealed(header, &parts.block, head_len, key),
            (true, None, None) => Err(OpenError::Locked(header)),
            (false, Some(_), Some(_)) => Err(OpenError::NotSealed(header)),
            (false, Some(node_key), None) => {
                Self::open_plain(header, &parts.block, head_len, node_key)
            }
            _ => Err(OpenError::Damaged {
                what: "the PEM label does not match the contents",
            }),
        }
    }

    fn open_sealed(
        header: KeyFileHeader,
        block: &[u8],
        head_len: usize,
        unlock_key: &UnlockKey,
    ) -> Result<Self, OpenError> {
        let short = OpenError::Damaged {
            what: "the file is truncated",
        };
        // 1. The checksum detects corruption.
        let (block, crc) = block.split_last_chunk::<4>().ok_or(short.clone())?;
        if crc32fast::hash(block) != u32::from_be_bytes(*crc) {
            return Err(OpenError::Damaged {
                what: "checksum mismatch",
            });
        }
        let (head, rest) = block.split_at_checked(head_len).ok_or(short.clone())?;
        let mut reader = Reader(rest);
        let salt: [u8; SALT_LEN] = reader.array().ok_or(short.clone())?;
        let check = KeyCheck(reader.array().ok_or(short.clone())?);
        let (body, tag) = reader.0.split_last_chunk::<TAG_LEN>().ok_or(short)?;
        // 2. The key check value detects a wrong key. 3. The tag detects tampering.
        let kek = Kek::derive(unlock_key, &salt, &[head]);
        if kek.check() != check {
            return Err(OpenError::WrongKey(header));
        }
        let aad = &block[..head_len + SALT_LEN + check.0.len()];
        let mut keys = Zeroizing::new(body.to_vec());
        kek.sealer()
            .open(HEADER_NONCE, aad, &mut keys, tag)
            .map_err(|_| OpenError::Damaged {
                what: "authentication tag mismatch",
            })?;
        let mut reader = Reader(&keys);
        let what = "the encrypted keys are malformed";
        let node_key = reader.short_bytes().ok_or(OpenError::Damaged { what })?;
        let node_key = Zeroizing::new(node_key.to_vec());
        let raft = read_raft_keys(&mut reader).ok_or(OpenError::Damaged { what })?;
        Ok(Self {
            header,
            node_key,
            raft,
        })
    }

    fn open_plain(
        header: KeyFileHeader,
        block: &[u8],
        head_len: usize,
        node_key: Zeroizing<Vec<u8>>,
    ) -> Result<Self, OpenError> {
        let (head, rest) = block.split_at(head_len);
        let mut reader = Reader(rest);
        let digest: [u8; 32] = reader.array().ok_or(OpenError::Damaged {
            what: "the file is truncated",
        })?;
        let keys = reader.0;
        let raft = read_raft_keys(&mut reader);
        let file = Self {
            header,
            node_key,
            raft: None,
        };
        if !bool::from(file.digest_open(head, keys).ct_eq(&digest)) {
            return Err(OpenError::Damaged {
                what: "digest mismatch",
            });
        }
        let raft = raft.ok_or(OpenError::Damaged {
            what: "the Raft keys are malformed",
        })?;
        Ok(Self { raft, ..file })
    }

    fn encode_header(&self, sealed: bool) -> Vec<u8> {
        let KeyFileHeader {
            cluster_id,
            node_id,
            kek_epoch,
        } = &self.header;
        let mut out = codec::preamble(MAGIC, KEY_FILE_FORMAT).to_vec();
        out.push(sealed.into());
        out.extend_from_slice(&kek_epoch.to_be_bytes());
        codec::put_short_bytes(&mut out, cluster_id.as_bytes());
        codec::put_short_bytes(&mut out, node_id.as_bytes());
        out
    }

    fn encode_raft_keys(&self) -> Zeroizing<Vec<u8>> {
        let mut out = Zeroizing::new(Vec::with_capacity(16 + 32 * (MAX_RETIRED_DEKS + 1)));
        let Some(raft) = &self.raft else {
            out.push(0);
            return out;
        };
        out.push(1);
        out.extend_from_slice(&raft.raft_id.to_be_bytes());
        out.extend_from_slice(raft.current.expose_bytes());
        out.push(u8::try_from(raft.retired.len()).unwrap_or(u8::MAX));
        for dek in &raft.retired {
            out.extend_from_slice(dek.expose_bytes());
        }
        out
    }

    fn digest_open(&self, head: &[u8], keys: &[u8]) -> [u8; 32] {
        let mut hash = Sha256::new();
        for part in [head, keys, &self.node_key[..]] {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        hash.finalize().into()
    }
}

impl fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            header,
            node_key: _,
            raft,
        } = self;
        f.debug_struct("KeyFile")
            .field("header", header)
            .field("raft", raft)
            .finish_non_exhaustive()
    }
}

/// Whether a key file is sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sealing {
    /// Readable without a key.
    Open,
    /// Requires the unlock key.
    Sealed,
}

struct Parts {
    block: Zeroizing<Vec<u8>>,
    node_key: Option<Zeroizing<Vec<u8>>>,
}

impl Parts {
    fn split(text: &str) -> Result<Self, OpenError> {
        let (mut ours, mut node_key) = (None, None);
        for block in parse_bounded(text)? {
            let place = match block.label.as_str() {
                LABEL_OPEN | LABEL_SEALED => &mut ours,
                LABEL_PKCS8 => &mut node_key,
                _ => {
                    return Err(OpenError::Damaged {
                        what: "unknown PEM block type",
                    });
                }
            };
            if place.replace(block.bytes).is_some() {
                return Err(OpenError::Damaged {
                    what: "duplicate PEM block",
                });
            }
        }
        let block = ours.ok_or(OpenError::Damaged {
            what: "the WAXSEAL block is missing",
        })?;
        Ok(Self { block, node_key })
    }
}

fn parse_bounded(text: &str) -> Result<Vec<pem::Block>, OpenError> {
    if text.len() > MAX_KEY_FILE_BYTES {
        return Err(OpenError::Damaged {
            what: "the file is too large",
        });
    }
    pem::parse(text).ok_or(OpenError::Damaged {
        what: "invalid PEM",
    })
}

fn read_header(reader: &mut Reader<'_>) -> Result<(KeyFileHeader, bool), OpenError> {
    let what = "invalid header";
    codec::check_preamble(reader.0, MAGIC, KEY_FILE_FORMAT, WHAT).map_err(|err| match err {
        FormatError::TooNew {
            version, supported, ..
        } => OpenError::TooNew { version, supported },
        _ => OpenError::Damaged { what },
    })?;
    let mut read = || {
        reader.take(PREAMBLE_LEN)?;
        let sealed = match reader.u8()? {
            0 => false,
            1 => true,
            _ => return None,
        };
        let kek_epoch = reader.u64()?;
        let cluster_id = reader.text()?.to_owned();
        let node_id = reader.text()?.to_owned();
        Some((
            KeyFileHeader {
                cluster_id,
                node_id,
                kek_epoch,
            },
            sealed,
        ))
    };
    read().ok_or(OpenError::Damaged { what })
}

/// Parses the output of [`KeyFile::encode_raft_keys`]. Returns `None` if it is malformed.
fn read_raft_keys(reader: &mut Reader<'_>) -> Option<Option<RaftKeys>> {
    fn dek(reader: &mut Reader<'_>) -> Option<Dek> {
        Some(Dek::from_bytes(reader.take(32)?.try_into().ok()?))
    }
    let raft = match reader.u8()? {
        0 => None,
        1 => {
            let raft_id = reader.u64()?;
            let current = dek(reader)?;
            let count = usize::from(reader.u8()?);
            if count > MAX_RETIRED_DEKS {
                return None;
            }
            let retired = (0..count).map(|_| dek(reader)).collect::<Option<_>>()?;
            Some(RaftKeys {
                raft_id,
                current,
                retired,
            })
        }
        _ => return None,
    };
    reader.is_empty().then_some(raft)
}

#[cfg(test)]
mod tests;
