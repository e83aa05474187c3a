//! A manager's copy of the audit records.
//!
//! The state machine appends records in memory, and a background task writes them. They are synced
//! only before a snapshot, because until then the Raft log can reproduce them. At startup, the
//! files are cut back to the snapshot, and replaying the Raft log appends the rest exactly once.
//!
//! A new file begins with each of the log's segments, after a restart, and after a snapshot from
//! the leader. So every gap ends where a file begins, and that file's tree verifies the records
//! that another manager sends to fill the gap.

mod files;

use std::{collections::BTreeMap, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    audit::{Excerpt, Log, Run, SEGMENT_BYTES, SealingKey, SegmentStart, Stored, Tree},
    problem::Problem,
};
use waxseal_raft::Monitor;
use waxseal_raft_store::{Disk, StoreError};

use self::files::{Files, Name};

/// Interval between writes. Records can be read before they are written.
pub(crate) const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// Above this many unwritten bytes, commands wait for the disk. A quarter of a second at the peak
/// write rate produces about 2 MiB.
const MAX_UNWRITTEN_BYTES: usize = 32 << 20;

/// The audit records on one manager.
pub(crate) struct AuditStore {
    /// Never held during I/O, because the state machine needs it.
    index: Mutex<Index>,
    /// Locked before `index`.
    files: Mutex<Files>,
    /// Lets one reader at a time use a blocking thread.
    pub(crate) reader: Semaphore,
    /// Lets one task at a time fetch missing segments.
    pub(crate) fetcher: Semaphore,
    /// Canceled when a write fails for a reason other than a full disk. Nothing is written after
    /// that.
    pub(crate) broken: CancellationToken,
    /// Current problems, by topic.
    pub(crate) warnings: Mutex<BTreeMap<&'static str, Problem>>,
}

#[derive(Default)]
struct Index {
    key: Option<SealingKey>,
    /// The files, by their first record. Records are appended to the last one.
    pieces: BTreeMap<u64, Piece>,
}

/// One file, which may not have been written yet.
struct Piece {
    /// The sequence number after the last record.
    end: u64,
    /// The first record that was found to be unreadable, if any.
    damaged_at: Option<u64>,
    /// The records that aren't in the file yet. `None` once the file has its final name.
    unwritten: Option<Excerpt>,
}

impl Piece {
    fn closed(end: u64) -> Piece {
        Piece {
            end,
            damaged_at: None,
            unwritten: None,
        }
    }

    fn readable_end(&self) -> u64 {
        self.damaged_at.unwrap_or(self.end)
    }

    fn name(&self, first: u64) -> Name {
        let end = self.unwritten.is_none().then_some(self.end);
        Name { first, end }
    }
}

impl Index {
    fn begin(&mut self, SegmentStart { tree, key }: SegmentStart) {
        if let Some(last) = self.pieces.last_entry()
            && last.get().end == *last.key()
        {
            // A piece without records has no file.
            last.remove();
        }
        let first = tree.size();
        let piece = Piece {
            unwritten: Some(Excerpt::empty(tree, &(first..first))),
            ..Piece::closed(first)
        };
        self.pieces.insert(first, piece);
        self.key = Some(key);
    }

    fn unwritten(&self) -> impl Iterator<Item = &Excerpt> {
        self.pieces
            .values()
            .filter_map(|piece| piece.unwritten.as_ref())
    }
}

