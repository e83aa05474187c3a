//! Writes files that a stock manager can load.

use std::{
    fs::{DirBuilder, File},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::Path,
};

use prost::Message;
use zeroize::Zeroizing;

use super::{
    RaftKey, RaftMember, Store,
    protobuf::{
        Value::{Bytes, Number},
        message,
    },
    snapshot::SNAPSHOT_KINDS,
    wal,
};

/// The term of a new Raft group's snapshot.
pub(super) const FIRST_TERM: u64 = 1;

/// Creates a log in `directory` that follows a snapshot at `index`. The segment's name has that
/// index, so an engine doesn't open it without the snapshot.
pub(super) fn write_log(directory: &Path, index: u64, segment: &Segment) -> io::Result<()> {
    let path = directory.join(format!("{:016x}-{index:016x}.wal", 0));
    create_with_parents(&path, &segment.bytes)?;
    sync_parent(directory)
}

/// Encodes the plaintext of a snapshot whose only member is `own`.
pub fn encode_state(own: &RaftMember, store: &Store) -> Zeroizing<Vec<u8>> {
    let objects = (1..).zip(SNAPSHOT_KINDS).flat_map(|(number, kind)| {
        let objects = store.objects(kind);
        objects.map(move |(_, object)| (number, Bytes(object)))
    });
    let objects = message(&objects.collect::<Vec<_>>());
    let membership = message(&[(1, Bytes(&own.encode_to_vec()))]);
    message(&[(2, Bytes(&membership)), (3, Bytes(&objects))])
}

/// Encodes a snapshot file. `contents` is the result of [`encode_state`], optionally encrypted.
pub fn snapshot_file(
    own: &RaftMember,
    (index, term): (u64, u64),
    contents: &[u8],
) -> Zeroizing<Vec<u8>> {
    let voters = message(&[(1, Number(own.raft_id))]);
    let metadata = message(&[(1, Bytes(&voters)), (2, Number(index)), (3, Number(term))]);
    let data = message(&[(1, Bytes(contents)), (2, Bytes(&metadata))]);
    message(&[(1, Number(crc32c::crc32c(&data).into())), (2, Bytes(&data))])
}

/// A log segment that is being built.
pub struct Segment {
    /// The contents of the file.
    pub bytes: Vec<u8>,
    /// The running checksum, which the next segment starts from.
    pub crc: u32,
    raft_id: u64,
}

impl Segment {
    /// Starts a segment. `crc` is the previous segment's checksum, or 0 for the first segment.
    pub fn new(own: &RaftMember, crc: u32) -> Self {
        let mut segment = Self {
            bytes: Vec::new(),
            crc,
            raft_id: own.raft_id,
        };
        segment.record(wal::CHECKSUM, &[]);
        segment.record(wal::METADATA, &own.encode_to_vec());
        segment
    }

    /// Records that a snapshot was taken.
    pub fn snapshot_marker(&mut self, index: u64, term: u64) {
        let voters = message(&[(1, Number(self.raft_id))]);
        let marker = message(&[(1, Number(index)), (2, Number(term)), (3, Bytes(&voters))]);
        self.record(wal::SNAPSHOT_MARKER, &marker);
    }

    /// Records the current term and the commit index.
    pub fn hard_state(&mut self, term: u64, commit: u64) {
        let state = message(&[(1, Number(term)), (2, Number(0)), (3, Number(commit))]);
        self.record(wal::HARD_STATE, &state);
    }

    /// Encrypts and appends an entry. `kind` is 0 for a transaction or 1 for a membership change.
    ///
    /// # Errors
    /// Fails if the operating system doesn't provide random bytes.
    pub fn entry(
        &mut self,
        key: &RaftKey,
        kind: u64,
        (index, term): (u64, u64),
        plaintext: &[u8],
    ) -> io::Result<()> {
        let entry = message(&[
            (1, Number(kind)),
            (2, Number(term)),
            (3, Number(index)),
            (4, Bytes(&key.seal(plaintext)?)),
        ]);
        self.record(wal::ENTRY, &entry);
        Ok(())
    }

    /// Appends an unencrypted entry that changes nothing.
    pub(super) fn empty_entry(&mut self, index: u64, term: u64) {
        let entry = message(&[(1, Number(0)), (2, Number(term)), (3, Number(index))]);
        self.record(wal::ENTRY, &entry);
    }

    /// Appends a record of any type.
    pub fn record(&mut self, kind: u64, data: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, data);
        let crc = self.crc.into();
        let fields = [(1, Number(kind)), (2, Number(crc)), (3, Bytes(data))];
        let record = message(&fields[..if data.is_empty() { 2 } else { 3 }]);
        let length = wal::length_word(record.len() as u64);
        self.bytes.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(&record);
        self.bytes.resize(self.bytes.len().next_multiple_of(8), 0);
    }
}

fn create_with_parents(path: &Path, contents: &[u8]) -> io::Result<()> {
    let parent = path.parent().unwrap_or(path);
    let mut builder = DirBuilder::new();
    builder.recursive(true).mode(0o700).create(parent)?;
    create_file(path, contents)?;
    sync_parent(path)
}

/// Creates a file that only its owner can read, and syncs it.
fn create_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(contents)?;
    file.sync_all()
}

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()
}
