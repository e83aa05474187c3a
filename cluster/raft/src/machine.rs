//! Connects openraft's state machine and snapshots to the application.

use std::{
    error::Error,
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{Stream, TryStreamExt, future::BoxFuture};
use openraft::{
    EntryPayload, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use waxseal_raft_store::{
    LogId, Meta, Snapshot, SnapshotData, SnapshotDraft, SnapshotStore, StoreError,
    StoredMembership, StoredSnapshot,
};

use crate::{
    error::Failure,
    monitor::Monitor,
    types::{Entry, Log, Outcomes, TypeConfig},
};

/// Retry interval for the first snapshot when the disk is full.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type Openraft = openraft::Raft<TypeConfig, StateMachine>;

/// Writes a copy of the state to a snapshot. It may block, and may be called again after an error.
pub type SnapshotWriter = Arc<dyn Fn(&SnapshotDraft) -> Result<(), StoreError> + Send + Sync>;

/// The replicated state. Every error stops Raft.
pub trait Application: Send + Sync {
    /// Waits until more entries may be applied.
    fn ready(&self) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Applies the commands of a committed entry.
    fn apply(&mut self, batch: &[u8]) -> Result<Outcomes, Box<dyn Error + Send + Sync>>;

    /// Copies the current state for a snapshot.
    fn freeze(&self) -> SnapshotWriter;

    /// Replaces the state with a leader's snapshot.
    fn install(&mut self, snapshot: &StoredSnapshot) -> Result<(), Box<dyn Error + Send + Sync>>;
}

/// The application, its files, and the log position that it reflects.
pub struct StateMachine {
    application: Box<dyn Application>,
    position: Meta,
    pub(crate) files: Files,
}

#[derive(Clone)]
pub(crate) struct Files {
    pub(crate) log: Log,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) monitor: Monitor,
}

impl StateMachine {
    /// Wraps an application that has loaded the latest snapshot, if there is one.
    pub fn new(
        application: Box<dyn Application>,
        log: Log,
        snapshots: SnapshotStore,
        monitor: Monitor,
    ) -> StateMachine {
        let latest = snapshots.latest();
        StateMachine {
            application,
            position: latest
                .map(|snapshot| snapshot.meta().clone())
                .unwrap_or_default(),
            files: Files {
                log,
                snapshots,
                monitor,
            },
        }
    }

    pub(crate) fn last_applied(&self) -> Option<LogId> {
        self.position.last_log_id
    }

    pub(crate) fn apply_entry(&mut self, entry: Entry) -> io::Result<Outcomes> {
        let mut outcomes = Vec::new();
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                self.position.last_membership =
                    StoredMembership::new(Some(entry.log_id), membership);
            }
            EntryPayload::Normal(payload) => {
                outcomes = self.application.apply(payload.batch()).map_err(|error| {
                    let (index, source) = (entry.log_id.index, error.into());
                    self.files.monitor.fail(Failure::Entry { index, source })
                })?;
            }
        }
        self.position.last_log_id = Some(entry.log_id);
        Ok(outcomes)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied(), self.position.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let ready = self.application.ready().await;
        ready.map_err(|error| write_error(&self.files.monitor, error))?;
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcomes = self.apply_entry(entry)?;
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            writer: self.application.freeze(),
            meta: self.position.clone(),
            files: self.files.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: SnapshotData) -> io::Result<()> {
        let Files {
            snapshots, monitor, ..
        } = self.files.clone();
        let meta = meta.clone();
        let installing = monitor.blocking(move || snapshots.install(&meta, snapshot));
        let installed = installing
            .await
            .map_err(|error| write_error(&monitor, error))?;
        self.application
            .install(&installed)
            .map_err(io::Error::other)?;
        self.position = installed.meta().clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.files.snapshots.latest().map(|it| it.to_openraft()))
    }
}

/// Writes a snapshot of the state as it was when the builder was created.
pub struct Builder {
    writer: SnapshotWriter,
    meta: Meta,
    files: Files,
}

