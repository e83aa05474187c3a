//! The machine file, which lets other managers unlock this one. It holds the machine's own key,
//! plus the unlock key sealed with a secret that only the other managers have.
//!
//! | Offset | Length | Contents (big-endian) |
//! |---|---|---|
//! | 0 | 16 | standard preamble with magic `WXSMACHN` |
//! | 16 | 2, n | length-prefixed machine key in PKCS#8 PEM format |
//! | | 1 | number of sealed copies |
//! | | 32, 16 | per copy: salt and key check value |
//! | | 2, n | per copy: length-prefixed sealed unlock keys (32 bytes each) and their tag |
//! | | 4 | CRC-32 of all preceding bytes |

use std::fmt;

use zeroize::Zeroizing;

use crate::aead::{HEADER_NONCE, TAG_LEN};
use crate::codec::{self, FormatError, Reader};
use crate::keys::{Kek, KeyCheck, SALT_LEN};
use crate::{UnlockKey, unlock::unlock_key::UNLOCK_KEY_LEN};

/// The format version that this binary writes.
pub const MACHINE_FILE_FORMAT: u16 = 1;
/// Maximum file size. A machine key and two copies of a few unlock keys take far less.
pub const MAX_MACHINE_FILE_BYTES: usize = 4096;

const MAGIC: &[u8; 8] = b"WXSMACHN";
const WHAT: &str = "the machine key file";
/// While the peer unlock secret is being replaced, the old and new secrets each have a copy.
const MAX_COPIES: usize = 2;

/// The manager that a machine file belongs to. Its IDs are needed to open the sealed keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineOwner<'a> {
    /// The cluster ID.
    pub cluster_id: &'a str,
    /// The node ID.
    pub node_id: &'a str,
}

/// The machine's key and its sealed copies of the unlock key.
pub struct MachineFile {
    key: Zeroizing<Vec<u8>>,
    /// Newest first.
    copies: Vec<SealedCopy>,
}

struct SealedCopy {
    salt: [u8; SALT_LEN],
    check: KeyCheck,
    sealed: Vec<u8>,
}

impl MachineFile {
    /// Creates a file for a machine key in PKCS#8 PEM format.
    pub fn new(key: Zeroizing<Vec<u8>>) -> Self {
        let copies = Vec::new();
        Self { key, copies }
    }

    /// Returns the machine's key in PKCS#8 PEM format.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Seals unlock keys with a secret. The previous copy is kept until [`Self::keep_only`] is
    /// called. `salt` must be random and never reused.
    pub fn seal(
        &mut self,
        secret: &UnlockKey,
        owner: MachineOwner<'_>,
        salt: [u8; SALT_LEN],
        keys: &[&UnlockKey],
    ) {
        let kek = derive(secret, owner, &salt);
        let mut sealed = Vec::with_capacity(keys.len() * UNLOCK_KEY_LEN + TAG_LEN);
        for key in keys {
            sealed.extend_from_slice(key.expose_bytes());
        }
        let tag = kek.sealer().seal(HEADER_NONCE, &salt, &mut sealed);
        sealed.extend_from_slice(&tag);
        let check = kek.check();
        let copy = SealedCopy {
            salt,
            check,
            sealed,
        };
        self.copies.insert(0, copy);
        self.copies.truncate(MAX_COPIES);
    }

    /// Drops all copies that this secret can't open.
    pub fn keep_only(&mut self, secret: &UnlockKey, owner: MachineOwner<'_>) {
        let opens = |copy: &SealedCopy| derive(secret, owner, &copy.salt).check() == copy.check;
        self.copies.retain(opens);
    }

    /// Returns the unlock keys sealed with this secret, or `None` if no copy matches.
    pub fn open(&self, secret: &UnlockKey, owner: MachineOwner<'_>) -> Option<Vec<UnlockKey>> {
        self.copies.iter().find_map(|copy| {
            let kek = derive(secret, owner, &copy.salt);
            let (sealed, tag) = copy.sealed.split_last_chunk::<TAG_LEN>()?;
            if kek.check() != copy.check {
                return None;
            }
            let mut keys = Zeroizing::new(sealed.to_vec());
            let opened = kek.sealer().open(HEADER_NONCE, &copy.salt, &mut keys, tag);
            opened.ok()?;
            let keys = keys.chunks(UNLOCK_KEY_LEN).map(UnlockKey::from_slice);
            keys.collect::<Result<Vec<_>, _>>().ok()
        })
    }

