//! The format of a segment file, which holds consecutive records.
//!
//! A file starts with `WXSAUDIT` and the format byte 1. Chunks follow:
//!
//! | Offset | Length | Meaning |
//! |---|---|---|
//! | 0 | 4 | Length *n* of the content, big-endian |
//! | 4 | 4 | Number of records in the chunk, big-endian |
//! | 8 | 12 | Random nonce |
//! | 20 | *n* | The content, encrypted with AES-256-GCM |
//! | 20 + *n* | 16 | Tag |
//!
//! The first chunk holds the edge of the tree before the file's first record. The others hold
//! records. The nonces are random, because all managers share the key and split chunks differently.

use std::ops::Range;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use waxseal_autolock::aead::{NONCE_LEN, Sealer, TAG_LEN};
use zeroize::Zeroizing;

use super::{SEGMENT_BYTES, SealingKey, Tree};

const MAGIC: &[u8; 9] = b"WXSAUDIT\x01";
/// The bytes that a chunk adds to its content.
pub(super) const CHUNK_OVERHEAD: usize = 8 + NONCE_LEN + TAG_LEN;
/// An upper bound on the size of a segment file, including its first chunk.
pub const MAX_SEGMENT_FILE_BYTES: u64 = SEGMENT_BYTES + 4096;

/// Consecutive records from one segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt {
    /// The tree of all records before the file's first record.
    pub start: Tree,
    /// The sequence numbers of the records in `lines`.
    pub records: Range<u64>,
    /// The records, each followed by a line feed.
    pub lines: String,
}

impl Excerpt {
    /// Creates an excerpt without records, to which the `wanted` records can be added.
    pub fn empty(start: Tree, wanted: &Range<u64>) -> Excerpt {
        let first = wanted.start.max(start.size());
        Excerpt {
            start,
            records: first..first,
            lines: String::new(),
        }
    }

    /// Adds the part of `lines` that follows the excerpt's records and precedes record `end`.
    /// `held` has the sequence numbers of `lines`.
    pub fn extend(&mut self, held: Range<u64>, lines: &str, end: u64) {
        let added = self.records.end..held.end.min(end);
        if added.is_empty() || added.start < held.start {
            return;
        }
        if added == held {
            self.lines.push_str(lines);
        } else {
            let numbered = held.zip(lines.split_inclusive('\n'));
            let kept = numbered.filter(|(seq, _)| added.contains(seq));
            self.lines.extend(kept.map(|(_, line)| line));
        }
        self.records.end = added.end;
    }

    /// Returns the tree after the last record. The excerpt must begin with the file's first record.
    pub fn end(&self) -> Tree {
        let mut tree = self.start.clone();
        for line in self.lines.split_terminator('\n') {
            tree.push(line.as_bytes());
        }
        tree
    }
}

/// A manager's response to a request for records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stored {
    /// The wanted records that are in one file.
    Records(Excerpt),
    /// The manager doesn't have these records.
    Missing(Range<u64>),
}

/// The result of reading a segment file.
#[derive(Debug)]
pub struct OpenedSegment {
    /// The wanted records, up to the first damage or the end of the file.
    pub excerpt: Excerpt,
    /// The offset after the last chunk that was needed and intact.
    pub used_bytes: usize,
}

/// Seals and opens one segment file.
#[derive(Debug)]
pub struct SegmentCipher {
    sealer: Sealer,
    first: u64,
}

impl SegmentCipher {
    /// Derives the key for the file that begins with record `first`.
    pub fn new(key: &SealingKey, first: u64) -> SegmentCipher {
        let mac = Hmac::<Sha256>::new_from_slice(key.for_file(first))
            .expect("HMAC accepts any key length");
        let mac = mac.chain_update(MAGIC).chain_update(first.to_be_bytes());
        let key = Zeroizing::new(mac.finalize().into_bytes().into());
        let sealer = Sealer::new(&key);
        SegmentCipher { sealer, first }
    }

    /// Appends the beginning of the file to `out`. The nonce must be random.
    pub fn seal_start(&self, start: &Tree, nonce: [u8; NONCE_LEN], out: &mut Vec<u8>) {
        out.extend_from_slice(MAGIC);
        self.seal(self.first..self.first, start.edge(), nonce, out);
    }

    /// Appends a chunk with these records to `out`. The nonce must be random.
    pub fn seal(
        &self,
        records: Range<u64>,
        content: &[u8],
        nonce: [u8; NONCE_LEN],
        out: &mut Vec<u8>,
    ) {
        for number in [content.len() as u64, records.end - records.start] {
            let number = u32::try_from(number).expect("a segment is far smaller than 4 GiB");
            out.extend_from_slice(&number.to_be_bytes());
        }
        out.extend_from_slice(&nonce);
        let offset = out.len();
        out.extend_from_slice(content);
        let tag = self.sealer.seal(nonce, &aad(&records), &mut out[offset..]);
        out.extend_from_slice(&tag);
    }

    /// Decrypts the `wanted` records, overwriting `file`. Returns `None` if the beginning of the
    /// file is damaged.
    pub fn open(&self, file: &mut [u8], wanted: Range<u64>) -> Option<OpenedSegment> {
        let length = file.len();
        let (_, mut rest) = file
            .split_first_chunk_mut()
            .filter(|(it, _)| *it == MAGIC)?;
        let head = Chunk::split_off(&mut rest, self.first)?;
        let start = Tree::from_edge(self.first, head.open(&self.sealer)?)?;
        let mut excerpt = Excerpt::empty(start, &wanted);
        let (mut next, mut used_bytes) = (self.first, length - rest.len());
        while next < wanted.end
            && let Some(chunk) = Chunk::split_off(&mut rest, next)
        {
            let held = chunk.records.clone();
            next = held.end;
            if next > wanted.start {
                let content = chunk.open(&self.sealer);
                let Some(lines) = content.and_then(|data| str::from_utf8(data).ok()) else {
                    break;
                };
                excerpt.extend(held, lines, wanted.end);
            }
            used_bytes = length - rest.len();
        }
        Some(OpenedSegment {
            excerpt,
            used_bytes,
        })
    }
}

/// A chunk that hasn't been authenticated yet.
struct Chunk<'a> {
    records: Range<u64>,
    nonce: [u8; NONCE_LEN],
    content: &'a mut [u8],
    tag: [u8; TAG_LEN],
}

impl<'a> Chunk<'a> {
    /// Takes the next chunk from `rest`. Returns `None` if it is incomplete.
    fn split_off(rest: &mut &'a mut [u8], first: u64) -> Option<Chunk<'a>> {
        fn array<const N: usize>(rest: &mut &mut [u8]) -> Option<[u8; N]> {
            (*rest.split_off_mut(..N)?).try_into().ok()
        }
        let length = u32::from_be_bytes(array(rest)?) as usize;
        let count = u32::from_be_bytes(array(rest)?);
        Some(Chunk {
            records: first..first.checked_add(count.into())?,
            nonce: array(rest)?,
            content: rest.split_off_mut(..length)?,
            tag: array(rest)?,
        })
    }

    fn open(self, sealer: &Sealer) -> Option<&'a [u8]> {
        let opened = sealer.open(self.nonce, &aad(&self.records), self.content, &self.tag);
        opened.ok().map(|()| &*self.content)
    }
}

/// Binds a chunk to its position in the log.
fn aad(records: &Range<u64>) -> [u8; 16] {
    (u128::from(records.start) << 64 | u128::from(records.end)).to_be_bytes()
}
