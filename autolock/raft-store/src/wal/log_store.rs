//! openraft's storage traits for the log.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{
    AnyError, Entry, EntryPayload, LogId, RaftLogReader, StorageError, StorageIOError, Vote,
};
use prost::Message as _;
use tokio::sync::oneshot;
use waxseal_autolock::{Dek, DekId, RecordKind, scrub_registers};

use super::core::{Core, NewRecord, Sealed};
use super::writer::Done;
use crate::options::{LogUsage, SnapshotPolicy};
use crate::payload::{Payload, StoreConfig};
use crate::records::{DiskMembership, RECORDS_FORMAT};
use crate::{Durations, LogFull, PayloadError, SnapshotStore, StoreError};

/// Interval between checks whether the next segment's file is allocated.
const SPARE_POLL_INTERVAL: Duration = Duration::from_millis(10);

type RaftResult<T> = Result<T, StorageError<u64>>;

/// openraft's log and vote. Cheap to clone; all clones share one log. Dropping the last clone waits
/// until the queue is written.
pub struct LogStore<C: StoreConfig> {
    core: Arc<Core>,
    snapshots: SnapshotStore,
    config: PhantomData<fn() -> C>,
}

impl<C: StoreConfig> Clone for LogStore<C> {
    fn clone(&self) -> Self {
        Self::new(self.core.clone(), self.snapshots.clone())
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
            config: PhantomData,
        }
    }

    /// Checks that a command of this encoded size can be proposed now. Call it before you propose.
    ///
    /// # Errors
    /// [`LogFull`], to report to the client. Except for [`LogFull::Stopped`], the node still works.
    pub fn can_accept(&self, bytes: usize) -> Result<(), LogFull> {
        self.core.can_accept(bytes)
    }

    /// Checks that the file written last was not removed, so that the next start finds it. Cheap;
    /// call it before you acknowledge a write.
    ///
    /// # Errors
    /// [`LogFull::Removed`].
    pub fn check_place(&self) -> Result<(), LogFull> {
        self.core.check_place()
    }

    /// The file that an earlier check found removed or replaced, if any.
    pub fn lost_file(&self) -> Option<std::path::PathBuf> {
        self.core.progress.lost()
    }

    /// Checks that all files of the log are still in place. Call it regularly. Blocks briefly.
    ///
    /// # Errors
    /// [`LogFull::Removed`].
    pub fn look_for_files(&self) -> Result<(), LogFull> {
        self.core.look_for_files(self.snapshots.latest_file())
    }

    /// Writes the deferred record of the last committed entry. Call it regularly: a manager that
    /// knows that an entry is committed never discards it for a leader that lacks it. With `note`,
    /// also saves the log's end in the vote file.
    ///
    /// # Errors
    /// [`StoreError::Stopped`].
    pub fn tend(&self, note: bool) -> Result<(), StoreError> {
        self.core.tend(note)
    }

    /// Records that the log has every entry that this manager has acknowledged, after
    /// [`Recovery::doubted`](crate::Recovery::doubted).
    ///
    /// # Errors
    /// [`StoreError::Stopped`].
    pub async fn trust(&self) -> Result<(), StoreError> {
        self.wait(|done| self.core.trust(done)).await
    }

    /// The first entry of each of the latest leaders, oldest first.
    pub fn leaders(&self) -> Vec<LogId<u64>> {
        self.core.lock().leaders.iter().collect()
    }

    /// Takes over the list of leaders from the sender of a snapshot whose last entry is `upto`.
    ///
    /// # Errors
    /// [`StoreError::Stopped`].
    pub fn adopt_leaders(&self, leaders: &[LogId<u64>], upto: u64) -> Result<(), StoreError> {
        self.core.adopt_leaders(leaders, upto)
    }

    /// Compares a leader's `entries` with the committed ones here. If one differs, the leader lacks
    /// acknowledged entries, and the last committed entry is returned.
    pub fn contradiction(&self, entries: impl Iterator<Item = LogId<u64>>) -> Option<LogId<u64>> {
        self.core.contradiction(entries)
    }

    /// Whether the next segment's file is being allocated, so that [`Self::can_accept`] may refuse
    /// for a moment.
    pub fn is_preparing(&self) -> bool {
        self.core.spare.is_preparing()
    }

    /// The size of the log after an index, or of all of it for `None`.
    pub fn usage_since(&self, index: Option<u64>) -> LogUsage {
        self.core.usage_since(index)
    }

    /// The index up to which to purge after a snapshot at `snapshot_index`, by the policy; `None`
    /// if there is nothing to purge. Pass it to `Raft::trigger().purge_log`.
    pub fn purge_target(&self, snapshot_index: u64, policy: &SnapshotPolicy) -> Option<u64> {
        self.core.purge_target(snapshot_index, policy)
    }

    /// Seals everything under `new` from now on. The key file on disk must already have that key.
    /// When this returns, log and vote no longer use the former key. Then take a snapshot (or call
    /// [`SnapshotStore::reseal`]) and purge the log up to it. Once [`Self::retired_in_use`] is
    /// empty, remove the retired keys from the key file and call [`Self::forget_retired`].
    ///
    /// # Errors
    /// [`StoreError::NoSpace`] on a full disk: nothing has changed, the log still uses the former
    /// key, and the manager tries again later. After any other error the manager restarts with both
    /// keys.
    pub async fn rotate_dek(&self, new: Dek) -> Result<(), StoreError> {
        // After a flush, the next segment's file has been requested.
        self.wait(|done| self.core.flush(done)).await?;
        self.core.spare.retry();
        while self.core.spare.is_preparing() {
            tokio::time::sleep(SPARE_POLL_INTERVAL).await;
        }
        self.wait(|done| self.core.rotate_dek(new, done)).await?;
        // Raft doesn't purge the same entry twice. If the log is already empty, the previous
        // segment would keep its key in use until the next write.
        if let Some(purged) = self.core.fully_purged() {
            self.wait(|done| self.core.purge(purged, done)).await?;
        }
        Ok(())
    }

    /// Continues in a new segment, so that a purge of all entries can also remove the current one.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`] while the new segment's file is not allocated; nothing has changed.
    pub async fn begin_segment(&self) -> Result<(), StoreError> {
        self.wait(|done| self.core.begin_segment(done)).await
    }

    /// The retired keys that segments or snapshots on disk still need. The vote is always sealed
    /// under the current key.
    pub fn retired_in_use(&self) -> Vec<DekId> {
        let current = self.core.keys.ring().current().id();
        let mut in_use: BTreeSet<_> = self.core.deks_in_use().into_iter().collect();
        in_use.extend(self.snapshots.deks_in_use());
        in_use.remove(&current);
        in_use.into_iter().collect()
    }

    /// Deletes the retired keys that no file needs any more.
    pub fn forget_retired(&self) {
        // Purged segments that are kept for copies would be useless without their keys.
        if let Err(error) = self.core.retired.clear() {
            tracing::warn!(%error, "a purged file of the log is still there");
        }
        self.core.keys.forget_retired_except(&self.retired_in_use());
    }

    /// Completes with the cause when a write fails. The manager must then stop.
    pub async fn failed(&self) -> Arc<StoreError> {
        loop {
            let notified = self.core.progress.failed.notified();
            if let Some(failure) = self.core.progress.failure.get() {
                return failure.clone();
            }
            notified.await;
        }
    }

    /// Writes the queue, saves the log's end in the vote file, and refuses later writes.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn close(&self) -> Result<(), StoreError> {
        self.wait(|done| self.core.close(done)).await
    }

    /// Queues an operation and waits for its result.
    async fn wait(
        &self,
        queue: impl FnOnce(Done) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let (done, answer) = oneshot::channel();
        queue(Box::new(move |result| {
            // The caller may have been cancelled.
            let _ = done.send(result);
        }))?;
        match answer.await {
            Ok(Ok(())) => Ok(()),
            // The cause is in `failed` and in the daemon's log.
            Ok(Err(_)) | Err(_) => Err(StoreError::Stopped),
        }
    }

    /// Appends an entry and waits until it is durable, for a log that openraft does not run on.
    ///
    /// # Errors
    /// Those of openraft's `append`.
    pub async fn append_synced(&self, entry: C::Entry) -> RaftResult<()> {
        let records = [EntryRecord::<C>::new(entry)];
        let appended = self
            .wait(|done| self.core.append(&records, Some(done)))
            .await;
        appended.map_err(|err| StorageIOError::write_logs(AnyError::new(&err)).into())
    }

    /// The median duration of the latest writes; `None` until there are a few.
    pub fn sync_pace(&self) -> Option<Duration> {
        self.core.progress.latency.median()
    }

    /// The durations of all writes with their syncs since the log was opened.
    pub fn syncs(&self) -> Arc<Durations> {
        Arc::clone(&self.core.progress.syncs)
    }

    /// Sealed bytes written since the log was opened.
    pub fn written_bytes(&self) -> u64 {
        let written = &self.core.progress.written_bytes;
        written.load(Ordering::Relaxed)
    }

    /// Reads entries, on a blocking thread if some are on disk.
    async fn read(&self, range: Range<u64>, budget: Option<usize>) -> RaftResult<Vec<C::Entry>> {
        let sealed = self.core.find(range, budget);
        let opened = match sealed.iter().any(Sealed::is_on_disk) {
            false => open_entries::<C>(&sealed),
            true => tokio::task::spawn_blocking(move || {
                let opened = open_entries::<C>(&sealed);
                // The thread will wait for other work, with the last plaintext in its registers.
                scrub_registers();
                opened
            })
            .await
            .map_err(|err| StorageIOError::read_logs(AnyError::error(err)))?,
        };
        opened.map_err(|err| StorageIOError::read_log_at_index(err.index, err.cause).into())
    }
}

