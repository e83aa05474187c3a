//! The global allocator, which wipes freed memory, and the limits on how much memory stays in use.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    thread,
    time::Duration,
};

use rustix::{
    mm::{MlockAllFlags, mlockall},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use zeroizing_alloc::ZeroAlloc;

/// How often freed memory is returned to the system.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

/// Allocator that wipes freed memory, because secrets pass through libraries that don't.
///
/// Its methods aren't inlined, because a copy at every call would add megabytes of code.
pub struct Memory(ZeroAlloc<System>);

/// The global allocator for the binaries.
pub const MEMORY: Memory = Memory(ZeroAlloc(System));

#[expect(unsafe_code, reason = "implementing an allocator requires it")]
// SAFETY: every call is passed to the inner allocator unchanged. The default `realloc` calls
// `dealloc`, so it wipes the old block too.
unsafe impl GlobalAlloc for Memory {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { self.0.alloc(layout) }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { self.0.dealloc(block, layout) };
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { self.0.alloc_zeroed(layout) }
    }
}

/// Keeps all of this process's current and future memory out of swap.
///
/// # Errors
/// Fails unless the process may lock any amount of memory. Under a limit, later allocations would
/// fail and abort the process.
pub(crate) fn lock_all() -> std::io::Result<()> {
    let limit = getrlimit(Resource::Memlock);
    // With a limit of zero, the call succeeds only if the limit doesn't apply to this process.
    let current = limit.current.and(Some(0));
    setrlimit(Resource::Memlock, Rlimit { current, ..limit })?;
    let locked = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    setrlimit(Resource::Memlock, limit)?;
    Ok(locked?)
}

/// Limits the number of glibc heaps (arenas) to one per runtime worker thread, one for the main
/// thread, and one for the log thread. Threads that start later share these heaps. Call this before
/// starting the runtime. `MALLOC_ARENA_MAX` overrides the limit.
///
/// By default, glibc gives every new thread its own heap, up to eight per core. Each heap keeps
/// some freed memory, so memory use would rise whenever the pool of blocking threads grew.
#[cfg(target_env = "gnu")]
pub(crate) fn limit_heaps(workers: usize) {
    if std::env::var_os("MALLOC_ARENA_MAX").is_none()
        && let Ok(heaps) = (workers + 2).try_into()
    {
        #[expect(unsafe_code, reason = "calls the C library")]
        // SAFETY: this parameter accepts any positive number; see mallopt(3).
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, heaps);
        }
    }
}

#[cfg(not(target_env = "gnu"))]
pub(crate) fn limit_heaps(_workers: usize) {}

/// Starts a thread that returns freed pages to the system every [`TRIM_INTERVAL`]. A burst of joins
/// or a root rotation needs memory only briefly, but the system allocator would hold on to it.
pub(crate) fn start_trimming() {
    set_thresholds();
    let rounds = || {
        loop {
            thread::sleep(TRIM_INTERVAL);
            trim();
        }
    };
    let started = thread::Builder::new()
        .name("memory".to_owned())
        .spawn(rounds);
    if let Err(error) = started {
        tracing::warn!(%error, "failed to start the thread that returns freed memory to the system");
    }
}

/// Makes the heap reuse the buffers that every large write needs, and return larger ones, such as
/// whole log segments, to the system immediately. By default, glibc derives both thresholds from
/// the largest block that was ever freed.
///
/// Each heap may keep up to the trim threshold, which even [`trim`] doesn't release. The threshold
/// must stay below the 1 MiB buffer for writing a snapshot. Otherwise, memory use grows by that
/// amount whenever a snapshot is written on a different heap.
#[cfg(target_env = "gnu")]
fn set_thresholds() {
    #[expect(unsafe_code, reason = "calls the C library")]
    // SAFETY: both parameters accept any positive size up to 32 MiB; see mallopt(3).
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 2 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 512 << 10);
    }
}

#[cfg(not(target_env = "gnu"))]
fn set_thresholds() {}

#[cfg(target_env = "gnu")]
fn trim() {
    #[expect(unsafe_code, reason = "calls the C library")]
    // SAFETY: any thread may call this function at any time; see malloc_trim(3).
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(not(target_env = "gnu"))]
fn trim() {}
