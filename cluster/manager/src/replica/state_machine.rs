//! Applies Raft entries and snapshots to the cluster state.

use std::{
    error::Error,
    mem::take,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use futures::future::BoxFuture;
use parking_lot::RwLock;
use prost::encoding::WireType;
use waxseal_cluster::{
    Applied, Change, ChangeRecord, PayloadCipher, Refusal, Restorer, State, date_time,
    decode_batch, objects::Command,
};
use waxseal_raft::{Application, Monitor, Outcomes, SnapshotWriter};
use waxseal_raft_store::{Disk, SnapshotStore, StoreError, StoredSnapshot};
use zeroize::Zeroizing;

use crate::{
    audit_store::AuditStore,
    change_feed::ChangeFeed,
    error::{ApplyError, RestoreError, TooOld},
    replica::{Timings, write_outcome::RecentRemovals},
};

/// What the state machine shares with the rest of the manager.
#[derive(Debug, Default)]
pub(crate) struct ApplyStatus {
    live: AtomicBool,
    pub(crate) timings: Arc<Timings>,
    /// Updated while the state is locked, so that readers of the state see matching removals.
    pub(crate) removals: Arc<RecentRemovals>,
}

impl ApplyStatus {
    /// Starts publishing changes. Entries replayed at startup were already published by the process
    /// that wrote them.
    pub(crate) fn go_live(&self) {
        self.live.store(true, Ordering::Release);
    }

    pub(crate) fn is_live(&self) -> bool {
        self.live.load(Ordering::Acquire)
    }
}

/// The cluster state, and everything that is updated with it.
pub(crate) struct ClusterMachine {
    pub(crate) state: Arc<RwLock<State>>,
    pub(crate) status: Arc<ApplyStatus>,
    pub(crate) monitor: Monitor,
    cipher: Arc<dyn PayloadCipher>,
    changes: ChangeFeed,
    /// `None` while the log is only being inspected.
    audit: Option<Arc<AuditStore>>,
    /// Highest feature level that this binary supports.
    feature_level: u32,
}

impl ClusterMachine {
    /// Loads the state from the latest snapshot, or starts empty if there is no snapshot. Blocks.
    ///
    /// # Errors
    /// Fails if the snapshot is unreadable, has a newer format, or comes from a cluster with a
    /// higher feature level.
    pub(crate) fn open(
        snapshots: &SnapshotStore,
        cipher: Arc<dyn PayloadCipher>,
        changes: ChangeFeed,
        feature_level: u32,
    ) -> Result<ClusterMachine, RestoreError> {
        let state = match snapshots.latest() {
            None => State::new(Arc::clone(&cipher)),
            Some(snapshot) => restore(&snapshot, &cipher, feature_level)?,
        };
        Ok(ClusterMachine {
            state: Arc::new(RwLock::new(state)),
            status: Arc::default(),
            monitor: Monitor::default(),
            cipher,
            changes,
            audit: None,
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
        self.status.timings.applying.record(begun.elapsed());
        Ok(outcomes)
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
                self.status.removals.record(&applied.changes);
                if applied.changes.iter().any(Change::erases_versions) {
                    self.monitor.last_removal.record();
                }
            }
            self.status.timings.locked.record(locked.elapsed());
            check_level(&state, self.feature_level).map_err(ApplyError::Level)?;
            outcome
        };
        match &outcome {
            // Either applying or skipping an unknown command would make this replica diverge.
            Err(refusal @ Refusal::TooNew { .. }) => {
                return Err(ApplyError::Refused(refusal.clone()));
            }
            Ok(applied) if !applied.changes.is_empty() && self.status.is_live() => {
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

/// Copies the state for a snapshot. Objects are shared, so the copy is cheap.
pub(crate) fn snapshot_writer(state: &State) -> SnapshotWriter {
    let frozen = state.freeze();
    Arc::new(move |draft| frozen.pieces().try_for_each(|piece| draft.write(&piece)))
}

/// Reads a snapshot in chunks, so that at most one chunk and one object of plaintext are in memory
/// at a time.
fn restore(
    snapshot: &StoredSnapshot,
    cipher: &Arc<dyn PayloadCipher>,
    feature_level: u32,
) -> Result<State, RestoreError> {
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
    let state = restorer.finish()?;
    check_level(&state, feature_level)?;
    Ok(state)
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

impl Application for ClusterMachine {
    fn ready(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async {
            match &self.audit {
                Some(audit) => audit.wait_for_disk(&self.monitor).await,
                None => Ok(()),
            }
        })
    }

    fn apply(&mut self, batch: &[u8]) -> Result<Outcomes, Box<dyn Error + Send + Sync>> {
        let mut news = Vec::new();
        // Catch panics, because Raft would otherwise wait forever.
        let outcomes = catch_unwind(AssertUnwindSafe(|| self.apply_batch(batch, &mut news)));
        // Publish the changes together, before the callers get their responses. Waking a subscriber
        // for each command would cost more than the command itself.
        for record in news {
            self.changes.publish(record);
        }
        Ok(outcomes.unwrap_or(Err(ApplyError::Panicked))?)
    }

    fn freeze(&self) -> SnapshotWriter {
        let write = snapshot_writer(&self.state.read());
        let (audit, timings) = (self.audit.clone(), Arc::clone(&self.status.timings));
        Arc::new(move |draft| {
            let begun = Instant::now();
            // Once the snapshot exists, the Raft log can no longer reproduce the audit records.
            audit.as_ref().map_or(Ok(()), |audit| audit.sync())?;
            let written = write(draft);
            timings.snapshots.record(begun.elapsed());
            written
        })
    }

    fn install(&mut self, snapshot: &StoredSnapshot) -> Result<(), Box<dyn Error + Send + Sync>> {
        let state = restore(snapshot, &self.cipher, self.feature_level)?;
        let (old, new) = {
            let mut current = self.state.write();
            let old = current.cluster().cloned();
            *current = state;
            self.status.removals.record_gap();
            self.monitor.last_removal.record();
            if let (Some(audit), Some(log)) = (&self.audit, current.audit_log()) {
                audit.skip_to(log);
            }
            (old, current.cluster().cloned())
        };
        if self.status.is_live() {
            // Only changes to the cluster object matter to the managers themselves.
            self.changes.publish(ChangeRecord {
                time: time::OffsetDateTime::UNIX_EPOCH,
                changes: vec![Change::Cluster { old, new }],
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use waxseal_cluster::{PlainCipher, objects::StateSnapshot};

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
