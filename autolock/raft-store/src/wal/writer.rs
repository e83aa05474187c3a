//! The writer thread, which batches all pending records into one write and one sync, then reports
//! the result for each.
//!
//! Changes become durable in this order:
//! 1. All records in a segment, before the next segment's header.
//! 2. That header, before the vote file records the segment as the log's head.
//! 3. The vote file, before the segment's first record is acknowledged.
//! 4. The last purged entry in the vote file, before any segment is removed or its key is
//!    reported as unused.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use waxseal_autolock::{
    keys::DekId,
    raft::segment::{ChainLink, RECORD_HEADER_LEN, RecordHeader, SEGMENT_HEADER_LEN},
};

use super::index::Point;
use super::retired::RetiredFiles;
use super::segment_file::Segment;
use super::spare::SegmentAllocator;
use super::vote_file::VoteFile;
use super::write_latency::WriteLatency;
use crate::records::{DiskHead, DiskLogId, DiskState, DiskVote};
use crate::types::LogId;
use crate::{Disk, DiskFile, DurationHistogram, StoreError};

/// Callback invoked when an operation is durable or has failed.
pub(crate) type Done = Box<dyn FnOnce(Result<(), Arc<StoreError>>) + Send>;

/// Maximum number of bytes to batch into one write.
const MAX_WRITE_BYTES: usize = 8 << 20;

/// A small write fills its segment with zeros up to the next multiple of this size. File systems
/// update their metadata when an allocated block is first written, which slows down the sync. This
/// way, one sync pays that cost for many later ones.
const ZERO_AHEAD_BYTES: usize = 128 << 10;
/// Writes of this size or more cover several blocks, so zeros would cost more than they save.
const LARGE_WRITE_BYTES: usize = 16 << 10;

/// An operation for the writer. Operations run in order.
pub(crate) enum Op {
    /// Write consecutive sealed records to a segment.
    Write(Write),
    /// Start a new segment for all subsequent writes.
    Begin {
        segment: Arc<Segment>,
        header: Box<[u8; SEGMENT_HEADER_LEN]>,
    },
    /// Save a vote.
    Vote { vote: DiskVote, done: Done },
    /// Record the last purged entry, and remove segments before `first_sequence`.
    Purge {
        purged: DiskLogId,
        first_sequence: u64,
        remove: Vec<Arc<Segment>>,
        done: Done,
    },
    /// Set the leader history, which is saved with the next write to the vote file.
    Leaders(Vec<DiskLogId>),
    /// Replace the saved vote with one for the same candidate, at the next write of the vote file.
    Elected(DiskVote),
    /// Record that the log contains every entry that this manager has acknowledged.
    Trust { done: Done },
    /// Save or clear the cause of a recovery that the cluster hasn't recorded yet.
    Unrecorded { cause: Option<i32>, done: Done },
    /// Wait for all earlier operations. If `note` is set, save the log's head in the vote file.
    Flush { note: bool, done: Done },
    /// Record a clean shutdown. This is always the last operation.
    Close { done: Done },
}

/// Consecutive sealed records for one segment.
pub(crate) struct Write {
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u32,
    pub(crate) bytes: Vec<u8>,
    /// The offsets of the records in `bytes`.
    pub(crate) records: Vec<u32>,
    /// The segment's record count and last authentication tag after these records.
    pub(crate) end: ChainLink,
    pub(crate) done: Option<Done>,
}

/// Writer state that is shared with other threads.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The synced position: sequence number in the upper 32 bits, offset in the lower 32 bits.
    synced: AtomicU64,
    pub(crate) failure: OnceLock<Arc<StoreError>>,
    /// Notified when `failure` is set.
    pub(crate) failed: tokio::sync::Notify,
    pub(crate) latency: WriteLatency,
    /// When the operation in progress started.
    pub(crate) busy_since: Mutex<Option<Instant>>,
    /// Duration of each write, including its sync.
    pub(crate) syncs: Arc<DurationHistogram>,
    /// Bytes of records written since the log was opened.
    pub(crate) written_bytes: AtomicU64,
    /// Entries below this index are committed.
    committed: AtomicU64,
    /// The key of each purged segment that the vote file on disk may still list, oldest first. The
    /// log can't be opened without these keys.
    pub(crate) purging_deks: Mutex<Vec<DekId>>,
    /// A log file that was removed or replaced.
    lost: Mutex<Option<PathBuf>>,
    is_lost: AtomicBool,
}

