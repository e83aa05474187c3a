//! Implements openraft's storage traits for the log.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, RaftLogReader};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;
use waxseal_autolock::{
    keys::{Dek, DekId},
    raft::segment::RecordKind,
    scrub::scrub_registers,
};

use super::core::{Core, NewRecord, Sealed};
use super::writer::Done;
use crate::options::{LogUsage, SnapshotPolicy};
use crate::records::{DiskMembership, RECORDS_FORMAT};
use crate::types::{Entry, LogId, Membership, Payload, StoreConfig, Vote, WeakPayload};
use crate::{DurationHistogram, LogFull, PayloadError, SnapshotStore, StoreError};

/// How often to check whether the next segment's file or a snapshot is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Storage for openraft's log and vote. Cheap to clone; all clones share one log. Dropping the last
/// clone waits for queued writes to finish.
pub struct LogStore<C: StoreConfig> {
    core: Arc<Core>,
    snapshots: SnapshotStore,
    latest: Arc<Mutex<Option<Latest<C>>>>,
    waits_for_purges: bool,
}

/// The most recently appended command. A leader reads it back to replicate and apply it.
struct Latest<C: StoreConfig> {
    log_id: LogId,
    command: WeakPayload<C::D>,
}

impl<C: StoreConfig> Clone for LogStore<C> {
    fn clone(&self) -> Self {
        Self {
            core: Arc::clone(&self.core),
            snapshots: self.snapshots.clone(),
            latest: Arc::clone(&self.latest),
            waits_for_purges: self.waits_for_purges,
        }
    }
}

impl<C: StoreConfig> fmt::Debug for LogStore<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogStore({})", self.core.dir.display())
    }
}

impl<C: StoreConfig> LogStore<C> {
    pub(crate) fn new(core: Arc<Core>, snapshots: SnapshotStore) -> Self {
        Self {
            core,
            snapshots,
            latest: Arc::default(),
            waits_for_purges: true,
        }
    }

    /// Returns a handle whose purges return before the files are removed. openraft doesn't send
    /// heartbeats during a purge, so a slow disk would otherwise cause an election.
    pub fn with_background_purges(&self) -> Self {
        Self {
            waits_for_purges: false,
            ..self.clone()
        }
    }

    /// Waits until all earlier writes are durable.
    ///
    /// # Errors
    /// Returns [`StoreError::Stopped`] if the log has stopped.
    pub async fn sync(&self) -> Result<(), StoreError> {
        self.wait(|done| self.core.flush(done)).await
    }

    /// Checks that the log can accept a command of this encoded size. Call this before proposing.
    ///
    /// # Errors
    /// Returns a [`LogFull`] for the client. Only [`LogFull::Stopped`] is fatal to the node.
    pub fn can_accept(&self, bytes: usize) -> Result<(), LogFull> {
        self.core.can_accept(bytes)
    }

    /// Checks that the tail segment hasn't been removed, so that the next startup will find it.
    /// This is cheap; call it before acknowledging a write.
    ///
    /// # Errors
    /// Returns [`LogFull::Removed`] if the file is gone.
    pub fn check_place(&self) -> Result<(), LogFull> {
        self.core.check_place()
    }

    /// Returns the file that an earlier check found to be removed or replaced, if any.
    pub fn lost_file(&self) -> Option<std::path::PathBuf> {
        self.core.progress.lost()
    }

    /// Checks that all of the log's files are still in place. Call this regularly. Blocks briefly.
    ///
    /// # Errors
    /// Returns [`LogFull::Removed`] if a file is gone.
    pub fn check_files_exist(&self) -> Result<(), LogFull> {
        self.core.check_files_exist(self.snapshots.latest_file())
    }

    /// Reads the segments and the latest snapshot from disk, and authenticates them. Blocks.
    ///
    /// # Errors
    /// Returns the first damage or read error.
    pub fn verify(&self) -> Result<(), StoreError> {
        let verify = || self.snapshots.verify().and_then(|()| self.core.verify());
        // A file can be purged, or its key retired, during the first attempt.
        verify().or_else(|_| verify())
    }

    /// Writes the deferred commit record. Call this regularly, because a manager never discards an
    /// entry that is recorded as committed, even if a leader lacks it. If `note` is set, also saves
    /// the log's end position in the vote file.
    ///
    /// # Errors
    /// Returns [`StoreError::Stopped`] if the log has stopped.
    pub fn flush_committed(&self, note: bool) -> Result<(), StoreError> {
        self.core.flush_committed(note)
    }

