//! The core of the log, which seals records, indexes them, and queues them for the writer.

use parking_lot::{Mutex, MutexGuard};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use bytes::Bytes;
use waxseal_autolock::{
    Owner,
    aead::{TAG_LEN, Tag},
    keys::{Dek, DekId},
    raft::segment::{
        ChainLink, RECORD_ALIGN, RECORD_HEADER_LEN, RecordHeader, RecordKind, SEGMENT_HEADER_LEN,
        SegmentHeader, record_disk_len,
    },
};
use zeroize::Zeroizing;

use super::index::{Cache, EntryLocation, Index, Point};
use super::leaders::Leaders;
use super::retired::RetiredFiles;
use super::segment_file::{Segment, segment_name};
use super::spare::SegmentAllocator;
use super::writer::{Done, Op, Progress, Write};
use crate::disk::NamedFile;
use crate::keys::{Keys, random};
use crate::types::{LogId, Vote, leader_id};
use crate::{Disk, LogFull, LogLimits, LogUsage, SnapshotPolicy, StoreError};

/// Bytes at the end of a segment that are reserved for openraft's internal records when the next
/// segment isn't ready.
const RAFT_RESERVE_BYTES: u32 = 32 * 1024;

/// A record to be appended.
pub(crate) trait NewRecord {
    fn kind(&self) -> RecordKind;
    fn log_id(&self) -> LogId;
    /// Returns the number of bytes that [`Self::encode`] appends.
    fn encoded_len(&self) -> usize;
    /// Appends the record body to `out`.
    fn encode(&self, out: &mut Vec<u8>);
}

/// A record without a body.
struct EmptyRecord(RecordKind, LogId);

impl NewRecord for EmptyRecord {
    fn kind(&self) -> RecordKind {
        self.0
    }

    fn log_id(&self) -> LogId {
        self.1
    }

    fn encoded_len(&self) -> usize {
        0
    }

    fn encode(&self, _out: &mut Vec<u8>) {}
}

/// The end of the log, where the next record goes.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) segment: Arc<Segment>,
    /// Size of the segment file in bytes.
    pub(crate) capacity: u32,
    pub(crate) offset: u32,
    pub(crate) records: u64,
    pub(crate) tag: Tag,
}

impl Tail {
    fn link(&self) -> ChainLink {
        ChainLink {
            segment_id: *self.segment.id(),
            records: self.records,
            tag: self.tag,
        }
    }

    fn point(&self) -> Point {
        Point {
            sequence: self.segment.sequence,
            offset: self.offset,
        }
    }
}

/// The log's in-memory state.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) index: Index,
    pub(crate) cache: Cache,
    pub(crate) leaders: Leaders,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    /// Whether `committed` still needs to be written to disk.
    pub(crate) committed_unwritten: bool,
    pub(crate) tail: Tail,
    /// All segments, oldest first. The last one is the tail segment.
    pub(crate) segments: Vec<Arc<Segment>>,
    pub(crate) closed: bool,
}

impl State {
    /// Returns a commit record to write if the commit index has changed. The record can be
    /// deferred until the next write, because the leader rediscovers the index if it is lost.
    fn take_commit_record(&mut self) -> Option<EmptyRecord> {
        let committed = self.committed.filter(|_| self.committed_unwritten)?;
        self.committed_unwritten = false;
        Some(EmptyRecord(RecordKind::Committed, committed))
    }
}

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) dir: PathBuf,
    pub(crate) owner: Owner,
    pub(crate) limits: LogLimits,
    pub(crate) keys: Arc<Keys>,
    pub(crate) state: Mutex<State>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) vote_file: NamedFile,
    pub(crate) spare: Arc<SegmentAllocator>,
    pub(crate) retired: Arc<RetiredFiles>,
    /// `None` once the log is dropped. Callers must limit how many appends are in flight.
    pub(crate) queue: Option<mpsc::Sender<Op>>,
    pub(crate) writer: Option<JoinHandle<()>>,
}

/// An entry to be read: its location and, if cached, its sealed body.
#[derive(Debug)]
pub(crate) struct Sealed {
    place: EntryLocation,
    body: Option<Bytes>,
}

impl Core {
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn send(&self, op: Op) -> Result<(), StoreError> {
        let queue = self.queue.as_ref().ok_or(StoreError::Stopped)?;
        queue.send(op).map_err(|_| StoreError::Stopped)
    }

