//! A disk with slow syncs.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use waxseal_raft_store::{Disk, DiskFile, FileIdentity, OpenMode};

/// The delay of each sync, and the number of syncs in progress. Clones share these values.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slowness {
    millis: Arc<AtomicU64>,
    syncing: Arc<AtomicU64>,
    is_held: Arc<AtomicBool>,
    has_blocked: Arc<AtomicBool>,
}

impl Slowness {
    pub(crate) fn set(&self, delay: Duration) {
        self.millis
            .store(delay.as_millis() as u64, Ordering::Relaxed);
    }

    /// Blocks all syncs until `work` has finished.
    pub(crate) async fn hold_during<T>(&self, work: impl Future<Output = T>) -> T {
        // After a panic, a blocked sync would keep the test from exiting.
        struct Release<'a>(&'a AtomicBool);
        impl Drop for Release<'_> {
            fn drop(&mut self) {
                self.0.store(false, Ordering::SeqCst);
            }
        }
        self.is_held.store(true, Ordering::SeqCst);
        let _release = Release(&self.is_held);
        work.await
    }

    /// Returns true if `hold_during` has ever blocked a sync.
    pub(crate) fn has_blocked(&self) -> bool {
        self.has_blocked.load(Ordering::SeqCst)
    }

    pub(crate) fn is_syncing(&self) -> bool {
        self.syncing.load(Ordering::SeqCst) > 0
    }

    fn sync(&self, file: &dyn DiskFile) -> io::Result<()> {
        self.syncing.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(self.millis.load(Ordering::Relaxed)));
        while self.is_held.load(Ordering::SeqCst) {
            self.has_blocked.store(true, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(10));
        }
        let synced = file.sync_data();
        self.syncing.fetch_sub(1, Ordering::SeqCst);
        synced
    }
}

/// A wrapper that slows down another disk.
#[derive(Debug)]
pub(crate) struct SlowDisk {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) slowness: Slowness,
}

#[derive(Debug)]
struct SlowFile {
    file: Arc<dyn DiskFile>,
    slowness: Slowness,
}

impl Disk for SlowDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(path, mode)?;
        let slowness = self.slowness.clone();
        Ok(Arc::new(SlowFile { file, slowness }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn identity(&self, path: &Path) -> io::Result<Option<FileIdentity>> {
        self.disk.identity(path)
    }
}

impl DiskFile for SlowFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.file.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.slowness.sync(&*self.file)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}
