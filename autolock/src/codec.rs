//! Reads and writes binary fields. The readers accept arbitrary input.

/// An error from opening sealed data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FormatError {
    /// The bytes are malformed.
    #[error("{what} is corrupt")]
    Damaged {
        /// The part that is corrupt.
        what: &'static str,
    },
    /// The data was written by a newer version of Waxseal.
    #[error(
        "{what} uses format version {version}, but this binary only supports up to version \
         {supported}"
    )]
    TooNew {
        /// The part that was being read.
        what: &'static str,
        /// The data's format version.
        version: u16,
        /// The latest format version that this binary supports.
        supported: u16,
    },
    /// The data belongs to a different cluster, node, or Raft member.
    #[error("{what} was written by a different cluster or node")]
    Foreign {
        /// The part that was being read.
        what: &'static str,
    },
    /// The data is sealed with a key that isn't in the key file.
    #[error("{what} is encrypted with key {dek_id}, which is not in the key file")]
    UnknownKey {
        /// The part that was being read.
        what: &'static str,
        /// ID of the missing key.
        dek_id: crate::keys::DekId,
    },
    /// The tag doesn't match the data, its position, or the key.
    #[error("{what} failed authentication")]
    Unauthentic {
        /// The part that failed authentication.
        what: &'static str,
    },
}

/// Reads fields from the front of a slice. Methods return `None` if the input runs out.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a 16-bit length and that many bytes.
    pub(crate) fn short_bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.u16()?;
        self.take(len.into())
    }

    /// Reads a 16-bit length and that many bytes of UTF-8.
    pub(crate) fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.short_bytes()?).ok()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Appends a 16-bit length followed by the bytes.
pub(crate) fn put_short_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u16::try_from(bytes.len()).expect("names and keys are far smaller than 64 KiB");
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(bytes);
}

/// Length of the preamble shared by all sealed formats: an 8-byte magic number, a 2-byte format
/// version, 2 zero bytes, and a CRC-32 of those 12 bytes.
pub(crate) const PREAMBLE_LEN: usize = 16;

pub(crate) fn preamble(magic: &[u8; 8], version: u16) -> [u8; PREAMBLE_LEN] {
    let mut out = [0; PREAMBLE_LEN];
    out[..8].copy_from_slice(magic);
    out[8..10].copy_from_slice(&version.to_be_bytes());
    let crc = crc32fast::hash(&out[..12]);
    out[12..].copy_from_slice(&crc.to_be_bytes());
    out
}

/// Writes the CRC-32 of `head[..at]` at offset `at`, so that corruption is detected before the key
/// and owner are checked.
pub(crate) fn put_crc(head: &mut [u8], at: usize) {
    let crc = crc32fast::hash(&head[..at]);
    head[at..at + 4].copy_from_slice(&crc.to_be_bytes());
}

/// Returns whether the four bytes at `at` are the CRC-32 of the preceding bytes.
pub(crate) fn crc_matches(head: &[u8], at: usize) -> bool {
    head.get(at..at + 4)
        .is_some_and(|crc| crc == crc32fast::hash(&head[..at]).to_be_bytes())
}

/// Validates the preamble and checks that this binary supports its format version.
pub(crate) fn check_preamble(
    bytes: &[u8],
    magic: &[u8; 8],
    supported: u16,
    what: &'static str,
) -> Result<(), FormatError> {
    let damaged = FormatError::Damaged { what };
    let head: &[u8; PREAMBLE_LEN] = bytes.first_chunk().ok_or(damaged.clone())?;
    let crc = u32::from_be_bytes([head[12], head[13], head[14], head[15]]);
    if head[..8] != magic[..] || crc32fast::hash(&head[..12]) != crc {
        return Err(damaged);
    }
    let version = u16::from_be_bytes([head[8], head[9]]);
    match version {
        0 => Err(damaged),
        v if v > supported => Err(FormatError::TooNew {
            what,
            version,
            supported,
        }),
        _ => Ok(()),
    }
}
