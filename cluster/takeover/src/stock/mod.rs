//! The `swarm` directory of a stock manager.
//!
//! The files are untrusted. Reading them yields either the complete state or an error that names
//! the file and the cause, and it never changes them.

mod archive;
mod error;
mod files;
mod handover;
mod key_file;
mod protobuf;
mod raft_key;
mod replay;
mod snapshot;
mod store;
mod wal;
pub mod write;

use std::{
    io::{Read, Seek},
    path::Path,
};

use waxseal_autolock::UnlockKey;

use self::files::{CERTIFICATE, ENGINE_STATE, Files, KEY_FILE, MAX_SMALL_FILE_BYTES};
pub use self::{
    error::ReadError,
    handover::{FirstSnapshot, Handover},
    raft_key::RaftKey,
    store::{Kind, Store},
};

/// Everything that a stock manager's directory says about its swarm.
pub struct StockState {
    /// The manager that wrote the directory.
    pub own: RaftMember,
    /// All members of the Raft group, including `own`.
    pub members: Vec<RaftMember>,
    /// Where the Raft log ends.
    pub log: LogEnd,
    /// The objects after the entire log is applied, including entries past the commit index.
    pub store: Store,
    /// The manager's certificate chain in PEM format. The store may not have a copy.
    pub certificate: Vec<u8>,
    /// The addresses that the engine was started with.
    pub addresses: EngineAddresses,
    /// Harmless irregularities to tell the operator about, such as an interrupted last write.
    pub notes: Vec<String>,
}

/// A manager in a stock Raft group.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RaftMember {
    /// The manager's ID within Raft.
    #[prost(uint64, tag = "1")]
    pub raft_id: u64,
    /// The manager's node ID.
    #[prost(string, tag = "2")]
    pub node_id: String,
    /// The advertised address, as `host:port`.
    #[prost(string, tag = "3")]
    pub addr: String,
}

/// The end of a Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogEnd {
    /// Index of the last entry, or of the snapshot if no entry follows it.
    pub last_index: u64,
    /// The term of that entry or snapshot.
    pub last_term: u64,
    /// The latest term that the manager has seen.
    pub term: u64,
}

/// The addresses in `docker-state.json`. Any of them can be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineAddresses {
    /// The manager through which the engine joined. Empty if this engine created the swarm.
    pub remote_addr: String,
    /// The listen address, as `host:port`.
    pub listen_addr: String,
    /// The advertised address, as `host:port`.
    pub advertise_addr: String,
    /// The address for container traffic between hosts.
    pub data_path_addr: String,
}

/// Reads a `swarm` directory, a data root that contains one, or a tar or tar.gz archive of either.
///
/// The key is ignored if the swarm doesn't use autolock.
///
/// # Errors
/// See [`ReadError`].
pub fn read(path: &Path, key: Option<&UnlockKey>) -> Result<StockState, ReadError> {
    if path.is_dir() {
        return read_files(Files::from_directory(path)?, key);
    }
    let archive = files::open_regular(path).map_err(|fault| fault.at(path))?;
    read_archive(path, archive, key)
}

/// Reads a tar or tar.gz archive that is already open. Errors refer to it as `name`.
///
/// # Errors
/// See [`ReadError`].
pub fn read_archive(
    name: &Path,
    archive: impl Read + Seek + 'static,
    key: Option<&UnlockKey>,
) -> Result<StockState, ReadError> {
    read_files(Files::from_archive(name, Box::new(archive))?, key)
}

fn read_files(mut files: Files, key: Option<&UnlockKey>) -> Result<StockState, ReadError> {
    let pem = files.read(KEY_FILE, MAX_SMALL_FILE_BYTES)?;
    let keys = key_file::raft_keys(&pem, key).map_err(|fault| fault.at(files.path(KEY_FILE)))?;
    let certificate = files.read(CERTIFICATE, MAX_SMALL_FILE_BYTES)?.to_vec();
    let addresses = read_addresses(&mut files)?;

    let mut notes = Vec::new();
    let (snapshot, skipped) = snapshot::read_latest(&mut files, &keys)?;
    let mut replay = replay::Replay::new(snapshot, &keys);
    let replayed = wal::read(&mut files, &mut replay, &mut notes).and_then(|()| {
        let state = replay.finish(certificate, addresses, notes);
        state.map_err(|fault| fault.at(files.path(files::WAL_DIRECTORY)))
    });
    match (replayed, skipped) {
        (result, None) => result,
        // The log can't make up for the damaged snapshot, so the snapshot is the cause.
        (Err(_), Some(skipped)) => Err(skipped),
        (Ok(mut state), Some(skipped)) => {
            let note = format!("{skipped}; the state was rebuilt from the Raft log instead");
            state.notes.push(note);
            Ok(state)
        }
    }
}

fn read_addresses(files: &mut Files) -> Result<EngineAddresses, ReadError> {
    if !files.contains(ENGINE_STATE) {
        return Ok(EngineAddresses::default());
    }
    serde_json::from_slice(&files.read(ENGINE_STATE, MAX_SMALL_FILE_BYTES)?).map_err(|error| {
        let cause = format!("its JSON is malformed at column {}", error.column());
        error::damaged(cause).at(files.path(ENGINE_STATE))
    })
}
