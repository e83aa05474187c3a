//! The audit log's directory and its segment files.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use waxseal_cluster::audit::{
    Excerpt, MAX_SEGMENT_FILE_BYTES, OpenedSegment, SealingKey, SegmentCipher,
};
use waxseal_raft_store::{Disk, DiskFile, OpenMode, StoreError, write_atomically};

/// Records are sealed in chunks of about this size, so that a reader can skip most of a file.
const CHUNK_BYTES: usize = 64 * 1024;

/// The name of a segment file: `FIRST.seg` while it is written, and then `FIRST-END.seg`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) first: u64,
    /// The sequence number after the last record. If this is set, the file has been synced.
    pub(super) end: Option<u64>,
}

impl Name {
    fn parse(text: &str) -> Option<Name> {
        let numbers = text.strip_suffix(".seg")?;
        let (first, end) = match numbers.split_once('-') {
            Some((first, end)) => (first, Some(end.parse().ok()?)),
            None => (numbers, None),
        };
        let first = first.parse().ok()?;
        Some(Name { first, end }).filter(|name| name.text() == text)
    }

    fn text(self) -> String {
        match self.end {
            Some(end) => format!("{:012}-{end:012}.seg", self.first),
            None => format!("{:012}.seg", self.first),
        }
    }
}

/// The file that records are appended to.
struct Tail {
    name: Name,
    file: Arc<dyn DiskFile>,
    length: u64,
    is_synced: bool,
}

/// Performs the file operations. All methods block.
pub(super) struct Files {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    tail: Option<Tail>,
    is_dir_synced: bool,
}

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Files {
        Files {
            disk,
            dir,
            tail: None,
            is_dir_synced: true,
        }
    }

    pub(super) fn path(&self, name: Name) -> PathBuf {
        self.dir.join(name.text())
    }

    /// Returns the segment files in order, and removes the leftovers of interrupted writes.
    pub(super) fn list(&self) -> Result<Vec<Name>, StoreError> {
        let names = match self.disk.list(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(failed(&self.dir, "list"))?,
        };
        for temporary in names.iter().filter(|name| name.ends_with(".seg.tmp")) {
            let path = self.dir.join(temporary);
            self.disk.remove(&path).map_err(failed(&path, "remove"))?;
        }
        let mut names: Vec<_> = names.iter().filter_map(|name| Name::parse(name)).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Reads the `wanted` records. Returns `None` if the file is missing or its start is damaged.
    pub(super) fn read(
        &self,
        name: Name,
        key: &SealingKey,
        wanted: Range<u64>,
    ) -> Result<Option<OpenedSegment>, StoreError> {
        let path = self.path(name);
        let read = self.disk.open(&path, OpenMode::Read).and_then(|file| {
            let length = file.len()?.min(MAX_SEGMENT_FILE_BYTES);
            let mut bytes = vec![0; length as usize];
            file.read_full_at(&mut bytes, 0).map(|_| bytes)
        });
        match read {
            Ok(mut bytes) => Ok(SegmentCipher::new(key, name.first).open(&mut bytes, wanted)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(&path, "read")(error)),
        }
    }

    /// Finishes a file from an earlier run, keeping the intact records before `limit`. Returns the
    /// end of those records, or `None` if there are none and the file was removed.
    pub(super) fn recover(
        &mut self,
        name: Name,
        key: &SealingKey,
        limit: u64,
    ) -> Result<Option<u64>, StoreError> {
        let opened = self.read(name, key, name.first..limit)?;
        let Some(opened) = opened.filter(|segment| !segment.excerpt.records.is_empty()) else {
            return self.remove(name).map(|()| None);
        };
        let path = self.path(name);
        let file = self.disk.open(&path, OpenMode::ReadWrite);
        let file = file.map_err(failed(&path, "open"))?;
        let truncated = file.set_len(opened.used_bytes as u64);
        truncated.map_err(failed(&path, "truncate"))?;
        file.sync_data().map_err(sync_failed(&path))?;
        let end = opened.excerpt.records.end;
        self.rename(name, end).map(|()| Some(end))
    }

    /// Appends records to the file that begins at `excerpt.start`, creating it if necessary. After
    /// an error, the same records can be appended again.
    pub(super) fn append(&mut self, excerpt: &Excerpt, key: &SealingKey) -> Result<(), StoreError> {
        let name = Name {
            first: excerpt.start.size(),
            end: None,
        };
        let path = self.path(name);
        let tail = match self.tail.take() {
            Some(tail) => tail,
            None => {
                self.create_dir()?;
                let file = self.disk.open(&path, OpenMode::CreateNew);
                Tail {
                    name,
                    file: file.map_err(failed(&path, "create"))?,
                    length: 0,
                    is_synced: false,
                }
            }
        };
        let tail = self.tail.insert(tail);
        let bytes = seal(excerpt, key, tail.length == 0)?;
        tail.is_synced = false;
        let written = tail.file.write_all_at(&bytes, tail.length);
        written.map_err(failed(&path, "write"))?;
        tail.length += bytes.len() as u64;
        Ok(())
    }

    /// Syncs the file that was appended to, and gives it its final name.
    pub(super) fn close(&mut self, end: u64) -> Result<(), StoreError> {
        self.sync_tail()?;
        if let Some(tail) = &self.tail {
            self.rename(tail.name, end)?;
        }
        self.tail = None;
        Ok(())
    }

    /// Writes a complete file durably.
    pub(super) fn write(&mut self, excerpt: &Excerpt, key: &SealingKey) -> Result<(), StoreError> {
        let path = self.path(Name {
            first: excerpt.records.start,
            end: Some(excerpt.records.end),
        });
        self.create_dir()?;
        let written = write_atomically(&*self.disk, &path, &seal(excerpt, key, true)?);
        written.map_err(failed(&path, "write"))
    }

    pub(super) fn remove(&mut self, name: Name) -> Result<(), StoreError> {
        let path = self.path(name);
        self.is_dir_synced = false;
        match self.disk.remove(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(failed(&path, "remove")),
        }
    }

    /// Makes everything that was written durable.
    pub(super) fn sync(&mut self) -> Result<(), StoreError> {
        self.sync_tail()?;
        if !self.is_dir_synced {
            // The directory itself may be new.
            for dir in self.dir.ancestors().take(2) {
                self.disk.sync_dir(dir).map_err(sync_failed(dir))?;
            }
            self.is_dir_synced = true;
        }
        Ok(())
    }

    fn sync_tail(&mut self) -> Result<(), StoreError> {
        if let Some(tail) = self.tail.as_mut().filter(|tail| !tail.is_synced) {
            let path = self.dir.join(tail.name.text());
            tail.file.sync_data().map_err(sync_failed(&path))?;
            tail.is_synced = true;
        }
        Ok(())
    }

    fn create_dir(&mut self) -> Result<(), StoreError> {
        let created = self.disk.create_dir(&self.dir);
        created.map_err(failed(&self.dir, "create"))?;
        self.is_dir_synced = false;
        Ok(())
    }

    fn rename(&mut self, name: Name, end: u64) -> Result<(), StoreError> {
        let end = Some(end);
        let (from, to) = (self.path(name), self.path(Name { end, ..name }));
        self.is_dir_synced = false;
        let renamed = self.disk.rename(&from, &to);
        renamed.map_err(failed(&from, "rename"))
    }
}

