//! Keeps a stock manager's Raft log after Docker erases it.
//!
//! A takeover removes Docker's managers one at a time, and each of them then erases its log. If the
//! leader's host is lost at that point, these logs are the only copies of the swarm's state. Hard
//! links keep them, including every entry that Docker appends until the end, and even if the daemon
//! isn't running.
//!
//! Until this host's Waxseal manager has the state, the links are in `raft/waxseal-last-log` in the
//! engine's `swarm` directory. That subdirectory has the same layout as a `swarm` directory, with
//! copies of Docker's key file, certificate, and addresses.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use waxseal_raft_store::{OsDisk, write_atomically};
use zeroize::Zeroizing;

use super::{docker::StockFiles, progress::remove_tree};

/// The name of the directory with the links. It is next to the log, so it is on the same disk.
pub(super) const DIRECTORY: &str = "waxseal-last-log";
const LINKED_DIRECTORIES: [&str; 2] = ["raft/wal-v3-encrypted", "raft/snap-v3-encrypted"];
/// Docker replaces these files instead of appending to them, so they are copied.
const COPIED_FILES: [&str; 3] = [
    "certificates/swarm-node.key",
    "certificates/swarm-node.crt",
    "docker-state.json",
];

/// A directory with the layout of a manager's `swarm` directory.
pub(super) struct LastLog {
    source: StockFiles,
    path: PathBuf,
}

/// Links to files that Docker has deleted, either because they are old or because it is erasing the
/// entire log.
#[must_use]
pub(super) struct Outdated(Vec<PathBuf>);

impl LastLog {
    pub(super) fn new(source: &StockFiles) -> LastLog {
        LastLog {
            source: source.clone(),
            path: source.path().join("raft").join(DIRECTORY),
        }
    }

    /// Returns the directory if it exists.
    pub(super) fn path(&self) -> Option<&Path> {
        self.path.is_dir().then_some(&self.path)
    }

    /// Adds the manager's new files. This never removes anything, because Docker may have begun to
    /// erase the log.
    pub(super) fn update(&self) -> io::Result<Outdated> {
        let updated = || {
            let mut outdated = Vec::new();
            for directory in LINKED_DIRECTORIES {
                outdated.extend(self.link_files(directory)?);
            }
            for name in COPIED_FILES {
                self.copy_file(name)?;
            }
            Ok(Outdated(outdated))
        };
        updated().map_err(|error: io::Error| {
            let text = format!("cannot update {}: {error}", self.path.display());
            io::Error::new(error.kind(), text)
        })
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        remove_tree(&self.path)
    }

    fn link_files(&self, directory: &str) -> io::Result<Vec<PathBuf>> {
        let (from, to) = (
            self.source.path().join(directory),
            self.path.join(directory),
        );
        create_directory(&to)?;
        let inode = |path: &Path| fs::metadata(path).map(|metadata| metadata.ino()).ok();
        for entry in fs::read_dir(&from).into_iter().flatten() {
            let (source, pending) = (entry?.path(), to.join("link.tmp"));
            let link = to.join(source.file_name().unwrap_or_default());
            let is_temporary = source.extension().is_some_and(|end| end == "tmp");
            if is_temporary || inode(&source).is_none_or(|other| Some(other) == inode(&link)) {
                continue;
            }
            // A manager that joins the group again starts a new log with the same file names.
            let _ = fs::remove_file(&pending);
            fs::hard_link(&source, &pending)?;
            fs::rename(&pending, &link)?;
            File::open(&to)?.sync_all()?;
        }
        let names = fs::read_dir(&to)?.flatten().map(|entry| entry.file_name());
        let deleted = names.filter(|name| !from.join(name).exists());
        Ok(deleted.map(|name| to.join(name)).collect())
    }

    fn copy_file(&self, name: &str) -> io::Result<()> {
        let content = Zeroizing::new(fs::read(self.source.path().join(name))?);
        let copy = self.path.join(name);
        let is_current = fs::read(&copy).is_ok_and(|data| Zeroizing::new(data) == content);
        // After Docker has erased the log, it removes the log's key from the key file.
        if is_current || !self.source.has_log()? {
            return Ok(());
        }
        create_directory(copy.parent().unwrap_or(&self.path))?;
        write_atomically(&OsDisk, &copy, &content)
    }
}

impl Outdated {
    /// Call this only if the manager has served a request since [`LastLog::update`]. It stops
    /// serving before it erases its log.
    pub(super) fn remove(self) -> io::Result<()> {
        self.0.iter().try_for_each(fs::remove_file)
    }
}

fn create_directory(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent().filter(|_| !path.is_dir()) {
        create_directory(parent)?;
        DirBuilder::new().mode(0o700).create(path)?;
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const KEY: &str = COPIED_FILES[0];
    const OLD: &str = "raft/wal-v3-encrypted/0.wal";
    const NEW: &str = "raft/wal-v3-encrypted/1.wal";

    fn manager(dir: &Path) -> LastLog {
        for name in COPIED_FILES.into_iter().chain([OLD, NEW]) {
            create_directory(dir.join(name).parent().unwrap()).unwrap();
            fs::write(dir.join(name), "first").unwrap();
        }
        LastLog::new(&StockFiles::new(dir))
    }

    fn kept(log: &LastLog, name: &str) -> Option<String> {
        fs::read_to_string(log.path()?.join(name)).ok()
    }

    #[test]
    fn the_last_entries_and_their_key_survive_every_step_of_the_erasure() {
        let dir = tempfile::tempdir().unwrap();
        let (log, path) = (manager(dir.path()), |name| dir.path().join(name));
        log.update().unwrap().remove().unwrap();
        let mut segment = File::options().append(true).open(path(NEW)).unwrap();
        segment.write_all(b" last").unwrap();
        let erasure: [&dyn Fn() -> io::Result<()>; 4] = [
            &|| fs::remove_file(path(OLD)),
            &|| fs::remove_file(path(NEW)),
            &|| fs::remove_dir(path(LINKED_DIRECTORIES[0])),
            &|| fs::write(path(KEY), "without the log's key"),
        ];
        for step in erasure {
            step().unwrap();
            drop(log.update().unwrap());
            let found = [OLD, NEW, KEY].map(|name| kept(&log, name).unwrap());
            assert_eq!(found, ["first", "first last", "first"]);
        }
    }

    #[test]
    fn the_links_follow_a_running_manager() {
        let dir = tempfile::tempdir().unwrap();
        let (log, path) = (manager(dir.path()), |name| dir.path().join(name));
        log.update().unwrap().remove().unwrap();
        for name in [OLD, NEW] {
            fs::remove_file(path(name)).unwrap();
        }
        for name in [NEW, KEY] {
            fs::write(path(name), "second").unwrap();
        }
        log.update().unwrap().remove().unwrap();
        assert_eq!(kept(&log, OLD), None);
        assert_eq!(
            [NEW, KEY].map(|name| kept(&log, name).unwrap()),
            ["second"; 2]
        );
        log.remove().unwrap();
        assert!(log.path().is_none() && path(NEW).exists());
    }
}
