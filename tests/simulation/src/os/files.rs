//! Disks that can be slow, fill up, and lose power.
//!
//! Files are real. Each disk remembers how to undo the changes that haven't been synced, and a power
//! loss undoes some of them. Truncations and changes to whole directories are durable immediately.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::{
        fd::{IntoRawFd, RawFd},
        unix::fs::{FileExt, MetadataExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustix::{
    fs::{MemfdFlags, Mode, OFlags, memfd_create},
    io::{Errno, Result},
};
use waxseal_tests::Random;

use super::{
    Kernel, ROOT, enter,
    threads::{self, Wait},
};

const SECTOR_BYTES: u64 = 512;
/// Linux writes a change to the disk after this long, even without a sync.
const WRITEBACK_DELAY: Duration = Duration::from_secs(30);
const MIN_SYNC_TIME: Duration = Duration::from_micros(200);
const SYNC_JITTER: Duration = Duration::from_millis(4);
/// Files in these directories describe the real machine, so simulated hosts don't see them.
const HIDDEN: [&str; 3] = ["/proc", "/sys", "/etc"];

/// How full a disk is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// The disk has plenty of space.
    Free,
    /// Files can't grow, but space that is already allocated can be written.
    Full,
    /// Every write fails, as on a full copy-on-write file system.
    Exhausted,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Inode(u64);

#[derive(Default)]
pub(super) struct Files {
    open: BTreeMap<RawFd, OpenFile>,
    births: BTreeMap<Inode, u64>,
    last_number: u64,
}

#[derive(Clone)]
struct OpenFile {
    path: PathBuf,
    inode: Inode,
    /// The kernel's own handle, if the file is open for writing.
    handle: Option<Arc<File>>,
}

pub(super) struct Disk {
    pub(super) dir: PathBuf,
    pub(super) space: Space,
    pub(super) sync_delay: Duration,
    /// Both lists are ordered from oldest to newest.
    writes: Vec<UnsyncedWrite>,
    names: Vec<UnsyncedName>,
}

struct UnsyncedWrite {
    at: Duration,
    inode: Inode,
    file: Arc<File>,
    offset: u64,
    /// What the write replaced, padded with zeros if it extended the file.
    old_bytes: Vec<u8>,
    old_length: u64,
}

/// The creation, removal, or renaming of a file.
struct UnsyncedName {
    at: Duration,
    path: PathBuf,
    renamed_from: Option<PathBuf>,
    replaced: Option<SpareLink>,
}

/// A hard link that keeps a removed file until its removal is durable.
struct SpareLink(PathBuf);

/// Returns a number that identifies a file. Unlike the inode number, it's the same in every run.
pub(crate) fn birth_number(inode: u64) -> u64 {
    enter(|kernel| kernel.files.births.get(&Inode(inode)).copied().unwrap_or(0))
}

/// Waits, and then makes the earlier changes to a file or directory durable.
pub(super) fn sync(fd: RawFd) {
    let (began, delay) = enter(|kernel| {
        let usual = MIN_SYNC_TIME + kernel.random.up_to(SYNC_JITTER);
        (kernel.now, usual + kernel.host().disk.sync_delay)
    });
    threads::block(Wait::Timeout, Some(delay));
    enter(|kernel| {
        if let Some(file) = kernel.files.open.get(&fd).cloned() {
            let disk = &mut kernel.host().disk;
            disk.writes
                .retain(|write| write.at > began || write.inode != file.inode);
            disk.names
                .retain(|name| name.at > began || name.path.parent() != Some(&file.path));
        }
    });
}

impl Files {
    pub(super) fn forget(&mut self, fd: RawFd) {
        self.open.remove(&fd);
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl Kernel {
    pub(super) fn open(&mut self, path: &Path, flags: i32, mode: u32) -> Result<RawFd> {
        if !path.starts_with(ROOT) && HIDDEN.iter().any(|dir| path.starts_with(dir)) {
            let text = self
                .host_file(&path.to_string_lossy())
                .ok_or(Errno::NOENT)?;
            let file = memfd_create("host", MemfdFlags::CLOEXEC)?;
            rustix::io::pwrite(&file, text.as_bytes(), 0)?;
            return Ok(file.into_raw_fd());
        }
        let flags = OFlags::from_bits_retain(flags.cast_unsigned());
        let is_new = flags.contains(OFlags::CREATE) && !path.exists();
        let file = rustix::fs::open(path, flags, Mode::from_bits_truncate(mode))?;
        let inode = Inode(rustix::fs::fstat(&file)?.st_ino);
        let fd = file.into_raw_fd();
        self.own(fd);
        if is_new {
            let number = self.files.next_number();
            self.files.births.insert(inode, number);
            self.record_name(path, None, None);
        }
        if path.starts_with(&self.host().disk.dir) {
            let reopen = || File::options().read(true).write(true).open(path);
            let handle = flags.intersects(OFlags::WRONLY | OFlags::RDWR).then(reopen);
            let handle =
                handle.map(|handle| Arc::new(handle.expect("an open file can be opened again")));
            let path = path.to_owned();
            self.files.open.insert(
                fd,
                OpenFile {
                    path,
                    inode,
                    handle,
                },
            );
        }
        Ok(fd)
    }

    /// Checks for space, and saves the bytes that a write replaces. Without an offset, it appends.
    pub(super) fn before_write(
        &mut self,
        fd: RawFd,
        offset: Option<u64>,
        length: usize,
    ) -> Result<()> {
        let Some(OpenFile {
            inode,
            handle: Some(file),
            ..
        }) = self.files.open.get(&fd).cloned()
        else {
            return Ok(());
        };
        let old_length = rustix::fs::fstat(&file)?.st_size.cast_unsigned();
        let (at, offset) = (self.now, offset.unwrap_or(old_length));
        let disk = &mut self.host().disk;
        let grows = offset + length as u64 > old_length;
        if disk.space == Space::Exhausted || (grows && disk.space == Space::Full) {
            return Err(Errno::NOSPC);
        }
        let mut old_bytes = vec![0; length];
        rustix::io::pread(&file, &mut old_bytes[..], offset)?;
        disk.write_back(at);
        disk.writes.push(UnsyncedWrite {
            at,
            inode,
            file,
            offset,
            old_bytes,
            old_length,
        });
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> Result<()> {
        let replaced = self.spare_link(to);
        rustix::fs::rename(from, to)?;
        if to.is_dir() || from.parent() != to.parent() {
            self.host().disk.commit_names();
        } else {
            self.record_name(to, Some(from), replaced);
        }
        Ok(())
    }

    pub(super) fn unlink(&mut self, path: &Path) -> Result<()> {
        let removed = self.spare_link(path);
        rustix::fs::unlink(path)?;
        self.record_name(path, None, removed);
        Ok(())
    }

    fn spare_link(&mut self, path: &Path) -> Option<SpareLink> {
        let link = Path::new(ROOT).join(format!(".removed-{}", self.files.next_number()));
        fs::hard_link(path, &link).ok().map(|()| SpareLink(link))
    }

    fn record_name(&mut self, path: &Path, from: Option<&Path>, replaced: Option<SpareLink>) {
        let (at, disk) = (self.now, &mut self.host().disk);
        if path.starts_with(&disk.dir) {
            let (path, renamed_from) = (path.to_owned(), from.map(Path::to_owned));
            disk.names.push(UnsyncedName {
                at,
                path,
                renamed_from,
                replaced,
            });
        }
    }
}

impl Disk {
    pub(super) fn new(dir: PathBuf) -> Disk {
        Disk {
            dir,
            space: Space::Free,
            sync_delay: Duration::ZERO,
            writes: Vec::new(),
            names: Vec::new(),
        }
    }

    pub(super) fn commit_names(&mut self) {
        self.names.clear();
    }

    /// Each file keeps none, some, or all of its unsynced sectors. Each directory goes back to a
    /// state that it had since its last sync.
    pub(super) fn lose_power(&mut self, now: Duration, random: &mut Random) {
        self.write_back(now);
        let (mut lost_halves, mut kept) = (BTreeMap::new(), BTreeSet::new());
        for write in self.writes.drain(..).rev() {
            let halves = *lost_halves
                .entry(write.inode)
                .or_insert_with(|| random.below(3));
            write
                .undo(halves, &mut kept, random)
                .expect("a write can be undone");
        }
        let mut is_undoing = BTreeMap::new();
        for name in self.names.drain(..).rev() {
            let dir = name.path.parent().map(Path::to_owned);
            let is_undoing = is_undoing.entry(dir).or_insert(true);
            *is_undoing &= random.below(3) != 0;
            if *is_undoing {
                name.undo();
            }
        }
    }

    fn write_back(&mut self, now: Duration) {
        let is_old = |at: Duration| at + WRITEBACK_DELAY < now;
        self.writes
            .drain(..self.writes.partition_point(|write| is_old(write.at)));
        self.names
            .drain(..self.names.partition_point(|name| is_old(name.at)));
    }
}

impl UnsyncedWrite {
    /// Reverts each sector with probability `halves / 2`, unless a later write to it survived.
    fn undo(
        &self,
        halves: usize,
        kept: &mut BTreeSet<(Inode, u64)>,
        random: &mut Random,
    ) -> io::Result<()> {
        let length = self.file.metadata()?.size();
        let end = length.min(self.offset + self.old_bytes.len() as u64);
        let mut start = self.offset;
        while start < end {
            let next = end.min((start + 1).next_multiple_of(SECTOR_BYTES));
            let position = (self.inode, start / SECTOR_BYTES);
            if kept.contains(&position) || random.below(2) >= halves {
                kept.insert(position);
            } else {
                let sector = (start - self.offset) as usize..(next - self.offset) as usize;
                self.file.write_all_at(&self.old_bytes[sector], start)?;
            }
            start = next;
        }
        if halves == 2 && end > self.old_length {
            self.file.set_len(self.old_length)?;
        }
        Ok(())
    }
}

impl UnsyncedName {
    /// Ignores errors, because the change may have been a removal, or the test may have moved files.
    fn undo(&self) {
        let _ = match &self.renamed_from {
            Some(from) => fs::rename(&self.path, from),
            None => fs::remove_file(&self.path),
        };
        if let Some(link) = &self.replaced {
            let _ = fs::hard_link(&link.0, &self.path);
        }
    }
}

impl Drop for SpareLink {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}
