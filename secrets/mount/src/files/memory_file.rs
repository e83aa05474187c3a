//! A file that exists only in one process's memory, and that root can read from another process.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};

use rustix::fs::{MemfdFlags, Mode, OFlags, fstat, memfd_create, open};
use zeroize::Zeroizing;

use super::locked_pages::Mapping;

const NAME: &str = "waxseal-value";

/// An anonymous file. It stays out of swap if `RLIMIT_MEMLOCK` allows that.
#[derive(Debug)]
pub struct MemoryFile {
    file: File,
    inode: u64,
    _pages: Option<Mapping>,
}

impl MemoryFile {
    /// Creates a file with this content.
    ///
    /// # Errors
    /// Fails if the process is out of descriptors or memory.
    pub fn new(data: &[u8]) -> io::Result<Self> {
        let mut file = File::from(memfd_create(NAME, MemfdFlags::CLOEXEC)?);
        file.set_len(data.len() as u64)?;
        let pages = Mapping::locked(file.as_fd(), data.len().max(1)).ok();
        file.write_all(data)?;
        Ok(Self {
            inode: fstat(&file)?.st_ino,
            file,
            _pages: pages,
        })
    }

    /// Returns the descriptor and inode numbers for [`read_memory_file`].
    pub fn location(&self) -> (u32, u64) {
        (self.file.as_raw_fd().cast_unsigned(), self.inode)
    }
}

/// Returns the content of another process's [`MemoryFile`]. Requires root.
///
/// # Errors
/// Fails with [`io::ErrorKind::NotFound`] if the process has closed the file.
pub fn read_memory_file(pid: u32, descriptor: u32, inode: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    let path = format!("/proc/{pid}/fd/{descriptor}");
    let found = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    // The descriptor's number may have been reused for any other file.
    let itself = format!("/proc/self/fd/{}", found.as_raw_fd());
    let is_ours = fs::read_link(&itself)?.as_os_str() == &*format!("/memfd:{NAME} (deleted)");
    if !is_ours || fstat(&found)?.st_ino != inode {
        return Err(io::ErrorKind::NotFound.into());
    }
    fs::read(itself).map(Zeroizing::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_file_is_read() {
        let pid = std::process::id();
        let [file, other] = [b"one", b"two"].map(|data| MemoryFile::new(data).unwrap());
        let (descriptor, inode) = file.location();
        read_memory_file(pid, other.location().0, inode).unwrap_err();
        let plain = tempfile::tempfile().unwrap();
        let number = plain.as_raw_fd().cast_unsigned();
        read_memory_file(pid, number, fstat(&plain).unwrap().st_ino).unwrap_err();
        assert_eq!(*read_memory_file(pid, descriptor, inode).unwrap(), b"one");
    }
}
