//! The framing and checksums of etcd's write-ahead log. [`Replay`] interprets the records.
//!
//! A record is a protobuf message with a type (1), a checksum (2), and data (3). The checksum is
//! the CRC-32C of the data of all records so far, including those in earlier segments.
//!
//! | Type | Data |
//! |---|---|
//! | 1 | The member that wrote the log |
//! | 2 | An entry: type (1), term (2), index (3), and an encrypted record (4) |
//! | 3 | The term (1), vote (2), and commit index (3) |
//! | 4 | None; the checksum continues from the previous segment |
//! | 5 | A snapshot's index (1), term (2), and voters (3) |
//!
//! An incomplete last record is ignored and reported, but only if nothing except zeros follows it.
//! If the file ends inside a record and is smaller than a full segment, the file was truncated,
//! which is an error. Other damage, a missing segment, and an unknown type are errors too.

use std::io::{BufRead, BufReader, Read};

use prost::encoding::decode_varint;

use super::{
    error::{Fault, ReadError, damaged},
    files::{Files, WAL_DIRECTORY},
    protobuf::{self, Value, fields, next_field},
    replay::Replay,
};

// Record types.
pub(super) const METADATA: u64 = 1;
pub(super) const ENTRY: u64 = 2;
pub(super) const HARD_STATE: u64 = 3;
pub(super) const CHECKSUM: u64 = 4;
pub(super) const SNAPSHOT_MARKER: u64 = 5;

/// Swarmkit limits a transaction to 1.5 MB.
const MAX_RECORD_BYTES: u64 = 16 << 20;
/// An engine starts the next segment as soon as a write reaches this offset.
const FULL_SEGMENT_BYTES: u64 = 64_000_000;
/// A segment exceeds the full size by at most one batch of entries.
const MAX_SEGMENT_BYTES: u64 = 1 << 30;
const SECTOR_BYTES: u64 = 512;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Passes each record to `replay`, starting with the segment that contains its snapshot.
pub(super) fn read(
    files: &mut Files,
    replay: &mut Replay<'_>,
    notes: &mut Vec<String>,
) -> Result<(), ReadError> {
    let mut segments = files.numbered(WAL_DIRECTORY);
    let directory = files.path(WAL_DIRECTORY);
    let missing = |what: String| damaged(format!("{what} is missing")).at(&directory);
    let start = replay.start_index();
    let first = segments.iter().rposition(|segment| segment.1 <= start);
    let first = first.ok_or_else(|| missing("a snapshot or the first segment".into()))?;
    let mut segments = segments.drain(first..).peekable();
    let mut crc = None;
    while let Some((sequence, _, name)) = segments.next() {
        let end = files.stream(&name, |file, _| read_segment(file, &mut crc, replay))?;
        let following = sequence.wrapping_add(1);
        match (end, segments.peek()) {
            (End::Torn(offset), None) => notes.push(format!(
                "{} ends with an incomplete write at byte {offset}, which was ignored",
                files.path(&name).display()
            )),
            (End::Torn(offset), Some(_)) => {
                let cause = format!("the record at byte {offset} is incomplete");
                return Err(damaged(cause).at(files.path(&name)));
            }
            (End::Open, None) => {}
            // After a small write fills a segment, the engine starts the next one with a delay.
            (End::Full, None) => notes.push(format!(
                "{} is full and is the last segment; if this is a copy, check that it is complete",
                files.path(&name).display()
            )),
            (_, Some(next)) if next.0 == following => {}
            _ => return Err(missing(format!("segment {following:016x}"))),
        }
    }
    Ok(())
}

/// How a segment ends.
enum End {
    /// The engine would append to this segment.
    Open,
    /// The engine starts the next segment, at the latest with its next write.
    Full,
    /// The write of the record at this offset was interrupted.
    Torn(u64),
}

fn read_segment(
    file: &mut dyn Read,
    crc: &mut Option<u32>,
    replay: &mut Replay<'_>,
) -> Result<End, Fault> {
    let mut file = BufReader::with_capacity(ZEROS.len(), file.take(MAX_SEGMENT_BYTES));
    let (mut offset, mut end, mut buffer) = (0, End::Open, Vec::new());
    loop {
        let within = |fault: Fault| fault.within(format_args!("record at byte {offset}"));
        match read_frame(&mut file, offset, crc, &mut buffer).map_err(within)? {
            Frame::Record { kind, data, size } => {
                replay.record(kind, data)?;
                offset += size;
                if offset >= FULL_SEGMENT_BYTES && kind != SNAPSHOT_MARKER {
                    end = End::Full;
                }
            }
            Frame::Unused => break,
            Frame::Torn => {
                end = End::Torn(offset);
                break;
            }
        }
    }
    // An engine would discard whatever follows, but it may include acknowledged writes.
    while let chunk @ [_, ..] = file.fill_buf()? {
        if !is_zero(chunk) {
            let cause = format!("the log breaks off at byte {offset}, but more data follows");
            return Err(damaged(cause));
        }
        let count = chunk.len();
        file.consume(count);
    }
    if offset == 0 || file.get_ref().limit() == 0 {
        return Err(damaged("the segment is empty or far too large"));
    }
    Ok(end)
}

