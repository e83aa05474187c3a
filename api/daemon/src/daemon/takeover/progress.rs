//! The `takeover` directory, which holds this host's progress and copies of the state that a move
//! replaced.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use prost::Message;
use waxseal_raft_store::write_atomically;

use super::{
    docker::StockFiles,
    last_log::{self, LastLog},
    peers::Peer,
};
use crate::{context::DaemonContext, files::data_root::make_dir, storage::NodeStorage};

const FILE: &str = "progress.pb";
/// The format that this binary writes.
const FORMAT: u32 = 1;
/// Parts of a `swarm` directory that aren't copied, such as the local agent's tasks.
const SKIPPED: [&str; 3] = ["worker", "lost+found", last_log::DIRECTORY];

/// The contents of `progress.pb`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Progress {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(enumeration = "Step", tag = "2")]
    step: i32,
    /// The engine's `swarm` directory.
    #[prost(string, tag = "3")]
    pub(super) engine_dir: String,
    #[prost(string, tag = "4")]
    pub(super) node_id: String,
    /// The latest copy of the engine's `swarm` directory, as a name in the `takeover` directory.
    #[prost(string, tag = "5")]
    copy: String,
    /// On the way back, the node ID and address of the first stock manager.
    #[prost(string, tag = "6")]
    pub(super) first_id: String,
    #[prost(string, tag = "7")]
    pub(super) first_addr: String,
    /// All managers, including this one.
    #[prost(message, repeated, tag = "8")]
    pub(super) peers: Vec<Peer>,
    /// True if this host starts the Raft group in place of a host that was lost.
    #[prost(bool, tag = "9")]
    pub(super) replaces_leader: bool,
    /// The swarm's creation time, as reported by Docker's API. Empty until the first copy is made.
    #[prost(string, tag = "10")]
    pub(super) swarm_created_at: String,
    /// Managers that were demoted or removed during the takeover.
    #[prost(message, repeated, tag = "11")]
    pub(super) former_peers: Vec<Peer>,
}

/// How far a move has come on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(super) enum Step {
    /// The daemon offers to take over this node. Docker controls the swarm.
    Waiting = 0,
    /// This host is stopping the last stock manager. Once that has stopped, the copy is final.
    Stopping = 1,
    /// The daemon is a member of the cluster.
    Taken = 2,
    /// The daemon has stopped its node, and is handing the engine to the stock swarm.
    Returning = 3,
    /// The engine is a stock manager again.
    Returned = 4,
}

fn directory(storage: &NodeStorage) -> PathBuf {
    storage.root.path().join("takeover")
}

/// Returns the file that holds the swarm's final state until Docker's first manager has stored it.
pub(super) fn final_state_path(storage: &NodeStorage) -> PathBuf {
    directory(storage).join("final-state")
}