    fn check_writable(&self, state: &State) -> Result<(), StoreError> {
        if state.closed || self.progress.failure.get().is_some() {
            Err(StoreError::Stopped)
        } else {
            Ok(())
        }
    }

    /// Returns the maximum size of a record body.
    fn max_body(&self) -> usize {
        let fits = self.limits.segment_bytes as usize - SEGMENT_HEADER_LEN - record_disk_len(0);
        fits.min(self.limits.max_entry_bytes as usize)
    }

    /// Appends entries. They are readable when this returns and durable when `done` is called.
    pub(crate) fn append(
        &self,
        entries: &[impl NewRecord],
        done: Option<Done>,
    ) -> Result<(), StoreError> {
        let mut state = self.lock();
        self.check_writable(&state)?;
        // Skip entries that a snapshot already covers.
        let purged = state.index.purged().map(|purged| purged.index);
        let covered = entries.partition_point(|entry| Some(entry.log_id().index) <= purged);
        let entries = &entries[covered..];
        let mut next = state.index.next_index();
        for entry in entries {
            let (index, len) = (entry.log_id().index, entry.encoded_len());
            if next.is_some_and(|next| next != index) {
                let what = format!("appending entry {index} would leave a gap in the log");
                return Err(StoreError::corrupt(&self.dir, 0, what));
            }
            if len > self.max_body() {
                return Err(StoreError::TooLarge {
                    bytes: len,
                    limit: self.max_body(),
                });
            }
            next = Some(index + 1);
        }
        let mut has_new = false;
        for entry in entries {
            has_new |= state.leaders.record(entry.log_id());
        }
        if has_new {
            self.save_leaders(&state)?;
        }
        // Queue the commit record with the entries. Otherwise, they might have to wait for its sync.
        let committed = state.take_commit_record();
        let mut records = Vec::<&dyn NewRecord>::with_capacity(entries.len() + 1);
        records.extend(committed.iter().map(|record| record as &dyn NewRecord));
        records.extend(entries.iter().map(|entry| entry as &dyn NewRecord));
        self.append_records(&mut state, &records, done)?;
        state
            .cache
            .shrink(self.limits.cache_bytes, self.progress.synced());
        Ok(())
    }

    /// Deletes all entries after `last`, or all entries if it is `None`.
    pub(crate) fn truncate_after(&self, last: Option<LogId>, done: Done) -> Result<(), StoreError> {
        // The record names the first deleted index. Readers ignore its leader.
        let log_id = LogId::new(leader_id(0, 0), last.map_or(0, |last| last.index + 1));
        let mut state = self.lock();
        self.check_writable(&state)?;
        state.index.truncate(log_id.index);
        state.cache.truncate(log_id.index);
        if state.leaders.truncate(log_id.index) {
            self.save_leaders(&state)?;
        }
        self.append_records(
            &mut state,
            &[&EmptyRecord(RecordKind::Truncate, log_id)],
            Some(done),
        )
    }

    /// Deletes entries up to and including `log_id`, and removes segments with no entries left.
    pub(crate) fn purge(&self, log_id: LogId, done: Done) -> Result<(), StoreError> {
        let mut state = self.lock();
        self.check_writable(&state)?;
        // Purging past the end of the log means that a snapshot was installed. Record its leader.
        if state.index.last() < Some(log_id) && state.leaders.record(log_id) {
            self.save_leaders(&state)?;
        }
        state.index.purge(log_id);
        state.cache.purge(log_id.index);
        let first = state
            .index
            .first_segment()
            .unwrap_or(&state.tail.segment)
            .sequence;
        let cut = state
            .segments
            .partition_point(|segment| segment.sequence < first);
        let remove: Vec<_> = state.segments.drain(..cut).collect();
        let deks = remove.iter().map(|segment| segment.cipher.dek_id());
        self.progress.purging_deks.lock().extend(deks);
        let purged = state.index.purged().unwrap_or(log_id).into();
        self.send(Op::Purge {
            purged,
            first_sequence: first,
            remove,
            done,
        })
    }

    /// Returns the ID of the last entry if all entries have been purged.
    pub(crate) fn fully_purged(&self) -> Option<LogId> {
        let state = self.lock();
        state.index.purged().filter(|_| state.index.len() == 0)
    }

    fn save_leaders(&self, state: &State) -> Result<(), StoreError> {
        let leaders = state.leaders.iter().map(Into::into);
        self.send(Op::Leaders(leaders.collect()))
    }

