//! The data root, which is the directory that holds the daemon's state.

use std::{
    ffi::OsString,
    fs::{DirBuilder, DirEntry, File, OpenOptions, TryLockError},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use time::OffsetDateTime;
use waxseal_raft_store::{Disk, OsDisk};

use super::permissions;

/// A data root, locked for this process.
#[derive(Debug)]
pub struct DataRoot {
    path: PathBuf,
    /// The lock is held for as long as this file is open.
    _lock: File,
    /// The paths that couldn't be made private.
    left_open: Mutex<Vec<PathBuf>>,
}

/// Errors from opening a data root.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataRootError {
    /// The directory belongs to a Docker Engine.
    #[error(
        "{} contains Docker Engine data and was not modified; choose another directory with \
         --data-root",
        path.display()
    )]
    DockerEngine {
        /// The directory.
        path: PathBuf,
    },
    /// Another daemon is using the directory.
    #[error(
        "{} is in use by another waxseal daemon; stop it, or choose another directory with \
         --data-root",
        path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The directory can't be created or written.
    #[error("cannot use {}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// The file that records the node's membership.
pub(crate) const NODE_FILE: &str = "node.pb";

/// Marker file that exists while this node is in a cluster. It's outside the `swarm` directory so
/// that it survives if that directory is an unmounted disk.
const MEMBER: &str = "swarm.member";
/// Content of the marker on a manager. On a worker, the marker is empty.
const MANAGER: &[u8] = b"manager\n";

/// Name prefix for a state directory kept after leaving. A Unix timestamp follows it.
const ASIDE: &str = "swarm.left-";

/// Paths that exist in a Docker Engine's data root but never in Waxseal's.
const ENGINE_MARKS: [&str; 5] = [
    "engine-id",
    "image",
    "containers",
    "swarm/docker-state.json",
    "network/files",
];

impl DataRoot {
    /// Creates the directory if necessary and locks it.
    ///
    /// # Errors
    /// Returns a [`DataRootError`]. A Docker Engine's directory is never modified.
    pub fn open(path: &Path) -> Result<DataRoot, DataRootError> {
        if ENGINE_MARKS.iter().any(|mark| path.join(mark).exists()) {
            return Err(DataRootError::DockerEngine {
                path: path.to_owned(),
            });
        }
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| DataRootError::Io { path, source }
        };
        make_dir(path).map_err(io(path))?;
        let lock_path = path.join("waxseal.lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&lock_path)
            .map_err(io(&lock_path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(DataRootError::InUse {
                    path: path.to_owned(),
                });
            }
            Err(TryLockError::Error(error)) => return Err(io(&lock_path)(error)),
        }
        let root = DataRoot {
            path: path.to_owned(),
            _lock: lock,
            left_open: Mutex::default(),
        };
        make_dir(&root.swarm()).map_err(io(&root.swarm()))?;
        Ok(root)
    }

    /// Removes other users' access to the daemon's files, but not to `sockets`. A failure doesn't
    /// stop the daemon, because an outage wouldn't protect the files. See [`Self::exposed_path`].
    pub(crate) fn close_to_others(&self, sockets: &[PathBuf]) {
        let left_open = permissions::close_data_root(&self.path, sockets);
        *self.left_open.lock() = left_open;
    }

    /// Returns a path that couldn't be made private, and that other users can still access.
    pub(crate) fn exposed_path(&self) -> Option<PathBuf> {
        let mut left_open = self.left_open.lock().clone().into_iter();
        left_open.find(|path| permissions::is_exposed(path))
    }

    /// Returns the path of the data root.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the cluster state directory.
    pub fn swarm(&self) -> PathBuf {
        self.path.join("swarm")
    }

    /// Returns true if the directory contains cluster state.
    ///
    /// # Errors
    /// Fails if the directory can't be read.
    pub(crate) fn has_swarm(&self) -> io::Result<bool> {
        // `lost+found` exists whenever the directory is a separate file system. The temporary file
        // is left behind if an init or join was interrupted during its first write.
        let is_state = |name: OsString| name != "lost+found" && name != "node.pb.tmp";
        let is_ours = |entry: io::Result<DirEntry>| entry.map(|entry| is_state(entry.file_name()));
        let mut entries = std::fs::read_dir(self.swarm())?.map(is_ours);
        entries.try_fold(false, |found, is_ours| Ok(found || is_ours?))
    }

    /// Returns whether the node was a manager when the daemon last ran, or `None` if not a member.
    pub(crate) fn read_role_marker(&self) -> Option<bool> {
        let content = std::fs::read(self.path.join(MEMBER)).ok()?;
        Some(content == MANAGER)
    }

    /// Records whether the node is a manager, or with `None`, that it is not a member.
    ///
    /// # Errors
    /// Fails if the marker can't be written.
    pub(crate) fn record_role(&self, is_manager: Option<bool>) -> io::Result<()> {
        let path = self.path.join(MEMBER);
        match is_manager {
            None => remove_durably(&self.path, MEMBER),
            known if known == self.read_role_marker() => Ok(()),
            Some(is_manager) => {
                std::fs::write(&path, if is_manager { MANAGER } else { b"" })?;
                OsDisk.sync_dir(&self.path)
            }
        }
    }

