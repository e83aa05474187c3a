//! File operations used by the store, behind a trait so that tests can simulate the disk.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::StatVfs;

use crate::atomic::{PRIVATE_DIR_MODE, PRIVATE_FILE_MODE};

/// The mode in which a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Creates a file with mode 0600, failing if it already exists.
    CreateNew,
}

/// Identifies a file and distinguishes it from its copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileIdentity {
    /// Device and inode numbers.
    pub inode: (u64, u64),
    /// Creation time in nanoseconds since the Unix epoch, if the file system records it. A copy has
    /// a different creation time, but renames and writes don't change it.
    pub born: Option<u64>,
}

/// A path together with the identity of the file expected at that path.
#[derive(Debug)]
pub(crate) struct NamedFile {
    path: PathBuf,
    identity: Option<FileIdentity>,
}

impl NamedFile {
    /// Records the identity of the file currently at `path`.
    pub(crate) fn at(disk: &dyn Disk, path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            // If its identity is unknown, the file is assumed to stay in place.
            identity: disk.identity(path).ok().flatten(),
        }
    }

    /// Returns whether the file is still at its path. Costs one `stat` call.
    pub(crate) fn is_in_place(&self, disk: &dyn Disk) -> bool {
        let Some(known) = &self.identity else {
            return true;
        };
        match disk.identity(&self.path) {
            Ok(Some(found)) => found.inode == known.inode,
            Ok(None) => true,
            // Other errors don't mean that the file is gone.
            Err(err) => !matches!(
                err.kind(),
                io::ErrorKind::NotFound
                    | io::ErrorKind::NotADirectory
                    | io::ErrorKind::StaleNetworkFileHandle
            ),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// A file system. Changes aren't durable until they are synced.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Opens or creates a file. A new directory entry is durable after [`Self::sync_dir`].
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file, replacing any file at `to`. Durable after [`Self::sync_dir`].
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. The removal is durable after [`Self::sync_dir`].
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Returns the sorted names of the files in a directory.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory and its parents with mode 0700. Does nothing if it already exists.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes a directory's entries durable.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the identity of the file at a path, or `None` if the disk can't provide one.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system, such as `NotFound`.
    fn identity(&self, _path: &Path) -> io::Result<Option<FileIdentity>> {
        Ok(None)
    }
    /// Returns the free bytes on a directory's file system, or `None` if unknown.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        Ok((self.statistics(dir)?).map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize)))
    }
    /// Returns the size and usage of a directory's file system, or `None` if unknown.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn statistics(&self, _dir: &Path) -> io::Result<Option<StatVfs>> {
        Ok(None)
    }
}

/// An open file.
pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Reads into the buffer and returns the number of bytes read, or 0 at the end of the file.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes some or all of `bytes` and returns the number of bytes written.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;
    /// Makes the contents durable, along with the metadata needed to read them (`fdatasync`).
    ///
    /// # Errors
    /// Returns any I/O error from the operating system. After an error, the contents on disk are
    /// unknown, and syncing again doesn't fix that.
    fn sync_data(&self) -> io::Result<()>;
    /// Allocates `len` bytes that read as zeros.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system, such as `StorageFull`.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Truncates the file. The new length is durable after a sync.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file is empty.
    ///
    /// # Errors
    /// Returns any I/O error from the operating system.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Writes all of `bytes`.
    ///
    /// # Errors
    /// Returns any error from [`Self::write_at`]. Some bytes may already have been written.
    fn write_all_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.write_at(bytes, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    bytes = &bytes[written..];
                    offset += written as u64;
                }
                Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
                Err(err) => return Err(err),
            }
        }
        Ok(())
    }

    /// Reads until the buffer is full or the file ends, and returns the number of bytes read.
    ///
    /// # Errors
    /// Returns any error from [`Self::read_at`].
    fn read_full_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
                Err(err) => return Err(err),
            }
        }
        Ok(filled)
    }
}

/// The real file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsDisk;

impl Disk for OsDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options
            .read(true)
            .custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed());
        match mode {
            OpenMode::Read => {}
            OpenMode::ReadWrite => {
                options.write(true);
            }
            OpenMode::CreateNew => {
                options.write(true).create_new(true).mode(PRIVATE_FILE_MODE);
            }
        }
        Ok(Arc::new(options.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            // The store's file names are all ASCII, so non-UTF-8 names can be skipped.
            names.extend(entry?.file_name().into_string().ok());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(PRIVATE_DIR_MODE)
            .create(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        wait_for_disk(|| File::open(dir)?.sync_all())
    }

    fn identity(&self, path: &Path) -> io::Result<Option<FileIdentity>> {
        use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
        let wanted = StatxFlags::INO | StatxFlags::BTIME;
        let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, wanted)?;
        let has_birth_time = found.stx_mask & StatxFlags::BTIME.bits() != 0;
        let seconds = u64::try_from(found.stx_btime.tv_sec).ok();
        let born = seconds.filter(|_| has_birth_time).map(|seconds| {
            let nanos = u64::from(found.stx_btime.tv_nsec);
            seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
        });
        let device = u64::from(found.stx_dev_major) << 32 | u64::from(found.stx_dev_minor);
        Ok(Some(FileIdentity {
            inode: (device, found.stx_ino),
            born,
        }))
    }

    fn statistics(&self, dir: &Path) -> io::Result<Option<StatVfs>> {
        Ok(Some(rustix::fs::statvfs(dir)?))
    }
}

impl DiskFile for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        FileExt::write_at(self, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        wait_for_disk(|| File::sync_data(self))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        match fallocate(self, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            // On file systems without fallocate, write zeros.
            Err(rustix::io::Errno::OPNOTSUPP) => write_zeros(self, len),
            Err(err) => Err(err.into()),
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        File::set_len(self, len)
    }

    fn len(&self) -> io::Result<u64> {
        self.metadata().map(|meta| meta.len())
    }
}

/// Runs a disk sync. On a Tokio worker thread, this function first moves the thread's async tasks
/// to another thread. Otherwise, a slow disk could stall all of the daemon's timers and
/// connections.
fn wait_for_disk(sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    use tokio::runtime::{Handle, RuntimeFlavor};
    if Handle::try_current()
        .is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
    {
        tokio::task::block_in_place(sync)
    } else {
        sync()
    }
}

fn write_zeros(file: &File, len: u64) -> io::Result<()> {
    let zeros = vec![0; 1 << 20];
    let mut offset = 0;
    while offset < len {
        let part = zeros
            .len()
            .min(usize::try_from(len - offset).unwrap_or(usize::MAX));
        DiskFile::write_all_at(file, &zeros[..part], offset)?;
        offset += part as u64;
    }
    Ok(())
}
