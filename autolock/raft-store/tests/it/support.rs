//! A small command type, a small state machine, and helpers.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{EntryPayload, RaftLogReader, RaftSnapshotBuilder, StorageError};
use waxseal_autolock::{
    Owner,
    keys::{Dek, DekRing},
};
use waxseal_raft_store::{
    Disk, Entry, LogId, LogLimits, LogStore, Member, Meta, Opened, Payload, PayloadError, Snapshot,
    SnapshotData, SnapshotDraft, SnapshotStore, StoreError, StoreOptions, StoredMembership,
    WeakPayload, leader_id, open,
};

/// A command whose bytes a real manager would keep secret.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Note(pub(crate) Vec<u8>);

impl fmt::Debug for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Note({} bytes)", self.0.len())
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

pub(crate) const HELD: &[u8] = b"held ";
pub(crate) const RECALLED: &[u8] = b"recalled ";

impl Payload for Note {
    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn decode(bytes: &[u8]) -> Result<Self, PayloadError> {
        Ok(Self(bytes.to_vec()))
    }

    /// Acts as if a proposer held the notes that start with [`HELD`], and marks the result.
    fn downgrade(&self) -> Option<WeakPayload<Note>> {
        let recalled = Note([RECALLED, self.0.strip_prefix(HELD)?].concat());
        Some(Box::new(move || Some(recalled.clone())))
    }
}

openraft::declare_raft_types!(pub(crate) TypeConfig: D = Note, R = (), Node = Member);

pub(crate) type Log = LogStore<TypeConfig>;

pub(crate) fn owner() -> Owner {
    Owner {
        cluster_id: "cluster".into(),
        node_id: "node".into(),
        raft_id: 7,
    }
}

pub(crate) fn dek(byte: u8) -> Dek {
    let filled = Dek::generate(|bytes| {
        bytes.fill(byte);
        Ok::<_, !>(())
    });
    match filled {
        Ok(dek) => dek,
        Err(never) => match never {},
    }
}

/// Returns limits with small segments and no background preallocation.
pub(crate) fn small_limits() -> LogLimits {
    LogLimits {
        segment_bytes: 16 * 1024,
        max_entry_bytes: 8 * 1024,
        cache_bytes: 2 * 1024,
        read_bytes: 1024,
        reserve_bytes: 1024,
        prepare_in_background: false,
        copy_time: Duration::ZERO,
    }
}

pub(crate) fn options(dir: &Path, current: u8, retired: &[u8]) -> StoreOptions {
    let deks = DekRing::new(dek(current), retired.iter().map(|byte| dek(*byte)));
    StoreOptions {
        limits: small_limits(),
        ..StoreOptions::new(dir, owner(), deks)
    }
}

pub(crate) fn open_in(dir: &Path) -> Result<Opened<TypeConfig>, StoreError> {
    open(options(dir, 1, &[]))
}

pub(crate) fn open_on(
    disk: &Arc<impl Disk>,
    current: u8,
    retired: &[u8],
) -> Result<Opened<TypeConfig>, StoreError> {
    open(StoreOptions {
        disk: disk.clone(),
        ..options(Path::new("/sim"), current, retired)
    })
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(leader_id(term, 7), index)
}

pub(crate) fn note(term: u64, index: u64, bytes: Vec<u8>) -> Entry<Note> {
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(Note(bytes)),
    }
}

/// Appends notes of `len` bytes at the given indices and waits until they are durable.
pub(crate) async fn append(
    log: &mut Log,
    indices: impl IntoIterator<Item = u64>,
    len: usize,
) -> Result<(), StorageError<TypeConfig>> {
    let entries: Vec<_> = indices
        .into_iter()
        .map(|index| note(1, index, vec![index as u8; len]))
        .collect();
    log.blocking_append(entries).await
}

/// Deletes the entry at `index` and all later entries.
pub(crate) async fn truncate(log: &mut Log, index: u64) -> io::Result<()> {
    let last = index.checked_sub(1).map(|index| log_id(1, index));
    log.truncate_after(last).await
}

