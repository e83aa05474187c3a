//! Encrypted snapshot files.
//!
//! The state machine writes a snapshot to a [`SnapshotDraft`] and then calls
//! [`SnapshotStore::install`] to make it the latest snapshot. Snapshots received from a leader are
//! stored the same way. At most one chunk of plaintext is in memory at a time.

use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Instant;

use prost::Message as _;
use waxseal_autolock::{
    FormatError, Owner,
    aead::{TAG_LEN, Tag},
    keys::{Dek, DekId},
    raft::snapshot::{
        CHUNK_HEADER_LEN, ChunkHeader, ChunkKind, MAX_CHUNK_BYTES, SNAPSHOT_HEADER_LEN,
        SnapshotCipher, SnapshotHeader,
    },
};
use zeroize::Zeroizing;

use crate::atomic::TEMPORARY_SUFFIX;
use crate::disk::NamedFile;
use crate::keys::{Keys, random};
use crate::options::StoreOptions;
use crate::records::{DiskSnapshotMeta, RECORDS_FORMAT};
use crate::wal::{RetiredFiles, set_aside};
use crate::{Disk, DiskFile, Meta, OpenMode, Snapshot, StoreError};

const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".snap";

/// The snapshots in a directory. Cheap to clone. All methods block.
#[derive(Debug, Clone)]
pub struct SnapshotStore(Arc<StoreState>);

#[derive(Debug)]
struct StoreState {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    owner: Owner,
    keys: Arc<Keys>,
    latest: Mutex<Option<StoredSnapshot>>,
    older: Mutex<OlderSnapshots>,
    /// Number of the next snapshot (higher is newer). Locked while a snapshot is being installed.
    next_number: Mutex<u64>,
    /// The next draft, whose space is already allocated.
    reserved: Mutex<Option<Draft>>,
    /// The key ID of each draft in use. An entry expires when its draft is installed or dropped.
    drafts: Mutex<Vec<Weak<DekId>>>,
    retired: Arc<RetiredFiles>,
}

/// Older snapshots that the operator chose to keep. The store never reads them.
#[derive(Debug, Default)]
struct OlderSnapshots {
    keep: usize,
    /// Oldest first.
    files: Vec<StoredSnapshot>,
}

/// openraft's `SnapshotData`.
#[derive(Debug, Clone)]
pub enum SnapshotData {
    /// A snapshot that is being written by the state machine or received from a leader.
    Draft(SnapshotDraft),
    /// A complete snapshot on disk.
    Stored(StoredSnapshot),
}

/// A snapshot that is being written to a temporary file. Dropping the draft before it is installed
/// removes the file.
#[derive(Debug, Clone)]
pub struct SnapshotDraft(Arc<Mutex<Option<Draft>>>);

/// A complete snapshot on disk. It remains readable after a newer snapshot replaces it.
#[derive(Debug, Clone)]
pub struct StoredSnapshot(Arc<Stored>);

#[derive(Debug)]
struct Stored {
    path: PathBuf,
    number: u64,
    file: Arc<dyn DiskFile>,
    cipher: SnapshotCipher,
    meta: Meta,
    bytes: u64,
    named: NamedFile,
}

/// Reads the chunks of a snapshot in order.
#[derive(Debug)]
pub struct SnapshotReader {
    stored: StoredSnapshot,
    offset: u64,
    number: u32,
    done: bool,
}

