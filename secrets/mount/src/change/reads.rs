//! Tracks whether a task has read its files, across changes to their content.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::{Arc, Mutex};

use rustix::fs::{CWD, Mode, OFlags, StatVfsMountFlags, fstat, fstatvfs, openat};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::inotify::{self, Access, FileWatch, Listener, OwnEvents, WatchError, lock};
use super::own_file::{VerifiedFile, descriptor_path};
use super::resident;
use crate::files::locked_pages::Mapping;

/// Watches the files of one task. The default value watches nothing.
#[derive(Default)]
pub struct ReadTracker {
    /// The [`NewContent::name`](super::NewContent::name) of each file.
    pub(super) names: Vec<String>,
    listener: Option<Listener>,
    /// By inode number.
    files: Mutex<HashMap<u64, TrackedFile>>,
}

/// How many times a tracker has seen a file's content replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rewrites {
    /// The number of times that the content was replaced.
    pub total: u64,
    /// How many of those earlier contents a process may have opened.
    pub opened: u64,
}

/// A snapshot of how many times each of a task's files has been opened.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Opens(HashMap<u64, u32>);

struct TrackedFile {
    name: String,
    /// Absent only while it is being replaced.
    watch: Option<FileWatch>,
    /// The covers that showed the current content while it was written.
    covers: Vec<FileWatch>,
    rewrites: Rewrites,
}

impl TrackedFile {
    fn access(&self) -> Access {
        let watches = self.watch.iter().chain(&self.covers);
        (watches.map(FileWatch::access).max()).unwrap_or(Access::Possible)
    }

    /// Ends the old watch first, because the kernel would give both the same descriptor.
    fn watch_again(&mut self, add: impl FnOnce() -> Option<FileWatch>) {
        self.watch.take_if(|watch| watch.error().is_none());
        self.watch = add();
    }
}

