//! Reads and verifies the log at startup, distinguishing a torn tail from corruption.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use waxseal_autolock::{
    aead::{TAG_LEN, Tag},
    raft::segment::{
        ChainLink, RECORD_ALIGN, RECORD_HEADER_LEN, RecordHeader, RecordKind, SEGMENT_HEADER_LEN,
        SegmentCipher, SegmentHeader,
    },
};
use zeroize::Zeroizing;

use super::index::{EntryLocation, Index};
use super::segment_file::{Segment, parse_segment_name, segment_name};
use crate::keys::Keys;
use crate::options::StoreOptions;
use crate::records::{DiskHead, DiskState};
use crate::types::{LogId, leader_id};
use crate::{DiskFile, OpenMode, StoreError};

/// The state of the files at startup, for the daemon's log and `status`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Recovery {
    /// Number of segments read.
    pub segments: usize,
    /// Number of readable entries.
    pub entries: u64,
    /// Number of bytes read.
    pub bytes: u64,
    /// The remains of an interrupted, unacknowledged write at the end of the log.
    pub torn_tail: Option<TornTail>,
    /// The last intact entry, if later entries are missing. This happens when the directory was
    /// copied while in use or when the operator requested recovery.
    pub cut_after: Option<u64>,
    /// True if acknowledged entries may be missing because the directory was copied or truncated.
    /// The manager must not vote until it has caught up and called
    /// [`LogStore::trust`](crate::LogStore::trust).
    pub doubted: bool,
    /// The last value of [`LogStore::set_unrecorded`](crate::LogStore::set_unrecorded).
    pub unrecorded: Option<i32>,
}

/// A torn write that was dropped from the end of the last segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// Path of the segment.
    pub file: PathBuf,
    /// Offset of the torn record.
    pub offset: u64,
}

/// The log as found on disk.
pub(crate) struct RecoveredLog {
    pub(crate) index: Index,
    pub(crate) committed: Option<LogId>,
    pub(crate) segments: Vec<Arc<Segment>>,
    /// The end of the last segment and its valid length in bytes.
    pub(crate) end: Option<(ChainLink, u64)>,
    /// An allocated but blank file that the next segment can reuse.
    pub(crate) spare: Option<Blank>,
    pub(crate) recovery: Recovery,
}

/// An allocated but blank segment file, with the sequence number from its name.
pub(crate) type Blank = (u64, Arc<dyn DiskFile>);

/// A segment with a verified header.
pub(super) struct Opened {
    pub(super) header: SegmentHeader,
    pub(super) segment: Arc<Segment>,
}

/// Reads the segments that belong to the log according to `state`.
pub(crate) fn read_log(
    options: &StoreOptions,
    keys: &Keys,
    names: &[String],
    state: &DiskState,
) -> Result<RecoveredLog, StoreError> {
    let head = state.head.as_ref();
    let head_sequence = head.map_or(0, |head| head.sequence);
    let mut present: BTreeMap<u64, &String> = names
        .iter()
        .filter_map(|name| Some((parse_segment_name(name)?, name)))
        .collect();
    // 1. Skip segments that are left over from a purge.
    let kept = present.split_off(&state.first_sequence.max(1));
    // 2. Read the headers. Segments after the head (the log position saved in the vote file) may be
    //    only partly initialized.
    let mut spare = None;
    let mut opened: Vec<Opened> = Vec::new();
    for (expected, (sequence, name)) in (state.first_sequence.max(1)..).zip(kept) {
        if sequence != expected {
            return Err(missing(&options.dir, expected));
        }
        match open_segment(options, keys, sequence, name) {
            Ok(segment) => opened.push(segment),
            Err(err @ (StoreError::Io { .. } | StoreError::TooNew { .. })) => return Err(err),
            Err(_) if sequence > head_sequence => {
                spare = reuse_or_remove(options, sequence, name)?;
            }
            Err(err) => return Err(err),
        }
    }
    if let Some(head) = head.filter(|head| !opened.iter().any(|o| is_head(o, head))) {
        return Err(missing(&options.dir, head.sequence));
    }
    // 3. Replay the records.
    let mut replay = Replay::default();
    let last = opened.len().saturating_sub(1);
    let mut end = None;
    for number in 0..opened.len() {
        let next = opened.get(number + 1);
        let segment = &opened[number];
        let stop = match next {
            Some(next) => Stop::After(link_to(segment, next)?),
            None => Stop::Torn(head.filter(|head| is_head(segment, head))),
        };
        let reached = replay.segment(segment, stop)?;
        if number == last {
            end = Some(reached);
        }
    }
    if let Some(segment) = opened.last() {
        // A killed process may leave unsynced bytes. They are now part of the log, so sync them.
        let file = segment.segment.file().ok_or(StoreError::Stopped)?;
        file.sync_data()
            .map_err(|err| StoreError::io(&segment.segment.path, "sync", err))?;
    }
    let index = replay.index(state.purged.map(Into::into))?;
    // 4. The log is complete, so the segments left over from a purge can be removed.
    for name in present.values() {
        remove(options, name)?;
    }
    let mut recovery = replay.recovery;
    recovery.segments = opened.len();
    recovery.entries = index.len() as u64;
    let committed = replay.committed.min(index.last());
    let segments = opened.into_iter().map(|opened| opened.segment).collect();
    Ok(RecoveredLog {
        index,
        committed,
        segments,
        end,
        spare,
        recovery,
    })
}

