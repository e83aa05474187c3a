//! The sealed log format. A log consists of segments of records, and each record is bound to its
//! position and to the previous record.
//!
//! The segment header is [`SEGMENT_HEADER_LEN`] bytes long:
//!
//! | Offset | Length | Contents |
//! |---|---|---|
//! | 0 | 16 | preamble: magic `WXSLOGSG`, format version, CRC-32 |
//! | 16 | 8 | DEK ID |
//! | 24 | 32 | owner digest |
//! | 56 | 16 | random segment ID |
//! | 72 | 8 | segment sequence number |
//! | 80 | 8 | index of the first entry that the segment may hold |
//! | 88 | 1 | 1 if there is a previous segment |
//! | 89 | 7 | zero |
//! | 96 | 16 | ID of the previous segment |
//! | 112 | 8 | number of records in the previous segment |
//! | 120 | 16 | last tag in the previous segment |
//! | 136 | 36 | zero |
//! | 172 | 4 | CRC-32 of the preceding bytes; tells corruption from a wrong key or owner |
//! | 176 | 16 | tag over the preceding bytes, using the segment's key |
//!
//! A record is a [`RECORD_HEADER_LEN`]-byte header, a sealed body, and a tag, zero-padded to a
//! multiple of 8 bytes:
//!
//! | Offset | Length | Contents |
//! |---|---|---|
//! | 0 | 2 | `WX` |
//! | 2 | 1 | kind |
//! | 3 | 1 | zero |
//! | 4 | 4 | body length |
//! | 8 | 8 | zero-based record number in the segment, used as the nonce |
//! | 16 | 8 | index |
//! | 24 | 8 | term |
//! | 32 | 8 | Raft ID of the term's leader |
//! | 40 | 4 | offset up to which the segment was synced before this record was written |
//! | 44 | 4 | CRC-32 of the preceding 44 bytes, seeded with the segment ID |
//!
//! All numbers are big-endian.

use crate::aead::{Aad, HEADER_NONCE, Sealer, TAG_LEN, Tag, counter_nonce};
use crate::codec::{self, FormatError, PREAMBLE_LEN, Reader};
use crate::{
    Owner,
    keys::{Dek, DekId, DekRing},
};

/// The format version that this binary writes.
pub const SEGMENT_FORMAT: u16 = 1;

/// Length of a segment header in bytes.
pub const SEGMENT_HEADER_LEN: usize = 192;

/// Length of a record header in bytes.
pub const RECORD_HEADER_LEN: usize = 48;

/// Record alignment in bytes. Aligning records speeds up scanning for the next record.
pub const RECORD_ALIGN: usize = 8;

const MAGIC: &[u8; 8] = b"WXSLOGSG";
const RECORD_MAGIC: [u8; 2] = *b"WX";
const WHAT: &str = "the segment header";
const SIGNED_LEN: usize = SEGMENT_HEADER_LEN - TAG_LEN;
const HEADER_CRC_AT: usize = SIGNED_LEN - 4;
const CRC_AT: usize = RECORD_HEADER_LEN - 4;

/// A segment's random ID.
pub type SegmentId = [u8; 16];

/// The end of the previous segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChainLink {
    /// ID of the previous segment.
    pub segment_id: SegmentId,
    /// Number of valid records in that segment. A torn tail may follow them.
    pub records: u64,
    /// Tag of the last valid record, or of the header if there are no records.
    pub tag: Tag,
}

/// The header of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentHeader {
    /// ID of the key that seals the segment.
    pub dek_id: DekId,
    /// The segment's random ID.
    pub segment_id: SegmentId,
    /// The segment's sequence number, starting at 1.
    pub sequence: u64,
    /// Index of the first entry that the segment may hold.
    pub first_index: u64,
    /// The previous segment, or `None` for the first segment in a log.
    pub previous: Option<ChainLink>,
}

/// The kind of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordKind {
    /// An empty entry, which a new leader writes first.
    Blank,
    /// An entry that contains a command.
    Normal,
    /// An entry that contains a membership configuration.
    Membership,
    /// Deletes all entries at or after this index.
    Truncate,
    /// Marks the entries up to this index as committed.
    Committed,
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Blank,
            2 => Self::Normal,
            3 => Self::Membership,
            4 => Self::Truncate,
            5 => Self::Committed,
            _ => return None,
        })
    }

    fn byte(self) -> u8 {
        match self {
            Self::Blank => 1,
            Self::Normal => 2,
            Self::Membership => 3,
            Self::Truncate => 4,
            Self::Committed => 5,
        }
    }

    /// Returns whether the record is a Raft log entry.
    pub fn is_entry(self) -> bool {
        matches!(self, Self::Blank | Self::Normal | Self::Membership)
    }
}