impl SnapshotStore {
    pub(crate) fn open(
        options: &StoreOptions,
        keys: &Arc<Keys>,
        names: &[String],
        retired: &Arc<RetiredFiles>,
    ) -> Result<Self, StoreError> {
        let mut numbered: Vec<_> = names
            .iter()
            .filter_map(|name| Some((parse_name(name)?, name)))
            .collect();
        numbered.sort_unstable();
        let newest = numbered.pop();
        let latest = match newest {
            Some((number, name)) => {
                let path = options.dir.join(name);
                Some(open_stored(
                    &*options.disk,
                    path,
                    number,
                    keys,
                    &options.owner,
                )?)
            }
            None => None,
        };
        // The latest snapshot is intact, so it's safe to remove unreadable older ones.
        let mut older = OlderSnapshots::default();
        for (number, name) in numbered {
            let path = options.dir.join(name);
            match open_stored(&*options.disk, path.clone(), number, keys, &options.owner) {
                Ok(stored) => older.files.push(stored),
                Err(_) => options
                    .disk
                    .remove(&path)
                    .map_err(|err| StoreError::io(&path, "remove", err))?,
            }
        }
        let next_number = newest.map_or(1, |(number, _)| number + 1);
        Ok(Self(Arc::new(StoreState {
            disk: options.disk.clone(),
            dir: options.dir.clone(),
            owner: options.owner.clone(),
            keys: keys.clone(),
            latest: Mutex::new(latest),
            older: Mutex::new(older),
            next_number: Mutex::new(next_number),
            reserved: Mutex::default(),
            drafts: Mutex::default(),
            retired: retired.clone(),
        })))
    }

    /// Like [`Self::open`], but renames damaged snapshots, newest first, until one opens.
    pub(crate) fn open_readable(
        options: &StoreOptions,
        keys: &Arc<Keys>,
        names: &[String],
        retired: &Arc<RetiredFiles>,
    ) -> Result<Self, StoreError> {
        let mut names: Vec<_> = names
            .iter()
            .filter(|name| is_snapshot_name(name))
            .cloned()
            .collect();
        names.sort_unstable();
        loop {
            match Self::open(options, keys, &names, retired) {
                Err(StoreError::Corrupt { .. }) if !names.is_empty() => {
                    // Sorting by name also sorts by snapshot number.
                    if let Some(newest) = names.pop() {
                        set_aside(options, &newest)?;
                    }
                }
                opened => return opened,
            }
        }
    }

    /// Returns the latest snapshot.
    pub fn latest(&self) -> Option<StoredSnapshot> {
        self.0.latest.lock().clone()
    }

    /// Returns whether the latest snapshot includes the entry at `index`.
    pub(crate) fn covers(&self, index: u64) -> bool {
        let last = self.latest().and_then(|latest| latest.meta().last_log_id);
        last.is_some_and(|last| last.index >= index)
    }

    /// Returns whether a snapshot has been started but hasn't been installed or dropped yet.
    pub(crate) fn has_draft(&self) -> bool {
        !self.draft_deks().is_empty()
    }

    /// Returns whether an unfinished snapshot uses a retired key.
    pub fn has_draft_with_retired_key(&self) -> bool {
        let current = self.0.keys.ring().current().id();
        self.draft_deks().iter().any(|id| *id != current)
    }

    fn draft_deks(&self) -> Vec<DekId> {
        let drafts = self.0.drafts.lock();
        drafts
            .iter()
            .filter_map(|id| Some(*id.upgrade()?))
            .collect()
    }

    /// Returns the path of the latest snapshot and whether its file still exists.
    pub(crate) fn latest_file(&self) -> Option<(PathBuf, bool)> {
        let latest = self.latest()?;
        let is_in_place = latest.0.named.is_in_place(&*self.0.disk);
        // The file may be gone only because a newer snapshot just replaced it.
        let is_latest = self
            .latest()
            .is_some_and(|now| Arc::ptr_eq(&now.0, &latest.0));
        Some((latest.0.path.clone(), is_in_place || !is_latest))
    }

    /// Starts a new snapshot, using the reserved space if available.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`] if the file can't be created.
    pub fn begin(&self) -> Result<SnapshotDraft, StoreError> {
        let draft = self.begin_draft()?;
        Ok(SnapshotDraft(Arc::new(Mutex::new(Some(draft)))))
    }

    fn begin_draft(&self) -> Result<Draft, StoreError> {
        // Hold the lock while choosing and recording the key, so that a rotation can't delete the
        // key between those steps.
        let mut drafts = self.0.drafts.lock();
        let ring = self.0.keys.ring();
        let dek_id = Arc::new(ring.current().id());
        drafts.retain(|id| id.strong_count() > 0);
        drafts.push(Arc::downgrade(&dek_id));
        drop(drafts);
        let reserved = self.0.reserved.lock().take();
        let mut draft = match reserved {
            Some(draft) if draft.cipher.header().dek_id == *dek_id => draft,
            _ => Draft::create(&self.0, ring.current(), 0)?,
        };
        draft.in_use = Some(dek_id);
        Ok(draft)
    }