fn missing(dir: &Path, sequence: u64) -> StoreError {
    StoreError::corrupt(
        &dir.join(segment_name(sequence)),
        0,
        "the segment is missing",
    )
}

fn is_head(opened: &Opened, head: &DiskHead) -> bool {
    opened.header.sequence == head.sequence && opened.header.segment_id[..] == head.segment_id
}

fn remove(options: &StoreOptions, name: &str) -> Result<(), StoreError> {
    let path = options.dir.join(name);
    options
        .disk
        .remove(&path)
        .map_err(|err| StoreError::io(&path, "remove", err))
}

pub(super) fn open_segment(
    options: &StoreOptions,
    keys: &Keys,
    sequence: u64,
    name: &str,
) -> Result<Opened, StoreError> {
    let path = options.dir.join(name);
    let io = |err| StoreError::io(&path, "read", err);
    let file = options.disk.open(&path, OpenMode::ReadWrite).map_err(io)?;
    let mut head = [0; SEGMENT_HEADER_LEN];
    let read = file.read_full_at(&mut head, 0).map_err(io)?;
    let (header, cipher) = SegmentHeader::open(&head[..read], &keys.ring(), &options.owner)
        .map_err(|err| StoreError::format(&path, 0, err))?;
    if header.sequence != sequence {
        let what = format!(
            "the file contains segment {}, which doesn't match its name",
            header.sequence
        );
        return Err(StoreError::corrupt(&path, 0, what));
    }
    let segment = Segment::new(&options.dir, sequence, cipher);
    segment.attach(file);
    segment.identify(&*options.disk);
    Ok(Opened {
        header,
        segment: Arc::new(segment),
    })
}

/// Handles a segment file after the log's recorded head that has no complete header, and thus no
/// acknowledged entries. Reuses the file if it is blank and full-length, or else removes it.
fn reuse_or_remove(
    options: &StoreOptions,
    sequence: u64,
    name: &str,
) -> Result<Option<Blank>, StoreError> {
    let path = options.dir.join(name);
    let io = |err| StoreError::io(&path, "read", err);
    let file = options.disk.open(&path, OpenMode::ReadWrite).map_err(io)?;
    let mut head = [0; SEGMENT_HEADER_LEN];
    let read = file.read_full_at(&mut head, 0).map_err(io)?;
    let has_full_length = file.len().map_err(io)? == u64::from(options.limits.segment_bytes);
    if has_full_length && read == head.len() && head.iter().all(|byte| *byte == 0) {
        file.sync_data().map_err(io)?;
        return Ok(Some((sequence, file)));
    }
    remove(options, name)?;
    Ok(None)
}

/// Reads a segment without its trailing zeros so that unused space doesn't take up memory.
fn read_used(segment: &Segment) -> Result<Vec<u8>, StoreError> {
    const PIECE: usize = 1 << 20;
    let io = |err| StoreError::io(&segment.path, "read", err);
    let file = segment.file().ok_or(StoreError::Stopped)?;
    // Offsets are 32 bits wide.
    let len = file.len().map_err(io)?.min(u64::from(u32::MAX));
    let mut used = Vec::new();
    let mut piece = vec![0; PIECE.min(usize::try_from(len).unwrap_or(PIECE))];
    let mut offset = 0;
    while offset < len {
        let read = file.read_full_at(&mut piece, offset).map_err(io)?;
        let kept = without_zero_blocks(&piece[..read]);
        if !kept.is_empty() {
            used.resize(usize::try_from(offset).unwrap_or(usize::MAX), 0);
            used.extend_from_slice(kept);
        }
        if read < piece.len() {
            break;
        }
        offset += read as u64;
    }
    // The last tag and its padding may themselves end in zeros.
    let end = used.len() + TAG_LEN + RECORD_ALIGN;
    used.resize(end.min(usize::try_from(len).unwrap_or(end)), 0);
    Ok(used)
}