impl Progress {
    pub(crate) fn synced(&self) -> Point {
        let packed = self.synced.load(Ordering::Acquire);
        Point {
            sequence: packed >> 32,
            offset: (packed & u64::from(u32::MAX)) as u32,
        }
    }

    pub(crate) fn set_committed(&self, committed: Option<LogId>) {
        let below = committed.map_or(0, |committed| committed.index + 1);
        self.committed.store(below, Ordering::Relaxed);
    }

    pub(crate) fn lost(&self) -> Option<PathBuf> {
        if !self.is_lost.load(Ordering::Acquire) {
            return None;
        }
        let lost = self.lost.lock();
        lost.clone()
    }

    pub(crate) fn set_lost(&self, file: Option<PathBuf>) {
        let mut lost = self.lost.lock();
        self.is_lost.store(file.is_some(), Ordering::Release);
        *lost = file;
    }

    fn set_synced(&self, point: Point) {
        self.synced.store(
            point.sequence << 32 | u64::from(point.offset),
            Ordering::Release,
        );
    }
}

pub(crate) struct Writer {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) vote_file: VoteFile,
    pub(crate) state: DiskState,
    pub(crate) spare: Arc<SegmentAllocator>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) retired: Arc<RetiredFiles>,
    /// Timestamped commit indexes from the last `copy_time`, oldest first.
    pub(crate) committed: VecDeque<(Instant, u64)>,
    pub(crate) copy_time: Duration,
    /// The segment and the offset up to which zeros were written ahead of the records.
    pub(crate) zeroed_to: (u64, usize),
}

impl Writer {
    /// Runs until the queue is closed.
    pub(crate) fn run(mut self, queue: &mpsc::Receiver<Op>) {
        // This thread starts with a copy of the registers of the thread that read the log.
        waxseal_autolock::scrub::scrub_registers();
        let mut carried = None;
        while let Some(op) = carried.take().or_else(|| queue.recv().ok()) {
            match op {
                Op::Write(first) => carried = self.write_batch(first, queue),
                other => self.perform(other),
            }
        }
        self.spare.stop();
    }

    /// Batches `first` with the queued writes to the same segment that follow it. Returns the next
    /// operation if it has already been dequeued.
    fn write_batch(&mut self, first: Write, queue: &mpsc::Receiver<Op>) -> Option<Op> {
        let mut bytes = first.bytes.len();
        let mut batch = vec![first];
        let mut next = None;
        while bytes < MAX_WRITE_BYTES {
            match queue.try_recv() {
                Ok(Op::Write(write)) if write.segment.sequence == batch[0].segment.sequence => {
                    bytes += write.bytes.len();
                    batch.push(write);
                }
                Ok(other) => {
                    next = Some(other);
                    break;
                }
                Err(_) => break,
            }
        }
        let result = self.run_unless_failed(|writer| writer.write(&mut batch));
        for done in batch.into_iter().filter_map(|write| write.done) {
            done(result.clone());
        }
        next
    }