    /// Allocates disk space for the next draft. The manager calls this before triggering a snapshot
    /// because openraft stops if it can't write the snapshot.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`]. If [`StoreError::is_full`] is true, the manager retries later.
    pub fn reserve(&self, bytes: u64) -> Result<(), StoreError> {
        let overhead = SNAPSHOT_HEADER_LEN as u64 + MAX_CHUNK_BYTES as u64 / 4;
        let bytes = bytes + bytes / 64 + overhead;
        let ring = self.0.keys.ring();
        let draft = match Draft::create(&self.0, ring.current(), bytes) {
            // The disk is full, so remove the files kept for backups and retry.
            Err(err) if err.is_full() && self.0.retired.clear().is_ok() => {
                Draft::create(&self.0, ring.current(), bytes)?
            }
            draft => draft?,
        };
        *self.0.reserved.lock() = Some(draft);
        Ok(())
    }

    /// Sets how many snapshots to keep in addition to the latest. The default is zero. Excess
    /// snapshots are removed immediately. Otherwise, a restart would delay their removal.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`] if an excess snapshot can't be removed.
    pub fn keep_older(&self, keep: usize) -> Result<(), StoreError> {
        let mut older = self.0.older.lock();
        older.keep = keep;
        let surplus = older.files.len().saturating_sub(keep);
        self.remove(&mut older.files.drain(..surplus))
    }

    /// Durably installs `data` as the latest snapshot and removes older snapshots beyond the
    /// [`Self::keep_older`] limit. A stored snapshot is copied unless it is already this store's
    /// latest snapshot and its metadata matches `meta`. If the latest snapshot is newer than
    /// `meta`, this discards `data` and returns the latest snapshot.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`], or [`StoreError::Corrupt`] for a damaged source or finished
    /// draft.
    pub fn install(&self, meta: &Meta, data: SnapshotData) -> Result<StoredSnapshot, StoreError> {
        match data {
            SnapshotData::Draft(draft) => {
                let draft = draft
                    .0
                    .lock()
                    .take()
                    .ok_or_else(|| self.unusable("it is already finished"))?;
                if !draft.store.ptr_eq(&Arc::downgrade(&self.0)) {
                    return Err(self.unusable("it belongs to a different store"));
                }
                self.finish(meta, draft)
            }
            SnapshotData::Stored(stored) => {
                let same = self
                    .latest()
                    .is_some_and(|latest| Arc::ptr_eq(&latest.0, &stored.0));
                if same && stored.meta() == meta {
                    Ok(stored)
                } else {
                    self.copy(meta, &stored)
                }
            }
        }
    }

    /// Authenticates the whole latest snapshot. Its data stays encrypted, because it has secrets.
    pub(crate) fn verify(&self) -> Result<(), StoreError> {
        let Some(StoredSnapshot(latest)) = self.latest() else {
            return Ok(());
        };
        let (store, path) = (&self.0, latest.path.clone());
        let opened = open_stored(&*store.disk, path, latest.number, &store.keys, &store.owner)?;
        let mut reader = opened.reader();
        let check: ChunkCheck = |cipher, chunk, body, tag| cipher.verify(chunk, body, tag);
        while reader.next_with(check)?.is_some() {}
        Ok(())
    }

    /// Re-encrypts the latest snapshot if it uses a retired key, and removes older snapshots that
    /// use retired keys.
    ///
    /// # Errors
    /// Same as [`Self::install`].
    pub fn reseal(&self) -> Result<(), StoreError> {
        let current = self.0.keys.ring().current().id();
        if let Some(latest) = self.latest().filter(|latest| latest.dek_id() != current) {
            self.copy(latest.meta(), &latest)?;
        }
        let cleared = self.0.retired.clear();
        cleared.map_err(|err| StoreError::io(&self.0.dir, "remove files in", err))?;
        let mut older = self.0.older.lock();
        let mut retired = older.files.extract_if(.., |one| one.dek_id() != current);
        self.remove(&mut retired)
    }