    /// See [`LogStore::adopt_leaders`](super::LogStore::adopt_leaders).
    pub(crate) fn adopt_leaders(&self, leaders: &[LogId], upto: u64) -> Result<(), StoreError> {
        let mut state = self.lock();
        let later: Vec<_> = state
            .leaders
            .iter()
            .filter(|own| own.index > upto)
            .collect();
        let known = leaders.iter().filter(|known| known.index <= upto);
        state.leaders = Leaders::from_entries(known.copied().chain(later));
        self.save_leaders(&state)
    }

    pub(crate) fn save_vote(&self, vote: Vote, done: Done) -> Result<(), StoreError> {
        let mut state = self.lock();
        self.check_writable(&state)?;
        let former = state.vote.replace(vote);
        // Raft's safety depends only on the term and the candidate. Another sync to record that the
        // candidate has won would block the first heartbeats, so managers with slow disks would
        // never elect a leader.
        if former.is_some_and(|former| former.leader_id == vote.leader_id) {
            self.send(Op::Elected(vote.into()))?;
            done(Ok(()));
            return Ok(());
        }
        self.send(Op::Vote {
            vote: vote.into(),
            done,
        })
    }

    pub(crate) fn save_committed(&self, committed: Option<LogId>) {
        let mut state = self.lock();
        state.committed_unwritten |= committed.is_some() && state.committed != committed;
        state.committed = committed;
        self.progress.set_committed(committed);
    }

    /// Writes the deferred commit record. If `note` is set, also saves the log's end position in
    /// the vote file.
    pub(crate) fn flush_committed(&self, note: bool) -> Result<(), StoreError> {
        let mut state = self.lock();
        self.check_writable(&state)?;
        // On a full disk, the remaining space is reserved for openraft's internal records.
        let room = state.tail.capacity.saturating_sub(state.tail.offset);
        if room > RAFT_RESERVE_BYTES || self.spare.is_ready() {
            self.write_committed(&mut state)?;
        }
        if note {
            self.send(Op::Flush {
                note,
                done: Box::new(|_| {}),
            })
        } else {
            Ok(())
        }
    }

    /// Records that the log contains every entry that this manager has acknowledged.
    pub(crate) fn trust(&self, done: Done) -> Result<(), StoreError> {
        self.send(Op::Trust { done })
    }

    pub(crate) fn set_unrecorded(&self, cause: Option<i32>, done: Done) -> Result<(), StoreError> {
        self.send(Op::Unrecorded { cause, done })
    }

    /// See [`LogStore::contradiction`](super::LogStore::contradiction).
    pub(crate) fn find_conflict(&self, mut entries: impl Iterator<Item = LogId>) -> Option<LogId> {
        let state = self.lock();
        let committed = state.committed?;
        let is_other = |entry: LogId| {
            let index = entry.index;
            if index > committed.index {
                return false;
            }
            // Terms never decrease along a log, so an earlier entry can't have a later term.
            if entry.leader_id > committed.leader_id {
                return true;
            }
            let purged = state.index.purged().filter(|purged| purged.index == index);
            let here = || {
                let mut places = state.index.range(index..index.saturating_add(1));
                places.next().map(EntryLocation::log_id)
            };
            purged.or_else(here).is_some_and(|own| own != entry)
        };
        entries.any(is_other).then_some(committed)
    }

    /// Checks that the log's files are still in place. `snapshot` holds the latest snapshot's path
    /// and whether that file is in place.
    pub(crate) fn check_files_exist(
        &self,
        snapshot: Option<(PathBuf, bool)>,
    ) -> Result<(), LogFull> {
        let segments = self.lock().segments.clone();
        let lost = segments
            .iter()
            .find(|segment| !segment.is_in_place(&*self.disk))
            // The segment may have been purged in the meantime.
            .filter(|lost| {
                let state = self.lock();
                state.segments.iter().any(|one| Arc::ptr_eq(one, lost))
            })
            .map(|segment| segment.path.clone())
            .or_else(|| {
                let is_lost = !self.vote_file.is_in_place(&*self.disk);
                is_lost.then(|| self.vote_file.path().to_owned())
            })
            .or_else(|| Some(snapshot.filter(|(_, is_in_place)| !is_in_place)?.0));
        self.progress.set_lost(lost.clone());
        match lost {
            None => Ok(()),
            Some(file) => Err(LogFull::Removed { file }),
        }
    }