pub(super) fn remove_final_state(storage: &NodeStorage) -> io::Result<()> {
    match fs::remove_file(final_state_path(storage)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl Progress {
    pub(super) fn new(engine_dir: &Path, node_id: &str) -> Progress {
        Progress {
            format: FORMAT,
            engine_dir: engine_dir.to_string_lossy().into_owned(),
            node_id: node_id.to_owned(),
            ..Progress::default()
        }
    }

    /// Returns `None` if no move has been started.
    pub(super) fn read(storage: &NodeStorage) -> io::Result<Option<Progress>> {
        let path = directory(storage).join(FILE);
        let failed = |cause: &dyn std::fmt::Display| {
            io::Error::other(format!("cannot read {}: {cause}", path.display()))
        };
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.map_err(|error| failed(&error))?,
        };
        match Progress::decode(bytes.as_slice()) {
            Ok(progress) if progress.format == FORMAT && Step::is_valid(progress.step) => {
                Ok(Some(progress))
            }
            Ok(progress) if progress.format > FORMAT => Err(failed(
                &"a newer version of Waxseal wrote it; run that version",
            )),
            _ => Err(failed(&"the file is damaged")),
        }
    }

    pub(super) fn save(&mut self, storage: &NodeStorage, step: Step) -> io::Result<()> {
        let directory = directory(storage);
        make_dir(&directory)?;
        File::open(storage.root.path())?.sync_all()?;
        let next = Progress {
            step: step.into(),
            ..self.clone()
        };
        write_atomically(&*storage.disk, &directory.join(FILE), &next.encode_to_vec())?;
        *self = next;
        Ok(())
    }

    /// Removes the record of a takeover that was canceled, but not its copy.
    pub(super) fn discard(self, storage: &NodeStorage) -> io::Result<()> {
        fs::remove_file(directory(storage).join(FILE))?;
        File::open(directory(storage))?.sync_all()
    }

    /// Returns false for the empty swarm that `docker swarm init --force-new-cluster` creates on a
    /// removed manager. That swarm has the same cluster ID and node ID.
    pub(super) fn is_same_swarm(&self, created_at: &str) -> bool {
        self.swarm_created_at.is_empty() || self.swarm_created_at == created_at
    }

    pub(super) fn copy_path(&self, storage: &NodeStorage) -> Option<PathBuf> {
        (!self.copy.is_empty()).then(|| directory(storage).join(&self.copy))
    }

    /// Makes `copy` the latest copy, and removes the previous copy from the same takeover.
    pub(super) fn replace_copy(
        &mut self,
        context: &DaemonContext,
        copy: PendingCopy,
        step: Step,
    ) -> io::Result<()> {
        let previous = self.copy_path(&context.storage);
        let mut next = Progress {
            copy: copy.keep(context, "docker")?,
            ..self.clone()
        };
        next.save(&context.storage, step)?;
        *self = next;
        previous.map_or(Ok(()), |previous| remove_tree(&previous))
    }
}

/// A synced copy of a `swarm` directory. It is removed on drop unless it is kept.
pub(super) struct PendingCopy(PathBuf);

impl PendingCopy {
    pub(super) fn new(storage: &NodeStorage, source: &Path) -> io::Result<PendingCopy> {
        let copy = PendingCopy(directory(storage).join("incomplete"));
        make_dir(&directory(storage))?;
        remove_tree(&copy.0)?;
        copy_tree(source, &copy.0).map_err(|error| {
            let (from, to) = (source.display(), copy.0.display());
            io::Error::new(error.kind(), format!("cannot copy {from} to {to}: {error}"))
        })?;
        Ok(copy)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Gives the copy a permanent name that starts with `prefix`, and returns that name.
    pub(super) fn keep(self, context: &DaemonContext, prefix: &str) -> io::Result<String> {
        let directory = directory(&context.storage);
        let mut time = context.clock.now().unix_timestamp();
        while directory.join(format!("{prefix}-{time}")).exists() {
            time += 1;
        }
        let name = format!("{prefix}-{time}");
        fs::rename(&self.0, directory.join(&name))?;
        File::open(&directory)?.sync_all()?;
        Ok(name)
    }
}

impl Drop for PendingCopy {
    fn drop(&mut self) {
        // If this fails, the next copy removes what is left.
        let _ = remove_tree(&self.0);
    }
}

/// Returns the copies on this host, oldest first. They all contain keys and secrets.
pub(super) fn leftovers(storage: &NodeStorage) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory(storage)).into_iter().flatten();
    let paths = entries.flatten().map(|entry| entry.path());
    let mut copies: Vec<_> = paths.filter(|path| path.is_dir()).collect();
    copies.sort_by_key(|path| {
        let time = path.to_str().and_then(|text| text.rsplit_once('-'));
        time.and_then(|pair| pair.1.parse::<u64>().ok())
    });
    copies.extend(last_log(storage).and_then(|log| log.path().map(Path::to_owned)));
    copies
}

fn last_log(storage: &NodeStorage) -> Option<LastLog> {
    let progress = Progress::read(storage).ok()??;
    Some(LastLog::new(&StockFiles::new(progress.engine_dir)))
}

/// Removes all copies and the progress record.
pub(super) fn wipe(storage: &NodeStorage) -> io::Result<()> {
    last_log(storage).map_or(Ok(()), |log| log.remove())?;
    remove_tree(&directory(storage))?;
    File::open(storage.root.path())?.sync_all()
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    make_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let (source, target) = (from.join(&name), to.join(&name));
        // Docker preallocates the next segment of its log as a `.tmp` file.
        let is_temporary = source.extension().is_some_and(|end| end == "tmp");
        if is_temporary || SKIPPED.iter().any(|skipped| name == *skipped) {
            continue;
        }
        let metadata = fs::metadata(&source)?;
        if metadata.is_dir() {
            copy_tree(&source, &target)?;
        } else if metadata.is_file() {
            fs::copy(&source, &target)?;
            File::open(&target)?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()
}

pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_that_version_0_2_stored_is_readable() {
        use Step::{Returned, Returning, Stopping, Taken, Waiting};
        const TEXTS: &[u8] = b"\x1a\x02/e\x22\x01n\x2a\x08docker-1\x32\x01f\x3a\x03a:1";
        for (number, step) in (0..).zip([Waiting, Stopping, Taken, Returning, Returned]) {
            let bytes = [&[0x08, 1, 0x10, number], TEXTS].concat();
            let expected = Progress {
                step: step.into(),
                copy: "docker-1".to_owned(),
                first_id: "f".to_owned(),
                first_addr: "a:1".to_owned(),
                ..Progress::new(Path::new("/e"), "n")
            };
            let progress = Progress::decode(bytes.as_slice()).unwrap();
            assert_eq!(progress, expected);
            assert!(progress.is_same_swarm("2026-01-01T00:00:00Z"));
        }
    }
}
