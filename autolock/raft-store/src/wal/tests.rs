use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use waxseal_autolock::{
    Owner,
    keys::{Dek, DekRing},
    raft::segment::RecordKind,
};

use super::core::{Core, NewRecord};
use super::open::open_core;
use crate::types::{LogId, leader_id};
use crate::{Disk, DiskFile, LogLimits, OpenMode, OsDisk, StoreOptions};

/// Wraps the real disk to slow down and count segment syncs.
#[derive(Debug, Default)]
struct SlowDisk {
    syncs: Arc<AtomicU64>,
    /// Syncs block while this is locked.
    gate: Arc<Mutex<()>>,
}

#[derive(Debug)]
struct SlowFile(Arc<dyn DiskFile>, Arc<AtomicU64>, Arc<Mutex<()>>);

impl Disk for SlowDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = OsDisk.open(path, mode)?;
        if path.extension().is_some_and(|extension| extension == "seg") {
            Ok(Arc::new(SlowFile(
                file,
                self.syncs.clone(),
                self.gate.clone(),
            )))
        } else {
            Ok(file)
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        OsDisk.create_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        OsDisk.sync_dir(dir)
    }
}

impl DiskFile for SlowFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.0.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(5));
        drop(self.2.lock());
        self.0.sync_data()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.allocate(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}

/// A record of arbitrary bytes. `lies` is added to the length that it reports.
struct Bytes {
    index: u64,
    bytes: Vec<u8>,
    lies: usize,
}

impl Bytes {
    fn new(index: u64, len: usize) -> Self {
        Self {
            index,
            bytes: vec![index as u8; len],
            lies: 0,
        }
    }
}

impl NewRecord for Bytes {
    fn kind(&self) -> RecordKind {
        RecordKind::Normal
    }

    fn log_id(&self) -> LogId {
        LogId::new(leader_id(1, 1), self.index)
    }

    fn encoded_len(&self) -> usize {
        self.bytes.len() + self.lies
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.bytes);
    }
}

fn options(dir: &Path) -> StoreOptions {
    let dek = Dek::generate(|bytes| {
        bytes.fill(1);
        Ok::<_, ()>(())
    })
    .unwrap();
    let owner = Owner {
        cluster_id: "c".into(),
        node_id: "n".into(),
        raft_id: 1,
    };
    StoreOptions::new(dir, owner, DekRing::new(dek, []))
}

fn bodies(core: &Core, range: std::ops::Range<u64>, budget: Option<usize>) -> Vec<Vec<u8>> {
    core.find(range, budget)
        .iter()
        .map(|sealed| sealed.open().unwrap().to_vec())
        .collect()
}

#[test]
fn waiting_appends_share_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SlowDisk::default());
    let syncs = disk.syncs.clone();
    let core = open_core(StoreOptions {
        disk,
        ..options(dir.path())
    })
    .unwrap();
    let before = syncs.load(Ordering::Relaxed);
    let (sender, receiver) = mpsc::channel();
    for index in 1..=100 {
        let sender = sender.clone();
        let done = Box::new(move |result: Result<(), _>| {
            result.unwrap();
            sender.send(index).unwrap();
        });
        core.append(&[Bytes::new(index, 200)], Some(done)).unwrap();
        // An entry is readable before it is on disk.
        assert_eq!(
            bodies(&core, index..index + 1, None),
            [vec![index as u8; 200]]
        );
    }
    let responses: Vec<_> = (0..100).map(|_| receiver.recv().unwrap()).collect();
    assert_eq!(responses, (1..=100).collect::<Vec<_>>());
    let syncs = syncs.load(Ordering::Relaxed) - before;
    assert!(syncs < 20, "{syncs} syncs for 100 appends");
    drop(core);
    let core = open_core(options(dir.path())).unwrap();
    assert_eq!(bodies(&core, 0..1_000, None).len(), 100);
}

#[test]
fn a_commit_record_never_needs_its_own_sync() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SlowDisk::default());
    let core = open_core(StoreOptions {
        disk,
        ..options(dir.path())
    })
    .unwrap();
    let (sender, receiver) = mpsc::channel();
    for index in 1..=20 {
        let sender = sender.clone();
        let done = Box::new(move |_| sender.send(()).unwrap());
        // Sealing a large entry gives the writer time to start on anything that was queued earlier.
        let entry = Bytes::new(index, 100_000);
        let log_id = entry.log_id();
        core.append(&[entry], Some(done)).unwrap();
        receiver.recv().unwrap();
        core.save_committed(Some(log_id));
    }
    assert_eq!(core.progress.syncs.count(), 20);
    drop(core);
    let committed = open_core(options(dir.path())).unwrap().lock().committed;
    assert_eq!(committed.map(|log_id| log_id.index), Some(19));
}

