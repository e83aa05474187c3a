//! Detects whether a task has read its files, with one inotify instance for all tasks.
//!
//! Only `IN_ACCESS` proves a read. An open without a read proves nothing either way, because
//! inotify doesn't report reads from a mapping. A watch ends with the first read, so a program that
//! keeps rereading a file costs nothing.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::{fs, thread};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{CWD, Mode, OFlags, fstat, openat};
use rustix::io::retry_on_intr;

use super::own_file::VerifiedFile;

/// A watch ends after this many opens without a read, so that a program that keeps mapping its
/// file can't keep the daemon busy.
const MAX_OPENS: u32 = 64;

/// `None` if the kernel's limit on inotify instances has been reached.
static INOTIFY: LazyLock<Option<Arc<Inotify>>> = LazyLock::new(Inotify::start);

/// What is known about reads of a file's current content, from the least evidence to the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// No process has had the file open.
    #[default]
    Never,
    /// A read may have been missed.
    Possible,
    /// A process has read the file.
    Read,
}

type Listener = Arc<dyn Fn() + Send + Sync>;

/// Watches the files of one task. The default value watches nothing.
#[derive(Default)]
pub struct ReadTracker {
    /// The [`NewContent::name`](super::NewContent::name) of each file.
    pub(super) names: Vec<String>,
    listener: Option<Listener>,
    /// The name and the watch descriptor of each file, by inode number. The descriptor is absent
    /// if the kernel's limit on watches has been reached.
    files: Mutex<HashMap<u64, (String, Option<i32>)>>,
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

    /// Returns the strongest evidence among the files with this name.
    pub fn access(&self, name: &str) -> Access {
        let files = lock(&self.files);
        let of_file = |id| Some(lock(&self.inotify()?.watches).get(&id)?.access);
        let named = files.values().filter(|file| file.0 == name);
        let found = named.map(|file| file.1.and_then(of_file).unwrap_or(Access::Possible));
        found.max().unwrap_or(Access::Possible)
    }

    /// Returns true once the task's files have been found.
    pub fn has_files(&self) -> bool {
        !lock(&self.files).is_empty()
    }

    /// Records that the task may have read its files before they were watched.
    pub fn doubt(&self) {
        for id in lock(&self.files).values().filter_map(|file| file.1) {
            self.update(id, |watch| watch.raise(Access::Possible));
        }
    }

    /// Watches the files in the directory where an engine prepares a container's secrets and
    /// configs. Call [`doubt`](Self::doubt) unless the container started after this returned.
    ///
    /// # Errors
    /// Fails until the engine has created all of the files.
    pub fn watch_directory(&self, path: &Path) -> io::Result<()> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = openat(CWD, path, flags | OFlags::DIRECTORY, Mode::empty())?;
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
        for (file, name) in files
            .ok_or(io::ErrorKind::NotFound)?
            .iter()
            .zip(&self.names)
        {
            self.watch(file, name, Access::Never);
        }
        Ok(())
    }

    /// The first call starts a thread. It must precede any work in a task's namespace, because a
    /// thread that shares its root directory with another thread can't change namespaces.
    pub(super) fn inotify(&self) -> Option<&'static Inotify> {
        self.listener.as_ref().and_then(|_| INOTIFY.as_deref())
    }

    /// Starts watching a file unless it is already watched, and returns the watch descriptor.
    pub(super) fn watch(&self, file: &VerifiedFile, name: &str, access: Access) -> Option<i32> {
        let add = || self.inotify()?.add(file, access, self.listener.clone()?);
        let mut files = lock(&self.files);
        let entry = files.entry(file.status.st_ino);
        entry.or_insert_with(|| (name.to_owned(), add())).1
    }

    /// Discards the evidence about a file's old content, including events that are still queued.
    pub(super) fn restart(&self, file: &VerifiedFile, name: &str, access: Access) {
        let old = lock(&self.files).remove(&file.status.st_ino);
        self.remove(old.and_then(|pair| pair.1));
        self.watch(file, name, access);
    }

    /// Like [`VerifiedFile::has`], but its one open and one read don't count as the task's.
    pub(super) fn compare(&self, file: &VerifiedFile, name: &str, data: &[u8]) -> io::Result<bool> {
        let Some(id) = self.watch(file, name, Access::Possible) else {
            return file.has(data);
        };
        self.update(id, |watch| watch.own = ReadFlags::OPEN | ReadFlags::ACCESS);
        let is_same = file.has(data);
        self.update(id, |watch| watch.own = ReadFlags::empty());
        is_same
    }

    /// Changes a watch after handling its queued events.
    fn update(&self, id: i32, change: impl FnOnce(&mut Watch)) {
        if let Some(inotify) = self.inotify()
            && let Some(watch) = inotify.drain().get_mut(&id)
        {
            change(watch);
        }
    }

    fn remove(&self, id: Option<i32>) {
        if let Some(id) = id
            && let Some(inotify) = self.inotify()
        {
            lock(&inotify.watches).remove(&id);
            inotify.stop(id);
        }
    }
}

impl Drop for ReadTracker {
    fn drop(&mut self) {
        for (_, id) in lock(&self.files).values() {
            self.remove(*id);
        }
    }
}