impl<C: StoreConfig> RaftLogReader<C> for LogStore<C> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + fmt::Debug + Send>(
        &mut self,
        range: RB,
    ) -> RaftResult<Vec<C::Entry>> {
        self.read(half_open(&range), None).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> RaftResult<Vec<C::Entry>> {
        let budget = self.core.limits.read_bytes;
        self.read(start..end, Some(budget)).await
    }
}

impl<C: StoreConfig> RaftLogStorage<C> for LogStore<C> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> RaftResult<LogState<C>> {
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

    async fn save_vote(&mut self, vote: &Vote<u64>) -> RaftResult<()> {
        let vote = *vote;
        let saved = self.wait(|done| self.core.save_vote(vote, done)).await;
        saved.map_err(|err| StorageIOError::write_vote(AnyError::new(&err)).into())
    }

    async fn read_vote(&mut self) -> RaftResult<Option<Vote<u64>>> {
        Ok(self.core.lock().vote)
    }

    /// It is written with the next entries, as a leader finds it out again if it is lost.
    async fn save_committed(&mut self, committed: Option<LogId<u64>>) -> RaftResult<()> {
        self.core.save_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> RaftResult<Option<LogId<u64>>> {
        Ok(self.core.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> RaftResult<()>
    where
        I: IntoIterator<Item = C::Entry> + Send,
        I::IntoIter: Send,
    {
        let records: Vec<_> = entries.into_iter().map(EntryRecord::<C>::new).collect();
        let done: Done = Box::new(|result| {
            callback.log_io_completed(result.map_err(io::Error::other));
        });
        let appended = self.core.append(&records, Some(done));
        appended.map_err(|err| StorageIOError::write_logs(AnyError::new(&err)).into())
    }

    async fn truncate(&mut self, log_id: LogId<u64>) -> RaftResult<()> {
        let truncated = self.wait(|done| self.core.truncate(log_id, done)).await;
        truncated.map_err(|err| StorageIOError::write_logs(AnyError::new(&err)).into())
    }

    async fn purge(&mut self, log_id: LogId<u64>) -> RaftResult<()> {
        let purged = self.wait(|done| self.core.purge(log_id, done)).await;
        purged.map_err(|err| StorageIOError::write_logs(AnyError::new(&err)).into())
    }
}

/// An entry about to be sealed.
struct EntryRecord<C: StoreConfig> {
    entry: Entry<C>,
    /// The encoding of a membership.
    membership: Vec<u8>,
    len: usize,
}

impl<C: StoreConfig> EntryRecord<C> {
    fn new(entry: Entry<C>) -> Self {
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
}

impl<C: StoreConfig> NewRecord for EntryRecord<C> {
    fn kind(&self) -> RecordKind {
        match self.entry.payload {
            EntryPayload::Blank => RecordKind::Blank,
            EntryPayload::Normal(_) => RecordKind::Normal,
            EntryPayload::Membership(_) => RecordKind::Membership,
        }
    }

    fn log_id(&self) -> LogId<u64> {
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

/// An entry that cannot be read, and the cause.
struct Unreadable {
    index: u64,
    cause: AnyError,
}

fn open_entries<C: StoreConfig>(sealed: &[Sealed]) -> Result<Vec<Entry<C>>, Unreadable> {
    sealed.iter().map(open_entry::<C>).collect()
}

fn open_entry<C: StoreConfig>(sealed: &Sealed) -> Result<Entry<C>, Unreadable> {
    let log_id = sealed.log_id();
    let index = log_id.index;
    let body = sealed.open().map_err(|err| Unreadable {
        index,
        cause: AnyError::new(&err),
    })?;
    let unreadable = |err: PayloadError| Unreadable {
        index,
        cause: AnyError::new(&err),
    };
    let payload = match sealed.kind() {
        RecordKind::Normal => EntryPayload::Normal(C::D::decode(&body).map_err(unreadable)?),
        RecordKind::Membership => {
            EntryPayload::Membership(decode_membership(&body).map_err(unreadable)?.into())
        }
        // The index has only entries, so the last two do not occur.
        RecordKind::Blank | RecordKind::Truncate | RecordKind::Committed => EntryPayload::Blank,
    };
    Ok(Entry { log_id, payload })
}

fn decode_membership(body: &[u8]) -> Result<DiskMembership, PayloadError> {
    let membership = DiskMembership::decode(body).map_err(|_| PayloadError::Malformed)?;
    match membership.format {
        0 => Err(PayloadError::Malformed),
        version if version > RECORDS_FORMAT => Err(PayloadError::TooNew {
            version,
            supported: RECORDS_FORMAT,
        }),
        _ => Ok(membership),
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