    /// Cheaply checks that the tail segment is still where the next startup will look for it.
    pub(crate) fn check_place(&self) -> Result<(), LogFull> {
        if let Some(file) = self.progress.lost() {
            return Err(LogFull::Removed { file });
        }
        let tail = self.lock().tail.segment.clone();
        if tail.is_in_place(&*self.disk) {
            Ok(())
        } else {
            self.check_files_exist(None)
        }
    }

    /// Seals all future records with `new`. Records already queued go to the previous segment.
    pub(crate) fn rotate_dek(&self, new: Dek, done: Done) -> Result<(), StoreError> {
        let mut state = self.lock();
        self.check_writable(&state)?;
        // Starting a segment whose file isn't allocated would stop the log, so check first.
        self.retired
            .clear()
            .map_err(|err| StoreError::io(&self.dir, "remove files in", err))?;
        let next = state.tail.segment.sequence + 1;
        if state.tail.segment.cipher.dek_id() != new.id() && !self.spare.is_ready_for(next) {
            let file = self.dir.join(segment_name(next));
            return Err(StoreError::NoSpace { file });
        }
        self.keys.rotate(new);
        if state.tail.segment.cipher.dek_id() != self.keys.ring().current().id() {
            self.roll(&mut state)?;
        }
        self.send(Op::Flush { note: true, done })
    }

    /// See [`LogStore::begin_segment`](super::LogStore::begin_segment).
    pub(crate) fn begin_segment(&self, done: Done) -> Result<(), StoreError> {
        let mut state = self.lock();
        self.check_writable(&state)?;
        // Starting a segment whose file isn't allocated would stop the log, so check first.
        let next = state.tail.segment.sequence + 1;
        if !self.spare.is_ready_for(next) {
            let file = self.dir.join(segment_name(next));
            return Err(StoreError::NoSpace { file });
        }
        self.roll(&mut state)?;
        self.send(Op::Flush { note: false, done })
    }

    /// Calls `done` once everything in the queue has been written.
    pub(crate) fn flush(&self, done: Done) -> Result<(), StoreError> {
        self.send(Op::Flush { note: false, done })
    }

    /// Rejects all further writes and saves the log's end position in the vote file.
    pub(crate) fn close(&self, done: Done) -> Result<(), StoreError> {
        let mut state = self.lock();
        if !state.closed {
            self.check_writable(&state)?;
        }
        self.write_committed(&mut state)?;
        state.closed = true;
        self.send(Op::Close { done })
    }

    /// Returns the IDs of the keys used by the segments that a restart would read.
    pub(crate) fn deks_in_use(&self) -> Vec<DekId> {
        let state = self.lock();
        let mut deks = self.progress.purging_deks.lock().clone();
        deks.extend(state.segments.iter().map(|segment| segment.cipher.dek_id()));
        deks
    }

    pub(crate) fn can_accept(&self, bytes: usize) -> Result<(), LogFull> {
        if bytes > self.max_body() {
            return Err(LogFull::TooLarge {
                bytes,
                limit: self.max_body(),
            });
        }
        let (room, reserve) = {
            let state = self.lock();
            if state.closed || self.progress.failure.get().is_some() {
                return Err(LogFull::Stopped);
            }
            let Tail {
                capacity, offset, ..
            } = state.tail;
            // A segment allocated on a full disk can be much smaller than usual.
            let reserve = self.limits.reserve_bytes.min(capacity / 4);
            (capacity.saturating_sub(offset) as usize, reserve as usize)
        };
        if self.spare.is_ready() || room >= record_disk_len(bytes) + reserve {
            return Ok(());
        }
        let failure = self.spare.failure();
        self.spare.retry();
        Err(match failure {
            Some(reason) => LogFull::Unwritable { reason },
            None => LogFull::NoSpace,
        })
    }

    pub(crate) fn usage_since(&self, index: Option<u64>) -> LogUsage {
        let state = self.lock();
        LogUsage {
            segments: state.segments.len(),
            ..state.index.usage_since(index)
        }
    }

    pub(crate) fn purge_target(&self, snapshot_index: u64, policy: &SnapshotPolicy) -> Option<u64> {
        let state = self.lock();
        // If there are too many segments, purge everything that the snapshot covers.
        let (entries, bytes) = if state.segments.len() >= policy.max_segments {
            (0, 0)
        } else {
            (policy.keep_entries, policy.keep_bytes)
        };
        state.index.purge_target(snapshot_index, entries, bytes)
    }