    /// Returns the IDs of the keys used by the snapshots on disk, including unfinished ones.
    pub fn deks_in_use(&self) -> Vec<DekId> {
        // Read the drafts first, because a draft can become the latest snapshot at any time.
        let drafts = self.draft_deks();
        let latest = self.latest();
        let older = self.0.older.lock();
        let all = latest.iter().chain(&older.files);
        all.map(StoredSnapshot::dek_id).chain(drafts).collect()
    }

    fn copy(&self, meta: &Meta, source: &StoredSnapshot) -> Result<StoredSnapshot, StoreError> {
        let mut draft = self.begin_draft()?;
        let mut reader = source.reader();
        while let Some(chunk) = reader.next_chunk()? {
            draft.write(&chunk)?;
        }
        self.finish(meta, draft)
    }

    fn finish(&self, meta: &Meta, mut draft: Draft) -> Result<StoredSnapshot, StoreError> {
        let mut next_number = self.0.next_number.lock();
        // A snapshot from the leader can be installed while a local one is still being written.
        let index = |meta: &Meta| meta.last_log_id.map(|id| id.index);
        if let Some(newer) = self.latest().filter(|it| index(it.meta()) > index(meta)) {
            return Ok(newer);
        }
        let number = *next_number;
        // 1. Make the complete file durable under its temporary name.
        draft.write_metadata(meta, number)?;
        // 2. Rename it to its final name.
        let path = self.0.dir.join(snapshot_name(number));
        let fail = |err| StoreError::io(&path, "rename", err);
        self.0.disk.rename(&draft.path, &path).map_err(fail)?;
        draft.renamed = true;
        self.0.disk.sync_dir(&self.0.dir).map_err(fail)?;
        *next_number += 1;
        let stored = open_stored(&*self.0.disk, path, number, &self.0.keys, &self.0.owner)?;
        // 3. Only now is it safe to remove the previous snapshot.
        let former = self.0.latest.lock().replace(stored.clone());
        let mut older = self.0.older.lock();
        older.files.extend(former);
        self.prune(&mut older)?;
        Ok(stored)
    }

    /// Removes the oldest snapshots that exceed the retention limit.
    fn prune(&self, older: &mut OlderSnapshots) -> Result<(), StoreError> {
        let surplus = older.files.len().saturating_sub(older.keep);
        for stored in older.files.drain(..surplus) {
            let Stored { path, bytes, .. } = &*stored.0;
            self.0
                .retired
                .snapshot(path.clone(), *bytes, Instant::now())
                .map_err(|err| StoreError::io(path, "remove", err))?;
        }
        Ok(())
    }

    fn remove(&self, stored: &mut dyn Iterator<Item = StoredSnapshot>) -> Result<(), StoreError> {
        for stored in stored {
            let path = &stored.0.path;
            let removed = self.0.retired.remove(path);
            removed.map_err(|err| StoreError::io(path, "remove", err))?;
        }
        Ok(())
    }

    fn unusable(&self, what: &str) -> StoreError {
        StoreError::corrupt(
            &self.0.dir,
            0,
            format!("cannot use the snapshot draft: {what}"),
        )
    }
}

impl SnapshotDraft {
    /// Appends plaintext of any length. The data is sealed in 1 MiB chunks and then wiped.
    ///
    /// # Errors
    /// Returns [`StoreError::Io`] if a write fails, or [`StoreError::Stopped`] if already finished.
    pub fn write(&self, bytes: &[u8]) -> Result<(), StoreError> {
        self.0
            .lock()
            .as_mut()
            .ok_or(StoreError::Stopped)?
            .write(bytes)
    }

