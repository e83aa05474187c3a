//! The Raft state machine and its snapshots.

#![allow(clippy::result_large_err, reason = "openraft defines the error type")]

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use openraft::{
    CommittedLeaderId, EntryPayload, LogId, Membership, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError, StoredMembership, storage::RaftStateMachine,
};
use parking_lot::RwLock;
use prost::encoding::WireType;
use tokio::sync::broadcast;
use waxseal_cluster::{
    Applied, Change, ChangeRecord, FrozenState, PayloadCipher, Refusal, Restorer, State, date_time,
    decode_batch, objects::Command,
};
use waxseal_raft_store::{Disk, Member, SnapshotData, SnapshotStore, StoreError, StoredSnapshot};
use zeroize::Zeroizing;

use crate::{
    audit::AuditStore,
    consensus::{Outcomes, RaftId, TypeConfig, failure::Monitor},
    error::{ApplyError, Failure, RestoreError, TooOld},
};

/// Retry interval for the first snapshot when the disk is full.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

type StorageResult<T> = Result<T, StorageError<RaftId>>;

/// The cluster state and the log position that it reflects.
pub(crate) struct StateMachine {
    state: Arc<RwLock<State>>,
    cipher: Arc<dyn PayloadCipher>,
    position: Position,
    changes: broadcast::Sender<ChangeRecord>,
    snapshots: SnapshotStore,
    /// `None` while the log is only being inspected.
    audit: Option<Arc<AuditStore>>,
    monitor: Monitor,
    /// Highest feature level that this binary supports.
    feature_level: u32,
}

/// The last applied entry and the membership as of that entry.
#[derive(Clone, Debug, Default)]
struct Position {
    last_applied: Option<LogId<RaftId>>,
    membership: StoredMembership<RaftId, Member>,
}

impl StateMachine {
    /// Loads the state from the latest snapshot, or starts empty if there is no snapshot. Blocks.
    ///
    /// # Errors
    /// Fails if the snapshot is unreadable, has a newer format, or comes from a cluster with a
    /// higher feature level.
    pub(crate) fn open(
        snapshots: SnapshotStore,
        cipher: Arc<dyn PayloadCipher>,
        changes: broadcast::Sender<ChangeRecord>,
        monitor: Monitor,
        feature_level: u32,
    ) -> Result<StateMachine, RestoreError> {
        let (state, position) = match snapshots.latest() {
            None => (State::new(Arc::clone(&cipher)), Position::default()),
            Some(snapshot) => restore(&snapshot, &cipher, feature_level)?,
        };
        let state = Arc::new(RwLock::new(state));
        Ok(StateMachine {
            state,
            cipher,
            position,
            changes,
            snapshots,
            audit: None,
            monitor,
            feature_level,
        })
    }

    /// Opens the audit records. Must be called before any entry is applied. Blocks.
    pub(crate) fn open_audit(
        &mut self,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
    ) -> Result<Arc<AuditStore>, StoreError> {
        let store = AuditStore::open(disk, dir, self.state.read().audit_log())?;
        Ok(Arc::clone(self.audit.insert(Arc::new(store))))
    }

    pub(crate) fn state(&self) -> Arc<RwLock<State>> {
        Arc::clone(&self.state)
    }

    fn apply_entry(
        &mut self,
        entry: openraft::Entry<TypeConfig>,
        news: &mut Vec<ChangeRecord>,
    ) -> StorageResult<Outcomes> {
        let outcomes = match entry.payload {
            EntryPayload::Blank => Vec::new(),
            EntryPayload::Membership(membership) => {
                self.position.membership = StoredMembership::new(Some(entry.log_id), membership);
                Vec::new()
            }
            EntryPayload::Normal(payload) => {
                // Catch panics, because openraft would otherwise wait forever.
                catch_unwind(AssertUnwindSafe(|| self.apply_batch(payload.batch(), news)))
                    .unwrap_or(Err(ApplyError::Panicked))
                    .map_err(|error| self.not_applied(entry.log_id, error))?
            }
        };
        self.position.last_applied = Some(entry.log_id);
        Ok(outcomes)
    }