    /// Returns the entries in a range, up to `budget` bytes. The first entry is always included.
    pub(crate) fn find(&self, range: Range<u64>, budget: Option<usize>) -> Vec<Sealed> {
        let state = self.lock();
        let mut bytes = 0;
        state
            .index
            .range(range)
            .take_while(|place| {
                let first = bytes == 0;
                bytes += place.header.body_len as usize + TAG_LEN;
                first || budget.is_none_or(|budget| bytes <= budget)
            })
            .map(|place| {
                let body = state.cache.find(place.header.index).cloned();
                Sealed {
                    place: place.clone(),
                    body,
                }
            })
            .collect()
    }

    fn write_committed(&self, state: &mut State) -> Result<(), StoreError> {
        match state.take_commit_record() {
            Some(record) => self.append_records(state, &[&record], None),
            None => Ok(()),
        }
    }

    /// Seals and queues records, starting new segments as needed.
    fn append_records(
        &self,
        state: &mut State,
        records: &[&dyn NewRecord],
        done: Option<Done>,
    ) -> Result<(), StoreError> {
        self.seal_and_queue(state, records, done).inspect_err(|_| {
            // Some records were assigned numbers but will never be written, so stop the log.
            state.closed = true;
        })
    }

    fn seal_and_queue(
        &self,
        state: &mut State,
        records: &[&dyn NewRecord],
        mut done: Option<Done>,
    ) -> Result<(), StoreError> {
        let mut rest = records;
        loop {
            let room = state.tail.capacity.saturating_sub(state.tail.offset) as usize;
            let (count, bytes) = fitting(rest, room);
            let (fitting, later) = rest.split_at(count);
            rest = later;
            if !fitting.is_empty() || rest.is_empty() {
                let last = rest.is_empty().then(|| done.take()).flatten();
                self.write(state, fitting, bytes, last)?;
            }
            if rest.is_empty() {
                return Ok(());
            }
            self.roll(state)?;
        }
    }

    /// Seals records that fit in the current segment and queues them as a single write.
    fn write(
        &self,
        state: &mut State,
        records: &[&dyn NewRecord],
        len: usize,
        done: Option<Done>,
    ) -> Result<(), StoreError> {
        let segment = state.tail.segment.clone();
        let offset = state.tail.offset;
        let mut bytes = Vec::with_capacity(len);
        let mut starts = Vec::with_capacity(records.len());
        for record in records {
            starts.push(bytes.len() as u32);
            let place = seal_record(&mut state.tail, *record, &mut bytes)?;
            if place.header.kind.is_entry() {
                state.index.push(place);
            }
        }
        let shared = Bytes::copy_from_slice(&bytes);
        for (record, start) in records.iter().zip(&starts) {
            if record.kind().is_entry() {
                let body = *start as usize + RECORD_HEADER_LEN;
                let body = shared.slice(body..body + record.encoded_len() + TAG_LEN);
                let at = Point {
                    sequence: segment.sequence,
                    offset: offset + start,
                };
                state.cache.push(record.log_id().index, at, body);
            }
        }
        let end = state.tail.link();
        self.send(Op::Write(Write {
            segment,
            offset,
            bytes,
            records: starts,
            end,
            done,
        }))
    }

    /// Starts a new segment that uses the current key.
    fn roll(&self, state: &mut State) -> Result<(), StoreError> {
        let first_index = state.index.next_index().unwrap_or(0);
        let previous = Some(state.tail.link());
        let sequence = state.tail.point().sequence + 1;
        let (tail, header) = new_segment(
            &self.dir,
            &self.owner,
            &self.keys,
            sequence,
            first_index,
            previous,
            self.limits.segment_bytes,
        )?;
        let segment = tail.segment.clone();
        state.segments.push(segment.clone());
        state.tail = tail;
        self.send(Op::Begin { segment, header })
    }
}

impl Drop for Core {
    /// Waits for the queue to drain so that the writer thread exits before the directory is
    /// reopened.
    fn drop(&mut self) {
        self.queue = None;
        if let Some(writer) = self.writer.take() {
            // There's nothing to be done if the writer panicked.
            let _ = writer.join();
        }
    }
}