    /// Clears [`Recovery::doubted`](crate::Recovery::doubted) by recording that the log contains
    /// every entry that this manager has acknowledged.
    ///
    /// # Errors
    /// Returns [`StoreError::Stopped`] if the log has stopped.
    pub async fn trust(&self) -> Result<(), StoreError> {
        self.wait(|done| self.core.trust(done)).await
    }

    /// Saves or clears the cause of a recovery that the cluster hasn't recorded yet.
    ///
    /// # Errors
    /// Returns [`StoreError::Stopped`] if the log has stopped.
    pub async fn set_unrecorded(&self, cause: Option<i32>) -> Result<(), StoreError> {
        self.wait(|done| self.core.set_unrecorded(cause, done))
            .await
    }

    /// Returns the first entry from each recent leader, oldest first.
    pub fn leaders(&self) -> Vec<LogId> {
        self.core.lock().leaders.iter().collect()
    }

    /// Adopts the leader history from the sender of a snapshot that ends at index `upto`.
    ///
    /// # Errors
    /// Returns [`StoreError::Stopped`] if the log has stopped.
    pub fn adopt_leaders(&self, leaders: &[LogId], upto: u64) -> Result<(), StoreError> {
        self.core.adopt_leaders(leaders, upto)
    }

    /// Compares a leader's `entries` with the locally committed entries. A mismatch means that the
    /// leader is missing acknowledged entries; in that case, returns the last committed entry.
    pub fn find_conflict(&self, entries: impl Iterator<Item = LogId>) -> Option<LogId> {
        self.core.find_conflict(entries)
    }

    /// Returns whether the next segment's file is being allocated, during which
    /// [`Self::can_accept`] may briefly fail.
    pub fn is_preparing(&self) -> bool {
        self.core.spare.is_preparing()
    }

    /// Returns the size of the log after `index`, or of the entire log if `index` is `None`.
    pub fn usage_since(&self, index: Option<u64>) -> LogUsage {
        self.core.usage_since(index)
    }

    /// Returns the last index that the policy allows purging after a snapshot at `snapshot_index`,
    /// or `None` if there is nothing to purge. Pass the result to `Raft::trigger().purge_log`.
    pub fn purge_target(&self, snapshot_index: u64, policy: &SnapshotPolicy) -> Option<u64> {
        self.core.purge_target(snapshot_index, policy)
    }

    /// Seals all future writes with `new`, which must already be in the key file on disk. When this
    /// returns, the log and the vote file have switched to the new key. Next, take a snapshot (or
    /// call [`SnapshotStore::reseal`]) and purge the log up to it. Once [`Self::retired_in_use`] is
    /// empty, remove the retired keys from the key file and call [`Self::forget_retired`].
    ///
    /// # Errors
    /// Returns [`StoreError::NoSpace`] if the disk is full. The log then still uses the previous
    /// key, and the manager retries later. After any other error, the manager restarts with both
    /// keys.
    pub async fn rotate_dek(&self, new: Dek) -> Result<(), StoreError> {
        self.allocate_spare().await?;
        self.wait(|done| self.core.rotate_dek(new, done)).await?;
        self.remove_segments_if_empty().await
    }