impl AuditStore {
    /// Opens the directory and drops the records that `log` doesn't have yet. Blocks.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        log: Option<&Log>,
    ) -> Result<AuditStore, StoreError> {
        let (mut files, mut index) = (Files::new(disk, dir), Index::default());
        let start = log.map(Log::next_start);
        let size = log.map_or(0, |log| log.tree().size());
        for name in files.list()? {
            let end = match (name.end, &start) {
                (Some(end), _) if name.first < end && end <= size => Some(end),
                (_, Some(start)) if name.first < size => files.recover(name, &start.key, size)?,
                _ => files.remove(name).map(|()| None)?,
            };
            let Some(end) = end else { continue };
            // An interrupted repair can leave two files with the same first record.
            let known = index.pieces.entry(name.first).or_insert(Piece::closed(end));
            if known.end != end {
                let shorter = Piece::closed(known.end.min(end));
                files.remove(shorter.name(name.first))?;
                known.end = known.end.max(end);
            }
        }
        // A removed file must not come back after its records were written again.
        files.sync()?;
        start.into_iter().for_each(|start| index.begin(start));
        Ok(AuditStore {
            index: Mutex::new(index),
            files: Mutex::new(files),
            reader: Semaphore::new(1),
            fetcher: Semaphore::new(1),
            broken: CancellationToken::new(),
            warnings: Mutex::default(),
        })
    }

    /// Adds a command's records. The caller must hold the state's write lock, so that a reader of
    /// the state finds all of its records here.
    pub(crate) fn append(&self, runs: Vec<Run>) {
        let mut index = self.index.lock();
        for run in runs {
            run.start.into_iter().for_each(|start| index.begin(start));
            if let Some(piece) = index.pieces.values_mut().next_back()
                && let Some(unwritten) = &mut piece.unwritten
            {
                piece.end += run.count;
                unwritten.records.end = piece.end;
                unwritten.lines.push_str(&run.lines);
            }
        }
    }

    /// Continues at the end of `log`, which came from a snapshot. The caller must hold the state's
    /// lock.
    pub(crate) fn skip_to(&self, log: &Log) {
        self.index.lock().begin(log.next_start());
    }

    /// Returns the size of the records that are only in memory.
    pub(crate) fn unwritten_bytes(&self) -> usize {
        let index = self.index.lock();
        // Only the last pieces are unfinished, and this runs for every log entry.
        let pieces = index.pieces.values().rev();
        let unwritten = pieces.map_while(|piece| piece.unwritten.as_ref());
        unwritten.map(|excerpt| excerpt.lines.len()).sum()
    }

    /// Writes the records that are only in memory. Blocks.
    pub(crate) fn flush(&self) -> Result<(), StoreError> {
        self.write(|_| Ok(()))
    }

    /// Makes all records durable. Blocks.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.write(Files::sync)
    }

    /// Flushes, and then makes another change to the files.
    fn write(
        &self,
        change: impl FnOnce(&mut Files) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut files = self.files.lock();
        if self.broken.is_cancelled() {
            return Err(StoreError::Stopped);
        }
        let written = self.flush_to(&mut files).and_then(|()| change(&mut files));
        if written.as_ref().is_err_and(|error| !error.is_full()) {
            self.broken.cancel();
        }
        written
    }

    fn flush_to(&self, files: &mut Files) -> Result<(), StoreError> {
        loop {
            let index = self.index.lock();
            let (Some(oldest), Some(key)) = (index.unwritten().next(), index.key.clone()) else {
                return Ok(());
            };
            let (excerpt, is_last) = (oldest.clone(), index.unwritten().nth(1).is_none());
            drop(index);
            let first = excerpt.start.size();
            if !excerpt.records.is_empty() {
                files.append(&excerpt, &key)?;
                self.edit(first, |piece| {
                    if let Some(unwritten) = &mut piece.unwritten {
                        unwritten.lines = unwritten.lines.split_off(excerpt.lines.len());
                        unwritten.records.start = excerpt.records.end;
                    }
                });
            }
            if is_last {
                return Ok(());
            }
            files.close(excerpt.records.end)?;
            self.edit(first, |piece| piece.unwritten = None);
        }
    }

    fn edit(&self, first: u64, edit: impl FnOnce(&mut Piece)) {
        if let Some(piece) = self.index.lock().pieces.get_mut(&first) {
            edit(piece);
        }
    }

    /// Returns true if there are files with records before `first`.
    pub(crate) fn has_records_before(&self, first: u64) -> bool {
        self.index.lock().pieces.range(..first).next().is_some()
    }

    /// Deletes the files before the segment that begins at `first`. Blocks.
    pub(crate) fn delete_before(&self, first: u64) -> Result<(), StoreError> {
        // Deleting doesn't flush first, so that it works on a full disk.
        self.remove_files(&mut self.files.lock(), 0..first, None)
    }

    fn remove_files(
        &self,
        files: &mut Files,
        firsts: Range<u64>,
        except: Option<Name>,
    ) -> Result<(), StoreError> {
        let index = self.index.lock();
        let pieces = index.pieces.range(firsts);
        let names = pieces.map(|(first, piece)| piece.name(*first));
        let names: Vec<_> = names.filter(|name| name.end.is_some()).collect();
        drop(index);
        for name in names {
            if Some(name) != except {
                files.remove(name)?;
            }
            self.index.lock().pieces.remove(&name.first);
        }
        Ok(())
    }

    /// Returns the `wanted` records from the file that holds record `seq`, or else the range of
    /// missing records that includes `seq`. Blocks.
    pub(crate) fn read(&self, seq: u64, wanted: Range<u64>) -> Result<Stored, StoreError> {
        let files = self.files.lock();
        loop {
            let index = self.index.lock();
            let mut later = index.pieces.range(seq.saturating_add(1)..);
            let next = later.next().map(|(first, _)| *first);
            let found = index.pieces.range(..=seq).next_back();
            let (Some((&first, piece)), Some(key)) = (found, index.key.clone()) else {
                return Ok(Stored::Missing(0..next.unwrap_or(u64::MAX)));
            };
            // The last piece may be empty, but its tree is still useful.
            if seq >= piece.readable_end() && (seq, seq) != (first, piece.end) {
                let end = next.unwrap_or(piece.end).max(seq.saturating_add(1));
                return Ok(Stored::Missing(piece.readable_end()..end));
            }
            let wanted = wanted.start.max(first)..wanted.end.min(piece.readable_end());
            let (name, unwritten) = (piece.name(first), piece.unwritten.clone());
            let written = unwritten
                .as_ref()
                .map_or(piece.end, |excerpt| excerpt.records.start);
            drop(index);
            let in_file = wanted.start..wanted.end.min(written);
            let read = match &unwritten {
                Some(it) if in_file.is_empty() => Some(Excerpt::empty(it.start.clone(), &wanted)),
                _ => (files.read(name, &key, in_file.clone())?).map(|segment| segment.excerpt),
            };
            let damaged_at = match read {
                Some(mut excerpt) if excerpt.records.end >= in_file.end => {
                    if let Some(unwritten) = unwritten {
                        excerpt.extend(unwritten.records, &unwritten.lines, wanted.end);
                    }
                    return Ok(Stored::Records(excerpt));
                }
                Some(excerpt) => excerpt.records.end,
                None => first,
            };
            let file = files.path(name);
            tracing::warn!(file = %file.display(), damaged_at, "an audit log file is damaged");
            self.edit(first, |piece| piece.damaged_at = Some(damaged_at));
        }
    }

    /// Returns the newest range of records that `log` retains but this manager lacks. The caller
    /// must hold the state's lock.
    pub(crate) fn last_gap(&self, log: &Log) -> Option<Range<u64>> {
        let mut index = self.index.lock();
        if index.pieces.values().next_back()?.damaged_at.is_some() {
            index.begin(log.next_start());
        }
        let retained = log.retained();
        let mut end = retained.end;
        for (first, piece) in index.pieces.range(retained.start..).rev() {
            if piece.readable_end() < end {
                return Some(piece.readable_end()..end);
            }
            end = *first;
        }
        Some(retained.start..end).filter(|gap| !gap.is_empty())
    }

    /// Stores another manager's records, which must lead from the tree `start` to the file that
    /// begins with record `end`. Returns false without storing them if they don't. Blocks.
    pub(crate) fn fill(&self, start: Tree, lines: String, end: u64) -> Result<bool, StoreError> {
        let first = start.size();
        let is_plausible = lines.ends_with('\n') && lines.len() as u64 <= SEGMENT_BYTES;
        let excerpt = Excerpt {
            start,
            records: first..end,
            lines,
        };
        let Stored::Records(next) = self.read(end, 0..0)? else {
            return Ok(false);
        };
        let is_verified = is_plausible && next.start.size() == end && next.start == excerpt.end();
        let Some(key) = self.index.lock().key.clone().filter(|_| is_verified) else {
            return Ok(false);
        };
        let piece = Piece::closed(end);
        self.write(|files| {
            files.write(&excerpt, &key)?;
            self.remove_files(files, first..end, Some(piece.name(first)))?;
            self.index.lock().pieces.insert(first, piece);
            Ok(())
        })?;
        Ok(true)
    }

    /// Waits while too many records are only in memory, which happens if the disk is slow or full.
    pub(crate) async fn wait_for_disk(
        self: &Arc<Self>,
        monitor: &Monitor,
    ) -> Result<(), StoreError> {
        while self.unwritten_bytes() > MAX_UNWRITTEN_BYTES {
            let store = Arc::clone(self);
            match monitor.blocking(move || store.flush()).await {
                Err(error) if error.is_full() && !monitor.stopped.is_cancelled() => {
                    sleep(FLUSH_INTERVAL).await;
                }
                flushed => flushed?,
            }
        }
        Ok(())
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.warnings.lock().values().cloned().collect()
    }

    pub(crate) fn set_warning(&self, topic: &'static str, warning: Option<Problem>) {
        let mut warnings = self.warnings.lock();
        match warning {
            Some(warning) => warnings.insert(topic, warning),
            None => warnings.remove(topic),
        };
    }
}

#[cfg(test)]
mod tests;
