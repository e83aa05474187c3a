//! A file that gets its final name only after it is completely written.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::{
    failure::Failure,
    output::{self, shown},
};

/// Suffix of a file that is still being written.
pub(super) const UNFINISHED: &str = ".unfinished";

/// A file being written. It is removed if dropped before it is finished.
#[derive(Debug)]
pub(crate) struct NewFile {
    pub(crate) file: File,
    unfinished: PathBuf,
    path: PathBuf,
}

impl NewFile {
    /// Creates the file. Returns `None` if the name is taken or another process is writing to it.
    ///
    /// An abandoned unfinished file is removed instead of reused, because it may have a different
    /// owner, wider permissions, hard links, or open readers.
    pub(crate) fn begin(path: &Path) -> io::Result<Option<NewFile>> {
        let unfinished = unfinished_path(path);
        loop {
            let mut options = OpenOptions::new();
            let new = options.write(true).create_new(true).mode(0o600);
            let file = match new.open(&unfinished) {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    if remove_abandoned(&unfinished)? {
                        continue;
                    }
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
            // Other errors are ignored, because some network file systems don't support locks.
            if let Err(TryLockError::WouldBlock) = file.try_lock() {
                return Ok(None);
            }
            // Another process may have removed the file before it was locked.
            if !is_file_at_path(&file, &unfinished)? {
                if path.try_exists()? {
                    return Ok(None);
                }
                continue;
            }
            let new = NewFile {
                file,
                unfinished,
                path: path.to_owned(),
            };
            if path.try_exists()? {
                return Ok(None);
            }
            return Ok(Some(new));
        }
    }

    /// Predicts the result of [`NewFile::begin`], without creating or removing a file.
    pub(super) fn is_available(path: &Path) -> io::Result<bool> {
        let unfinished = unfinished_path(path);
        match fs::symlink_metadata(&unfinished) {
            Ok(_) if matches!(inspect(&unfinished)?, Unfinished::InUse) => return Ok(false),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        accessat(
            CWD,
            folder_of(&unfinished),
            Access::WRITE_OK,
            AtFlags::EACCESS,
        )?;
        Ok(!path.try_exists()?)
    }

    /// Syncs the file to disk and renames it to its final name.
    pub(crate) fn finish(self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.unfinished, &self.path)?;
        match File::open(folder_of(&self.path))?.sync_all() {
            // Some network file systems can't sync a directory.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        }
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if is_file_at_path(&self.file, &self.unfinished).unwrap_or(false) {
            let _ = fs::remove_file(&self.unfinished);
        }
    }
}

/// Creates a file that only its owner can read. Fails if the name is taken.
pub(crate) fn create_private(file: &Path, data: &[u8]) -> Result<(), Failure> {
    let name = shown(&file.to_string_lossy());
    let failure = |error| Failure::refused(format!("can't write {name}: {error}"));
    let mut new = NewFile::begin(file).map_err(failure)?.ok_or_else(|| {
        Failure::refused(format!("{name} already exists"))
            .hint("unless you already saved the value there, choose another file name")
    })?;
    let written = new.file.write_all(data).and_then(|()| new.finish());
    written.map_err(failure)?;
    output::line(format!("created {name}"))
}

/// Removes an unfinished file, unless a process may still be writing it. Returns true if the file
/// is gone.
pub(super) fn remove_abandoned(unfinished: &Path) -> io::Result<bool> {
    let file = match inspect(unfinished)? {
        Unfinished::Missing => return Ok(true),
        Unfinished::InUse => return Ok(false),
        Unfinished::Abandoned(file) => file,
    };
    // A new file may have taken this name before we acquired the lock.
    if is_file_at_path(&file, unfinished)? {
        remove(unfinished).map_err(|error| in_the_way(unfinished, error))?;
    }
    Ok(true)
}

enum Unfinished {
    Missing,
    InUse,
    /// Holds the file's lock.
    Abandoned(File),
}

fn inspect(unfinished: &Path) -> io::Result<Unfinished> {
    let mut options = OpenOptions::new();
    // NFS grants an exclusive lock only on a file that is open for writing.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = match options.write(true).custom_flags(flags).open(unfinished) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Unfinished::Missing),
        Err(error) => return Err(in_the_way(unfinished, error)),
    };
    if !file.metadata()?.is_file() {
        return Err(in_the_way(unfinished, "it is not a regular file"));
    }
    Ok(match file.try_lock() {
        Ok(()) => Unfinished::Abandoned(file),
        Err(_) => Unfinished::InUse,
    })
}

fn in_the_way(path: &Path, error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("cannot replace {}: {error}", path.display()))
}

fn unfinished_path(path: &Path) -> PathBuf {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(UNFINISHED);
    unfinished.into()
}

fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(folder) if folder != Path::new("") => folder,
        _ => Path::new("."),
    }
}

/// Removes a file. Succeeds if another process has already removed it.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn is_file_at_path(file: &File, path: &Path) -> io::Result<bool> {
    let own = file.metadata()?;
    match fs::symlink_metadata(path) {
        Ok(found) => Ok((found.dev(), found.ino()) == (own.dev(), own.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_symbolic_link_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        std::os::unix::fs::symlink(&target, dir.path().join("one.unfinished")).unwrap();
        for content in [None, Some("kept")] {
            if let Some(content) = content {
                fs::write(&target, content).unwrap();
            }
            let refused = NewFile::begin(&dir.path().join("one")).unwrap_err();
            assert!(refused.to_string().contains(&format!(
                "cannot replace {}",
                dir.path().join("one.unfinished").display()
            )));
        }
        assert_eq!(fs::read(&target).unwrap(), b"kept");
    }

    #[test]
    fn an_abandoned_file_is_not_reused() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("one"), dir.path().join("other"));
        fs::write(&other, "kept").unwrap();
        fs::set_permissions(&other, fs::Permissions::from_mode(0o666)).unwrap();
        fs::hard_link(&other, dir.path().join("one.unfinished")).unwrap();
        NewFile::begin(&path).unwrap().unwrap().finish().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read(&other).unwrap(), b"kept");
    }

    #[test]
    fn a_name_is_given_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("one.backup");
        let unfinished = dir.path().join("one.backup.unfinished");
        fs::write(&unfinished, "left by a process that was killed").unwrap();
        let mut first = NewFile::begin(&path).unwrap().unwrap();
        assert!(NewFile::begin(&path).unwrap().is_none(), "written by two");
        remove_abandoned(&unfinished).unwrap();
        first.file.write_all(b"whole").unwrap();
        assert!(!path.exists());
        first.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert!(NewFile::begin(&path).unwrap().is_none(), "written over");
        assert!(!unfinished.exists());
        // An unfinished file leaves nothing behind.
        drop(NewFile::begin(&dir.path().join("two")).unwrap().unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
