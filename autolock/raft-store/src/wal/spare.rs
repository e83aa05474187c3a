//! Preallocates the next segment's file.

use parking_lot::{Condvar, Mutex};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use super::retired::RetiredFiles;
use super::segment_file::segment_name;
use crate::{Disk, DiskFile, OpenMode, StoreError};

/// Segment size to use on a full disk. This is enough for Raft's small internal records until there
/// is space for a full-size segment.
const SMALL_SEGMENT_BYTES: u32 = 512 * 1024;
const MIN_SEGMENT_BYTES: u32 = 1024;

/// State of the next segment's file.
#[derive(Debug)]
enum Slot {
    /// No file has been requested.
    Empty,
    Preparing,
    /// The file is allocated, and its directory entry is durable.
    Ready(u64, Arc<dyn DiskFile>),
    Failed(u64, StoreError),
}

/// Allocates files for segments.
#[derive(Debug)]
pub(crate) struct SegmentAllocator {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u32,
    retired: Arc<RetiredFiles>,
    slot: Mutex<Slot>,
    changed: Condvar,
    /// `None` if files are allocated on the caller's thread.
    requests: Mutex<Option<mpsc::Sender<u64>>>,
    worker: Mutex<Option<JoinHandle<()>>>,
}

impl SegmentAllocator {
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        segment_bytes: u32,
        retired: Arc<RetiredFiles>,
        background: bool,
    ) -> Result<Arc<Self>, StoreError> {
        let (requests, receiver) = mpsc::channel();
        let spare = Arc::new(Self {
            disk,
            dir,
            segment_bytes,
            retired,
            slot: Mutex::new(Slot::Empty),
            changed: Condvar::new(),
            requests: Mutex::new(background.then_some(requests)),
            worker: Mutex::new(None),
        });
        if background {
            // Use a weak reference, or the worker would keep its own channel open and never exit.
            let weak = Arc::downgrade(&spare);
            let worker = std::thread::Builder::new()
                .name("raft-segments".into())
                .spawn(move || {
                    waxseal_autolock::scrub::scrub_registers();
                    while let Ok(sequence) = receiver.recv() {
                        let Some(spare) = weak.upgrade() else { break };
                        spare.fill(sequence);
                    }
                })
                .map_err(|err| StoreError::io(&spare.dir, "start a thread for", err))?;
            *spare.worker.lock() = Some(worker);
        }
        Ok(spare)
    }

    /// Requests the file for segment `sequence`, unless it is ready or already being allocated.
    pub(crate) fn request(&self, sequence: u64) {
        let mut slot = self.slot.lock();
        match &*slot {
            Slot::Preparing => return,
            Slot::Ready(ready, _) if *ready == sequence => return,
            _ => *slot = Slot::Preparing,
        }
        drop(slot);
        let sent = match &*self.requests.lock() {
            Some(requests) => requests.send(sequence).is_ok(),
            None => false,
        };
        if !sent {
            self.fill(sequence);
        }
    }

    /// Retries a failed allocation.
    pub(crate) fn retry(&self) {
        let failed = match &*self.slot.lock() {
            Slot::Failed(sequence, _) => *sequence,
            _ => return,
        };
        self.request(failed);
    }

    /// Returns the error from a failed allocation, unless the cause was a full disk.
    pub(crate) fn failure(&self) -> Option<String> {
        match &*self.slot.lock() {
            Slot::Failed(_, err) if !err.is_full() => {
                let cause = std::error::Error::source(err).map(ToString::to_string);
                Some(cause.unwrap_or_else(|| err.to_string()))
            }
            _ => None,
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(&*self.slot.lock(), Slot::Ready(..))
    }

    pub(crate) fn is_ready_for(&self, sequence: u64) -> bool {
        matches!(&*self.slot.lock(), Slot::Ready(ready, _) if *ready == sequence)
    }

    pub(crate) fn is_preparing(&self) -> bool {
        matches!(&*self.slot.lock(), Slot::Preparing)
    }

    /// Supplies an already allocated file for segment `sequence`.
    pub(crate) fn offer(&self, sequence: u64, file: Arc<dyn DiskFile>) {
        *self.slot.lock() = Slot::Ready(sequence, file);
    }

    /// Takes the file for segment `sequence`, blocking until it is allocated.
    pub(crate) fn take(&self, sequence: u64) -> Result<Arc<dyn DiskFile>, StoreError> {
        self.request(sequence);
        let mut slot = self.slot.lock();
        loop {
            match std::mem::replace(&mut *slot, Slot::Empty) {
                Slot::Preparing => {
                    *slot = Slot::Preparing;
                    self.changed.wait(&mut slot);
                }
                Slot::Ready(ready, file) if ready == sequence => return Ok(file),
                Slot::Failed(failed, err) if failed == sequence => return Err(err),
                _ => {
                    drop(slot);
                    self.request(sequence);
                    slot = self.slot.lock();
                }
            }
        }
    }

    /// Stops the worker thread. Later requests run on the caller's thread.
    pub(crate) fn stop(&self) {
        *self.requests.lock() = None;
        if let Some(worker) = self.worker.lock().take() {
            // It doesn't matter whether the worker panicked.
            let _ = worker.join();
        }
    }

    /// Allocates the largest file that fits for segment `sequence` when there is no space for a
    /// full-size segment. Returns the file and its size.
    pub(crate) fn take_small(&self, sequence: u64) -> Result<(Arc<dyn DiskFile>, u32), StoreError> {
        let mut bytes = SMALL_SEGMENT_BYTES.min(self.segment_bytes / 2);
        loop {
            let less = bytes - bytes / 8;
            match self.allocate(sequence, bytes) {
                Err(err) if err.is_full() && less >= MIN_SEGMENT_BYTES => bytes = less,
                file => return Ok((file?, bytes)),
            }
        }
    }

    fn fill(&self, sequence: u64) {
        let allocated = match self.allocate(sequence, self.segment_bytes) {
            // The disk is full, so remove the files kept for backups and retry.
            Err(err) if err.is_full() && self.retired.clear().is_ok() => {
                self.allocate(sequence, self.segment_bytes)
            }
            allocated => allocated,
        };
        let filled = match allocated {
            Ok(file) => Slot::Ready(sequence, file),
            Err(err) => Slot::Failed(sequence, err),
        };
        *self.slot.lock() = filled;
        self.changed.notify_all();
    }

    fn allocate(&self, sequence: u64, bytes: u32) -> Result<Arc<dyn DiskFile>, StoreError> {
        let path = self.dir.join(segment_name(sequence));
        let fail = |err| StoreError::io(&path, "allocate", err);
        // An earlier attempt may have left a file behind. No live segment has this number.
        let _ = self.disk.remove(&path);
        let file = self.disk.open(&path, OpenMode::CreateNew).map_err(fail)?;
        file.allocate(bytes.into())
            .and_then(|()| file.sync_data())
            .and_then(|()| self.disk.sync_dir(&self.dir))
            .map_err(|err| {
                // Free the space. If this fails, the next startup recognizes the file by its
                // missing header.
                let _ = self.disk.remove(&path);
                fail(err)
            })?;
        Ok(file)
    }
}