/// Returns `bytes` without its trailing all-zero blocks.
fn without_zero_blocks(bytes: &[u8]) -> &[u8] {
    const BLOCK: usize = 4096;
    let blocks = bytes
        .chunks(BLOCK)
        .rposition(|block| block != &[0; BLOCK][..block.len()])
        .map_or(0, |last| last + 1);
    &bytes[..bytes.len().min(blocks * BLOCK)]
}

/// Returns the end of this segment as recorded in the next segment's header.
pub(super) fn link_to(this: &Opened, next: &Opened) -> Result<ChainLink, StoreError> {
    next.header
        .previous
        .filter(|link| link.segment_id == *this.segment.id())
        .ok_or_else(|| {
            let what = format!(
                "the segment does not follow segment {}",
                this.header.sequence
            );
            StoreError::corrupt(&next.segment.path, 0, what)
        })
}

/// Specifies where to stop reading a segment.
pub(super) enum Stop<'a> {
    /// Stop exactly at the end recorded in the next segment.
    After(ChainLink),
    /// Stop at the last valid record, which can't precede the head. Only a torn tail may follow.
    Torn(Option<&'a DiskHead>),
    /// Stop at the last valid record, regardless of what follows.
    Anywhere,
}

#[derive(Default)]
pub(super) struct Replay {
    /// All entries, including those that a later record deletes.
    entries: Vec<EntryLocation>,
    /// For each truncation, the number of entries read before it and the first index it deletes.
    truncations: Vec<(usize, u64)>,
    pub(super) committed: Option<LogId>,
    pub(super) recovery: Recovery,
    scratch: Zeroizing<Vec<u8>>,
}

impl Replay {
    pub(super) fn segment(
        &mut self,
        opened: &Opened,
        stop: Stop<'_>,
    ) -> Result<(ChainLink, u64), StoreError> {
        let cipher = &opened.segment.cipher;
        let bytes = read_used(&opened.segment)?;
        let mut reader = Records {
            bytes: &bytes,
            cipher,
            offset: SEGMENT_HEADER_LEN,
            number: 0,
            tag: cipher.header_tag(),
        };
        let path = &opened.segment.path;
        loop {
            let stopped = match &stop {
                Stop::After(link) => reader.number >= link.records,
                Stop::Torn(_) | Stop::Anywhere => false,
            };
            if stopped {
                break;
            }
            let (offset, previous) = (reader.offset, reader.tag);
            match reader.next(&mut self.scratch) {
                Some(header) => self.record(opened, offset as u32, header, previous),
                None => match &stop {
                    Stop::After(_) => {
                        let what = format!("record {} cannot be decrypted", reader.number);
                        return Err(StoreError::corrupt(path, offset as u64, what));
                    }
                    Stop::Torn(_) | Stop::Anywhere => break,
                },
            }
            if let Stop::Torn(Some(head)) = &stop
                && reader.number == head.records
                && reader.tag[..] != head.tag
            {
                let what = "the log does not match the position recorded in the vote file";
                return Err(StoreError::corrupt(path, offset as u64, what));
            }
        }
        match &stop {
            Stop::After(link) if link.tag != reader.tag => {
                let what = "the end of the segment does not match the next segment's header";
                return Err(StoreError::corrupt(path, reader.offset as u64, what));
            }
            Stop::After(_) | Stop::Anywhere => {}
            Stop::Torn(head) => self.check_tail(&reader, path, *head)?,
        }
        self.recovery.bytes += reader.offset as u64;
        let segment_id = *opened.segment.id();
        let link = ChainLink {
            segment_id,
            records: reader.number,
            tag: reader.tag,
        };
        Ok((link, reader.offset as u64))
    }

    /// Checks that the last valid record is followed by nothing or a torn tail, not by corruption.
    fn check_tail(
        &mut self,
        reader: &Records<'_>,
        path: &Path,
        head: Option<&DiskHead>,
    ) -> Result<(), StoreError> {
        let at = reader.offset as u64;
        if head.is_some_and(|head| reader.number < head.records) {
            let what = format!(
                "record {} cannot be decrypted, but the vote file shows that it was written",
                reader.number
            );
            return Err(StoreError::corrupt(path, at, what));
        }
        if let Some(later) = reader.written_after_sync() {
            let what = format!(
                "record {} cannot be decrypted, but a later record exists at offset {later}",
                reader.number
            );
            return Err(StoreError::corrupt(path, at, what));
        }
        let rest = reader.bytes.get(reader.offset..).unwrap_or_default();
        if rest.iter().any(|byte| *byte != 0) {
            self.recovery.torn_tail = Some(TornTail {
                file: path.to_owned(),
                offset: at,
            });
        }
        Ok(())
    }