    /// Syncs the data and reserves space for `meta`, so that installing the draft is fast and
    /// doesn't grow the file. An error while installing the draft stops Raft, but an error from
    /// this method doesn't. Discard the draft if this fails.
    ///
    /// # Errors
    /// Same as [`Self::write`].
    pub fn prepare(&self, meta: &Meta) -> Result<(), StoreError> {
        let mut draft = self.0.lock();
        let draft = draft.as_mut().ok_or(StoreError::Stopped)?;
        draft.flush(ChunkKind::State)?;
        let longest = DiskSnapshotMeta {
            number: u64::MAX,
            ..meta.into()
        };
        let zeros = vec![0; CHUNK_HEADER_LEN + longest.encoded_len() + TAG_LEN];
        let written = draft.file.write_all_at(&zeros, draft.offset);
        let synced = written.and_then(|()| draft.file.sync_data());
        synced.map_err(|err| StoreError::io(&draft.path, "write", err))
    }
}

#[derive(Debug)]
struct Draft {
    store: Weak<StoreState>,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    cipher: SnapshotCipher,
    offset: u64,
    number: u32,
    /// Space for the chunk header, followed by the plaintext buffered so far.
    buffer: Zeroizing<Vec<u8>>,
    renamed: bool,
    /// Keeps this draft listed in [`StoreState::drafts`]. `None` if the draft exists only to
    /// reserve space.
    in_use: Option<Arc<DekId>>,
}

impl Draft {
    fn create(
        shared: &Arc<StoreState>,
        dek: &Dek,
        reserved_bytes: u64,
    ) -> Result<Self, StoreError> {
        let snapshot_id: [u8; 16] = random()?;
        let number = u64::from_be_bytes(random()?);
        let mut name = snapshot_name(number);
        name.push_str(TEMPORARY_SUFFIX);
        let path = shared.dir.join(name);
        let fail = |err| StoreError::io(&path, "write", err);
        let file = shared.disk.open(&path, OpenMode::CreateNew).map_err(fail)?;
        let header = SnapshotHeader {
            dek_id: dek.id(),
            snapshot_id,
        };
        let (bytes, cipher) = header.seal(dek, &shared.owner);
        let draft = Self {
            store: Arc::downgrade(shared),
            disk: shared.disk.clone(),
            path,
            file,
            cipher,
            offset: bytes.len() as u64,
            number: 0,
            buffer: Zeroizing::new(Vec::new()),
            renamed: false,
            in_use: None,
        };
        let fail = |err| StoreError::io(&draft.path, "write", err);
        if reserved_bytes > 0 {
            draft.file.allocate(reserved_bytes).map_err(fail)?;
        }
        draft.file.write_all_at(&bytes, 0).map_err(fail)?;
        Ok(draft)
    }

    fn write(&mut self, mut bytes: &[u8]) -> Result<(), StoreError> {
        while !bytes.is_empty() {
            if self.buffer.capacity() == 0 {
                let capacity = CHUNK_HEADER_LEN + MAX_CHUNK_BYTES + TAG_LEN;
                self.buffer = Zeroizing::new(Vec::with_capacity(capacity));
            }
            if self.buffer.is_empty() {
                self.buffer.resize(CHUNK_HEADER_LEN, 0);
            }
            let room = CHUNK_HEADER_LEN + MAX_CHUNK_BYTES - self.buffer.len();
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.buffer.extend_from_slice(now);
            bytes = later;
            if now.len() == room {
                self.flush(ChunkKind::State)?;
            }
        }
        Ok(())
    }

    /// Seals and writes the buffered chunk.
    fn flush(&mut self, kind: ChunkKind) -> Result<(), StoreError> {
        if self.buffer.len() <= CHUNK_HEADER_LEN {
            return Ok(());
        }
        let body_len = self.buffer.len() - CHUNK_HEADER_LEN;
        let header = ChunkHeader {
            kind,
            number: self.number,
            body_len: u32::try_from(body_len).unwrap_or(u32::MAX),
        };
        let snapshot_id = &self.cipher.header().snapshot_id;
        let (head, body) = self.buffer.split_at_mut(CHUNK_HEADER_LEN);
        head.copy_from_slice(&header.encode(snapshot_id));
        let tag = self.cipher.seal(&header, body);
        self.buffer.extend_from_slice(&tag);
        self.file
            .write_all_at(&self.buffer, self.offset)
            .map_err(|err| StoreError::io(&self.path, "write", err))?;
        self.offset += self.buffer.len() as u64;
        self.number += 1;
        self.buffer.clear();
        Ok(())
    }