fn seal(excerpt: &Excerpt, key: &SealingKey, with_start: bool) -> Result<Vec<u8>, StoreError> {
    let nonce = || {
        let mut nonce = [0; _];
        let filled = getrandom::fill(&mut nonce);
        filled.map(|()| nonce).map_err(|_| StoreError::Random)
    };
    let cipher = SegmentCipher::new(key, excerpt.start.size());
    let mut bytes = Vec::with_capacity(excerpt.lines.len() + excerpt.lines.len() / 1024 + 4096);
    if with_start {
        cipher.seal_start(&excerpt.start, nonce()?, &mut bytes);
    }
    let (mut first, mut from, mut to) = (excerpt.records.start, 0, 0);
    for (end, line) in (first + 1..).zip(excerpt.lines.split_inclusive('\n')) {
        to += line.len();
        if to - from >= CHUNK_BYTES || to == excerpt.lines.len() {
            let content = &excerpt.lines.as_bytes()[from..to];
            cipher.seal(first..end, content, nonce()?, &mut bytes);
            (first, from) = (end, to);
        }
    }
    Ok(bytes)
}

fn failed(file: &Path, action: &'static str) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::Io {
        file: file.to_owned(),
        action,
        source,
    }
}

/// A failed sync may have lost earlier writes, so it must never be retried like a full disk.
fn sync_failed(file: &Path) -> impl FnOnce(io::Error) -> StoreError {
    move |source| failed(file, "sync")(io::Error::other(source))
}