    fn record(&mut self, opened: &Opened, offset: u32, header: RecordHeader, previous: Tag) {
        match header.kind {
            RecordKind::Committed => {
                let leader = leader_id(header.term, header.leader);
                self.committed = self.committed.max(Some(LogId::new(leader, header.index)));
            }
            RecordKind::Truncate => self.truncations.push((self.entries.len(), header.index)),
            RecordKind::Blank | RecordKind::Normal | RecordKind::Membership => {
                let segment = opened.segment.clone();
                self.entries.push(EntryLocation {
                    segment,
                    offset,
                    header,
                    previous,
                });
            }
        }
    }

    /// Builds an index of the entries that were neither truncated nor purged, and checks for gaps.
    ///
    /// Truncated entries are dropped before the gap check because the entries before them may have
    /// been purged along with their segment.
    pub(super) fn index(&mut self, purged: Option<LogId>) -> Result<Index, StoreError> {
        let mut truncated_from = u64::MAX;
        let mut live = Vec::with_capacity(self.entries.len());
        for (number, place) in self.entries.drain(..).enumerate().rev() {
            while let Some((_, index)) = self.truncations.pop_if(|(before, _)| *before > number) {
                truncated_from = truncated_from.min(index);
            }
            if place.header.index < truncated_from {
                live.push(place);
            }
        }
        let mut index = Index::new(purged);
        for place in live.into_iter().rev() {
            let found = place.header.index;
            if purged.is_some_and(|purged| found <= purged.index) {
                continue;
            }
            if index.next_index().is_some_and(|next| next != found) {
                let what = format!("there is a gap in the log before entry {found}");
                let (path, offset) = (&place.segment.path, place.offset.into());
                return Err(StoreError::corrupt(path, offset, what));
            }
            index.push(place);
        }
        Ok(index)
    }
}

/// Reads the records of a segment in order.
pub(super) struct Records<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) cipher: &'a SegmentCipher,
    pub(super) offset: usize,
    pub(super) number: u64,
    pub(super) tag: Tag,
}

impl Records<'_> {
    /// Returns the next record if it is complete, correctly numbered, and authentic.
    fn next(&mut self, scratch: &mut Zeroizing<Vec<u8>>) -> Option<RecordHeader> {
        self.next_with(|cipher, header, previous, body, tag| {
            if scratch.capacity() < body.len() {
                // Letting the buffer grow would leave an unwiped copy in memory.
                *scratch = Zeroizing::new(Vec::with_capacity(body.len().next_power_of_two()));
            }
            scratch.clear();
            scratch.extend_from_slice(body);
            cipher.open(header, previous, scratch, tag)
        })
    }

    /// Like [`Self::next`], but `check` decides whether the record is authentic.
    pub(super) fn next_with<E>(
        &mut self,
        check: impl FnOnce(&SegmentCipher, &RecordHeader, &Tag, &[u8], &Tag) -> Result<(), E>,
    ) -> Option<RecordHeader> {
        let rest = self.bytes.get(self.offset..)?;
        let header = RecordHeader::decode(rest, self.cipher.segment_id())?;
        if header.number != self.number {
            return None;
        }
        let body_len = header.body_len as usize;
        let sealed = rest
            .get(RECORD_HEADER_LEN..)?
            .get(..body_len.checked_add(TAG_LEN)?)?;
        let (body, tag) = sealed.split_last_chunk::<TAG_LEN>()?;
        let disk_len = usize::try_from(header.disk_len()).ok()?;
        let padding = rest.get(RECORD_HEADER_LEN + sealed.len()..disk_len)?;
        if padding.iter().any(|byte| *byte != 0) {
            return None;
        }
        check(self.cipher, &header, &self.tag, body, tag).ok()?;
        self.offset += disk_len;
        self.number += 1;
        self.tag = *tag;
        Some(header)
    }

    /// Returns the offset of a later record that was written after this position was synced. If
    /// such a record exists, the current record was once complete and has since been corrupted.
    fn written_after_sync(&self) -> Option<usize> {
        let mut at = self.offset;
        while at + RECORD_HEADER_LEN <= self.bytes.len() {
            let header = RecordHeader::decode(&self.bytes[at..], self.cipher.segment_id());
            if header.is_some_and(|header| header.synced_to as usize > self.offset) {
                return Some(at);
            }
            at += RECORD_ALIGN;
        }
        None
    }
}
