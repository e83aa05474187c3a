//! The vote file, which stores two sealed copies of the vote, last purged entry, and log head.
//!
//! The file has two slots of [`SLOT_BYTES`] each. They are overwritten in turn, and the first is
//! synced before the second is written. As a result, one slot is always intact, a vote can be saved
//! on a full disk, and no rename is needed. If both slots are readable, the higher generation wins.
//! If one is torn or corrupt, the other contains everything that was acknowledged.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message as _;
use waxseal_autolock::{
    FormatError, Owner,
    keys::DekRing,
    raft::vote::{open_slot, seal_slot},
};
use zeroize::Zeroizing;

use crate::keys::{Keys, random};
use crate::records::{DiskState, STATE_FORMAT};
use crate::{Disk, DiskFile, OpenMode, StoreError, write_atomically};

pub(crate) const VOTE_FILE: &str = "vote";

/// Slot size. Each slot gets its own page, although the value needs only about 200 bytes.
const SLOT_BYTES: usize = 4096;

const SLOTS: usize = 2;

/// An opened vote file and its contents.
#[derive(Debug)]
pub(crate) struct FoundVote {
    pub(crate) file: VoteFile,
    pub(crate) state: DiskState,
    /// Whether the file is a copy rather than the original.
    pub(crate) copied: bool,
}

#[derive(Debug)]
pub(crate) struct VoteFile {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    owner: Owner,
    keys: Arc<Keys>,
    generation: u64,
    /// The older or unreadable slot, which is overwritten first.
    stale_slot: usize,
}

impl VoteFile {
    pub(crate) fn create(
        disk: &dyn Disk,
        dir: &Path,
        owner: &Owner,
        keys: &Arc<Keys>,
        state: &mut DiskState,
    ) -> Result<Self, StoreError> {
        let path = dir.join(VOTE_FILE);
        let slot = seal(state, &path, &keys.ring(), owner)?;
        write_atomically(disk, &path, &slot.repeat(SLOTS))
            .map_err(|err| StoreError::io(&path, "create", err))?;
        let file = disk
            .open(&path, OpenMode::ReadWrite)
            .map_err(|err| StoreError::io(&path, "open", err))?;
        // The next write saves the creation time, before any vote or entry is acknowledged.
        state.born = creation_time(disk, &path)?;
        Ok(Self {
            path,
            file,
            owner: owner.clone(),
            keys: keys.clone(),
            generation: state.generation,
            stale_slot: 0,
        })
    }

    /// Opens the vote file. Returns `None` if it doesn't exist.
    pub(crate) fn open(
        disk: &dyn Disk,
        dir: &Path,
        owner: &Owner,
        keys: &Arc<Keys>,
    ) -> Result<Option<FoundVote>, StoreError> {
        let path = dir.join(VOTE_FILE);
        let file = match disk.open(&path, OpenMode::ReadWrite) {
            Ok(file) => file,
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(err) => return Err(StoreError::io(&path, "open", err)),
        };
        // A killed process may have left an unsynced slot. Startup deletes the segments that this
        // slot marks as purged, so a power failure must not restore the previous slot.
        file.sync_data()
            .map_err(|err| StoreError::io(&path, "sync", err))?;
        let mut bytes = Zeroizing::new(vec![0; SLOT_BYTES * SLOTS]);
        let len = file
            .read_full_at(&mut bytes, 0)
            .map_err(|err| StoreError::io(&path, "read", err))?;
        let ring = keys.ring();
        let mut slots = bytes[..len]
            .chunks(SLOT_BYTES)
            .map(|slot| open_state(slot, &ring, owner));
        let mut next = || {
            slots.next().unwrap_or(Err(FormatError::Damaged {
                what: "the vote file",
            }))
        };
        let (stale_slot, mut state) = pick_newer_slot(next(), next())
            .map_err(|(slot, err)| StoreError::format(&path, (slot * SLOT_BYTES) as u64, err))?;
        if state.format > STATE_FORMAT {
            let (version, supported) = (state.format, STATE_FORMAT);
            return Err(StoreError::TooNew {
                file: path,
                version,
                supported,
            });
        }
        let generation = state.generation;
        let born = creation_time(disk, &path)?;
        let copied = state.born != 0 && born != 0 && state.born != born;
        state.born = born;
        state.doubted |= copied;
        let (owner, keys) = (owner.clone(), keys.clone());
        let file = Self {
            path,
            file,
            owner,
            keys,
            generation,
            stale_slot,
        };
        Ok(Some(FoundVote {
            file,
            state,
            copied,
        }))
    }