/// A record doesn't prove that an earlier record from the same write was synced.
#[test]
fn records_of_one_write_have_the_same_synced_offset() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SlowDisk::default());
    let (syncs, gate) = (disk.syncs.clone(), disk.gate.clone());
    // Allocating a segment in the background would add a sync.
    let limits = LogLimits {
        prepare_in_background: false,
        ..LogLimits::default()
    };
    let core = open_core(StoreOptions {
        disk,
        limits,
        ..options(dir.path())
    })
    .unwrap();
    let (sender, receiver) = mpsc::channel();
    let held = gate.lock();
    let before = syncs.load(Ordering::Relaxed);
    for index in 1..=10 {
        let sender = sender.clone();
        let done = Box::new(move |_| sender.send(index).unwrap());
        core.append(&[Bytes::new(index, 8)], Some(done)).unwrap();
        // The first record is written alone, and the others queue up behind it.
        while syncs.load(Ordering::Relaxed) == before {
            std::thread::yield_now();
        }
    }
    drop(held);
    (0..10).for_each(|_| assert!(receiver.recv().is_ok()));
    drop(core);
    let path = dir.path().join("log-0000000000000001.seg");
    let mut bytes = std::fs::read(&path).unwrap();
    // The offset of the second record that was queued behind the first write.
    let second = 192 + 2 * 72;
    bytes[second + 50] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let core = open_core(options(dir.path())).unwrap();
    let left = bodies(&core, 0..100, None).len();
    assert_eq!(left, 2, "torn, not corrupt: no later write vouches for it");
}

#[test]
fn a_limited_read_returns_at_least_one_entry() {
    let dir = tempfile::tempdir().unwrap();
    let core = open_core(options(dir.path())).unwrap();
    let entries: Vec<_> = (1..=10).map(|index| Bytes::new(index, 1_000)).collect();
    core.append(&entries, None).unwrap();
    assert_eq!(bodies(&core, 3..9, Some(2_100)).len(), 2);
    assert_eq!(bodies(&core, 3..9, Some(1)).len(), 1);
    assert_eq!(bodies(&core, 3..9, None).len(), 6);
    assert_eq!(bodies(&core, 11..20, Some(1)).len(), 0);
}

#[test]
fn the_cache_is_bounded_and_older_entries_are_read_from_disk() {
    let dir = tempfile::tempdir().unwrap();
    let limits = LogLimits {
        cache_bytes: 10_000,
        ..LogLimits::default()
    };
    let core = open_core(StoreOptions {
        limits,
        ..options(dir.path())
    })
    .unwrap();
    let (sender, receiver) = mpsc::channel();
    for index in 1..=50 {
        let sender = sender.clone();
        let done = Box::new(move |_| sender.send(()).unwrap());
        core.append(&[Bytes::new(index, 1_000)], Some(done))
            .unwrap();
        receiver.recv().unwrap();
    }
    assert!(core.lock().cache.bytes() <= 12_000);
    let sealed = core.find(1..51, None);
    assert!(sealed[0].is_on_disk() && !sealed[49].is_on_disk());
    for (index, sealed) in (1_u8..).zip(&sealed) {
        assert_eq!(*sealed.open().unwrap(), vec![index; 1_000]);
    }
}

#[test]
fn the_cache_holds_sealed_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let core = open_core(options(dir.path())).unwrap();
    core.append(&[Bytes::new(0x41, 64)], None).unwrap();
    let state = core.lock();
    let body = state.cache.find(0x41).unwrap();
    assert!(!body.windows(4).any(|window| window == [0x41; 4]));
}

#[test]
fn a_command_with_a_wrong_length_stops_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let core = open_core(options(dir.path())).unwrap();
    core.append(&[Bytes::new(1, 10)], None).unwrap();
    let lying = Bytes {
        lies: 1,
        ..Bytes::new(2, 10)
    };
    core.append(&[lying], None).unwrap_err();
    core.append(&[Bytes::new(2, 10)], None).unwrap_err();
    drop(core);
    let core = open_core(options(dir.path())).unwrap();
    assert_eq!(bodies(&core, 0..10, None).len(), 1);
}

#[test]
fn a_large_append_is_split_over_several_segments() {
    let dir = tempfile::tempdir().unwrap();
    let limits = LogLimits {
        segment_bytes: 16 * 1024,
        ..LogLimits::default()
    };
    let core = open_core(StoreOptions {
        limits,
        ..options(dir.path())
    })
    .unwrap();
    let entries: Vec<_> = (1..=30).map(|index| Bytes::new(index, 3_000)).collect();
    let result = Arc::new(Mutex::new(None));
    let (sender, receiver) = mpsc::channel();
    let kept = result.clone();
    let done = Box::new(move |response: Result<(), _>| {
        *kept.lock() = Some(response.is_ok());
        sender.send(()).unwrap();
    });
    core.append(&entries, Some(done)).unwrap();
    receiver.recv().unwrap();
    assert_eq!(*result.lock(), Some(true));
    assert!(core.lock().segments.len() > 5);
    drop(core);
    let core = open_core(options(dir.path())).unwrap();
    assert_eq!(bodies(&core, 0..100, None).len(), 30);
}

#[test]
fn a_directory_without_files_of_a_store_is_blank() {
    let dir = tempfile::tempdir().unwrap();
    let raft = dir.path().join("raft");
    let is_blank = || crate::is_blank(&OsDisk, &raft).unwrap();
    assert!(is_blank(), "it is missing");
    // Unrelated and temporary files are ignored.
    std::fs::create_dir_all(raft.join("lost+found")).unwrap();
    std::fs::write(raft.join("vote.tmp"), b"x").unwrap();
    assert!(is_blank());
    for name in [
        "vote",
        "log-0000000000000001.seg",
        "snapshot-0000000000000001.snap",
    ] {
        std::fs::write(raft.join(name), b"x").unwrap();
        assert!(!is_blank(), "{name}");
        std::fs::remove_file(raft.join(name)).unwrap();
    }
}