    /// Applies an entry's commands, taking the write lock separately for each one.
    fn apply_batch(
        &self,
        batch: &[u8],
        news: &mut Vec<ChangeRecord>,
    ) -> Result<Outcomes, ApplyError> {
        let begun = Instant::now();
        let commands = decode_batch(batch)?;
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            outcomes.push(self.apply_command(command?, news)?);
        }
        self.monitor.timings.applying.record(begun.elapsed());
        Ok(outcomes)
    }

    fn not_applied(&self, log_id: LogId<RaftId>, error: ApplyError) -> StorageError<RaftId> {
        let cause = to_any_error(&error);
        self.monitor.fail(Failure::Entry {
            index: log_id.index,
            source: error,
        });
        StorageIOError::apply(log_id, cause).into()
    }

    fn apply_command(
        &self,
        command: Command,
        news: &mut Vec<ChangeRecord>,
    ) -> Result<Result<Applied, Refusal>, ApplyError> {
        let time = command.time.as_ref().and_then(date_time);
        let outcome = {
            let mut state = self.state.write();
            let locked = Instant::now();
            let mut outcome = state.apply(command);
            if let (Ok(applied), Some(audit)) = (&mut outcome, &self.audit) {
                audit.append(take(&mut applied.audit));
            }
            if let Ok(applied) = &outcome {
                self.monitor.removals.record(&applied.changes);
                if applied.changes.iter().any(Change::erases_versions) {
                    self.monitor.last_removal.record();
                }
            }
            self.monitor.timings.locked.record(locked.elapsed());
            check_level(&state, self.feature_level).map_err(ApplyError::Level)?;
            outcome
        };
        match &outcome {
            // Either applying or skipping an unknown command would make this replica diverge.
            Err(refusal @ Refusal::TooNew { .. }) => {
                return Err(ApplyError::Refused(refusal.clone()));
            }
            Ok(applied) if !applied.changes.is_empty() && self.monitor.is_live() => {
                let time = time.unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
                news.push(ChangeRecord {
                    time,
                    changes: applied.changes.clone(),
                });
            }
            _ => {}
        }
        Ok(outcome)
    }
}

fn check_level(state: &State, binary: u32) -> Result<(), TooOld> {
    match state.cluster().map(|cluster| cluster.feature_level) {
        Some(cluster) if cluster > binary => Err(TooOld { cluster, binary }),
        _ => Ok(()),
    }
}

/// Writes a backup's state as the first snapshot of a new log, with this manager as the only
/// member.
pub(crate) fn write_first_snapshot(
    snapshots: &SnapshotStore,
    state: &State,
    (raft_id, member): (RaftId, Member),
) -> Result<(), StoreError> {
    let log_id = LogId::new(CommittedLeaderId::new(1, raft_id), 1);
    let membership = Membership::new(
        vec![BTreeSet::from([raft_id])],
        BTreeMap::from([(raft_id, member)]),
    );
    let meta = SnapshotMeta {
        last_log_id: Some(log_id),
        last_membership: StoredMembership::new(Some(log_id), membership),
        snapshot_id: "restored".to_owned(),
    };
    write_snapshot(snapshots, &state.freeze(), &meta).map(drop)
}

fn write_snapshot(
    snapshots: &SnapshotStore,
    state: &FrozenState,
    meta: &SnapshotMeta<RaftId, Member>,
) -> Result<StoredSnapshot, StoreError> {
    let draft = snapshots.begin()?;
    for piece in state.pieces() {
        draft.write(&piece)?;
    }
    snapshots.install(meta, SnapshotData::Draft(draft))
}

/// Reads a snapshot in chunks, so that at most one chunk and one object of plaintext are in memory
/// at a time.
fn restore(
    snapshot: &StoredSnapshot,
    cipher: &Arc<dyn PayloadCipher>,
    feature_level: u32,
) -> Result<(State, Position), RestoreError> {
    let mut restorer = Restorer::new(Arc::clone(cipher));
    let mut reader = snapshot.reader();
    let mut rest = Zeroizing::new(Vec::new());
    while let Some(chunk) = reader.next_chunk()? {
        rest.extend_from_slice(&chunk);
        let whole = complete_fields_len(&rest);
        restorer.add(&rest[..whole])?;
        rest.drain(..whole);
    }
    // Any leftover bytes aren't a valid field, which the restorer reports as an error.
    restorer.add(&rest)?;
    let meta = snapshot.meta();
    let position = Position {
        last_applied: meta.last_log_id,
        membership: meta.last_membership.clone(),
    };
    let state = restorer.finish()?;
    check_level(&state, feature_level)?;
    Ok((state, position))
}