    /// Writes both slots. They are durable when this returns.
    pub(crate) fn save(&mut self, state: &mut DiskState) -> Result<(), StoreError> {
        self.generation += 1;
        state.format = STATE_FORMAT;
        state.generation = self.generation;
        for turn in 0..SLOTS {
            let slot = (self.stale_slot + turn) % SLOTS;
            let bytes = seal(state, &self.path, &self.keys.ring(), &self.owner)?;
            self.file
                .write_all_at(&bytes, (slot * SLOT_BYTES) as u64)
                .and_then(|()| self.file.sync_data())
                .map_err(|err| StoreError::io(&self.path, "write", err))?;
        }
        Ok(())
    }
}

/// Returns a file's creation time, or 0 if unknown.
fn creation_time(disk: &dyn Disk, path: &Path) -> Result<u64, StoreError> {
    let identity = disk
        .identity(path)
        .map_err(|err| StoreError::io(path, "read the metadata of", err))?;
    Ok(identity.and_then(|identity| identity.born).unwrap_or(0))
}

fn seal(
    state: &DiskState,
    path: &Path,
    ring: &DekRing,
    owner: &Owner,
) -> Result<Vec<u8>, StoreError> {
    let mut bytes = seal_slot(ring.current(), owner, &random()?, &state.encode_to_vec());
    if bytes.len() > SLOT_BYTES {
        return Err(StoreError::corrupt(
            path,
            0,
            "the value is too large for its slot",
        ));
    }
    bytes.resize(SLOT_BYTES, 0);
    Ok(bytes)
}

fn open_state(slot: &[u8], ring: &DekRing, owner: &Owner) -> Result<DiskState, FormatError> {
    let bytes = open_slot(slot, ring, owner)?;
    DiskState::decode(&bytes[..]).map_err(|_| FormatError::Damaged {
        what: "the vote file",
    })
}

/// Returns the index of the stale slot and the state from the newer slot.
fn pick_newer_slot(
    first: Result<DiskState, FormatError>,
    second: Result<DiskState, FormatError>,
) -> Result<(usize, DiskState), (usize, FormatError)> {
    match (first, second) {
        // A newer Waxseal version or another node wrote the file, so neither slot may be used.
        (Err(err @ (FormatError::TooNew { .. } | FormatError::Foreign { .. })), _) => Err((0, err)),
        (_, Err(err @ (FormatError::TooNew { .. } | FormatError::Foreign { .. }))) => Err((1, err)),
        (Ok(first), Ok(second)) if first.generation >= second.generation => Ok((1, first)),
        (_, Ok(second)) => Ok((0, second)),
        (Ok(first), Err(_)) => Ok((1, first)),
        (Err(err @ FormatError::UnknownKey { .. }), Err(_)) => Err((0, err)),
        (Err(_), Err(err)) => Err((1, err)),
    }
}

#[cfg(test)]
mod tests {
    use waxseal_autolock::keys::Dek;

    use super::*;
    use crate::records::DiskVote;
    use crate::sim::DangerSimDisk;

    fn keys() -> Arc<Keys> {
        let dek = Dek::generate(|bytes| {
            bytes.fill(1);
            Ok::<_, ()>(())
        });
        Arc::new(Keys::new(DekRing::new(dek.unwrap(), [])))
    }