pub(crate) async fn read(
    log: &mut Log,
    range: impl RangeBounds<u64> + Clone + fmt::Debug + Send,
) -> Vec<(u64, Vec<u8>)> {
    let entries = log.try_get_log_entries(range).await.unwrap();
    entries
        .into_iter()
        .map(|entry| match entry.payload {
            EntryPayload::Normal(note) => (entry.log_id.index, note.0),
            _ => (entry.log_id.index, Vec::new()),
        })
        .collect()
}

/// Installs `draft` as a snapshot that ends at `index`. Returns where the latest snapshot ends.
pub(crate) fn install(snapshots: &SnapshotStore, draft: SnapshotDraft, index: u64) -> u64 {
    let meta = Meta {
        last_log_id: Some(log_id(1, index)),
        ..Meta::default()
    };
    let latest = snapshots.install(&meta, SnapshotData::Draft(draft));
    latest.unwrap().meta().last_log_id.unwrap().index
}

/// Runs a test's future.
pub(crate) fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

/// A state machine that stores notes by index.
#[derive(Debug, Clone)]
pub(crate) struct StateMachine {
    snapshots: SnapshotStore,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    applied: Option<LogId>,
    membership: StoredMembership,
    notes: BTreeMap<u64, Vec<u8>>,
}

impl StateMachine {
    pub(crate) fn new(snapshots: SnapshotStore) -> Self {
        Self {
            snapshots,
            state: Arc::default(),
        }
    }

    /// Loads the state from the latest snapshot, as a manager does at startup.
    pub(crate) fn restore(&self) -> Result<(), StoreError> {
        match self.snapshots.latest() {
            Some(latest) => self.replace(&latest.meta().clone(), SnapshotData::Stored(latest)),
            None => Ok(()),
        }
    }

    pub(crate) fn notes(&self) -> BTreeMap<u64, Vec<u8>> {
        self.state.lock().notes.clone()
    }

    pub(crate) fn apply_entry(&self, entry: Entry<Note>) {
        let mut state = self.state.lock();
        state.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(note) => {
                state.notes.insert(entry.log_id.index, note.0);
            }
            EntryPayload::Membership(membership) => {
                state.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
        }
    }

    fn build(&self) -> Result<Snapshot, StoreError> {
        let draft = self.snapshots.begin()?;
        let meta = {
            let state = self.state.lock();
            for (index, note) in &state.notes {
                draft.write(&index.to_be_bytes())?;
                draft.write(&(note.len() as u64).to_be_bytes())?;
                draft.write(note)?;
            }
            Meta {
                last_log_id: state.applied,
                last_membership: state.membership.clone(),
            }
        };
        let stored = self.snapshots.install(&meta, SnapshotData::Draft(draft))?;
        Ok(stored.to_openraft())
    }

    fn replace(&self, meta: &Meta, data: SnapshotData) -> Result<(), StoreError> {
        let stored = self.snapshots.install(meta, data)?;
        let bytes = stored.reader().read_to_end()?;
        let mut rest = &bytes[..];
        let mut notes = BTreeMap::new();
        while let Some((index, tail)) = rest.split_first_chunk() {
            let (len, tail) = tail.split_first_chunk().unwrap();
            let (note, tail) = tail.split_at(u64::from_be_bytes(*len) as usize);
            notes.insert(u64::from_be_bytes(*index), note.to_vec());
            rest = tail;
        }
        let membership = meta.last_membership.clone();
        *self.state.lock() = State {
            applied: meta.last_log_id,
            membership,
            notes,
        };
        Ok(())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.build().map_err(io::Error::other)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.state.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.apply_entry(entry);
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: SnapshotData) -> io::Result<()> {
        self.replace(meta, snapshot).map_err(io::Error::other)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.latest().map(|latest| latest.to_openraft()))
    }
}

/// Formats an openraft storage error with all of its causes.
pub(crate) fn text(err: &dyn std::error::Error) -> String {
    let mut text = err.to_string();
    let mut source = err.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

/// Returns the names and contents of the files in a directory.
pub(crate) fn files(dir: &Path) -> io::Result<BTreeMap<String, Vec<u8>>> {
    std::fs::read_dir(dir)?
        .map(|entry| {
            let entry = entry?;
            Ok((
                entry.file_name().into_string().unwrap(),
                std::fs::read(entry.path())?,
            ))
        })
        .collect()
}
