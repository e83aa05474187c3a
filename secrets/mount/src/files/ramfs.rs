//! A ramfs on the host, for files that the Docker Engine mounts into containers. Unlike a tmpfs, it
//! is never swapped out on any kernel.

use std::ffi::{CStr, CString};
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use rustix::fs::statfs;
use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, MountFlags, UnmountFlags, fsopen};

use super::selinux;

/// The magic number of ramfs (`linux/magic.h`).
const MAGIC: u64 = 0x8584_58f6;

/// What a ramfs is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Certificates, keys, and tokens. Files can't be executed.
    Identities,
    /// Executable files.
    Programs,
}

/// Returns true if this process is root and may mount a ramfs. Nothing is mounted.
pub fn is_available() -> bool {
    // Kernels before 5.2 don't have this call, but they have ramfs.
    rustix::process::geteuid().is_root()
        && matches!(
            fsopen("ramfs", FsOpenFlags::FSOPEN_CLOEXEC),
            Ok(_) | Err(Errno::NOSYS)
        )
}

/// Returns true if `path` exists and is on a ramfs.
pub fn is_mounted(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| found.f_type.cast_unsigned() == MAGIC)
}

/// Creates a directory and mounts a ramfs with mode 0700 on it, unless it's already on a ramfs.
/// If SELinux allows it, the files are labeled for containers. The label can't be changed later.
///
/// # Errors
/// Returns the OS error if a call fails.
pub fn mount(path: &Path, contents: Contents) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    if is_mounted(path) {
        return Ok(());
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    let (name, flags) = match contents {
        Contents::Identities => ("waxseal-identity", flags | MountFlags::NOEXEC),
        Contents::Programs => ("waxseal-launcher", flags),
    };
    let mount = |options: &CStr| rustix::mount::mount(name, path, "ramfs", flags, options);
    if let Some(label) = selinux::mount_option()
        && mount(&CString::new(format!("mode=0700,{label}"))?).is_ok()
    {
        return Ok(());
    }
    Ok(mount(c"mode=0700")?)
}

/// Unmounts a ramfs and removes its directory, if they exist. Bind mounts of its subdirectories
/// keep working.
///
/// # Errors
/// Returns the OS error if a call fails.
pub fn unmount(path: &Path) -> io::Result<()> {
    if is_mounted(path) {
        match rustix::mount::unmount(path, UnmountFlags::DETACH) {
            // The parent directory is on a ramfs, so nothing was mounted.
            Err(Errno::INVAL) => return fs::remove_dir_all(path),
            unmounted => unmounted?,
        }
    }
    // Native tasks have copies of this mount in their namespaces, which keep its memory in use.
    // Removing the directory detaches those copies too.
    match fs::remove_dir(path) {
        // Files that aren't on the ramfs belong to someone else.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty
            ) =>
        {
            Ok(())
        }
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_are_not_on_a_ramfs_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        unmount(dir.path()).unwrap();
        unmount(&dir.path().join("missing")).unwrap();
        assert!(dir.path().join("file").exists());
    }
}
