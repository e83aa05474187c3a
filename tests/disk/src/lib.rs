//! An in-memory simulated disk for testing power failures.
//!
//! On a power failure, a seeded generator decides which unsynced changes are lost. Each written
//! 512-byte sector, file length change, and directory entry is kept or lost independently,
//! regardless of order. A sector that was being written may be torn.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use waxseal_raft_store::{Disk, DiskFile, FileIdentity, OpenMode};

/// Sector size in bytes. A sector is usually written or lost atomically.
const SECTOR: usize = 512;

/// On average, one in this many sectors is torn.
const TORN_ONE_IN: u64 = 16;

/// A fault other than a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Writes fail with `EIO` and write nothing.
    WriteFails,
    /// Syncs fail with `EIO` and lose the unsynced writes.
    SyncFails,
    /// Each write writes only half of its bytes.
    ShortWrites,
}

static DISKS: AtomicU64 = AtomicU64::new(1);

/// A simulated disk that loses unsynced writes. Cheap to clone; all clones share one disk.
#[derive(Clone)]
pub struct DangerSimDisk(Arc<Mutex<Sim>>);

struct Sim {
    random: u64,
    inodes: Vec<Inode>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    unsynced_names: Vec<NameChange>,
    dirs: BTreeSet<PathBuf>,
    /// Incremented on each simulated crash to invalidate all open file handles.
    generation: u64,
    /// Number of operations left before the power fails.
    cut_after: Option<u64>,
    operations: u64,
    capacity: Option<u64>,
    fault: Option<(Fault, String)>,
    /// Unique disk number. Doubles as each file's creation time, so that copies can be detected.
    number: u64,
}

#[derive(Default)]
struct Inode {
    content: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<Change>,
}

enum Change {
    Len(usize),
    Write(usize, Vec<u8>),
}

enum NameChange {
    Add(PathBuf, usize),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf, usize),
}

impl NameChange {
    fn dir(&self) -> Option<&Path> {
        match self {
            Self::Add(path, _) | Self::Remove(path) | Self::Rename(_, path, _) => path.parent(),
        }
    }

    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            Self::Add(path, inode) => {
                names.insert(path.clone(), *inode);
            }
            Self::Remove(path) => {
                names.remove(path);
            }
            Self::Rename(from, to, inode) => {
                if names.get(from) == Some(inode) {
                    names.remove(from);
                }
                names.insert(to.clone(), *inode);
            }
        }
    }
}

impl DangerSimDisk {
    /// Creates an empty disk. Its behavior depends only on the seed and the operations.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Sim {
            // Mix the seed so that similar seeds diverge. The state must never be zero.
            random: (seed ^ 0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9) | 1,
            inodes: Vec::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_names: Vec::new(),
            dirs: BTreeSet::new(),
            generation: 0,
            cut_after: None,
            operations: 0,
            capacity: None,
            fault: None,
            number: DISKS.fetch_add(1, Ordering::Relaxed),
        })))
    }

    /// Cuts the power after this many more operations. All later operations fail.
    pub fn cut_power_after(&self, operations: u64) {
        self.0.lock().cut_after = Some(operations);
    }

    /// Drops some unsynced changes and restores power. Invalidates all open files.
    pub fn power_cycle(&self) {
        self.0.lock().power_cycle();
    }

    /// Simulates a killed process. Invalidates all open files and leaves written data in place but
    /// unsynced.
    pub fn kill(&self) {
        let mut sim = self.0.lock();
        sim.generation += 1;
        sim.cut_after = None;
    }

    /// Injects a fault into files whose names contain the given text, until the next call.
    pub fn set_fault(&self, fault: Option<(Fault, &str)>) {
        self.0.lock().fault = fault.map(|(fault, name)| (fault, name.to_owned()));
    }

    /// Sets the capacity in bytes. `None` means unlimited.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.0.lock().capacity = bytes;
    }

    /// Returns a new disk with copies of the files, like a backup.
    pub fn copy(&self) -> Self {
        let copy = Self::new(1);
        {
            let (from, mut to) = (self.0.lock(), copy.0.lock());
            for (name, inode) in &from.names {
                let content = from.inodes[*inode].content.clone();
                let number = to.inodes.len();
                to.inodes.push(Inode {
                    durable: content.clone(),
                    content,
                    unsynced: Vec::new(),
                });
                to.names.insert(name.clone(), number);
                to.durable_names.insert(name.clone(), number);
            }
            to.dirs = from.dirs.clone();
        }
        copy
    }

    /// Restores the disk from a copy, like rolling back a volume. Files keep their identities.
    pub fn put_back(&self, copy: &Self) {
        let former = copy.copy();
        let (mut from, mut to) = (former.0.lock(), self.0.lock());
        to.inodes = std::mem::take(&mut from.inodes);
        to.names = std::mem::take(&mut from.names);
        to.durable_names = std::mem::take(&mut from.durable_names);
        to.unsynced_names.clear();
    }

    /// Returns the total size of all files in bytes.
    pub fn used(&self) -> u64 {
        self.0.lock().used()
    }

    /// Returns the number of operations performed so far.
    pub fn operations(&self) -> u64 {
        self.0.lock().operations
    }

    /// Returns a file's contents, including unsynced writes.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let sim = self.0.lock();
        sim.names
            .get(path)
            .map(|inode| sim.inodes[*inode].content.clone())
    }

    /// Replaces the contents of a file durably, as an attacker with access to the disk would.
    pub fn tamper(&self, path: &Path, content: Vec<u8>) {
        let mut sim = self.0.lock();
        let inode = Inode {
            durable: content.clone(),
            content,
            unsynced: Vec::new(),
        };
        sim.inodes.push(inode);
        let number = sim.inodes.len() - 1;
        sim.names.insert(path.to_owned(), number);
        sim.durable_names.insert(path.to_owned(), number);
    }
}

