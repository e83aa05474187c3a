//! Simulates the three disk operations for which the daemon bypasses the C library: identifying a
//! file, reading the free space, and allocating space. The real disk's statistics stay hidden, so
//! its free space can't cause a warning.

use std::{io, path::Path, sync::Arc};

use rustix::io::Errno;
use waxseal_raft_store::{Disk, DiskFile, FileIdentity, OpenMode};
use waxseal_tests::fault::FaultyDisk;

use crate::os::{Host, Space, birth_number};

const FREE_BYTES: u64 = 100 << 30;

#[derive(Debug)]
pub(super) struct HostDisk {
    host: Host,
    inner: FaultyDisk,
}

#[derive(Debug)]
struct HostFile {
    host: Host,
    inner: Arc<dyn DiskFile>,
}

impl HostDisk {
    pub(super) fn new(host: Host, inner: FaultyDisk) -> HostDisk {
        HostDisk { host, inner }
    }
}

impl Disk for HostDisk {
    fn identity(&self, path: &Path) -> io::Result<Option<FileIdentity>> {
        Ok(self.inner.identity(path)?.map(|real| {
            let number = birth_number(real.inode.1);
            FileIdentity {
                inode: (0, number),
                born: Some(number),
            }
        }))
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<Option<u64>> {
        Ok(Some(
            u64::from(self.host.space() == Space::Free) * FREE_BYTES,
        ))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let (host, inner) = (self.host, self.inner.open(path, mode)?);
        Ok(Arc::new(HostFile { host, inner }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.sync_dir(dir)
    }
}

impl DiskFile for HostFile {
    fn allocate(&self, len: u64) -> io::Result<()> {
        if len > self.len()? && self.host.space() != Space::Free {
            return Err(Errno::NOSPC.into());
        }
        // The first call applies the fault rules. The rest of the file is sparse, which is faster.
        self.inner.allocate(1)?;
        self.inner.set_len(len.max(self.len()?))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.inner.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.inner.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
}
