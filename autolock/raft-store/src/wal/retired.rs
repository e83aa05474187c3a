//! Files that the log no longer needs but keeps temporarily for backups.
//!
//! Copying the directory file by file can take minutes, and files may be purged before they are
//! copied. Purged segments and some old snapshots are therefore kept until such a copy has probably
//! finished. They are removed immediately if the disk fills up.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Disk;

/// Maximum total size of the purged segments that are kept.
const MAX_SEGMENT_BYTES: u64 = 1 << 30;
/// Purged segments and old snapshots may each use at most 1/8 of the free disk space.
const FREE_SPACE_DIVISOR: u64 = 8;

#[derive(Debug)]
pub(crate) struct RetiredFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// How long files are kept. A copy that finishes within this time finds all of them.
    copy_time: Duration,
    files: Mutex<Files>,
}

#[derive(Debug, Default)]
struct Files {
    /// Oldest first.
    segments: VecDeque<RetiredFile>,
    snapshots: VecDeque<RetiredFile>,
}

#[derive(Debug)]
struct RetiredFile {
    path: PathBuf,
    bytes: u64,
    since: Instant,
}

impl RetiredFiles {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, copy_time: Duration) -> Arc<Self> {
        Arc::new(Self {
            disk,
            dir: dir.to_owned(),
            copy_time,
            files: Mutex::default(),
        })
    }

    /// Keeps a purged segment temporarily.
    pub(crate) fn segment(&self, path: PathBuf, bytes: u64, now: Instant) -> io::Result<()> {
        let file = RetiredFile {
            path,
            bytes,
            since: now,
        };
        self.files.lock().segments.push_back(file);
        self.prune(now)
    }

    /// Keeps a replaced snapshot temporarily. One snapshot per `copy_time` is kept for twice that
    /// long, so at least one snapshot exists from the start to the end of any directory copy.
    pub(crate) fn snapshot(&self, path: PathBuf, bytes: u64, now: Instant) -> io::Result<()> {
        let mut files = self.files.lock();
        let is_recent =
            |file: &RetiredFile| now.saturating_duration_since(file.since) < self.copy_time;
        if files.snapshots.back().is_some_and(is_recent) {
            drop(files);
            return self.remove(&path);
        }
        files.snapshots.push_back(RetiredFile {
            path,
            bytes,
            since: now,
        });
        drop(files);
        self.prune(now)
    }

    /// Removes files that have expired or that use too much space.
    pub(crate) fn prune(&self, now: Instant) -> io::Result<()> {
        // If the free space is unknown, nothing is kept.
        let free = self.disk.free_bytes(&self.dir).ok().flatten().unwrap_or(0);
        let room = (free / FREE_SPACE_DIVISOR).min(MAX_SEGMENT_BYTES);
        let mut expired = Vec::new();
        {
            let Files {
                segments,
                snapshots,
            } = &mut *self.files.lock();
            let is_older =
                |file: &RetiredFile, time| now.saturating_duration_since(file.since) >= time;
            let mut bytes: u64 = segments.iter().map(|file| file.bytes).sum();
            while let Some(first) =
                segments.pop_front_if(|first| bytes > room || is_older(first, self.copy_time))
            {
                bytes -= first.bytes;
                expired.push(first.path);
            }
            let mut bytes: u64 = snapshots.iter().map(|file| file.bytes).sum();
            while let Some(first) = snapshots.pop_front_if(|first| {
                bytes > free / FREE_SPACE_DIVISOR || is_older(first, 2 * self.copy_time)
            }) {
                bytes -= first.bytes;
                expired.push(first.path);
            }
        }
        expired.iter().try_for_each(|path| self.remove(path))
    }

    /// Removes all retired files, such as when the disk is full or their key is being deleted.
    pub(crate) fn clear(&self) -> io::Result<()> {
        let files = std::mem::take(&mut *self.files.lock());
        let mut all = files.segments.into_iter().chain(files.snapshots);
        all.try_for_each(|file| self.remove(&file.path))
    }

    /// Removes a file if it exists.
    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        match self.disk.remove(path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.disk.sync_dir(&self.dir)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OsDisk;

    const COPY_TIME: Duration = Duration::from_mins(5);

    fn names(dir: &Path) -> Vec<String> {
        OsDisk.list(dir).unwrap()
    }

    #[test]
    fn every_copy_finds_a_snapshot_until_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let retired = RetiredFiles::new(Arc::new(OsDisk), dir.path(), COPY_TIME);
        let begin = Instant::now();
        let mut newest = 0;
        std::fs::write(dir.path().join("0"), "").unwrap();
        let mut listed = Vec::new();
        for minute in 0..60 {
            let now = begin + Duration::from_mins(minute);
            listed.push(names(dir.path()));
            let path = dir.path().join(newest.to_string());
            newest += 1;
            std::fs::write(dir.path().join(newest.to_string()), "").unwrap();
            retired.snapshot(path, 1, now).unwrap();
            let there = names(dir.path());
            assert!(there.len() <= 4, "{there:?}");
            if let Some(begun) = minute.checked_sub(5) {
                let begun = &listed[begun as usize];
                assert!(begun.iter().any(|name| there.contains(name)), "{minute}");
            }
        }
        retired.clear().unwrap();
        assert_eq!(names(dir.path()), [newest.to_string()]);
    }

    #[test]
    fn segments_are_kept_for_the_time_of_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let retired = RetiredFiles::new(Arc::new(OsDisk), dir.path(), COPY_TIME);
        let begin = Instant::now();
        for name in ["a", "b"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        retired.segment(dir.path().join("a"), 1, begin).unwrap();
        retired.segment(dir.path().join("gone"), 1, begin).unwrap();
        let later = begin + COPY_TIME / 2;
        retired.segment(dir.path().join("b"), 1, later).unwrap();
        assert_eq!(names(dir.path()), ["a", "b"]);
        retired.prune(begin + COPY_TIME).unwrap();
        assert_eq!(names(dir.path()), ["b"]);
        // Retired segments are removed if they take up too much space.
        retired
            .segment(dir.path().join("b"), u64::MAX / 2, later)
            .unwrap();
        assert!(names(dir.path()).is_empty());
    }
}