/// A record's unencrypted header, which includes its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordHeader {
    /// The record kind.
    pub kind: RecordKind,
    /// Length of the body in bytes, excluding the tag.
    pub body_len: u32,
    /// The record's number within the segment, starting at 0.
    pub number: u64,
    /// The Raft index.
    pub index: u64,
    /// The Raft term.
    pub term: u64,
    /// The Raft ID of the term's leader.
    pub leader: u64,
    /// The offset up to which the segment was synced before this record was written. It isn't
    /// authenticated because it is used only to distinguish a torn tail from corruption.
    pub synced_to: u32,
}

/// Returns the on-disk size of a record with the given body length.
pub fn record_disk_len(body_len: usize) -> usize {
    (RECORD_HEADER_LEN + body_len + TAG_LEN).next_multiple_of(RECORD_ALIGN)
}

impl RecordHeader {
    /// Encodes the header.
    pub fn encode(&self, segment_id: &SegmentId) -> [u8; RECORD_HEADER_LEN] {
        let mut out = [0; RECORD_HEADER_LEN];
        out[..2].copy_from_slice(&RECORD_MAGIC);
        out[2] = self.kind.byte();
        out[4..8].copy_from_slice(&self.body_len.to_be_bytes());
        out[8..16].copy_from_slice(&self.number.to_be_bytes());
        out[16..24].copy_from_slice(&self.index.to_be_bytes());
        out[24..32].copy_from_slice(&self.term.to_be_bytes());
        out[32..40].copy_from_slice(&self.leader.to_be_bytes());
        Self::set_synced_to(&mut out, segment_id, self.synced_to);
        out
    }

    /// Sets the synced offset in an encoded header. The offset isn't known until the batch is
    /// written.
    pub fn set_synced_to(
        header: &mut [u8; RECORD_HEADER_LEN],
        segment_id: &SegmentId,
        synced_to: u32,
    ) {
        header[40..CRC_AT].copy_from_slice(&synced_to.to_be_bytes());
        let crc = record_crc(header, segment_id);
        header[CRC_AT..].copy_from_slice(&crc.to_be_bytes());
    }

    /// Decodes a header. Returns `None` if the bytes aren't a record header from this segment.
    pub fn decode(bytes: &[u8], segment_id: &SegmentId) -> Option<Self> {
        let bytes: &[u8; RECORD_HEADER_LEN] = bytes.first_chunk()?;
        let mut reader = Reader(bytes);
        if reader.array()? != RECORD_MAGIC {
            return None;
        }
        let kind = RecordKind::from_byte(reader.u8()?)?;
        if reader.u8()? != 0 {
            return None;
        }
        let header = Self {
            kind,
            body_len: reader.u32()?,
            number: reader.u64()?,
            index: reader.u64()?,
            term: reader.u64()?,
            leader: reader.u64()?,
            synced_to: reader.u32()?,
        };
        (reader.u32()? == record_crc(bytes, segment_id)).then_some(header)
    }

    /// Returns the record's on-disk size in bytes.
    pub fn disk_len(&self) -> u64 {
        record_disk_len(self.body_len as usize) as u64
    }
}

fn record_crc(header: &[u8; RECORD_HEADER_LEN], segment_id: &SegmentId) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(segment_id);
    crc.update(&header[..CRC_AT]);
    crc.finalize()
}

impl SegmentHeader {
    /// Returns the encoded header and the cipher for the segment's records.
    pub fn seal(&self, dek: &Dek, owner: &Owner) -> ([u8; SEGMENT_HEADER_LEN], SegmentCipher) {
        let mut out = [0; SEGMENT_HEADER_LEN];
        out[..PREAMBLE_LEN].copy_from_slice(&codec::preamble(MAGIC, SEGMENT_FORMAT));
        out[16..24].copy_from_slice(&self.dek_id.0);
        out[24..56].copy_from_slice(&owner.digest());
        out[56..72].copy_from_slice(&self.segment_id);
        out[72..80].copy_from_slice(&self.sequence.to_be_bytes());
        out[80..88].copy_from_slice(&self.first_index.to_be_bytes());
        if let Some(previous) = &self.previous {
            out[88] = 1;
            out[96..112].copy_from_slice(&previous.segment_id);
            out[112..120].copy_from_slice(&previous.records.to_be_bytes());
            out[120..136].copy_from_slice(&previous.tag);
        }
        codec::put_crc(&mut out, HEADER_CRC_AT);
        let sealer = dek.sealer("waxseal segment v1", owner, &self.segment_id);
        let tag = sealer.seal(HEADER_NONCE, &out[..SIGNED_LEN], &mut []);
        out[SIGNED_LEN..].copy_from_slice(&tag);
        (out, SegmentCipher::new(sealer, self, tag))
    }