    /// Encodes the file.
    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_MACHINE_FILE_BYTES));
        bytes.extend_from_slice(&codec::preamble(MAGIC, MACHINE_FILE_FORMAT));
        codec::put_short_bytes(&mut bytes, &self.key);
        bytes.push(u8::try_from(self.copies.len()).unwrap_or(0));
        for copy in &self.copies {
            bytes.extend_from_slice(&copy.salt);
            bytes.extend_from_slice(&copy.check.0);
            codec::put_short_bytes(&mut bytes, &copy.sealed);
        }
        let crc = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&crc.to_be_bytes());
        bytes
    }

    /// Decodes a file.
    ///
    /// # Errors
    /// Returns [`FormatError::Damaged`] or [`FormatError::TooNew`].
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        codec::check_preamble(bytes, MAGIC, MACHINE_FILE_FORMAT, WHAT)?;
        let content = bytes.split_last_chunk::<4>();
        let content =
            content.filter(|(content, crc)| crc32fast::hash(content) == u32::from_be_bytes(**crc));
        let read = |(content, _crc): (&[u8], &[u8; 4])| {
            let mut reader = Reader(content.get(codec::PREAMBLE_LEN..)?);
            let key = Zeroizing::new(reader.short_bytes()?.to_vec());
            let count = usize::from(reader.u8()?);
            let copies = (0..count.min(MAX_COPIES + 1)).map(|_| {
                Some(SealedCopy {
                    salt: reader.array()?,
                    check: KeyCheck(reader.array()?),
                    sealed: reader.short_bytes()?.to_vec(),
                })
            });
            let copies: Vec<SealedCopy> = copies.collect::<Option<_>>()?;
            (copies.len() <= MAX_COPIES && reader.is_empty()).then_some(Self { key, copies })
        };
        let file = content.and_then(read);
        file.ok_or(FormatError::Damaged { what: WHAT })
    }
}

impl fmt::Debug for MachineFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MachineFile(..)")
    }
}

fn derive(secret: &UnlockKey, owner: MachineOwner<'_>, salt: &[u8; SALT_LEN]) -> Kek {
    let MachineOwner {
        cluster_id,
        node_id,
    } = owner;
    let context = [&b"machine"[..], cluster_id.as_bytes(), node_id.as_bytes()];
    Kek::derive(secret, salt, &context)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: MachineOwner<'static> = MachineOwner {
        cluster_id: "cluster",
        node_id: "node",
    };

    fn key(byte: u8) -> UnlockKey {
        UnlockKey::from_slice(&[byte; 32]).unwrap()
    }

    fn file() -> MachineFile {
        let mut file = MachineFile::new(Zeroizing::new(b"pkcs8".to_vec()));
        file.seal(&key(1), OWNER, [5; 32], &[&key(7)]);
        file.seal(&key(2), OWNER, [6; 32], &[&key(8), &key(7)]);
        file
    }

    #[test]
    fn every_change_is_refused() {
        let bytes = file().encode();
        let whole = MachineFile::decode(&bytes).unwrap();
        assert_eq!(whole.key(), b"pkcs8");
        for place in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[place] ^= 1;
            assert!(MachineFile::decode(&changed).is_err(), "{place}");
            assert!(MachineFile::decode(&bytes[..place]).is_err(), "{place}");
        }
    }

    #[test]
    fn only_the_right_secret_opens_a_copy_and_only_for_its_node() {
        let file = MachineFile::decode(&file().encode()).unwrap();
        assert!(file.open(&key(3), OWNER).is_none());
        let other = MachineOwner {
            node_id: "other",
            ..OWNER
        };
        assert!(file.open(&key(1), other).is_none());
        assert_eq!(file.open(&key(1), OWNER), Some(vec![key(7)]));
        assert_eq!(file.open(&key(2), OWNER), Some(vec![key(8), key(7)]));
        assert_eq!(format!("{file:?}"), "MachineFile(..)");
    }

    #[test]
    fn a_former_secret_opens_nothing_in_the_end() {
        let mut file = file();
        file.keep_only(&key(2), OWNER);
        assert!(file.open(&key(1), OWNER).is_none());
        assert!(file.open(&key(2), OWNER).is_some());
        file.seal(&key(3), OWNER, [7; 32], &[&key(9)]);
        file.seal(&key(4), OWNER, [8; 32], &[&key(9)]);
        assert!(file.open(&key(2), OWNER).is_none());
        assert!(file.open(&key(3), OWNER).is_some());
    }

    #[test]
    fn reads_the_golden_file() {
        let golden = include_bytes!("../tests/golden/machine-file-v1.bin");
        assert_eq!(file().encode()[..], golden[..]);
        let read = MachineFile::decode(golden).unwrap();
        assert_eq!(read.open(&key(2), OWNER), Some(vec![key(8), key(7)]));
    }
}
