//! Detects reads of a file, with one inotify instance for the whole process.
//!
//! Only `IN_ACCESS` proves a read. An open without a read proves nothing either way, because
//! inotify doesn't report reads from a mapping. A watch ends with the first read, so a program that
//! keeps rereading a file costs nothing.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create, open};
use rustix::io::{Errno, retry_on_intr};

use super::own_file::descriptor_path;

/// A watch ends after this many opens without a read, so that a program that keeps mapping its
/// file can't keep the daemon busy.
pub(super) const MAX_OPENS: u32 = 64;

static INOTIFY: OnceLock<Arc<Inotify>> = OnceLock::new();
/// Why the last attempt to create [`INOTIFY`] failed. Locked during an attempt.
static START_ERROR: Mutex<Errno> = Mutex::new(Errno::AGAIN);
/// The latest error, for as long as a file isn't watched because of it.
static PROBLEM: Mutex<Weak<WatchError>> = Mutex::new(Weak::new());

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

/// The reason that a file isn't watched.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The process has no inotify instance.
    #[error(
        "can't create an inotify instance: {0}; raise the sysctl fs.inotify.max_user_instances"
    )]
    Instance(Errno),
    /// The kernel rejected the watch.
    #[error("can't add an inotify watch: {0}; raise the sysctl fs.inotify.max_user_watches")]
    Watch(Errno),
}

/// Returns the reason that some files aren't watched, if there are any.
pub fn watch_problem() -> Option<Arc<WatchError>> {
    lock(&PROBLEM).upgrade()
}

/// Called when a watch's result changes. It must not block or use a watch.
pub(super) type Listener = Arc<dyn Fn() + Send + Sync>;

/// Watches one file until it is dropped. A file must not have two watches.
pub struct FileWatch(Result<i32, Arc<WatchError>>);

impl FileWatch {
    /// Starts watching a file that only the daemon can replace. `so_far` describes the time before
    /// this call. Don't call this from a thread that changes namespaces.
    pub fn new(path: &Path, so_far: Access) -> Self {
        start();
        Self::add(path, so_far, Arc::new(|| {}))
    }

    /// Returns the evidence up to this moment.
    pub fn access(&self) -> Access {
        (self.update(|watch| watch.access)).unwrap_or(Access::Possible)
    }

    /// Returns the error if the watch couldn't be added. A new watch may succeed.
    pub fn error(&self) -> Option<&Arc<WatchError>> {
        self.0.as_ref().err()
    }

    /// Like [`new`](Self::new), but for any thread. Call [`start`] first.
    pub(super) fn add(path: &Path, so_far: Access, listener: Listener) -> Self {
        let added = match INOTIFY.get() {
            Some(inotify) => (inotify.add(path, so_far, listener)).map_err(WatchError::Watch),
            None => Err(WatchError::Instance(*lock(&START_ERROR))),
        };
        Self(added.map_err(|error| {
            let mut problem = lock(&PROBLEM);
            let known = problem.upgrade().filter(|known| **known == error);
            let error = known.unwrap_or_else(|| Arc::new(error));
            *problem = Arc::downgrade(&error);
            error
        }))
    }

    /// Returns false if the watch failed, or if the file's file system is gone.
    pub(super) fn is_attached(&self) -> bool {
        self.update(|watch| !watch.is_unmounted).unwrap_or(false)
    }

    pub(super) fn doubt(&self) {
        self.update(|watch| watch.raise(Access::Possible));
    }

    pub(super) fn opens(&self) -> u32 {
        self.update(|watch| watch.opens).unwrap_or(0)
    }

    /// Forgets the opens if there have been exactly this many, and nothing else is known.
    pub(super) fn forget_opens(&self, count: u32) {
        self.update(|watch| {
            let is_complete = (1..MAX_OPENS).contains(&count) && watch.opens == count;
            if is_complete && watch.access == Access::Possible {
                (watch.access, watch.opens) = (Access::Never, 0);
            }
        });
    }

    /// Sets the events that the daemon is about to cause.
    pub(super) fn expect(&self, own: OwnEvents) {
        self.update(|watch| watch.own = own);
    }

    /// Handles all queued events, and then calls `change` with the watch.
    fn update<T>(&self, change: impl FnOnce(&mut Watch) -> T) -> Option<T> {
        let id = self.0.as_ref().ok()?;
        INOTIFY.get()?.drain().get_mut(id).map(change)
    }
}

