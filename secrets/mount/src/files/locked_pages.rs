//! Keeps memory pages out of swap when the tmpfs can't guarantee that itself.

use std::ffi::{OsStr, c_void};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::ptr;

use rustix::fs::{Dir, FileType, Mode, OFlags};
use rustix::mm::{MapFlags, ProtFlags, mlock, mmap, mmap_anonymous, munmap};

/// Locks a buffer's pages in memory for the lifetime of the process, subject to `RLIMIT_MEMLOCK`.
/// Pages that are shared with a forked child stay locked.
///
/// # Errors
/// Fails if the limit is too low.
pub fn lock_memory(buffer: &mut [u8]) -> io::Result<()> {
    if buffer.is_empty() {
        return Ok(());
    }
    // SAFETY: the range belongs to a live buffer, and locking doesn't modify it.
    Ok(unsafe { mlock(buffer.as_mut_ptr().cast(), buffer.len()) }?)
}

/// A shared file mapping that only the kernel accesses. It is unmapped on drop.
#[derive(Debug)]
pub(crate) struct Mapping {
    start: *mut c_void,
    len: usize,
}

// SAFETY: the pointer is never dereferenced, and any thread may lock or unmap the range.
unsafe impl Send for Mapping {}

impl Mapping {
    /// Maps `len` bytes of a file for reading. `len` must not be 0.
    pub(crate) fn new(file: BorrowedFd<'_>, len: usize) -> io::Result<Self> {
        let protection = ProtFlags::READ;
        // SAFETY: the kernel chooses the address, so no other memory is affected.
        let start = unsafe { mmap(ptr::null_mut(), len, protection, MapFlags::SHARED, file, 0) }?;
        Ok(Self { start, len })
    }

    /// Like [`new`](Self::new), but also locks the pages.
    pub(crate) fn locked(file: BorrowedFd<'_>, len: usize) -> io::Result<Self> {
        let mapping = Self::new(file, len)?;
        mapping.lock()?;
        Ok(mapping)
    }

    /// Locks the pages until the mapping is dropped.
    pub(crate) fn lock(&self) -> io::Result<()> {
        // SAFETY: the range belongs to this mapping.
        Ok(unsafe { mlock(self.start, self.len) }?)
    }

    /// Like [`lock`](Self::lock), but fails unless `len` more bytes could be locked afterward.
    pub(crate) fn lock_with_reserve(&self, len: usize) -> io::Result<()> {
        // SAFETY: the kernel chooses the address, so no other memory is affected.
        let start =
            unsafe { mmap_anonymous(ptr::null_mut(), len, ProtFlags::READ, MapFlags::PRIVATE) }?;
        let reserve = Self { start, len };
        reserve.lock().and_then(|()| self.lock())
    }

    /// Fills `buffer` from the start of the mapping. The kernel copies the data, so a truncated
    /// file causes an error instead of `SIGBUS`.
    pub(crate) fn copy_to(&self, buffer: &mut [u8]) -> io::Result<()> {
        File::open("/proc/self/mem")?.read_exact_at(buffer, self.start.addr() as u64)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range was mapped by `new`, and nothing else points into it. On failure,
        // the mapping stays until the process exits, which is harmless.
        let _ = unsafe { munmap(self.start, self.len) };
    }
}

/// Files whose pages are kept out of swap until this value is dropped.
#[derive(Debug, Default)]
pub struct LockedPages {
    mappings: Vec<Mapping>,
}

impl LockedPages {
    /// Locks the pages of all files under `dir`, the root of a [`FilesTmpfs`](crate::FilesTmpfs).
    ///
    /// # Errors
    /// Fails if a file can't be opened or `RLIMIT_MEMLOCK` is too low.
    pub fn lock(dir: BorrowedFd<'_>) -> io::Result<Self> {
        let mut pages = Self::default();
        pages.add_directory(dir)?;
        Ok(pages)
    }

    fn add_directory(&mut self, dir: BorrowedFd<'_>) -> io::Result<()> {
        for entry in Dir::read_from(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            let path = Path::new(OsStr::from_bytes(name.to_bytes()));
            if entry.file_type() == FileType::Directory {
                let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let below = rustix::fs::openat(dir, path, flags, Mode::empty())?;
                self.add_directory(below.as_fd())?;
            } else {
                self.add(dir, path)?;
            }
        }
        Ok(())
    }

    pub(crate) fn add(&mut self, dir: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let file = rustix::fs::openat(dir, name, flags, Mode::empty())?;
        let size = rustix::fs::fstat(&file)?.st_size;
        let len = usize::try_from(size).map_err(|_| io::ErrorKind::FileTooLarge)?;
        if len > 0 {
            self.mappings.push(Mapping::locked(file.as_fd(), len)?);
        }
        Ok(())
    }
}