impl Builder {
    async fn write(&self) -> Result<StoredSnapshot, StoreError> {
        // An entry is applied once a quorum has it, which may be before this manager's disk does.
        self.files.log.sync().await?;
        let (writer, meta) = (Arc::clone(&self.writer), self.meta.clone());
        let snapshots = self.files.snapshots.clone();
        let writing = move || write_snapshot(&snapshots, &writer, &meta);
        self.files.monitor.blocking(writing).await
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    /// Returns the previous snapshot if the disk is full, because an error would stop Raft. If
    /// there is no previous snapshot, waits for disk space.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let Files {
            snapshots, monitor, ..
        } = &self.files;
        loop {
            let error = match self.write().await {
                Ok(stored) => return Ok(stored.to_openraft()),
                Err(error) => error,
            };
            // While the files are damaged, stopping would lose the intact state in memory.
            if monitor.is_repairing.load(Ordering::Relaxed)
                && let Some(before) = snapshots.latest()
            {
                tracing::warn!(%error, "failed to replace the damaged Raft files");
                return Ok(before.to_openraft());
            }
            if !error.is_full() || monitor.stopped.is_cancelled() {
                return Err(write_error(monitor, error));
            }
            tracing::warn!(%error, "not enough disk space for a snapshot; the log will not be purged");
            if let Some(before) = snapshots.latest() {
                return Ok(before.to_openraft());
            }
            tokio::select! {
                () = tokio::time::sleep(FULL_DISK_RETRY_INTERVAL) => {}
                () = monitor.stopped.cancelled() => {}
            }
        }
    }
}

pub(crate) fn write_snapshot(
    snapshots: &SnapshotStore,
    writer: &SnapshotWriter,
    meta: &Meta,
) -> Result<StoredSnapshot, StoreError> {
    let draft = snapshots.begin()?;
    writer(&draft)?;
    snapshots.install(meta, SnapshotData::Draft(draft))
}

fn write_error(monitor: &Monitor, error: StoreError) -> io::Error {
    monitor.fail(Failure::Store(Arc::new(error)))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use waxseal_autolock::{
        Owner,
        keys::{Dek, DekRing},
    };
    use waxseal_cluster::Wiped;
    use waxseal_raft_store::{StoreOptions, leader_id};
    use waxseal_test_disk::DangerSimDisk;

    use super::*;

    /// A large state that accepts only empty batches.
    struct Filler;

    impl Application for Filler {
        fn ready(&self) -> BoxFuture<'_, Result<(), StoreError>> {
            Box::pin(async { Ok(()) })
        }

        fn apply(&mut self, batch: &[u8]) -> Result<Outcomes, Box<dyn Error + Send + Sync>> {
            Ok(batch.is_empty().then(Vec::new).ok_or("unknown format")?)
        }

        fn freeze(&self) -> SnapshotWriter {
            Arc::new(|draft| draft.write(&vec![1; 200_000]))
        }

        fn install(&mut self, _: &StoredSnapshot) -> Result<(), Box<dyn Error + Send + Sync>> {
            unreachable!("there is no leader")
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
        StateMachine::new(
            Box::new(Filler),
            opened.log,
            opened.snapshots,
            monitor.clone(),
        )
    }

    fn entry(index: u64, batch: Vec<u8>) -> Entry {
        Entry {
            log_id: LogId::new(leader_id(1, 7), index),
            payload: EntryPayload::Normal(Wiped::new(batch).into()),
        }
    }

    #[tokio::test]
    async fn a_full_disk_keeps_the_previous_snapshot_without_a_failure() {
        let disk = Arc::new(DangerSimDisk::new(1));
        let monitor = Monitor::default();
        let mut machine = opened(&disk, &monitor);
        // If there is no earlier snapshot, the builder waits for disk space.
        disk.set_capacity(Some(disk.used()));
        let mut builder = machine.get_snapshot_builder().await;
        let waiting = tokio::time::timeout(FULL_DISK_RETRY_INTERVAL / 2, builder.build_snapshot());
        assert!(waiting.await.is_err());
        disk.set_capacity(None);
        machine.apply_entry(entry(1, Vec::new())).unwrap();
        let mut builder = machine.get_snapshot_builder().await;
        let first = builder.build_snapshot().await.unwrap();
        disk.set_capacity(Some(disk.used()));
        machine.apply_entry(entry(2, Vec::new())).unwrap();
        let mut builder = machine.get_snapshot_builder().await;
        let second = builder.build_snapshot().await.unwrap();
        assert_eq!(second.meta, first.meta);
        disk.set_capacity(None);
        let third = builder.build_snapshot().await.unwrap();
        assert_ne!(third.meta, first.meta);
        assert_matches!(monitor.failure("none"),
            Failure::Raft { reason } if reason == "none");
    }

    #[tokio::test]
    async fn an_entry_that_cannot_be_applied_is_reported_with_its_index() {
        let monitor = Monitor::default();
        let mut machine = opened(&Arc::new(DangerSimDisk::new(1)), &monitor);
        assert!(machine.apply_entry(entry(5, vec![2, 0, 0])).is_err());
        let failure = monitor.failure("an error from openraft");
        assert_matches!(failure, Failure::Entry { index: 5, .. });
        assert_eq!(failure.source().unwrap().to_string(), "unknown format");
        assert!(
            failure
                .to_string()
                .contains("entry 5 of the Raft log cannot be applied")
        );
    }
}