enum Frame<'a> {
    Record {
        kind: u64,
        data: &'a [u8],
        /// The size of the frame, including its length and padding.
        size: u64,
    },
    Unused,
    Torn,
}

fn read_frame<'a>(
    file: &mut impl Read,
    offset: u64,
    crc: &mut Option<u32>,
    buffer: &'a mut Vec<u8>,
) -> Result<Frame<'a>, Fault> {
    buffer.clear();
    file.by_ref().take(8).read_to_end(buffer)?;
    if is_zero(buffer) {
        return Ok(Frame::Unused);
    }
    // An engine allocates a full segment in advance, so an interrupted write doesn't end the file.
    let ends_at = |end: u64| {
        if end < FULL_SEGMENT_BYTES {
            return Err(damaged("it is incomplete because the file was cut off"));
        }
        Ok(Frame::Torn)
    };
    let Ok(word) = buffer.as_slice().try_into().map(u64::from_le_bytes) else {
        return ends_at(offset + 8);
    };
    let length = word & (u64::MAX >> 8);
    if length > MAX_RECORD_BYTES || word != length_word(length) {
        return Err(damaged("its length is malformed"));
    }
    let padded = length.next_multiple_of(8);
    buffer.clear();
    file.by_ref().take(padded).read_to_end(buffer)?;
    let record = buffer.get(..length as usize);
    match record.map(|record| verify(record, crc)) {
        Some(Ok((kind, data))) => {
            let size = 8 + padded;
            Ok(Frame::Record { kind, data, size })
        }
        // A damaged length can reach into unused space, which looks like an interrupted write.
        _ if declared_length(buffer).is_some_and(|declared| declared != length) => {
            Err(damaged("its length doesn't match its contents"))
        }
        Some(Err(fault)) if !has_unwritten_sector(buffer, offset + 8) => Err(fault),
        Some(Err(_)) => Ok(Frame::Torn),
        None => ends_at(offset + 8 + buffer.len() as u64),
    }
}

/// Encodes a record's length. The top byte holds the amount of padding, if there is any.
pub(super) fn length_word(length: u64) -> u64 {
    match length.next_multiple_of(8) - length {
        0 => length,
        padding => length | (0x80 | padding) << 56,
    }
}

/// Checks a record against the running checksum, and returns its type and data.
fn verify<'a>(record: &'a [u8], crc: &mut Option<u32>) -> Result<(u64, &'a [u8]), Fault> {
    let [kind, stored, data] = fields(record)?;
    let (kind, data) = (kind.number()?, data.bytes()?);
    let stored = u32::try_from(stored.number()?).map_err(|_| protobuf::malformed())?;
    // The first segment that is read supplies the checksum of the segments before it.
    let before = crc.or((kind == CHECKSUM).then_some(stored));
    if before.map(|before| crc32c::crc32c_append(before, data)) != Some(stored) {
        return Err(damaged("its checksum doesn't match"));
    }
    *crc = Some(stored);
    Ok((kind, data))
}

/// Returns the length of a record according to its first bytes, if those were written.
fn declared_length(record: &[u8]) -> Option<u64> {
    let mut rest = record;
    let (1, Value::Number(kind)) = next_field(&mut rest).ok()?? else {
        return None;
    };
    next_field(&mut rest).ok()?.filter(|field| field.0 == 2)?;
    let mut data_length = 0;
    if kind != CHECKSUM {
        rest = rest.strip_prefix(&[3 << 3 | 2])?;
        data_length = decode_varint(&mut rest).ok()?;
    }
    Some(data_length.saturating_add((record.len() - rest.len()) as u64))
}

/// Returns true if the record's part of any disk sector is all zeros.
fn has_unwritten_sector(record: &[u8], offset: u64) -> bool {
    let in_first_sector = (SECTOR_BYTES - offset % SECTOR_BYTES) as usize;
    let (first, rest) = record.split_at(in_first_sector.min(record.len()));
    is_zero(first) || rest.chunks(SECTOR_BYTES as usize).any(is_zero)
}

fn is_zero(bytes: &[u8]) -> bool {
    ZEROS.starts_with(bytes)
}