    /// Writes the metadata as the last chunk and syncs the file.
    fn write_metadata(&mut self, meta: &Meta, number: u64) -> Result<(), StoreError> {
        self.flush(ChunkKind::State)?;
        let description = DiskSnapshotMeta {
            number,
            ..meta.into()
        };
        self.buffer.clear();
        self.buffer.resize(CHUNK_HEADER_LEN, 0);
        self.buffer.extend_from_slice(&description.encode_to_vec());
        self.flush(ChunkKind::Description)?;
        self.file
            .set_len(self.offset)
            .and_then(|()| self.file.sync_data())
            .map_err(|err| StoreError::io(&self.path, "write", err))
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.renamed {
            // If this fails, the file is removed at the next startup.
            let _ = self.disk.remove(&self.path);
        }
    }
}

impl StoredSnapshot {
    /// Returns the snapshot's metadata.
    pub fn meta(&self) -> &Meta {
        &self.0.meta
    }

    /// Returns a reader for the plaintext, starting at the first chunk.
    pub fn reader(&self) -> SnapshotReader {
        let offset = SNAPSHOT_HEADER_LEN as u64;
        SnapshotReader {
            stored: self.clone(),
            offset,
            number: 0,
            done: false,
        }
    }

    /// Returns the file size in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.0.bytes
    }

    /// Converts the snapshot to openraft's type.
    pub fn to_openraft(&self) -> Snapshot {
        Snapshot {
            meta: self.meta().clone(),
            snapshot: SnapshotData::Stored(self.clone()),
        }
    }

    fn dek_id(&self) -> DekId {
        self.0.cipher.header().dek_id
    }
}

impl SnapshotReader {
    /// Returns the next chunk (at most 1 MiB), or `None` after the last chunk. Blocks.
    ///
    /// # Errors
    /// Returns [`StoreError::Corrupt`] or [`StoreError::Io`].
    pub fn next_chunk(&mut self) -> Result<Option<Zeroizing<Vec<u8>>>, StoreError> {
        self.next_with(SnapshotCipher::open)
    }

    /// Returns ciphertext unless `check` decrypts the chunk.
    fn next_with(&mut self, check: ChunkCheck) -> Result<Option<Zeroizing<Vec<u8>>>, StoreError> {
        if self.done {
            return Ok(None);
        }
        let Stored {
            path, file, cipher, ..
        } = &*self.stored.0;
        let chunk = read_chunk_header(&**file, path, cipher, self.offset, self.number)?;
        if chunk.kind == ChunkKind::Description {
            self.done = true;
            return Ok(None);
        }
        let body = read_chunk(&**file, path, cipher, self.offset, &chunk, check)?;
        self.offset += chunk_disk_len(&chunk);
        self.number += 1;
        Ok(Some(body))
    }

    /// Reads all chunks into one buffer. Blocks.
    ///
    /// # Errors
    /// Same as [`Self::next_chunk`].
    pub fn read_to_end(mut self) -> Result<Zeroizing<Vec<u8>>, StoreError> {
        let capacity = usize::try_from(self.stored.file_bytes()).unwrap_or(0);
        let mut all = Zeroizing::new(Vec::with_capacity(capacity));
        while let Some(chunk) = self.next_chunk()? {
            all.extend_from_slice(&chunk);
        }
        Ok(all)
    }
}