impl ReadTracker {
    /// Creates a tracker for files with these names, in the order that
    /// [`change_files`](super::change_files) expects. `listener` is called when a result changes,
    /// and must not block.
    pub fn new(names: Vec<String>, listener: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            names,
            listener: Some(Arc::new(listener)),
            files: Mutex::default(),
        }
    }

    /// Returns the strongest evidence among the files with this name, up to this moment.
    pub fn access(&self, name: &str) -> Access {
        let files = lock(&self.files);
        let named = files.values().filter(|file| file.name == name);
        (named.map(TrackedFile::access).max()).unwrap_or(Access::Possible)
    }

    /// Returns the sums for the files with any of these names.
    pub fn rewrites(&self, names: &[String]) -> Rewrites {
        let mut sum = Rewrites::default();
        for file in lock(&self.files).values() {
            if names.contains(&file.name) {
                sum.total += file.rewrites.total;
                sum.opened += file.rewrites.opened;
            }
        }
        sum
    }

    /// Returns true once the task's files have been found.
    pub fn has_files(&self) -> bool {
        !lock(&self.files).is_empty()
    }

    /// Returns the reason that a file isn't watched. [`watch_files`](super::watch_files) tries
    /// again.
    pub fn error(&self) -> Option<Arc<WatchError>> {
        let files = lock(&self.files);
        (files.values()).find_map(|file| file.watch.as_ref()?.error().cloned())
    }

    /// Records that the task may have read its files without a watch seeing it.
    pub fn doubt(&self) {
        self.each_watch(FileWatch::doubt);
    }

    /// Returns the opens up to this moment.
    pub fn opens(&self) -> Opens {
        let files = lock(&self.files);
        let counts = (files.iter()).filter_map(|(id, it)| Some((*id, it.watch.as_ref()?.opens())));
        Opens(counts.filter(|(_, count)| *count > 0).collect())
    }

    /// Forgets opens that preceded the task's program, for each file that has had no other access.
    pub fn forget_opens(&self, opens: &Opens) {
        for (id, file) in &*lock(&self.files) {
            if let Some((watch, count)) = file.watch.as_ref().zip(opens.0.get(id)) {
                watch.forget_opens(*count);
            }
        }
    }

    /// Watches the files in the directory where an engine prepares a container's secrets and
    /// configs. Call [`doubt`](Self::doubt) unless the program started after this returned.
    ///
    /// # Errors
    /// Fails until the engine has written all of the files.
    pub fn watch_directory(&self, path: &Path) -> io::Result<()> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = openat(CWD, path, flags | OFlags::DIRECTORY, Mode::empty())?;
        // The engine makes the file system read-only when it has finished.
        if !(fstatvfs(&directory)?.f_flag).contains(StatVfsMountFlags::RDONLY) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let device = fstat(&directory)?.st_dev;
        let entries = fs::read_dir(path)?.flatten().map(|entry| entry.file_name());
        let entries: Vec<_> = entries.collect();
        let open = |name: &String| {
            // A file's name can have the task's ID as an extension.
            let mut entries = entries.iter().map(Path::new);
            let entry = entries.find(|path| path.with_extension("") == Path::new(name))?;
            let descriptor = openat(&directory, entry, flags, Mode::empty()).ok()?;
            VerifiedFile::verify(descriptor, device, Vec::new()).ok()?
        };
        let files: Option<Vec<_>> = self.names.iter().map(open).collect();
        let files = files.ok_or(io::ErrorKind::NotFound)?;
        self.prepare();
        for (file, name) in files.iter().zip(&self.names) {
            resident::lock_once(file);
            self.watch(file, name, Access::Never);
        }
        Ok(())
    }

    /// Must precede any watch, on a thread that doesn't change namespaces.
    pub(super) fn prepare(&self) {
        if self.listener.is_some() {
            inotify::start();
        }
    }

    /// Starts watching a file unless it is already watched.
    pub(super) fn watch(&self, file: &VerifiedFile, name: &str, so_far: Access) {
        let mut files = lock(&self.files);
        match files.get_mut(&file.status.st_ino) {
            Some(known) if known.watch.as_ref().is_some_and(FileWatch::is_attached) => {}
            Some(known) => known.watch_again(|| self.add(file.as_fd(), Access::Possible)),
            None => {
                let tracked = TrackedFile {
                    name: name.to_owned(),
                    watch: self.add(file.as_fd(), so_far),
                    covers: Vec::new(),
                    rewrites: Rewrites::default(),
                };
                files.insert(file.status.st_ino, tracked);
            }
        }
    }

    /// Creates a watch that isn't part of the results until it is passed to
    /// [`restart`](Self::restart).
    pub(super) fn add(&self, file: BorrowedFd<'_>, so_far: Access) -> Option<FileWatch> {
        let listener = self.listener.clone()?;
        Some(FileWatch::add(&descriptor_path(file), so_far, listener))
    }

    /// Records that a watched file has new content. All events so far are about the old content.
    /// `if_opened` is what is known about the new content if a process has opened the old one.
    pub(super) fn restart(&self, file: &VerifiedFile, if_opened: Access, covers: Vec<FileWatch>) {
        if let Some(known) = lock(&self.files).get_mut(&file.status.st_ino) {
            known.rewrites.total += 1;
            // Otherwise, the watch has nothing to forget, and keeping it leaves no gap.
            if known.access() > Access::Never {
                known.rewrites.opened += 1;
                known.watch_again(|| self.add(file.as_fd(), if_opened));
            }
            known.covers = covers;
        }
    }

    /// Runs work that opens the files only with `O_PATH`.
    pub(super) fn look_up<T>(&self, work: impl FnOnce() -> T) -> T {
        self.each_watch(|watch| watch.expect(OwnEvents::Lookups));
        let done = work();
        self.each_watch(|watch| watch.expect(OwnEvents::None));
        done
    }

    /// Opens a file without counting that as the task's open.
    pub(super) fn open(&self, file: &VerifiedFile, access: OFlags) -> io::Result<File> {
        self.own(file, OwnEvents::OneOpen, || file.open(access))
    }

    /// Returns true if a file has this content, without counting that as the task's read.
    pub(super) fn compare(&self, file: &VerifiedFile, name: &str, data: &[u8]) -> io::Result<bool> {
        self.watch(file, name, Access::Possible);
        let mut opened = self.open(file, OFlags::RDONLY)?;
        if opened.metadata()?.len() != data.len() as u64 {
            return Ok(false);
        }
        // inotify merges identical events, so a plain read could hide one of the task's reads.
        let mut content = Zeroizing::new(vec![0; data.len()]);
        let mapping = Mapping::new(opened.as_fd(), content.len());
        if (mapping.and_then(|mapping| mapping.copy_to(&mut content))).is_err() {
            self.own(file, OwnEvents::OneRead, || opened.read_exact(&mut content))?;
        }
        Ok(content.ct_eq(data).into())
    }

    fn own<T>(&self, file: &VerifiedFile, events: OwnEvents, work: impl FnOnce() -> T) -> T {
        let expect = |events| {
            let files = lock(&self.files);
            let known = files.get(&file.status.st_ino);
            if let Some(watch) = known.and_then(|known| known.watch.as_ref()) {
                watch.expect(events);
            }
        };
        expect(events);
        let done = work();
        expect(OwnEvents::None);
        done
    }

    fn each_watch(&self, visit: impl FnMut(&FileWatch)) {
        let files = lock(&self.files);
        files.values().flat_map(|file| &file.watch).for_each(visit);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;
    use crate::change::inotify::MAX_OPENS;

    fn in_memory() -> VerifiedFile {
        let mut file = File::from(memfd_create("a", MemfdFlags::CLOEXEC).unwrap());
        file.write_all(b"data").unwrap();
        let device = fstat(&file).unwrap().st_dev;
        let file = VerifiedFile::verify(file.into(), device, Vec::new());
        file.unwrap().unwrap()
    }

    /// Returns a file in memory, and a tracker that watches it as `a`.
    fn watched() -> (VerifiedFile, ReadTracker) {
        let (file, reads) = (in_memory(), ReadTracker::new(Vec::new(), || {}));
        reads.prepare();
        reads.watch(&file, "a", Access::Never);
        assert_eq!(reads.error(), None);
        (file, reads)
    }

    fn read(file: &VerifiedFile) {
        fs::read(descriptor_path(file.as_fd())).unwrap();
    }

    fn rewrites(reads: &ReadTracker) -> (u64, u64) {
        let found = reads.rewrites(&["a".to_owned()]);
        (found.total, found.opened)
    }

    #[test]
    fn only_a_read_of_the_current_content_by_another_process_counts() {
        let (file, reads) = watched();
        assert_eq!(reads.access("other"), Access::Possible);
        for data in [&b"data"[..], b"longer", b"diff"] {
            assert_eq!(reads.compare(&file, "a", data).unwrap(), data == b"data");
            assert_eq!(reads.access("a"), Access::Never);
        }
        drop(reads.open(&file, OFlags::WRONLY).unwrap());
        assert_eq!(reads.access("a"), Access::Never);
        drop(file.open(OFlags::RDONLY).unwrap());
        assert_eq!(reads.access("a"), Access::Possible);
        read(&file);
        assert_eq!(reads.access("a"), Access::Read);
        reads.doubt();
        assert_eq!(reads.access("a"), Access::Read);

        reads.restart(&file, Access::Never, Vec::new());
        assert_eq!(reads.access("a"), Access::Never);
        reads.doubt();
        assert_eq!(reads.access("a"), Access::Possible);
    }

    #[test]
    fn a_read_just_before_a_rewrite_is_remembered() {
        let (file, reads) = watched();
        reads.restart(&file, Access::Never, Vec::new());
        assert_eq!(rewrites(&reads), (1, 0));
        read(&file);
        reads.restart(&file, Access::Never, Vec::new());
        assert_eq!(
            (rewrites(&reads), reads.access("a")),
            ((2, 1), Access::Never)
        );
        reads.restart(&file, Access::Never, Vec::new());
        assert_eq!(rewrites(&reads), (3, 1));
    }

    #[test]
    fn a_cover_counts_as_its_file() {
        let (file, reads) = watched();
        let cover = in_memory();
        let covers = Vec::from_iter(reads.add(cover.as_fd(), Access::Never));
        reads.restart(&file, Access::Possible, covers);
        assert_eq!(
            (rewrites(&reads), reads.access("a")),
            ((1, 0), Access::Never)
        );
        read(&cover);
        assert_eq!(reads.access("a"), Access::Read);
        reads.restart(&file, Access::Possible, Vec::new());
        assert_eq!(
            (rewrites(&reads), reads.access("a")),
            ((2, 1), Access::Possible)
        );
    }

    #[test]
    fn only_the_opens_before_a_program_can_be_forgotten() {
        let (file, reads) = watched();
        let open = || {
            drop(file.open(OFlags::RDONLY).unwrap());
            reads.opens()
        };
        let (earlier, all) = (open(), open());
        reads.forget_opens(&earlier);
        assert_eq!(reads.access("a"), Access::Possible);
        reads.forget_opens(&all);
        assert_eq!(reads.access("a"), Access::Never);
        reads.look_up(|| read(&file));
        reads.forget_opens(&reads.opens());
        assert_eq!(reads.access("a"), Access::Read);
    }

    #[test]
    fn an_export_does_not_count_as_a_read() {
        let (file, reads) = watched();
        assert_eq!(*crate::change::read::read(&file).unwrap(), b"data");
        assert_eq!(reads.access("a"), Access::Possible);
    }

    #[test]
    fn a_watch_ends_if_a_file_is_only_ever_opened() {
        let (file, reads) = watched();
        for _ in 0..MAX_OPENS {
            drop(file.open(OFlags::RDONLY).unwrap());
            assert_eq!(reads.access("a"), Access::Possible);
        }
        read(&file);
        assert_eq!(reads.access("a"), Access::Possible);
    }
}