    /// Waits for an attempt to allocate the next segment's file, even if an earlier one failed.
    async fn allocate_spare(&self) -> Result<(), StoreError> {
        // Flushing ensures that the file has been requested.
        self.sync().await?;
        self.core.spare.retry();
        while self.core.spare.is_preparing() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until a durable snapshot includes the entry at `index`. Returns false if none will.
    async fn wait_for_snapshot(&self, index: u64) -> bool {
        while self.snapshots.has_draft() && !self.snapshots.covers(index) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.snapshots.covers(index)
    }

    /// Removes old segments if every entry has been purged. Raft doesn't repeat a purge, so these
    /// segments would otherwise stay on disk until a new entry is written and purged.
    async fn remove_segments_if_empty(&self) -> Result<(), StoreError> {
        if let Some(purged) = self.core.fully_purged() {
            self.wait(|done| self.core.purge(purged, done)).await?;
        }
        Ok(())
    }

    /// Starts a new segment so that purging all entries can also remove the current segment.
    ///
    /// # Errors
    /// Returns [`StoreError::NoSpace`] and changes nothing if the new file can't be allocated.
    pub async fn begin_segment(&self) -> Result<(), StoreError> {
        self.allocate_spare().await?;
        self.wait(|done| self.core.begin_segment(done)).await?;
        self.remove_segments_if_empty().await
    }

    /// Returns the retired keys that segments or snapshots on disk still use. The vote file always
    /// uses the current key.
    pub fn retired_in_use(&self) -> Vec<DekId> {
        let current = self.core.keys.ring().current().id();
        let mut in_use: BTreeSet<_> = self.core.deks_in_use().into_iter().collect();
        in_use.extend(self.snapshots.deks_in_use());
        in_use.remove(&current);
        in_use.into_iter().collect()
    }

    /// Deletes the retired keys that no file uses anymore.
    pub fn forget_retired(&self) {
        // Remove the purged segments kept for backups, which are unreadable without these keys.
        if let Err(error) = self.core.retired.clear() {
            tracing::warn!(%error, "failed to remove a purged Raft log file");
        }
        self.core.keys.forget_retired_except(&self.retired_in_use());
    }

    /// Waits until a write fails and returns the error. The manager must then stop.
    pub async fn failed(&self) -> Arc<StoreError> {
        loop {
            let notified = self.core.progress.failed.notified();
            if let Some(failure) = self.core.progress.failure.get() {
                return failure.clone();
            }
            notified.await;
        }
    }

    /// Flushes the queue, saves the log's end position in the vote file, and rejects further
    /// writes.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if the log has stopped or a write fails.
    pub async fn close(&self) -> Result<(), StoreError> {
        self.wait(|done| self.core.close(done)).await
    }

    /// Queues an operation and waits for its result.
    async fn wait(
        &self,
        queue: impl FnOnce(Done) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let (done, response) = oneshot::channel();
        queue(Box::new(move |result| {
            // The caller may have been canceled.
            let _ = done.send(result);
        }))?;
        match response.await {
            Ok(Ok(())) => Ok(()),
            // The underlying error is reported by `failed` and in the daemon's log.
            Ok(Err(_)) | Err(_) => Err(StoreError::Stopped),
        }
    }

    /// Returns the median duration of recent writes, or `None` until there are enough samples.
    pub fn median_sync_latency(&self) -> Option<Duration> {
        self.core.progress.latency.median()
    }

    /// Returns a worst-case estimate of the next sync's duration, or `None` before the first write.
    /// Unlike the median, this rises as soon as the disk slows down.
    pub fn expected_sync_latency(&self) -> Option<Duration> {
        let latency = &self.core.progress.latency;
        // Writing the vote file takes two syncs.
        let current = self.current_write_time().map(|time| time / 2);
        latency.median().max(latency.last()).max(current)
    }

    /// Returns how long the write in progress has taken so far, or `None` if there is none.
    pub fn current_write_time(&self) -> Option<Duration> {
        self.core.progress.busy_since.lock().map(|at| at.elapsed())
    }

    /// Returns a histogram of write durations, including syncs, since the log was opened.
    pub fn syncs(&self) -> Arc<DurationHistogram> {
        Arc::clone(&self.core.progress.syncs)
    }

    /// Returns the number of sealed bytes written since the log was opened.
    pub fn written_bytes(&self) -> u64 {
        let written = &self.core.progress.written_bytes;
        written.load(Ordering::Relaxed)
    }

    /// Returns an entry without decrypting it, if its proposer still holds the command.
    fn recall(&self, log_id: LogId) -> Option<C::Entry> {
        let latest = self.latest.lock();
        let latest = latest.as_ref().filter(|latest| latest.log_id == log_id)?;
        let payload = EntryPayload::Normal((latest.command)()?);
        Some(Entry { log_id, payload })
    }

    /// Reads entries, using a blocking thread if any must be read from disk.
    async fn read(&self, range: Range<u64>, budget: Option<usize>) -> io::Result<Vec<C::Entry>> {
        let sealed = self.core.find(range, budget);
        if let [only] = sealed.as_slice()
            && let Some(entry) = self.recall(only.log_id())
        {
            return Ok(vec![entry]);
        }
        if !sealed.iter().any(Sealed::is_on_disk) {
            return open_entries(&sealed);
        }
        let opening = move || {
            let opened = open_entries(&sealed);
            // Don't leave plaintext in the thread's registers while it waits for more work.
            scrub_registers();
            opened
        };
        tokio::task::spawn_blocking(opening).await?
    }
}

impl<C: StoreConfig> RaftLogReader<C> for LogStore<C> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + fmt::Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<C::Entry>> {
        self.read(half_open(&range), None).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.core.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<C::Entry>> {
        let budget = self.core.limits.read_bytes;
        self.read(start..end, Some(budget)).await
    }
}

impl<C: StoreConfig> RaftLogStorage<C> for LogStore<C> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let state = self.core.lock();
        let (last_purged_log_id, last_log_id) = (state.index.purged(), state.index.last());
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        let saved = self.wait(|done| self.core.save_vote(vote, done)).await;
        saved.map_err(io::Error::other)
    }

    /// Defers the write until the next append. If the value is lost, the leader rediscovers it.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.core.save_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.core.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + Send,
        I::IntoIter: Send,
    {
        let records: Vec<_> = entries.into_iter().map(EntryRecord::<C>::new).collect();
        *self.latest.lock() = records.last().and_then(EntryRecord::downgrade);
        let done: Done = Box::new(|result| {
            callback.io_completed(result.map_err(io::Error::other));
        });
        let appended = self.core.append(&records, Some(done));
        appended.map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let truncated = self.wait(|done| self.core.truncate_after(last, done)).await;
        truncated.map_err(io::Error::other)
    }

    /// openraft purges the log while it is still installing a leader's snapshot. The purge waits
    /// until that snapshot is durable. Otherwise, a crash could leave a log that fails to open.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        if !self.wait_for_snapshot(log_id.index).await {
            let what = format!("cannot purge entry {}: no snapshot covers it", log_id.index);
            return Err(io::Error::other(what));
        }
        let purged = if self.waits_for_purges {
            self.wait(|done| self.core.purge(log_id, done)).await
        } else {
            // `failed` reports an error.
            self.core.purge(log_id, Box::new(drop))
        };
        purged.map_err(io::Error::other)
    }
}