    /// Removes all cluster state. Keys are removed first, and `node.pb` last because it determines
    /// how the remaining files are treated.
    ///
    /// # Errors
    /// Fails if a file can't be removed.
    pub fn clear_swarm(&self) -> io::Result<()> {
        // With the marker, the next start would report the files as lost.
        self.record_role(None)?;
        let swarm = self.swarm();
        let certificates = swarm.join("certificates");
        for name in ["swarm-node.key", "swarm-node.crt", ".swarm-node.crt"] {
            remove_file_if_exists(&certificates.join(name))?;
        }
        for entry in std::fs::read_dir(&swarm)? {
            let path = entry?.path();
            if path.symlink_metadata()?.is_dir() {
                std::fs::remove_dir_all(&path)?;
            } else if !path.ends_with(NODE_FILE) {
                remove_file_if_exists(&path)?;
            }
        }
        OsDisk.sync_dir(&swarm)?;
        remove_file_if_exists(&swarm.join(NODE_FILE))?;
        OsDisk.sync_dir(&swarm)
    }

    /// Renames the cluster state directory instead of removing it, and returns its new path.
    ///
    /// # Errors
    /// Fails without changing anything if it can't be renamed, such as when it is a mount point.
    pub(crate) fn set_swarm_aside(&self, now: OffsetDateTime) -> io::Result<PathBuf> {
        let name = format!("{ASIDE}{}", now.unix_timestamp());
        let aside = self.path.join(name);
        // The rename would replace an empty directory of that name.
        if aside.symlink_metadata().is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        std::fs::rename(self.swarm(), &aside)?;
        make_dir(&self.swarm())?;
        OsDisk.sync_dir(&self.path)?;
        Ok(aside)
    }

    /// Returns the state directories that were set aside and still exist.
    pub(crate) fn set_aside_dirs(&self) -> Vec<PathBuf> {
        let Ok(entries) = std::fs::read_dir(&self.path) else {
            return Vec::new();
        };
        let names = entries.filter_map(|entry| Some(entry.ok()?.file_name()));
        let is_aside = |name: &OsString| name.to_string_lossy().starts_with(ASIDE);
        names
            .filter(is_aside)
            .map(|name| self.path.join(name))
            .collect()
    }

    /// Returns the daemon ID for `/info`, generating it on the first start.
    ///
    /// # Errors
    /// Fails if the ID can be neither read nor written.
    pub fn daemon_id(&self, new: impl FnOnce() -> String) -> io::Result<String> {
        let path = self.path.join("daemon-id");
        if let Ok(id) = std::fs::read_to_string(&path)
            && !id.trim().is_empty()
        {
            return Ok(id.trim().to_owned());
        }
        let id = new();
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(&path)?;
        writeln!(file, "{id}")?;
        Ok(id)
    }
}

/// Creates a directory that only its owner can access. Parent directories get the default mode
/// because other users need them; for example, the API socket is next to the exec root.
pub(crate) fn make_dir(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        made => made,
    }
}

/// Removes a file if it exists, so that it doesn't come back after a power failure.
pub(crate) fn remove_durably(dir: &Path, name: &str) -> io::Result<()> {
    match std::fs::remove_file(dir.join(name)) {
        Ok(()) => OsDisk.sync_dir(dir),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn remove_file_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn an_engines_directory_is_refused_and_left_alone() {
        for mark in ENGINE_MARKS {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(dir.path().join(mark)).unwrap();
            let refused = DataRoot::open(dir.path());
            assert_matches!(refused, Err(DataRootError::DockerEngine { .. }), "{mark}");
            assert!(!dir.path().join("waxseal.lock").exists());
        }
    }

    #[test]
    fn a_second_daemon_is_refused_until_the_first_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataRoot::open(dir.path()).unwrap();
        assert_matches!(DataRoot::open(dir.path()), Err(DataRootError::InUse { .. }));
        drop(first);
        DataRoot::open(dir.path()).unwrap();
    }

    #[test]
    fn membership_is_recorded_outside_the_swarm_directory() {
        let dir = tempfile::tempdir().unwrap();
        let root = DataRoot::open(dir.path()).unwrap();
        assert_eq!(root.read_role_marker(), None);
        for is_manager in [true, false, false, true] {
            root.record_role(Some(is_manager)).unwrap();
            assert_eq!(root.read_role_marker(), Some(is_manager));
        }
        std::fs::remove_dir_all(root.swarm()).unwrap();
        assert!(root.read_role_marker().is_some());
        root.record_role(None).unwrap();
        root.record_role(None).unwrap();
        assert_eq!(root.read_role_marker(), None);
    }

    #[test]
    fn a_directory_set_aside_is_complete_and_listed() {
        let dir = tempfile::tempdir().unwrap();
        let root = DataRoot::open(dir.path()).unwrap();
        std::fs::create_dir_all(root.swarm().join("raft")).unwrap();
        std::fs::write(root.swarm().join("raft/vote"), "x").unwrap();
        assert!(root.set_aside_dirs().is_empty());
        let now = OffsetDateTime::UNIX_EPOCH;
        let aside = root.set_swarm_aside(now).unwrap();
        assert_eq!(std::fs::read(aside.join("raft/vote")).unwrap(), b"x");
        assert!(!root.has_swarm().unwrap());
        assert_eq!(root.set_aside_dirs(), [aside]);
        assert!(root.set_swarm_aside(now).is_err(), "it would be replaced");
    }

    #[test]
    fn clearing_keeps_the_directory_and_the_id() {
        let dir = tempfile::tempdir().unwrap();
        let root = DataRoot::open(dir.path()).unwrap();
        let id = root.daemon_id(|| "abc".into()).unwrap();
        std::fs::create_dir_all(root.swarm().join("certificates")).unwrap();
        std::fs::write(root.swarm().join("certificates/swarm-node.key"), "x").unwrap();
        std::fs::write(root.swarm().join("node.pb"), "x").unwrap();
        root.clear_swarm().unwrap();
        assert_eq!(std::fs::read_dir(root.swarm()).unwrap().count(), 0);
        assert_eq!(root.daemon_id(|| "other".into()).unwrap(), id);
    }
}