    /// Decodes a header and verifies it with the key that it refers to.
    ///
    /// # Errors
    /// Can return any [`FormatError`].
    pub fn open(
        bytes: &[u8],
        deks: &DekRing,
        owner: &Owner,
    ) -> Result<(Self, SegmentCipher), FormatError> {
        codec::check_preamble(bytes, MAGIC, SEGMENT_FORMAT, WHAT)?;
        let damaged = FormatError::Damaged { what: WHAT };
        let (signed, tag) = bytes
            .first_chunk::<SEGMENT_HEADER_LEN>()
            .and_then(|header| header.split_last_chunk::<TAG_LEN>())
            .filter(|(signed, _)| codec::crc_matches(signed, HEADER_CRC_AT))
            .ok_or(damaged.clone())?;
        let (header, owner_digest) = Self::decode(signed).ok_or(damaged)?;
        if owner_digest != owner.digest() {
            return Err(FormatError::Foreign { what: WHAT });
        }
        let dek = deks.find(header.dek_id).ok_or(FormatError::UnknownKey {
            what: WHAT,
            dek_id: header.dek_id,
        })?;
        let sealer = dek.sealer("waxseal segment v1", owner, &header.segment_id);
        sealer
            .open(HEADER_NONCE, signed, &mut [], tag)
            .map_err(|_| FormatError::Unauthentic { what: WHAT })?;
        let cipher = SegmentCipher::new(sealer, &header, *tag);
        Ok((header, cipher))
    }

    fn decode(signed: &[u8]) -> Option<(Self, [u8; 32])> {
        let mut reader = Reader(signed.get(PREAMBLE_LEN..)?);
        let dek_id = DekId(reader.array()?);
        let owner = reader.array()?;
        let segment_id = reader.array()?;
        let sequence = reader.u64()?;
        let first_index = reader.u64()?;
        let linked = reader.u8()?;
        reader.take(7)?;
        let link = ChainLink {
            segment_id: reader.array()?,
            records: reader.u64()?,
            tag: reader.array()?,
        };
        let previous = match linked {
            0 => None,
            1 => Some(link),
            _ => return None,
        };
        Some((
            Self {
                dek_id,
                segment_id,
                sequence,
                first_index,
                previous,
            },
            owner,
        ))
    }
}

/// Seals and opens the records of one segment.
pub struct SegmentCipher {
    sealer: Sealer,
    dek_id: DekId,
    segment_id: SegmentId,
    header_tag: Tag,
}

impl SegmentCipher {
    fn new(sealer: Sealer, header: &SegmentHeader, header_tag: Tag) -> Self {
        Self {
            sealer,
            dek_id: header.dek_id,
            segment_id: header.segment_id,
            header_tag,
        }
    }

    /// Returns the segment's ID.
    pub fn segment_id(&self) -> &SegmentId {
        &self.segment_id
    }

    /// Returns the ID of the key that seals the segment.
    pub fn dek_id(&self) -> DekId {
        self.dek_id
    }

    /// Returns the header's tag, which the first record is chained to.
    pub fn header_tag(&self) -> Tag {
        self.header_tag
    }

    /// Seals the body in place. A record number must never be reused within a segment.
    pub fn seal(&self, header: &RecordHeader, previous: &Tag, body: &mut [u8]) -> Tag {
        let aad = self.record_aad(header, previous);
        self.sealer
            .seal(counter_nonce(header.number), aad.as_slice(), body)
    }

    /// Opens the body in place.
    ///
    /// # Errors
    /// Returns [`FormatError::Unauthentic`] if the tag doesn't match.
    pub fn open(
        &self,
        header: &RecordHeader,
        previous: &Tag,
        body: &mut [u8],
        tag: &Tag,
    ) -> Result<(), FormatError> {
        let aad = self.record_aad(header, previous);
        self.sealer
            .open(counter_nonce(header.number), aad.as_slice(), body, tag)
            .map_err(|_| FormatError::Unauthentic { what: "the record" })
    }

    /// Authenticates the body without decrypting it.
    ///
    /// # Errors
    /// Same as [`Self::open`].
    pub fn verify(
        &self,
        header: &RecordHeader,
        previous: &Tag,
        body: &[u8],
        tag: &Tag,
    ) -> Result<(), FormatError> {
        let aad = self.record_aad(header, previous);
        self.sealer
            .verify(counter_nonce(header.number), aad.as_slice(), body, tag)
            .map_err(|_| FormatError::Unauthentic { what: "the record" })
    }

    /// Builds the AAD from the format version, the key ID, and the record's position.
    fn record_aad(&self, header: &RecordHeader, previous: &Tag) -> Aad {
        Aad::new("waxseal record")
            .part(&SEGMENT_FORMAT.to_be_bytes())
            .part(&self.dek_id.0)
            .part(&self.segment_id)
            .part(&header.number.to_be_bytes())
            .part(&[header.kind.byte()])
            .part(&header.index.to_be_bytes())
            .part(&header.term.to_be_bytes())
            .part(&header.leader.to_be_bytes())
            .part(previous)
    }
}

impl std::fmt::Debug for SegmentCipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SegmentCipher({})", self.dek_id)
    }
}

#[cfg(test)]
mod tests;