/// Builds a new segment and returns the position of its first record along with its header.
pub(crate) fn new_segment(
    dir: &std::path::Path,
    owner: &Owner,
    keys: &Keys,
    sequence: u64,
    first_index: u64,
    previous: Option<ChainLink>,
    capacity: u32,
) -> Result<(Tail, Box<[u8; SEGMENT_HEADER_LEN]>), StoreError> {
    let ring = keys.ring();
    let dek = ring.current();
    let segment_id = random()?;
    let header = SegmentHeader {
        dek_id: dek.id(),
        segment_id,
        sequence,
        first_index,
        previous,
    };
    let (bytes, cipher) = header.seal(dek, owner);
    let tag = cipher.header_tag();
    let segment = Arc::new(Segment::new(dir, sequence, cipher));
    let offset = SEGMENT_HEADER_LEN as u32;
    Ok((
        Tail {
            segment,
            capacity,
            offset,
            records: 0,
            tag,
        },
        Box::new(bytes),
    ))
}

/// Returns how many of the leading `records` fit in `room` bytes, and their total size.
fn fitting(records: &[&dyn NewRecord], room: usize) -> (usize, usize) {
    let mut taken = 0;
    for (count, record) in records.iter().enumerate() {
        let with_this = taken + record_disk_len(record.encoded_len());
        if with_this > room {
            return (count, taken);
        }
        taken = with_this;
    }
    (records.len(), taken)
}

/// Encodes a record into `out`, seals it in place, and advances the tail.
fn seal_record(
    tail: &mut Tail,
    record: &dyn NewRecord,
    out: &mut Vec<u8>,
) -> Result<EntryLocation, StoreError> {
    let segment = tail.segment.clone();
    let len = record.encoded_len();
    let log_id = record.log_id();
    let header = RecordHeader {
        kind: record.kind(),
        body_len: u32::try_from(len).unwrap_or(u32::MAX),
        number: tail.records,
        index: log_id.index,
        term: log_id.leader_id.term,
        leader: log_id.leader_id.node_id,
        synced_to: 0,
    };
    let start = out.len();
    out.extend_from_slice(&header.encode(segment.id()));
    record.encode(out);
    let body = start + RECORD_HEADER_LEN;
    if out.len() != body + len {
        // Wipe the plaintext.
        out[body..].fill(0);
        let what = "a command's encoded length doesn't match its declared length";
        return Err(StoreError::corrupt(&segment.path, tail.offset.into(), what));
    }
    let tag = segment.cipher.seal(&header, &tail.tag, &mut out[body..]);
    out.extend_from_slice(&tag);
    out.resize(out.len().next_multiple_of(RECORD_ALIGN), 0);
    let place = EntryLocation {
        segment,
        offset: tail.offset,
        header,
        previous: tail.tag,
    };
    tail.offset += (out.len() - start) as u32;
    tail.records += 1;
    tail.tag = tag;
    Ok(place)
}

impl Sealed {
    /// Returns whether the entry must be read from disk.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.body.is_none()
    }

    pub(crate) fn log_id(&self) -> LogId {
        self.place.log_id()
    }

    pub(crate) fn kind(&self) -> RecordKind {
        self.place.header.kind
    }

    /// Decrypts the entry. Blocks if the entry isn't cached.
    pub(crate) fn open(&self) -> Result<Zeroizing<Vec<u8>>, StoreError> {
        let EntryLocation {
            segment,
            offset,
            header,
            previous,
        } = &self.place;
        let fail = |what: &str| StoreError::corrupt(&segment.path, (*offset).into(), what);
        let mut bytes = match &self.body {
            Some(body) => Zeroizing::new(body.to_vec()),
            None => {
                let mut bytes = Zeroizing::new(vec![0; header.body_len as usize + TAG_LEN]);
                let file = segment
                    .file()
                    .ok_or_else(|| fail("the segment was never written"))?;
                let read = file
                    .read_full_at(&mut bytes, u64::from(*offset) + RECORD_HEADER_LEN as u64)
                    .map_err(|err| StoreError::io(&segment.path, "read", err))?;
                if read < bytes.len() {
                    return Err(fail("the file is truncated"));
                }
                bytes
            }
        };
        let body_len = header.body_len as usize;
        let (body, tag) = bytes.split_at_mut(body_len);
        let tag: Tag = (&*tag)
            .try_into()
            .map_err(|_| fail("the record is truncated"))?;
        segment
            .cipher
            .open(header, previous, body, &tag)
            .map_err(|err| StoreError::format(&segment.path, (*offset).into(), err))?;
        bytes.truncate(body_len);
        Ok(bytes)
    }
}