/// Opens a snapshot by verifying its header, walking the chunk headers to find the metadata, and
/// decrypting the metadata. The other chunks are verified when they are read.
fn open_stored(
    disk: &dyn Disk,
    path: PathBuf,
    number: u64,
    keys: &Keys,
    owner: &Owner,
) -> Result<StoredSnapshot, StoreError> {
    let io = |err| StoreError::io(&path, "read", err);
    let file = disk.open(&path, OpenMode::Read).map_err(io)?;
    let bytes = file.len().map_err(io)?;
    let mut head = [0; SNAPSHOT_HEADER_LEN];
    let read = file.read_full_at(&mut head, 0).map_err(io)?;
    let (_, cipher) = SnapshotHeader::open(&head[..read], &keys.ring(), owner)
        .map_err(|err| StoreError::format(&path, 0, err))?;
    let mut offset = SNAPSHOT_HEADER_LEN as u64;
    let mut chunk_number = 0;
    let chunk = loop {
        let chunk = read_chunk_header(&*file, &path, &cipher, offset, chunk_number)?;
        if chunk.kind == ChunkKind::Description {
            break chunk;
        }
        offset += chunk_disk_len(&chunk);
        chunk_number += 1;
    };
    let body = read_chunk(&*file, &path, &cipher, offset, &chunk, SnapshotCipher::open)?;
    let meta = DiskSnapshotMeta::decode(&body[..])
        .map_err(|_| StoreError::corrupt(&path, offset, "the snapshot metadata is malformed"))?;
    if meta.format > RECORDS_FORMAT {
        let (version, supported) = (meta.format, RECORDS_FORMAT);
        return Err(StoreError::TooNew {
            file: path,
            version,
            supported,
        });
    }
    if meta.number != number {
        let what = format!(
            "the file contains snapshot {}, which doesn't match its name",
            meta.number
        );
        return Err(StoreError::corrupt(&path, offset, what));
    }
    let meta = Meta::try_from(meta)
        .map_err(|_| StoreError::corrupt(&path, offset, "the snapshot metadata is malformed"))?;
    Ok(StoredSnapshot(Arc::new(Stored {
        number,
        named: NamedFile::at(disk, &path),
        path,
        file,
        cipher,
        meta,
        bytes,
    })))
}

fn chunk_disk_len(chunk: &ChunkHeader) -> u64 {
    (CHUNK_HEADER_LEN + chunk.body_len as usize + TAG_LEN) as u64
}

fn read_chunk_header(
    file: &dyn DiskFile,
    path: &Path,
    cipher: &SnapshotCipher,
    offset: u64,
    number: u32,
) -> Result<ChunkHeader, StoreError> {
    let mut bytes = [0; CHUNK_HEADER_LEN];
    let read = file
        .read_full_at(&mut bytes, offset)
        .map_err(|err| StoreError::io(path, "read", err))?;
    let chunk = ChunkHeader::decode(&bytes[..read], &cipher.header().snapshot_id)
        .map_err(|err| StoreError::format(path, offset, err))?;
    if chunk.number == number {
        Ok(chunk)
    } else {
        Err(StoreError::corrupt(
            path,
            offset,
            format!("chunk {number} is missing"),
        ))
    }
}

/// Authenticates a chunk's body, and may decrypt it in place.
type ChunkCheck = fn(&SnapshotCipher, &ChunkHeader, &mut [u8], &Tag) -> Result<(), FormatError>;

fn read_chunk(
    file: &dyn DiskFile,
    path: &Path,
    cipher: &SnapshotCipher,
    offset: u64,
    chunk: &ChunkHeader,
    check: ChunkCheck,
) -> Result<Zeroizing<Vec<u8>>, StoreError> {
    let body_len = chunk.body_len as usize;
    let mut bytes = Zeroizing::new(vec![0; body_len + TAG_LEN]);
    let read = file
        .read_full_at(&mut bytes, offset + CHUNK_HEADER_LEN as u64)
        .map_err(|err| StoreError::io(path, "read", err))?;
    let cut = || StoreError::corrupt(path, offset, "the file is truncated");
    if read < bytes.len() {
        return Err(cut());
    }
    let (body, tag) = bytes.split_at_mut(body_len);
    let tag: Tag = (&*tag).try_into().map_err(|_| cut())?;
    check(cipher, chunk, body, &tag).map_err(|err| StoreError::format(path, offset, err))?;
    bytes.truncate(body_len);
    Ok(bytes)
}

fn snapshot_name(number: u64) -> String {
    format!("{PREFIX}{number:016x}{SUFFIX}")
}

fn parse_name(name: &str) -> Option<u64> {
    let hex = name.strip_circumfix(PREFIX, SUFFIX)?;
    let number = u64::from_str_radix(hex, 16).ok()?;
    (snapshot_name(number) == name).then_some(number)
}

pub(crate) fn is_snapshot_name(name: &str) -> bool {
    parse_name(name).is_some()
}