impl fmt::Debug for DangerSimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DangerSimDisk")
    }
}

impl Sim {
    /// Returns the next random number (xorshift64*).
    fn random(&mut self) -> u64 {
        self.random ^= self.random >> 12;
        self.random ^= self.random << 25;
        self.random ^= self.random >> 27;
        self.random.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Counts an operation. Returns an error if the power has failed.
    fn count_operation(&mut self) -> io::Result<()> {
        self.operations += 1;
        match &mut self.cut_after {
            Some(0) => Err(io::Error::other("simulated power failure")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn used(&self) -> u64 {
        let inodes: BTreeSet<_> = self.names.values().collect();
        inodes
            .into_iter()
            .map(|inode| self.inodes[*inode].content.len() as u64)
            .sum()
    }

    fn check_space(&self, more: usize) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if more > 0 && self.used() + more as u64 > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    fn faulty(&self, path: &Path, fault: Fault) -> bool {
        let name = path
            .file_name()
            .map(|name| name.to_string_lossy())
            .unwrap_or_default();
        self.fault
            .as_ref()
            .is_some_and(|(set, part)| *set == fault && name.contains(part))
    }

    fn power_cycle(&mut self) {
        // The fraction of changes that survive varies from one failure to the next.
        let keep_of_8 = self.random() % 9;
        for change in std::mem::take(&mut self.unsynced_names) {
            if self.random() % 8 < keep_of_8 {
                change.apply(&mut self.durable_names);
            }
        }
        for number in 0..self.inodes.len() {
            let mut inode = std::mem::take(&mut self.inodes[number]);
            for change in std::mem::take(&mut inode.unsynced) {
                self.persist_randomly(change, &mut inode.durable, keep_of_8);
            }
            inode.content.clone_from(&inode.durable);
            self.inodes[number] = inode;
        }
        self.names = self.durable_names.clone();
        self.free_unlinked();
        self.generation += 1;
        self.cut_after = None;
    }

    /// Frees the memory of unlinked files. All handles to them are already invalid.
    fn free_unlinked(&mut self) {
        let named: BTreeSet<_> = self.names.values().copied().collect();
        for (number, inode) in self.inodes.iter_mut().enumerate() {
            if !named.contains(&number) {
                *inode = Inode::default();
            }
        }
    }

    fn persist_randomly(&mut self, change: Change, durable: &mut Vec<u8>, keep_of_8: u64) {
        let (offset, bytes) = match change {
            Change::Len(len) => {
                if self.random() % 8 < keep_of_8 {
                    resize(durable, len);
                }
                return;
            }
            Change::Write(offset, bytes) => (offset, bytes),
        };
        let mut at = offset;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let in_sector = (SECTOR - at % SECTOR).min(rest.len());
            let (mut sector, later) = rest.split_at(in_sector);
            if self.random() % 8 < keep_of_8 {
                if self.random().is_multiple_of(TORN_ONE_IN) {
                    sector = &sector[..(self.random() as usize) % in_sector];
                }
                put(durable, at, sector);
            }
            at += in_sector;
            rest = later;
        }
    }
}

/// A faster replacement for `Vec::resize`, which writes one byte at a time in unoptimized builds.
fn resize(content: &mut Vec<u8>, len: usize) {
    content.truncate(len);
    content.append(&mut vec![0; len - content.len()]);
}

fn put(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        resize(content, end);
    }
    content[offset..end].copy_from_slice(bytes);
}

impl Disk for DangerSimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut sim = self.0.lock();
        sim.count_operation()?;
        let inode = match (sim.names.get(path).copied(), mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (None, OpenMode::CreateNew) => {
                sim.inodes.push(Inode::default());
                let inode = sim.inodes.len() - 1;
                sim.names.insert(path.to_owned(), inode);
                sim.unsynced_names
                    .push(NameChange::Add(path.to_owned(), inode));
                inode
            }
            (Some(inode), OpenMode::Read | OpenMode::ReadWrite) => inode,
            (None, OpenMode::Read | OpenMode::ReadWrite) => {
                return Err(io::ErrorKind::NotFound.into());
            }
        };
        let generation = sim.generation;
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            path: path.to_owned(),
            inode,
            generation,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut sim = self.0.lock();
        sim.count_operation()?;
        let inode = sim.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        sim.names.insert(to.to_owned(), inode);
        let change = NameChange::Rename(from.to_owned(), to.to_owned(), inode);
        sim.unsynced_names.push(change);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut sim = self.0.lock();
        sim.count_operation()?;
        sim.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        sim.unsynced_names.push(NameChange::Remove(path.to_owned()));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut sim = self.0.lock();
        sim.count_operation()?;
        let in_dir = sim.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(in_dir
            .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
            .collect())
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut sim = self.0.lock();
        sim.count_operation()?;
        sim.dirs.insert(dir.to_owned());
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut sim = self.0.lock();
        sim.count_operation()?;
        let (now, later) = std::mem::take(&mut sim.unsynced_names)
            .into_iter()
            .partition::<Vec<_>, _>(|change| change.dir() == Some(dir));
        for change in now {
            change.apply(&mut sim.durable_names);
        }
        sim.unsynced_names = later;
        Ok(())
    }