    fn perform(&mut self, op: Op) {
        match op {
            // `run` normally handles writes.
            Op::Write(write) => {
                self.write_batch(write, &mpsc::channel().1);
            }
            Op::Begin { segment, header } => {
                // If this fails, later writes to the segment report the error.
                let _ = self.run_unless_failed(|writer| writer.begin(&segment, &header));
            }
            Op::Vote { vote, done } => done(self.run_unless_failed(|writer| {
                writer.state.vote = Some(vote);
                writer.save_state()
            })),
            Op::Elected(vote) => self.state.vote = Some(vote),
            Op::Leaders(leaders) => self.state.leaders = leaders,
            Op::Unrecorded { cause, done } => done(self.run_unless_failed(|writer| {
                writer.state.unrecorded = cause;
                writer.save_state()
            })),
            Op::Trust { done } => done(self.run_unless_failed(|writer| {
                writer.state.doubted = false;
                writer.save_state()
            })),
            Op::Purge {
                purged,
                first_sequence,
                remove,
                done,
            } => {
                done(
                    self.run_unless_failed(|writer| writer.purge(purged, first_sequence, &remove)),
                );
            }
            Op::Flush { note, done } => done(self.run_unless_failed(|writer| {
                if note {
                    // Failing to remove a file is harmless.
                    let _ = writer.retired.prune(Instant::now());
                    writer.save_state()
                } else {
                    Ok(())
                }
            })),
            Op::Close { done } => done(self.run_unless_failed(Self::close)),
        }
    }

    fn close(&mut self) -> Result<(), StoreError> {
        self.state.closed = true;
        self.save_state()
    }

    /// Writes the vote file. The `settled` index lags the commit index by `copy_time`, so a copy of
    /// the directory can only lack entries that were written while the copy was being made.
    fn save_state(&mut self) -> Result<(), StoreError> {
        let now = Instant::now();
        let below = self.progress.committed.load(Ordering::Relaxed);
        if self.committed.back().is_none_or(|(_, last)| *last < below) {
            self.committed.push_back((now, below));
        }
        let is_old = |at: Instant| now.saturating_duration_since(at) >= self.copy_time;
        while let Some((_, below)) = self.committed.pop_front_if(|(at, _)| is_old(*at)) {
            self.state.settled = self.state.settled.max(below.saturating_sub(1));
        }
        self.vote_file.save(&mut self.state)?;
        // The file has two slots, so saving it takes two syncs. During an election, there are no
        // other writes to measure.
        self.progress.latency.record(now.elapsed() / 2);
        Ok(())
    }