struct EntryRecord<C: StoreConfig> {
    entry: Entry<C::D>,
    /// The encoded membership, if this is a membership entry.
    membership: Vec<u8>,
    len: usize,
}

impl<C: StoreConfig> EntryRecord<C> {
    fn new(entry: Entry<C::D>) -> Self {
        let membership = match &entry.payload {
            EntryPayload::Membership(membership) => {
                DiskMembership::from(membership).encode_to_vec()
            }
            EntryPayload::Blank | EntryPayload::Normal(_) => Vec::new(),
        };
        let len = match &entry.payload {
            EntryPayload::Normal(command) => command.encoded_len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => membership.len(),
        };
        Self {
            entry,
            membership,
            len,
        }
    }

    fn downgrade(&self) -> Option<Latest<C>> {
        let EntryPayload::Normal(command) = &self.entry.payload else {
            return None;
        };
        Some(Latest {
            log_id: self.entry.log_id,
            command: command.downgrade()?,
        })
    }
}

impl<C: StoreConfig> NewRecord for EntryRecord<C> {
    fn kind(&self) -> RecordKind {
        match self.entry.payload {
            EntryPayload::Blank => RecordKind::Blank,
            EntryPayload::Normal(_) => RecordKind::Normal,
            EntryPayload::Membership(_) => RecordKind::Membership,
        }
    }

    fn log_id(&self) -> LogId {
        self.entry.log_id
    }

    fn encoded_len(&self) -> usize {
        self.len
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match &self.entry.payload {
            EntryPayload::Normal(command) => command.encode(out),
            EntryPayload::Blank | EntryPayload::Membership(_) => {
                out.extend_from_slice(&self.membership);
            }
        }
    }
}

fn open_entries<D: Payload>(sealed: &[Sealed]) -> io::Result<Vec<Entry<D>>> {
    let open = |sealed: &Sealed| {
        let index = sealed.log_id().index;
        open_entry(sealed)
            .map_err(|error| io::Error::other(format!("cannot read entry {index}: {error}")))
    };
    sealed.iter().map(open).collect()
}

fn open_entry<D: Payload>(sealed: &Sealed) -> Result<Entry<D>, Box<dyn std::error::Error>> {
    let body = sealed.open()?;
    let payload = match sealed.kind() {
        RecordKind::Normal => EntryPayload::Normal(D::decode(&body)?),
        RecordKind::Membership => EntryPayload::Membership(decode_membership(&body)?),
        // `Truncate` and `Committed` records are never indexed, so they can't occur here.
        RecordKind::Blank | RecordKind::Truncate | RecordKind::Committed => EntryPayload::Blank,
    };
    let log_id = sealed.log_id();
    Ok(Entry { log_id, payload })
}

fn decode_membership(body: &[u8]) -> Result<Membership, PayloadError> {
    let membership = DiskMembership::decode(body).map_err(|_| PayloadError::Malformed)?;
    match membership.format {
        0 => Err(PayloadError::Malformed),
        version if version > RECORDS_FORMAT => Err(PayloadError::TooNew {
            version,
            supported: RECORDS_FORMAT,
        }),
        _ => membership.try_into(),
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}