/// Returns the length of the prefix of `bytes` that consists of complete fields. A snapshot is a
/// single message that can be split between any two fields.
fn complete_fields_len(bytes: &[u8]) -> usize {
    let mut left = bytes;
    while let Some(after) = after_field(left) {
        left = after;
    }
    bytes.len() - left.len()
}

/// Returns the bytes after the first field, or `None` if that field is incomplete or invalid.
fn after_field(mut bytes: &[u8]) -> Option<&[u8]> {
    let (_, wire_type) = prost::encoding::decode_key(&mut bytes).ok()?;
    let length = match wire_type {
        WireType::Varint => {
            prost::encoding::decode_varint(&mut bytes).ok()?;
            0
        }
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::LengthDelimited => {
            usize::try_from(prost::encoding::decode_varint(&mut bytes).ok()?).ok()?
        }
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    bytes.get(length..)
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> StorageResult<(Option<LogId<RaftId>>, StoredMembership<RaftId, Member>)> {
        Ok((self.position.last_applied, self.position.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> StorageResult<Vec<Outcomes>>
    where
        I: IntoIterator<Item = openraft::Entry<TypeConfig>> + Send,
        I::IntoIter: Send,
    {
        if let Some(audit) = &self.audit {
            let waited = audit.wait_for_disk(&self.monitor).await;
            waited.map_err(|error| write_error(&self.monitor, error))?;
        }
        let mut news = Vec::new();
        let answers = entries
            .into_iter()
            .map(|entry| self.apply_entry(entry, &mut news))
            .collect();
        // Publish the changes together, before the callers get their responses. Waking a subscriber
        // for each command would cost more than the command itself.
        for record in news {
            // There may be no receivers.
            let _ = self.changes.send(record);
        }
        answers
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            monitor: self.monitor.clone(),
            // Objects are shared, so the copy is cheap, and writers don't wait for the disk.
            state: Arc::new(self.state.read().freeze()),
            position: self.position.clone(),
            snapshots: self.snapshots.clone(),
            audit: self.audit.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> StorageResult<Box<SnapshotData>> {
        let snapshots = self.snapshots.clone();
        let draft = self
            .monitor
            .blocking(move || snapshots.begin())
            .await
            .map_err(|error| write_error(&self.monitor, error))?;
        Ok(Box::new(SnapshotData::Draft(draft)))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<RaftId, Member>,
        snapshot: Box<SnapshotData>,
    ) -> StorageResult<()> {
        let (snapshots, meta) = (self.snapshots.clone(), meta.clone());
        let installed = self
            .monitor
            .blocking(move || snapshots.install(&meta, *snapshot))
            .await
            .map_err(|error| write_error(&self.monitor, error))?;
        let restored = restore(&installed, &self.cipher, self.feature_level);
        let (state, position) = restored.map_err(|error| {
            let signature = Some(installed.meta().signature());
            StorageIOError::read_snapshot(signature, to_any_error(&error))
        })?;
        let (old, new) = {
            let mut current = self.state.write();
            let old = current.cluster().cloned();
            *current = state;
            self.monitor.removals.record_gap();
            self.monitor.last_removal.record();
            if let (Some(audit), Some(log)) = (&self.audit, current.audit_log()) {
                audit.skip_to(log);
            }
            (old, current.cluster().cloned())
        };
        self.position = position;
        if self.monitor.is_live() {
            // Only changes to the cluster object matter to the managers themselves.
            let _ = self.changes.send(ChangeRecord {
                time: time::OffsetDateTime::UNIX_EPOCH,
                changes: vec![Change::Cluster { old, new }],
            });
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> StorageResult<Option<Snapshot<TypeConfig>>> {
        Ok(self
            .snapshots
            .latest()
            .map(|snapshot| snapshot.to_openraft()))
    }
}

/// Writes a snapshot of the state as it was when the builder was created.
pub(crate) struct Builder {
    state: Arc<FrozenState>,
    position: Position,
    snapshots: SnapshotStore,
    audit: Option<Arc<AuditStore>>,
    monitor: Monitor,
}

impl Builder {
    async fn write(&self) -> Result<StoredSnapshot, StoreError> {
        let Position {
            last_applied,
            membership,
        } = self.position.clone();
        let index = last_applied.map_or(0, |id| id.index);
        let term = last_applied.map_or(0, |id| id.leader_id.term);
        let meta = SnapshotMeta {
            last_log_id: last_applied,
            last_membership: membership,
            snapshot_id: format!("{term}-{index}"),
        };
        let (state, snapshots) = (Arc::clone(&self.state), self.snapshots.clone());
        let audit = self.audit.clone();
        let writing = move || {
            // Once the snapshot exists, the Raft log can no longer reproduce the audit records.
            audit.map_or(Ok(()), |audit| audit.sync())?;
            write_snapshot(&snapshots, &state, &meta)
        };
        let begun = Instant::now();
        let written = self.monitor.blocking(writing).await;
        self.monitor.timings.snapshots.record(begun.elapsed());
        written
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    /// Returns the previous snapshot if the disk is full, because an error would stop Raft. If
    /// there is no previous snapshot, waits for disk space.
    async fn build_snapshot(&mut self) -> StorageResult<Snapshot<TypeConfig>> {
        loop {
            let error = match self.write().await {
                Ok(stored) => return Ok(stored.to_openraft()),
                Err(error) => error,
            };
            // While the files are damaged, stopping would lose the intact state in memory.
            if self.monitor.is_repairing.load(Ordering::Relaxed)
                && let Some(before) = self.snapshots.latest()
            {
                tracing::warn!(%error, "failed to replace the damaged Raft files");
                return Ok(before.to_openraft());
            }
            if !error.is_full() || self.monitor.stopped.is_cancelled() {
                return Err(write_error(&self.monitor, error));
            }
            tracing::warn!(%error, "not enough disk space for a snapshot; the log will not be purged");
            if let Some(before) = self.snapshots.latest() {
                return Ok(before.to_openraft());
            }
            tokio::select! {
                () = tokio::time::sleep(FULL_DISK_RETRY_INTERVAL) => {}
                () = self.monitor.stopped.cancelled() => {}
            }
        }
    }
}

fn write_error(monitor: &Monitor, error: StoreError) -> StorageError<RaftId> {
    let cause = to_any_error(&error);
    monitor.fail(Failure::Store(Arc::new(error)));
    StorageIOError::write_snapshot(None, cause).into()
}

fn to_any_error(error: &(dyn std::error::Error + 'static)) -> openraft::AnyError {
    openraft::AnyError::from_dyn(error, None)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use waxseal_autolock::{Dek, DekRing, Owner};
    use waxseal_cluster::{CodecError, PlainCipher, Wiped, objects::StateSnapshot};
    use waxseal_raft_store::StoreOptions;
    use waxseal_test_disk::DangerSimDisk;

    use super::*;
    use crate::testing::World;

    #[test]
    fn a_snapshot_may_be_split_anywhere() {
        let world = World::with_secret(&[1; 3_000]);
        let whole: Vec<u8> = world
            .state
            .freeze()
            .pieces()
            .flat_map(|piece| piece.to_vec())
            .collect();
        let expected = StateSnapshot::decode(&whole[..]).unwrap();
        for chunk_bytes in [61, 64, 1_000, 1_000_000] {
            let mut restorer = Restorer::new(Arc::new(PlainCipher));
            let mut rest = Vec::new();
            for chunk in whole.chunks(chunk_bytes) {
                rest.extend_from_slice(chunk);
                let fields = complete_fields_len(&rest);
                restorer.add(&rest[..fields]).unwrap();
                rest.drain(..fields);
            }
            assert!(rest.is_empty());
            let state = restorer.finish().unwrap();
            assert_eq!(state.version(), expected.version);
            assert_eq!(*state.secret_payload("s1").unwrap(), [1; 3_000]);
            assert_eq!(state.nodes().count(), 3);
        }
    }

    fn opened(disk: &Arc<DangerSimDisk>, monitor: &Monitor) -> StateMachine {
        let dek = Dek::generate(|bytes| {
            bytes.fill(1);
            Ok::<_, ()>(())
        });
        let owner = Owner {
            cluster_id: "c".into(),
            node_id: "n".into(),
            raft_id: 7,
        };
        let options = StoreOptions {
            disk: disk.clone(),
            ..StoreOptions::new("/sim", owner, DekRing::new(dek.unwrap(), []))
        };
        let opened = waxseal_raft_store::open::<TypeConfig>(options).unwrap();
        let changes = broadcast::channel(1).0;
        let cipher = Arc::new(PlainCipher);
        let level = crate::FEATURE_LEVEL;
        StateMachine::open(opened.snapshots, cipher, changes, monitor.clone(), level).unwrap()
    }

    fn entry(index: u64, batch: Vec<u8>) -> openraft::Entry<TypeConfig> {
        let leader = openraft::CommittedLeaderId::new(1, 7);
        openraft::Entry {
            log_id: LogId::new(leader, index),
            payload: EntryPayload::Normal(Wiped::new(batch).into()),
        }
    }

    #[tokio::test]
    async fn a_full_disk_keeps_the_previous_snapshot_without_a_failure() {
        let disk = Arc::new(DangerSimDisk::new(1));
        let monitor = Monitor::default();
        let mut machine = opened(&disk, &monitor);
        *machine.state.write() = World::with_secret(&[1; 200_000]).state;
        // If there is no earlier snapshot, the builder waits for disk space.
        disk.set_capacity(Some(disk.used()));
        let mut builder = machine.get_snapshot_builder().await;
        let waiting = tokio::time::timeout(FULL_DISK_RETRY_INTERVAL / 2, builder.build_snapshot());
        assert!(waiting.await.is_err());
        disk.set_capacity(None);
        machine.position.last_applied = Some(entry(1, Vec::new()).log_id);
        let mut builder = machine.get_snapshot_builder().await;
        let first = builder.build_snapshot().await.unwrap();
        disk.set_capacity(Some(disk.used()));
        machine.position.last_applied = Some(entry(2, Vec::new()).log_id);
        let mut builder = machine.get_snapshot_builder().await;
        let second = builder.build_snapshot().await.unwrap();
        assert_eq!(second.meta.snapshot_id, first.meta.snapshot_id);
        disk.set_capacity(None);
        let third = builder.build_snapshot().await.unwrap();
        assert_ne!(third.meta.snapshot_id, first.meta.snapshot_id);
        assert!(matches!(
            monitor.failure("none"),
            Failure::Raft { reason } if reason == "none"
        ));
    }

    #[tokio::test]
    async fn an_entry_that_cannot_be_applied_is_reported_with_its_index() {
        let disk = Arc::new(DangerSimDisk::new(1));
        let monitor = Monitor::default();
        let mut machine = opened(&disk, &monitor);
        // Apply a batch in a newer format.
        assert!(machine.apply([entry(5, vec![2, 0, 0])]).await.is_err());
        let failure = monitor.failure("an error from openraft");
        assert!(matches!(
            failure,
            Failure::Entry {
                index: 5,
                source: ApplyError::Codec(CodecError::TooNew { found: 2, .. })
            }
        ));
        assert!(
            failure
                .to_string()
                .contains("start the version that wrote it")
        );
    }

    #[test]
    fn invalid_fields_are_left_over() {
        assert_eq!(complete_fields_len(&[]), 0);
        assert_eq!(complete_fields_len(&[0x08]), 0, "a key without its value");
        assert_eq!(
            complete_fields_len(&[0x08, 0x01, 0x0a, 0x05, 1]),
            2,
            "cut short"
        );
        assert_eq!(complete_fields_len(&[0x0b]), 0, "a group");
        let length = [&[0x0a][..], &[0xff; 9], &[0x01]].concat();
        assert_eq!(complete_fields_len(&length), 0, "longer than memory");
    }
}