    fn identity(&self, path: &Path) -> io::Result<Option<FileIdentity>> {
        let sim = self.0.lock();
        let inode = sim.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(Some(FileIdentity {
            inode: (sim.number, *inode as u64),
            born: Some(sim.number),
        }))
    }
}

#[derive(Debug)]
struct SimFile {
    disk: DangerSimDisk,
    path: PathBuf,
    inode: usize,
    generation: u64,
}

impl SimFile {
    fn lock(&self) -> io::Result<MutexGuard<'_, Sim>> {
        let mut sim = self.disk.0.lock();
        sim.count_operation()?;
        if sim.generation == self.generation {
            Ok(sim)
        } else {
            Err(io::Error::other(
                "the file was opened by a process that has exited",
            ))
        }
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let sim = self.lock()?;
        let content = &sim.inodes[self.inode].content;
        let rest = content.get(offset as usize..).unwrap_or_default();
        let read = rest.len().min(buffer.len());
        buffer[..read].copy_from_slice(&rest[..read]);
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let mut sim = self.disk.0.lock();
        if sim.cut_after == Some(0) && sim.generation == self.generation {
            // A write interrupted by the power failure may still be partly applied.
            sim.inodes[self.inode]
                .unsynced
                .push(Change::Write(offset as usize, bytes.to_vec()));
        }
        drop(sim);
        let mut sim = self.lock()?;
        if sim.faulty(&self.path, Fault::WriteFails) {
            return Err(io::Error::from_raw_os_error(
                rustix::io::Errno::IO.raw_os_error(),
            ));
        }
        let written = if sim.faulty(&self.path, Fault::ShortWrites) {
            bytes.len().div_ceil(2)
        } else {
            bytes.len()
        };
        let (offset, bytes) = (offset as usize, &bytes[..written]);
        let len = sim.inodes[self.inode].content.len();
        sim.check_space((offset + written).saturating_sub(len))?;
        let inode = &mut sim.inodes[self.inode];
        put(&mut inode.content, offset, bytes);
        inode.unsynced.push(Change::Write(offset, bytes.to_vec()));
        Ok(written)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut sim = self.lock()?;
        let fails = sim.faulty(&self.path, Fault::SyncFails);
        let inode = &mut sim.inodes[self.inode];
        inode.unsynced.clear();
        if fails {
            return Err(io::Error::from_raw_os_error(
                rustix::io::Errno::IO.raw_os_error(),
            ));
        }
        inode.durable.clone_from(&inode.content);
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let mut sim = self.lock()?;
        let len = len as usize;
        let has = sim.inodes[self.inode].content.len();
        sim.check_space(len.saturating_sub(has))?;
        if has < len {
            let inode = &mut sim.inodes[self.inode];
            resize(&mut inode.content, len);
            inode.unsynced.push(Change::Len(len));
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut sim = self.lock()?;
        let inode = &mut sim.inodes[self.inode];
        resize(&mut inode.content, len as usize);
        inode.unsynced.push(Change::Len(len as usize));
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.lock()?.inodes[self.inode].content.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(disk: &DangerSimDisk, name: &str) -> Arc<dyn DiskFile> {
        disk.open(Path::new(name), OpenMode::CreateNew).unwrap()
    }

    #[test]
    fn synced_data_survives_a_power_failure() {
        for seed in 0..200 {
            let disk = DangerSimDisk::new(seed);
            let file = create(&disk, "/d/a");
            file.write_all_at(&[7; 2000], 100).unwrap();
            file.sync_data().unwrap();
            disk.sync_dir(Path::new("/d")).unwrap();
            file.write_all_at(&[8; 10], 0).unwrap();
            disk.power_cycle();
            let content = disk.content(Path::new("/d/a")).unwrap();
            assert_eq!(content.len(), 2100);
            assert_eq!(content[100..], [7; 2000]);
            assert!(file.read_at(&mut [0], 0).is_err(), "opened before");
        }
    }

    #[test]
    fn unsynced_data_may_be_lost_kept_or_torn() {
        let (mut lost, mut kept, mut torn, mut nameless) = (0, 0, 0, 0);
        for seed in 0..400 {
            let disk = DangerSimDisk::new(seed);
            let file = create(&disk, "/d/a");
            file.allocate(4096).unwrap();
            file.sync_data().unwrap();
            file.write_all_at(&[7; 4096], 0).unwrap();
            if seed % 2 == 0 {
                disk.sync_dir(Path::new("/d")).unwrap();
            }
            disk.power_cycle();
            match disk.content(Path::new("/d/a")) {
                None => nameless += 1,
                Some(content) if content == [7; 4096] => kept += 1,
                Some(content) if content == [0; 4096] => lost += 1,
                Some(_) => torn += 1,
            }
        }
        assert!([lost, kept, torn, nameless].iter().all(|count| *count > 5));
    }

    #[test]
    fn the_same_seed_loses_the_same_data() {
        let contents = |seed| {
            let disk = DangerSimDisk::new(seed);
            let file = create(&disk, "/d/a");
            file.write_all_at(&[7; 8000], 0).unwrap();
            disk.sync_dir(Path::new("/d")).unwrap();
            disk.power_cycle();
            disk.content(Path::new("/d/a"))
        };
        assert!((0..50).all(|seed| contents(seed) == contents(seed)));
        assert!((0..50).any(|seed| contents(seed) != contents(99)));
    }

    #[test]
    fn capacity_and_faults() {
        let disk = DangerSimDisk::new(1);
        let file = create(&disk, "/d/log");
        disk.set_capacity(Some(1000));
        file.allocate(1000).unwrap();
        assert_eq!(
            file.allocate(1001).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        assert_eq!(
            file.write_at(&[1], 1000).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        file.write_all_at(&[1; 1000], 0).unwrap();
        disk.set_fault(Some((Fault::ShortWrites, "log")));
        assert_eq!(file.write_at(&[2; 10], 0).unwrap(), 5);
        file.write_all_at(&[2; 10], 0).unwrap();
        disk.set_fault(Some((Fault::WriteFails, "log")));
        assert!(file.write_at(&[2], 0).is_err());
        disk.set_fault(Some((Fault::SyncFails, "other")));
        file.sync_data().unwrap();
        disk.set_fault(None);
        disk.cut_power_after(1);
        file.sync_data().unwrap();
        assert!(file.sync_data().is_err() && file.len().is_err());
    }
}
