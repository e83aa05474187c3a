//! The global allocator, which wipes freed memory and keeps unused buffer pages out of RAM.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    thread,
    time::Duration,
};

use rustix::{
    mm::{Advice, MlockAllFlags, madvise, mlockall},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use zeroizing_alloc::ZeroAlloc;

/// Size of the write buffer that HTTP/2 reserves for each connection (`DEFAULT_BUFFER_CAPACITY` in
/// h2 0.4). An idle session uses only a few hundred bytes, and there may be thousands of sessions.
const WRITE_BUFFER_BYTES: usize = 16 * 1024;
/// Assumed page size. With larger pages, `madvise` fails harmlessly.
const PAGE_BYTES: usize = 4096;

/// How often freed memory is returned to the system.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

/// Allocator that wipes freed memory, because secrets pass through libraries that don't.
///
/// Its methods aren't inlined, because a copy at every call would add megabytes of code.
pub struct Memory(ZeroAlloc<LazyPages<System>>);

/// The global allocator for the binaries.
pub const MEMORY: Memory = Memory(ZeroAlloc(LazyPages(System)));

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

/// An allocator whose 16 KiB blocks aren't backed by pages until they are first written.
///
/// These blocks usually reuse freed memory that is still resident. Without this wrapper, three of a
/// block's four pages would stay resident but unused for the lifetime of the connection.
#[derive(Debug)]
struct LazyPages<A>(A);

#[expect(unsafe_code, reason = "implementing an allocator requires it")]
// SAFETY: every block is passed to and from the inner allocator unchanged, and its contents are
// undefined until its owner writes to it.
unsafe impl<A: GlobalAlloc> GlobalAlloc for LazyPages<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        let block = unsafe { self.0.alloc(layout) };
        if layout.size() == WRITE_BUFFER_BYTES && !block.is_null() {
            let before = block.addr().next_multiple_of(PAGE_BYTES) - block.addr();
            let pages = (WRITE_BUFFER_BYTES - before) / PAGE_BYTES * PAGE_BYTES;
            // If this fails, such as for locked memory, the pages simply stay resident.
            // SAFETY: the pages are inside the block, which has no other owner and hasn't been
            // returned yet. After the call, they read as zeros.
            let _ = unsafe { madvise(block.add(before).cast(), pages, Advice::LinuxDontNeed) };
        }
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { self.0.dealloc(block, layout) };
    }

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

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::FileExt};

    use super::*;

    /// Returns the number of full pages in a block, and how many of them are resident or swapped
    /// out.
    fn pages(block: *const u8) -> (usize, usize) {
        let first = block.addr().div_ceil(PAGE_BYTES);
        let end = (block.addr() + WRITE_BUFFER_BYTES) / PAGE_BYTES;
        let map = File::open("/proc/self/pagemap").unwrap();
        let there = (first..end).filter(|page| {
            let mut entry = [0; 8];
            map.read_exact_at(&mut entry, *page as u64 * 8).unwrap();
            // The page is resident or swapped out.
            u64::from_ne_bytes(entry) >> 62 != 0
        });
        (end - first, there.count())
    }

    #[test]
    #[expect(unsafe_code, reason = "calls the allocator directly")]
    fn reserved_buffers_occupy_no_page_before_a_write() {
        let layout = Layout::from_size_align(WRITE_BUFFER_BYTES, 1).unwrap();
        // SAFETY: each block is freed exactly once, with the allocator and layout that allocated
        // it, and is only written to before it is freed.
        unsafe {
            // Dirty some memory and free it, so that the next blocks reuse it.
            let used: Vec<_> = (0..8).map(|_| System.alloc(layout)).collect();
            for block in used {
                block.write_bytes(1, WRITE_BUFFER_BYTES);
                let (whole, there) = pages(block);
                assert_eq!(whole, there);
                System.dealloc(block, layout);
            }
            let memory = LazyPages(System);
            let blocks: Vec<_> = (0..16).map(|_| memory.alloc(layout)).collect();
            for block in blocks {
                let (whole, there) = pages(block);
                assert!(whole >= 3);
                assert_eq!(there, 0);
                block.write_bytes(1, WRITE_BUFFER_BYTES);
                assert_eq!(pages(block), (whole, whole));
                memory.dealloc(block, layout);
            }
        }
    }
}