    /// Runs `work` unless the log has failed. After a failed sync, the disk contents are unknown.
    fn run_unless_failed(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), StoreError>,
    ) -> Result<(), Arc<StoreError>> {
        if let Some(failure) = self.progress.failure.get() {
            return Err(failure.clone());
        }
        *self.progress.busy_since.lock() = Some(Instant::now());
        let outcome = work(self);
        *self.progress.busy_since.lock() = None;
        outcome.map_err(|err| {
            tracing::error!(
                error = &err as &dyn std::error::Error,
                "the Raft log stopped"
            );
            let failure = self.progress.failure.get_or_init(|| Arc::new(err)).clone();
            self.progress.failed.notify_waiters();
            failure
        })
    }

    fn write(&mut self, batch: &mut [Write]) -> Result<(), StoreError> {
        let Some(segment) = batch.first().map(|write| write.segment.clone()) else {
            return Ok(());
        };
        let offset = batch[0].offset;
        for write in batch.iter_mut() {
            mark_synced_to(write, offset);
        }
        let file = segment.file().ok_or(StoreError::Stopped)?;
        let mut bytes = std::mem::take(&mut batch[0].bytes);
        for write in &batch[1..] {
            bytes.extend_from_slice(&write.bytes);
        }
        let len = bytes.len();
        let end = offset.saturating_add(u32::try_from(len).unwrap_or(u32::MAX));
        let zeros = self.zeros_after(segment.sequence, end, len, &**file);
        bytes.resize(len + zeros, 0);
        let begun = Instant::now();
        let written = file
            .write_all_at(&bytes, offset.into())
            .and_then(|()| file.sync_data());
        let took = begun.elapsed();
        self.progress.latency.record(took);
        self.progress.syncs.record(took);
        written.map_err(|err| StoreError::io(&segment.path, "write", err))?;
        let written_bytes = &self.progress.written_bytes;
        written_bytes.fetch_add(len as u64, Ordering::Relaxed);
        if let Some(last) = batch.last() {
            self.state.head = Some(head(segment.sequence, &last.end));
        }
        self.progress.set_synced(Point {
            sequence: segment.sequence,
            offset: end,
        });
        Ok(())
    }

    /// Returns how many zeros should follow a write of `len` bytes that ends at offset `end`. See
    /// [`ZERO_AHEAD_BYTES`].
    fn zeros_after(&mut self, sequence: u64, end: u32, len: usize, file: &dyn DiskFile) -> usize {
        let end = end as usize;
        if len >= LARGE_WRITE_BYTES || (sequence, end) <= self.zeroed_to {
            return 0;
        }
        // Never grow the file, because the disk may be full.
        let file_len = file.len().map_or(0, |len| len as usize);
        let zeroed = end.next_multiple_of(ZERO_AHEAD_BYTES).min(file_len);
        self.zeroed_to = (sequence, zeroed);
        zeroed.saturating_sub(end)
    }

    /// Writes a segment's header. All earlier records are already synced; see [`Self::write`].
    pub(crate) fn begin(
        &mut self,
        segment: &Arc<Segment>,
        header: &[u8; SEGMENT_HEADER_LEN],
    ) -> Result<(), StoreError> {
        let file = self.spare.take(segment.sequence)?;
        self.begin_in(file, segment, header)
    }

    /// Like [`Self::begin`], but uses a file that is already allocated.
    pub(crate) fn begin_in(
        &mut self,
        file: Arc<dyn DiskFile>,
        segment: &Arc<Segment>,
        header: &[u8; SEGMENT_HEADER_LEN],
    ) -> Result<(), StoreError> {
        file.write_all_at(header, 0)
            .and_then(|()| file.sync_data())
            .map_err(|err| StoreError::io(&segment.path, "write", err))?;
        let start = ChainLink {
            segment_id: *segment.id(),
            records: 0,
            tag: segment.cipher.header_tag(),
        };
        self.state.head = Some(head(segment.sequence, &start));
        if self.state.first_sequence == 0 {
            self.state.first_sequence = segment.sequence;
        }
        self.save_state()?;
        segment.identify(&*self.disk);
        segment.attach(file);
        let offset = SEGMENT_HEADER_LEN as u32;
        self.progress.set_synced(Point {
            sequence: segment.sequence,
            offset,
        });
        self.spare.request(segment.sequence + 1);
        Ok(())
    }

    fn purge(
        &mut self,
        purged: DiskLogId,
        first_sequence: u64,
        remove: &[Arc<Segment>],
    ) -> Result<(), StoreError> {
        self.state.purged = Some(purged);
        self.state.first_sequence = first_sequence;
        self.save_state()?;
        let now = Instant::now();
        for segment in remove {
            let bytes = segment.file().and_then(|file| file.len().ok()).unwrap_or(0);
            self.retired
                .segment(segment.path.clone(), bytes, now)
                .map_err(|err| StoreError::io(&segment.path, "remove", err))?;
        }
        self.progress.purging_deks.lock().drain(..remove.len());
        Ok(())
    }
}

/// Stores `offset`, the position that the segment is synced up to, in each record's header.
fn mark_synced_to(write: &mut Write, offset: u32) {
    for start in &write.records {
        let header = write
            .bytes
            .get_mut(*start as usize..)
            .and_then(|rest| rest.first_chunk_mut::<RECORD_HEADER_LEN>());
        if let Some(header) = header {
            RecordHeader::set_synced_to(header, write.segment.id(), offset);
        }
    }
}

fn head(sequence: u64, end: &ChainLink) -> DiskHead {
    DiskHead {
        sequence,
        segment_id: end.segment_id.to_vec(),
        records: end.records,
        tag: end.tag.to_vec(),
    }
}
