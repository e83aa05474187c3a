//! Changes that a move makes in the `swarm` directory of this host's running Docker Engine.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use waxseal_autolock::UnlockKey;
use waxseal_ca::{NodeIdentity, chain_from_pem, peer_identity};
use waxseal_cluster::shell_word;
use waxseal_raft_store::{OsDisk, write_atomically};
use waxseal_takeover::stock::{self, Handover, ReadError, StockState};
use zeroize::Zeroizing;

use crate::{daemon::takeover::progress::remove_tree, error::AnyError};

/// How often to read a running manager's files, which it may replace during a read.
const READ_ATTEMPTS: usize = 3;

/// An engine's `swarm` directory.
#[derive(Clone)]
pub(crate) struct StockFiles(PathBuf);

impl StockFiles {
    pub(crate) fn new(path: impl Into<PathBuf>) -> StockFiles {
        StockFiles(path.into())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the state of the running manager.
    pub(crate) fn read(&self, key: Option<&UnlockKey>) -> Result<StockState, ReadError> {
        let mut read = stock::read(&self.0, key);
        for _ in 1..READ_ATTEMPTS {
            read = read.or_else(|_| stock::read(&self.0, key));
        }
        read
    }

    /// Returns false once the manager has been removed from its group, which erases its log.
    pub(crate) fn has_log(&self) -> io::Result<bool> {
        // A directory that is missing altogether may be on a disk that isn't mounted yet.
        fs::metadata(self.0.join("raft"))?;
        self.0.join("raft/wal-v3-encrypted").try_exists()
    }

    /// Returns true if the engine has received the state on the way back. A manager that is still
    /// joining has a log, but no snapshot.
    pub(crate) fn has_snapshot(&self) -> bool {
        let files = fs::read_dir(self.0.join("raft/snap-v3-encrypted"));
        files.is_ok_and(|mut files| files.next().is_some())
    }

    fn certificate_path(&self) -> PathBuf {
        self.0.join("certificates/swarm-node.crt")
    }

    fn key_path(&self) -> PathBuf {
        self.0.join("certificates/swarm-node.key")
    }

    pub(crate) fn certificate_pem(&self) -> io::Result<Vec<u8>> {
        fs::read(self.certificate_path())
    }

    /// Returns the identity in the engine's certificate, without verifying it.
    pub(crate) fn identity(&self) -> Result<NodeIdentity, AnyError> {
        Ok(peer_identity(&chain_from_pem(&self.certificate_pem()?)?)?)
    }

    /// Replaces the identity that the engine uses when its swarm component next starts.
    pub(crate) fn replace_identity(&self, key_pem: &str, chain_pem: &str) -> io::Result<()> {
        // Write the certificate last, because a retry checks it to see if this step finished.
        write_atomically(&OsDisk, &self.key_path(), key_pem.as_bytes())?;
        write_atomically(&OsDisk, &self.certificate_path(), chain_pem.as_bytes())
    }

    /// Returns true if the engine tries this address when its swarm component next starts.
    pub(crate) fn knows_manager(&self, address: &str) -> bool {
        let peers = fs::read(self.0.join("state.json")).unwrap_or_default();
        let peers: Vec<serde_json::Value> = serde_json::from_slice(&peers).unwrap_or_default();
        peers.iter().any(|peer| peer["addr"] == address)
    }

    /// Replaces the managers that the engine tries, each given as a node ID and an address.
    pub(crate) fn replace_managers(&self, managers: [(&str, &str); 2]) -> io::Result<()> {
        let peers =
            managers.map(|(id, address)| serde_json::json!({"node_id": id, "addr": address}));
        write_atomically(
            &OsDisk,
            &self.0.join("state.json"),
            &serde_json::to_vec(&peers)?,
        )
    }

    /// Returns when the engine joined its swarm, if it hasn't restarted since then. Such an engine
    /// can become a manager only through the address at which it joined.
    pub(crate) fn joined_in_this_run(&self) -> Option<SystemTime> {
        let created = |path: PathBuf| fs::metadata(path).ok()?.created().ok();
        let joined = created(self.0.join("certificates"))?;
        // An engine recreates these directories whenever it starts.
        let root = self.0.parent()?;
        let started = created(root.join("tmp")).max(created(root.join("runtimes")))?;
        // Docker records a local address only on the engine that created the swarm.
        (joined > started && self.address("LocalAddr").is_none()).then_some(joined)
    }

    /// Returns the address of the manager through which this engine joined its swarm.
    pub(crate) fn join_address(&self) -> Option<String> {
        self.address("RemoteAddr")
    }

    /// Returns the flags without which `docker swarm init --force-new-cluster` would change this
    /// manager's addresses.
    pub(crate) fn init_flags(&self) -> String {
        let mut flags = String::new();
        for (flag, key) in [
            ("advertise", "AdvertiseAddr"),
            ("listen", "ListenAddr"),
            ("data-path", "DataPathAddr"),
        ] {
            flags.extend(
                self.address(key)
                    .map(|addr| format!(" --{flag}-addr {}", shell_word(&addr))),
            );
        }
        flags
    }

    pub(crate) fn has_autolock(&self) -> io::Result<bool> {
        let key = Zeroizing::new(fs::read_to_string(self.key_path())?);
        Ok(key.contains("ENCRYPTED"))
    }

    /// Returns true if the key file contains a Raft log encryption key. A restarting Docker manager
    /// adds this key even to a worker's key file. With autolock, the engine then can't read the
    /// file.
    pub(crate) fn has_log_key(&self) -> io::Result<bool> {
        let key = Zeroizing::new(fs::read_to_string(self.key_path())?);
        Ok(key.contains("raft-dek:"))
    }

    fn address(&self, key: &str) -> Option<String> {
        let state = fs::read(self.0.join("docker-state.json")).ok()?;
        let state: serde_json::Value = serde_json::from_slice(&state).ok()?;
        let address = state[key].as_str().filter(|addr| !addr.is_empty());
        address.map(str::to_owned)
    }

    /// Keeps the engine from starting a manager once its log is gone.
    ///
    /// If a removed manager hasn't become a worker after about 30 s, it starts again. If it doesn't
    /// know any other managers, it creates an empty swarm, which stops all of its tasks. However,
    /// it first looks for a log in an old format, and gives up if that log is unreadable. This
    /// function creates such a log.
    pub(crate) fn block_new_swarm(&self) -> io::Result<()> {
        let old_log = self.old_log();
        fs::create_dir_all(old_log.join("0000000000000000-0000000000000000.wal"))?;
        File::open(&old_log)?.sync_all()?;
        File::open(self.0.join("raft"))?.sync_all()
    }

    pub(crate) fn unblock_new_swarm(&self) -> io::Result<()> {
        let old_log = self.old_log();
        // Only empty directories are removed, so a real log from an old engine stays.
        match fs::remove_dir(old_log.join("0000000000000000-0000000000000000.wal")) {
            Ok(()) => fs::remove_dir(old_log),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn old_log(&self) -> PathBuf {
        self.0.join("raft/wal-v3")
    }

    /// Removes what an earlier attempt left, so that the engine joins a Raft group as a new member.
    pub(crate) fn clear_raft(&self) -> io::Result<()> {
        remove_tree(&self.0.join("raft"))
    }

    pub(crate) fn handover(&self) -> Handover {
        Handover::at(&self.0.join("raft"))
    }
}