    fn owner() -> Owner {
        Owner {
            cluster_id: "c".into(),
            node_id: "n".into(),
            raft_id: 1,
        }
    }

    fn state(term: u64) -> DiskState {
        let vote = DiskVote {
            term,
            leader: 1,
            committed: false,
        };
        DiskState {
            vote: Some(vote),
            ..DiskState::default()
        }
    }

    fn open(disk: &DangerSimDisk) -> (VoteFile, DiskState) {
        let found = VoteFile::open(disk, Path::new("/d"), &owner(), &keys());
        let found = found.unwrap().unwrap();
        (found.file, found.state)
    }

    #[test]
    fn a_copy_is_distinguished_from_the_original() {
        let disk = DangerSimDisk::new(1);
        let mut first = state(1);
        let mut file =
            VoteFile::create(&disk, Path::new("/d"), &owner(), &keys(), &mut first).unwrap();
        file.save(&mut first).unwrap();
        let is_copied = |disk: &DangerSimDisk| {
            let found = VoteFile::open(disk, Path::new("/d"), &owner(), &keys());
            let found = found.unwrap().unwrap();
            assert_eq!(found.copied, found.state.doubted);
            found.copied
        };
        assert!(!is_copied(&disk));
        let copy = disk.copy();
        assert!(is_copied(&copy));
        // The state stays in doubt until the manager learns which entries it is missing.
        let (mut file, mut found) = open(&copy);
        file.save(&mut found).unwrap();
        let found = VoteFile::open(&copy, Path::new("/d"), &owner(), &keys());
        let found = found.unwrap().unwrap();
        assert!(!found.copied && found.state.doubted);
    }

    /// The damaged slot is written first, because the power may fail during the write.
    #[test]
    fn the_intact_slot_is_overwritten_last() {
        let path = Path::new("/d").join(VOTE_FILE);
        for seed in 0..3_000 {
            let disk = DangerSimDisk::new(seed);
            VoteFile::create(&disk, Path::new("/d"), &owner(), &keys(), &mut state(1)).unwrap();
            let damaged = seed as usize % SLOTS;
            let mut bytes = disk.content(&path).unwrap();
            bytes[damaged * SLOT_BYTES + 20] ^= 1;
            disk.tamper(&path, bytes);
            let (mut file, found) = open(&disk);
            assert_eq!(found.vote, state(1).vote);
            disk.cut_power_after(seed / 2 % 5);
            let saved = file.save(&mut state(2)).is_ok();
            disk.power_cycle();
            let (_, found) = open(&disk);
            assert!(found.vote == state(2).vote || !saved && found.vote == state(1).vote);
        }
    }

    #[test]
    fn the_newer_slot_is_used_unless_one_is_foreign() {
        let old = || {
            Ok(DiskState {
                generation: 1,
                ..state(1)
            })
        };
        let new = || {
            Ok(DiskState {
                generation: 2,
                ..state(2)
            })
        };
        let damaged = || Err(FormatError::Damaged { what: "the vote" });
        let foreign = || Err(FormatError::Foreign { what: "the vote" });
        assert_eq!(pick_newer_slot(old(), new()).unwrap().1.generation, 2);
        assert_eq!(pick_newer_slot(new(), old()).unwrap().1.generation, 2);
        assert_eq!(
            pick_newer_slot(damaged(), old()).unwrap().0,
            0,
            "the slot to write first"
        );
        assert_eq!(pick_newer_slot(old(), damaged()).unwrap().0, 1);
        assert_eq!(pick_newer_slot(damaged(), damaged()).unwrap_err().0, 1);
        assert_eq!(pick_newer_slot(old(), foreign()).unwrap_err().0, 1);
        assert_eq!(pick_newer_slot(foreign(), old()).unwrap_err().0, 0);
    }
}
