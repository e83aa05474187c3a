//! Gives a swarm's state to a running Docker Engine that is about to become the only manager.
//!
//! The engine generates its Raft key when its manager starts, so nothing can be encrypted for it in
//! advance. However, the engine converts any unencrypted files that an old Docker version left, so
//! this module provides the state in that format. The snapshot file is a named pipe, so the state
//! is never on disk as plaintext.
//!
//! Waxseal writes a segment with one empty entry to `raft/wal-v3`, and creates the named pipe
//! `raft/snap-v3/first.snap`. The snapshot is in term 1. Before Waxseal sends it, Waxseal reads the
//! engine's new Raft key and writes the encrypted segment to `raft/wal-v3-encrypted`. If that
//! fails, the engine converts the unencrypted segment.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use waxseal_autolock::UnlockKey;
use zeroize::Zeroizing;

use super::{
    RaftKey, RaftMember, Store,
    error::Fault,
    files::KEY_FILE,
    key_file::raft_keys,
    protobuf::fields,
    raft_key::decrypt,
    snapshot::parse_member,
    write::{FIRST_TERM, Segment, encode_state, snapshot_file, sync_parent, write_log},
};

/// The first snapshot of a new Raft group, as the contents of an unencrypted snapshot file.
pub struct FirstSnapshot(Zeroizing<Vec<u8>>);

impl FirstSnapshot {
    /// Encodes `store` at `index`, with `own` as the only member.
    pub fn new(own: &RaftMember, index: u64, store: &Store) -> FirstSnapshot {
        let state = encode_state(own, store);
        FirstSnapshot(snapshot_file(own, (index, FIRST_TERM), &state))
    }

    /// Returns the plaintext, which includes all secrets.
    pub fn expose_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Encrypts the snapshot for storage. Without autolock, this doesn't protect it, just as a
    /// manager's own files aren't protected.
    ///
    /// # Errors
    /// Fails if the operating system doesn't provide random bytes.
    pub fn seal(&self, key: Option<&UnlockKey>) -> io::Result<Zeroizing<Vec<u8>>> {
        storage_key(key).seal(&self.0)
    }

    /// Reverses [`FirstSnapshot::seal`]. Returns `None` if the key is wrong or the data is damaged.
    pub fn open(sealed: &[u8], key: Option<&UnlockKey>) -> Option<FirstSnapshot> {
        decrypt(&[storage_key(key)], sealed).ok().map(FirstSnapshot)
    }

    /// Returns the member and the index that were passed to [`FirstSnapshot::new`].
    fn origin(&self) -> Result<(RaftMember, u64), Fault> {
        let [_crc, data] = fields(&self.0)?;
        let [state, metadata] = fields(data.bytes()?)?;
        let [_voters, index, _term] = fields(metadata.bytes()?)?;
        let [_version, membership, _store] = fields(state.bytes()?)?;
        let [own] = fields(membership.bytes()?)?;
        Ok((parse_member(own.bytes()?)?, index.number()?))
    }
}

fn storage_key(key: Option<&UnlockKey>) -> RaftKey {
    RaftKey::from_bytes(key.map_or(&[0; 32], UnlockKey::expose_bytes))
}

/// The `raft` directory of an engine that expects a [`FirstSnapshot`].
pub struct Handover(PathBuf);

impl Handover {
    /// Refers to a `raft` directory, without accessing it.
    pub fn at(directory: &Path) -> Handover {
        Handover(directory.to_owned())
    }

    /// Creates the directory, which must not exist. A manager that starts with it waits for the
    /// snapshot at `index`.
    ///
    /// # Errors
    /// Fails if the directory exists or can't be written.
    pub fn prepare(&self, own: &RaftMember, index: u64) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(&self.0)?;
        self.create_pipe()?;
        write_first_log(&self.0.join("wal-v3"), own, index, None)?;
        sync_parent(&self.0)
    }

    /// Encrypts the log for an engine that is waiting for `snapshot` and has stored its Raft key.
    ///
    /// The engine can convert the log itself, but it then closes and reopens the result. If it
    /// starts any child process at that moment, the child still holds the file's lock, and the
    /// manager fails to start.
    ///
    /// # Errors
    /// Fails if the Raft key can't be read, or if the log can't be written.
    pub fn encrypt_log(&self, snapshot: &FirstSnapshot, key: Option<&UnlockKey>) -> io::Result<()> {
        let (log, pending) = (self.0.join("wal-v3-encrypted"), self.0.join("wal-pending"));
        if fs::exists(&log)? {
            return Ok(());
        }
        let key_file = self.0.with_file_name(KEY_FILE);
        let keys = raft_keys(&Zeroizing::new(fs::read(&key_file)?), key);
        let keys = keys.map_err(|fault| io::Error::other(fault.at(&key_file)))?;
        let origin = snapshot.origin();
        let (own, index) = origin.map_err(|fault| io::Error::other(fault.at(&self.0)))?;
        if fs::exists(&pending)? {
            fs::remove_dir_all(&pending)?;
        }
        write_first_log(&pending, &own, index, keys.first())?;
        fs::rename(&pending, &log)?;
        sync_parent(&log)
    }

    /// Returns true once the engine has stored the snapshot and the log, and removes the originals.
    ///
    /// # Errors
    /// Fails if the directory can't be read or changed.
    pub fn finish(&self) -> io::Result<bool> {
        // The engine leaves this directory empty if it gets only part of the snapshot. It doesn't
        // look for the pipe again while the directory exists.
        match fs::remove_dir(self.0.join("snap-v3-encrypted")) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => return Ok(false),
        }
        let is_stored = fs::exists(self.0.join("wal-v3-encrypted"))?;
        for original in ["snap-v3", "wal-v3"].map(|name| self.0.join(name)) {
            if is_stored && fs::exists(&original)? {
                fs::remove_dir_all(original)?;
            }
        }
        Ok(is_stored)
    }

    /// Returns the nonblocking writing end of the pipe if the engine is waiting for the snapshot.
    ///
    /// # Errors
    /// Fails if the pipe can't be created or opened.
    pub fn accept(&self) -> io::Result<Option<File>> {
        let path = self.create_pipe()?;
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let pipe = match rustix::fs::open(&path, flags, Mode::empty()) {
            Err(rustix::io::Errno::NXIO) => return Ok(None),
            pipe => pipe?,
        };
        // Use each pipe once, so that a slow reader never gets two copies.
        fs::remove_file(&path)?;
        self.create_pipe()?;
        Ok(Some(pipe.into()))
    }

    fn create_pipe(&self) -> io::Result<PathBuf> {
        let directory = self.0.join("snap-v3");
        let path = directory.join("first.snap");
        if !fs::exists(&path)? {
            let mut builder = DirBuilder::new();
            builder.recursive(true).mode(0o700).create(&directory)?;
            mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR)?;
            File::open(&directory)?.sync_all()?;
        }
        Ok(path)
    }
}

/// Creates the log that follows the first snapshot. Without a key, it is unencrypted.
fn write_first_log(
    directory: &Path,
    own: &RaftMember,
    index: u64,
    key: Option<&RaftKey>,
) -> io::Result<()> {
    let mut segment = Segment::new(own, 0);
    segment.snapshot_marker(index, FIRST_TERM);
    // Without an entry to apply, a newer engine waits up to 20 s before it elects itself.
    match key {
        Some(key) => segment.entry(key, 0, (index + 1, FIRST_TERM), &[])?,
        None => segment.empty_entry(index + 1, FIRST_TERM),
    }
    segment.hard_state(FIRST_TERM, index + 1);
    write_log(directory, index, &segment)
}
