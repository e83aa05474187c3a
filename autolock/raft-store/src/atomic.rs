//! Atomic file replacement. A reader sees either the old or the new contents, even after a power
//! failure.

use std::io;
use std::path::{Path, PathBuf};

use crate::{Disk, OpenMode};

/// The mode for files that contain keys or sealed data.
pub const PRIVATE_FILE_MODE: u32 = 0o600;

/// The mode for directories that contain private files.
pub const PRIVATE_DIR_MODE: u32 = 0o700;

/// The filename suffix used while a file is being written.
pub(crate) const TEMPORARY_SUFFIX: &str = ".tmp";

/// Writes `bytes` under a temporary name (mode 0600), syncs the file, renames it to `path`, and
/// syncs the directory. When this returns, the new contents are durable. If it fails or is
/// interrupted, `path` has either the old or the new contents.
///
/// # Errors
/// Returns any I/O error from the disk. `path` is never partially written.
pub fn write_atomically(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let temporary = temporary_name(path);
    let result = write_temporary(disk, &temporary, bytes).and_then(|()| {
        disk.rename(&temporary, path)?;
        disk.sync_dir(dir)
    });
    if result.is_err() {
        // Free the temporary file's space. If removal fails, the next write replaces the file.
        let _ = disk.remove(&temporary);
    }
    result
}

/// Returns the temporary path used while a file is being written.
pub(crate) fn temporary_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TEMPORARY_SUFFIX);
    name.into()
}

fn write_temporary(disk: &dyn Disk, temporary: &Path, bytes: &[u8]) -> io::Result<()> {
    // An interrupted write may have left a file behind.
    match disk.remove(temporary) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
        _ => {}
    }
    let file = disk.open(temporary, OpenMode::CreateNew)?;
    file.write_all_at(bytes, 0)?;
    file.sync_data()
}