impl Drop for FileWatch {
    fn drop(&mut self) {
        if let (Ok(id), Some(inotify)) = (&self.0, INOTIFY.get()) {
            lock(&inotify.watches).remove(id);
            inotify.stop(*id);
        }
    }
}

/// Events that don't count as a task's.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnEvents {
    None,
    OneOpen,
    OneRead,
    /// Any number of `O_PATH` opens, which kernels before 6.5 report like other opens.
    Lookups,
}

/// Creates the inotify instance unless it exists. This starts a thread, so it must precede any work
/// in a task's namespace: a thread that shares its root directory with another thread can't change
/// namespaces.
pub(super) fn start() {
    let mut last_error = lock(&START_ERROR);
    if INOTIFY.get().is_none() {
        match Inotify::start() {
            Ok(inotify) => drop(INOTIFY.set(inotify)),
            Err(error) => *last_error = error,
        }
    }
}

struct Watch {
    access: Access,
    opens: u32,
    own: OwnEvents,
    is_unmounted: bool,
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

struct Inotify {
    descriptor: OwnedFd,
    reports_lookups: bool,
    /// By watch descriptor. The kernel doesn't reuse one until it has handed out 2^31 others.
    watches: Mutex<HashMap<i32, Watch>>,
}

impl Inotify {
    fn start() -> Result<Arc<Self>, Errno> {
        let descriptor = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let inotify = Arc::new(Self {
            reports_lookups: reports_lookups(&descriptor).unwrap_or(false),
            descriptor,
            watches: Mutex::default(),
        });
        let shared = Arc::clone(&inotify);
        let reading = thread::Builder::new().spawn(move || {
            let mut readable = [PollFd::new(&shared.descriptor, PollFlags::IN)];
            while retry_on_intr(|| poll(&mut readable, None)).is_ok() {
                drop(shared.drain());
            }
        });
        let errno = |error: io::Error| Errno::from_io_error(&error).unwrap_or(Errno::AGAIN);
        reading.map(|_| inotify).map_err(errno)
    }

    fn add(&self, path: &Path, access: Access, listener: Listener) -> Result<i32, Errno> {
        // Lock first, so that no event arrives before its watch is known.
        let mut watches = lock(&self.watches);
        let events = WatchFlags::OPEN | WatchFlags::ACCESS;
        let id = inotify::add_watch(&self.descriptor, path, events)?;
        let watch = Watch {
            access,
            opens: 0,
            own: OwnEvents::None,
            is_unmounted: false,
            listener,
        };
        watches.insert(id, watch);
        Ok(id)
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
                    watch.opens = watch.opens.saturating_add(1);
                }
            }
            let Some(watch) = watches.get_mut(&event.wd()) else {
                continue;
            };
            watch.is_unmounted |= kind.contains(ReadFlags::UNMOUNT);
            let is_open = kind.contains(ReadFlags::OPEN);
            let is_read = kind.contains(ReadFlags::ACCESS);
            match watch.own {
                OwnEvents::OneOpen if is_open => watch.own = OwnEvents::None,
                OwnEvents::OneRead if is_read => watch.own = OwnEvents::None,
                OwnEvents::Lookups if is_open && self.reports_lookups => {}
                _ if is_read && watch.access < Access::Read => {
                    watch.raise(Access::Read);
                    self.stop(event.wd());
                }
                _ if is_open => {
                    watch.raise(Access::Possible);
                    watch.opens += 1;
                    if watch.opens >= MAX_OPENS {
                        self.stop(event.wd());
                    }
                }
                _ => {}
            }
        }
        watches
    }
}

/// Tests whether this kernel reports an `O_PATH` open. The instance must have no other watches.
fn reports_lookups(instance: &OwnedFd) -> Result<bool, Errno> {
    let file = memfd_create("waxseal-probe", MemfdFlags::CLOEXEC)?;
    let path = descriptor_path(file.as_fd());
    let id = inotify::add_watch(instance, &path, WatchFlags::OPEN)?;
    let opened = open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let mut buffer = [MaybeUninit::uninit(); 256];
    let has_event = inotify::Reader::new(instance, &mut buffer).next().is_ok();
    inotify::remove_watch(instance, id)?;
    opened.map(|_| has_event)
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