struct Watch {
    access: Access,
    opens: u32,
    /// The kinds of events that the daemon is about to cause, once each.
    own: ReadFlags,
    listener: Listener,
}

impl Watch {
    fn raise(&mut self, access: Access) {
        if access > self.access {
            self.access = access;
            (self.listener)();
        }
    }
}

pub(super) struct Inotify {
    descriptor: OwnedFd,
    /// By watch descriptor. The kernel doesn't reuse one until it has handed out 2^31 others.
    watches: Mutex<HashMap<i32, Watch>>,
}

impl Inotify {
    fn start() -> Option<Arc<Self>> {
        let inotify = Arc::new(Self {
            descriptor: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?,
            watches: Mutex::default(),
        });
        let shared = Arc::clone(&inotify);
        let reading = thread::Builder::new().spawn(move || {
            let mut readable = [PollFd::new(&shared.descriptor, PollFlags::IN)];
            while retry_on_intr(|| poll(&mut readable, None)).is_ok() {
                drop(shared.drain());
            }
        });
        reading.ok().map(|_| inotify)
    }

    fn add(&self, file: &VerifiedFile, access: Access, listener: Listener) -> Option<i32> {
        // Lock first, so that no event arrives before its watch is known.
        let mut watches = lock(&self.watches);
        let events = WatchFlags::OPEN | WatchFlags::ACCESS;
        let id = inotify::add_watch(&self.descriptor, file.own_path(), events).ok()?;
        let watch = Watch {
            access,
            opens: 0,
            own: ReadFlags::empty(),
            listener,
        };
        watches.insert(id, watch);
        Some(id)
    }

    fn stop(&self, id: i32) {
        // This fails only if the watch has already ended.
        let _ = inotify::remove_watch(&self.descriptor, id);
    }

    /// Handles all queued events, and returns the watches.
    fn drain(&self) -> MutexGuard<'_, HashMap<i32, Watch>> {
        let mut watches = lock(&self.watches);
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.descriptor, &mut buffer);
        while let Ok(event) = events.next() {
            let kind = event.events();
            if kind.contains(ReadFlags::QUEUE_OVERFLOW) {
                for watch in watches.values_mut() {
                    watch.raise(Access::Possible);
                }
            }
            let Some(watch) = watches.get_mut(&event.wd()) else {
                continue;
            };
            if watch.own.intersects(kind) {
                watch.own.remove(kind);
            } else if kind.contains(ReadFlags::ACCESS) && watch.access < Access::Read {
                watch.raise(Access::Read);
                self.stop(event.wd());
            } else if kind.contains(ReadFlags::OPEN) {
                watch.raise(Access::Possible);
                watch.opens += 1;
                if watch.opens == MAX_OPENS {
                    self.stop(event.wd());
                }
            }
        }
        watches
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    /// Returns a file in memory, and a tracker that watches it as `a`.
    fn watched() -> (VerifiedFile, ReadTracker) {
        let mut file = fs::File::from(memfd_create("a", MemfdFlags::CLOEXEC).unwrap());
        file.write_all(b"data").unwrap();
        let device = fstat(&file).unwrap().st_dev;
        let file = VerifiedFile::verify(file.into(), device, Vec::new());
        let (file, reads) = (file.unwrap().unwrap(), ReadTracker::new(Vec::new(), || {}));
        reads.watch(&file, "a", Access::Never).unwrap();
        (file, reads)
    }

    fn access(reads: &ReadTracker) -> Access {
        drop(reads.inotify().unwrap().drain());
        reads.access("a")
    }

    #[test]
    fn only_a_read_of_the_current_content_by_another_process_counts() {
        let (file, reads) = watched();
        assert_eq!(reads.access("other"), Access::Possible);
        for data in [&b"data"[..], b"longer", b"diff"] {
            assert_eq!(reads.compare(&file, "a", data).unwrap(), data == b"data");
            assert_eq!(access(&reads), Access::Never);
        }
        drop(file.open(OFlags::RDONLY).unwrap());
        assert_eq!(access(&reads), Access::Possible);
        file.has(b"data").unwrap();
        assert_eq!(access(&reads), Access::Read);
        reads.doubt();
        assert_eq!(access(&reads), Access::Read);

        reads.restart(&file, "a", Access::Never);
        file.has(b"data").unwrap();
        reads.restart(&file, "a", Access::Never);
        assert_eq!(access(&reads), Access::Never);
        reads.doubt();
        assert_eq!(access(&reads), Access::Possible);
    }

    #[test]
    fn an_export_does_not_count_as_a_read() {
        let (file, reads) = watched();
        assert_eq!(*crate::change::read::read(&file).unwrap(), b"data");
        assert_eq!(access(&reads), Access::Possible);
    }

    #[test]
    fn a_watch_ends_if_a_file_is_only_ever_opened() {
        let (file, reads) = watched();
        for _ in 0..MAX_OPENS {
            drop(file.open(OFlags::RDONLY).unwrap());
            assert_eq!(access(&reads), Access::Possible);
        }
        file.has(b"data").unwrap();
        assert_eq!(access(&reads), Access::Possible);
    }
}
