//! Reads and updates the unlock key in a file or a systemd credential.

use std::{
    fmt,
    fs::{File, Metadata, OpenOptions},
    io::{self, Read},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use waxseal_autolock::{
    UnlockKey,
    unlock::saved_keys::{MAX_SAVED_KEYS_BYTES, SavedKeys, SavedKeysError},
};
use waxseal_cluster::{
    chain_text,
    problem::{Cause, Problem, UnlockFailure},
};
use waxseal_raft_store::{Disk, write_atomically};
use zeroize::Zeroizing;

/// Mode bits that let users other than the owner read or replace the key.
const FORBIDDEN_FILE_MODE: u32 = 0o077;
/// Forbidden mode bits for a credential. Group bits are allowed because systemd grants the
/// service's user access through an ACL, whose mask appears in those bits.
const FORBIDDEN_CREDENTIAL_MODE: u32 = 0o007;

/// The location of the unlock key on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyLocation {
    /// A file, which the daemon updates when the key is rotated.
    File(PathBuf),
    /// A systemd credential that is configured in the daemon's unit.
    Credential {
        /// The credential name.
        name: String,
        /// `$CREDENTIALS_DIRECTORY`, or `None` if the process has no credentials.
        directory: Option<PathBuf>,
    },
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum KeyFileError {
    #[error(
        "{} does not exist", path.display()
    )]
    Missing { path: PathBuf },
    #[error("the daemon has no systemd credential named {name}")]
    NoCredential { name: String },
    #[error("{} is not a regular file", path.display())]
    NotAFile { path: PathBuf },
    #[error(
        "ignoring the key in {} because other users can read or modify the file (mode \
         {mode:04o})", path.display()
    )]
    Permissions { path: PathBuf, mode: u32 },
    #[error(
        "ignoring the key in {} because the file is owned by user {owner}, who can read it", path.display()
    )]
    Owner { path: PathBuf, owner: u32 },
    #[error("failed to access {}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("invalid key file {}", path.display())]
    Content {
        path: PathBuf,
        source: SavedKeysError,
    },
}

impl From<KeyFileError> for Problem {
    fn from(error: KeyFileError) -> Problem {
        let text = |path: &Path| path.display().to_string();
        let failure = match &error {
            KeyFileError::Missing { path } => UnlockFailure::MissingFile { path: text(path) },
            KeyFileError::NoCredential { name } => {
                UnlockFailure::MissingCredential { name: name.clone() }
            }
            KeyFileError::NotAFile { .. } => UnlockFailure::NotAFile,
            KeyFileError::Permissions { path, .. } => UnlockFailure::OpenFile { path: text(path) },
            KeyFileError::Owner { path, .. } => UnlockFailure::ForeignFile { path: text(path) },
            KeyFileError::Io { .. } | KeyFileError::Content { .. } => UnlockFailure::Other,
        };
        Cause::UnlockMethod(failure).problem(chain_text(&error))
    }
}

impl fmt::Display for KeyLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyLocation::File(path) => write!(f, "{}", path.display()),
            KeyLocation::Credential { name, .. } => write!(f, "the systemd credential {name}"),
        }
    }
}

impl KeyLocation {
    pub(crate) fn protection(&self) -> &'static str {
        match self {
            KeyLocation::File(_) => {
                "this protects copies of the data directory that don't include the key file, but \
                 not a stolen host or disk that has both"
            }
            KeyLocation::Credential { .. } => {
                "this protects disks that are separated from the host's TPM (or from \
                 /var/lib/systemd/credential.secret if there is no TPM), but not a stolen host"
            }
        }
    }

    /// Reads the keys.
    ///
    /// # Errors
    /// Returns a [`KeyFileError`] if the file is missing, invalid, or accessible to other users.
    pub(crate) fn read(&self) -> Result<SavedKeys, KeyFileError> {
        let (path, forbidden) = match self {
            KeyLocation::File(path) => (path.clone(), FORBIDDEN_FILE_MODE),
            KeyLocation::Credential { name, directory } => {
                let path = directory.as_ref().map(|directory| directory.join(name));
                let path = path.filter(|path| path.exists());
                let path = path.ok_or_else(|| KeyFileError::NoCredential { name: name.clone() })?;
                (path, FORBIDDEN_CREDENTIAL_MODE)
            }
        };
        let bytes = read_private(&path, forbidden)?;
        SavedKeys::parse(&bytes).map_err(|source| KeyFileError::Content { path, source })
    }

    /// Replaces the keys in a private file that is empty or contains only keys. A missing file is
    /// not created, because its file system may not be mounted.
    ///
    /// Returns false if the daemon doesn't write to this location.
    ///
    /// # Errors
    /// Returns a [`KeyFileError`] and leaves the file unchanged.
    pub(crate) fn replace(
        &self,
        disk: &dyn Disk,
        keys: &[&UnlockKey],
    ) -> Result<bool, KeyFileError> {
        let KeyLocation::File(path) = self else {
            return Ok(false);
        };
        let bytes = read_private(path, FORBIDDEN_FILE_MODE)?;
        match SavedKeys::parse(&bytes) {
            Ok(current) if !current.is_bare() => return Ok(false),
            Ok(_) | Err(SavedKeysError::Empty) => {}
            Err(source) => {
                let path = path.clone();
                return Err(KeyFileError::Content { path, source });
            }
        }
        let io = |source| KeyFileError::Io {
            path: path.clone(),
            source,
        };
        // Keep a symlink and replace its target.
        let target = path.canonicalize().map_err(io)?;
        write_atomically(disk, &target, SavedKeys::encode(keys).as_bytes()).map_err(io)?;
        Ok(true)
    }
}

/// Reads a small regular file that is owned by root or the current user and is inaccessible to
/// everyone else.
fn read_private(path: &Path, forbidden: u32) -> Result<Zeroizing<Vec<u8>>, KeyFileError> {
    let io = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => KeyFileError::Missing {
            path: path.to_owned(),
        },
        _ => KeyFileError::Io {
            path: path.to_owned(),
            source,
        },
    };
    let file = open(path).map_err(io)?;
    let metadata = file.metadata().map_err(io)?;
    check_access(path, &metadata, forbidden)?;
    // Preallocate, because growing the buffer would leave copies of the key in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_SAVED_KEYS_BYTES + 2));
    let limit = u64::try_from(MAX_SAVED_KEYS_BYTES).unwrap_or(u64::MAX) + 1;
    file.take(limit).read_to_end(&mut bytes).map_err(io)?;
    Ok(bytes)
}

/// Opens a file without blocking if it turns out to be a FIFO.
fn open(path: &Path) -> io::Result<File> {
    let nonblocking = rustix::fs::OFlags::NONBLOCK.bits();
    OpenOptions::new()
        .read(true)
        .custom_flags(i32::try_from(nonblocking).unwrap_or(0))
        .open(path)
}

fn check_access(path: &Path, metadata: &Metadata, forbidden: u32) -> Result<(), KeyFileError> {
    let path = path.to_owned();
    if !metadata.is_file() {
        return Err(KeyFileError::NotAFile { path });
    }
    let mode = metadata.mode() & 0o7777;
    if mode & forbidden != 0 {
        return Err(KeyFileError::Permissions { path, mode });
    }
    let owner = metadata.uid();
    if owner != 0 && owner != rustix::process::geteuid().as_raw() {
        return Err(KeyFileError::Owner { path, owner });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, fs, os::unix::fs::PermissionsExt};

    use waxseal_raft_store::OsDisk;

    use waxseal_api::health::with_fix;

    use super::*;

    fn key(byte: u8) -> UnlockKey {
        UnlockKey::from_slice(&[byte; 32]).unwrap()
    }

    fn place(content: &[u8], mode: u32) -> (tempfile::TempDir, PathBuf, KeyLocation) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("unlock key");
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let place = KeyLocation::File(path.clone());
        (dir, path, place)
    }

    #[test]
    fn files_that_others_can_open_are_refused_with_the_remedy() {
        let text = key(1).to_text();
        for mode in [0o644, 0o640, 0o620, 0o602, 0o610] {
            let (_dir, path, place) = place(text.as_bytes(), mode);
            let error = with_fix(&place.read().unwrap_err().into());
            let remedy = format!("run chmod 600 '{}'", path.display());
            assert!(error.contains(&remedy), "{mode:o}: {error}");
            assert!(place.replace(&OsDisk, &[&key(2)]).is_err());
            assert_eq!(fs::read(&path).unwrap(), text.as_bytes());
        }
    }

    #[test]
    fn what_is_no_file_with_a_key_is_named() {
        let (dir, path, place) = place(b"hunter2", 0o600);
        let error = place.read().unwrap_err();
        assert_matches!(error, KeyFileError::Content { .. });
        // A file that contains something other than a key is never replaced.
        assert!(place.replace(&OsDisk, &[&key(2)]).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"hunter2");
        let error = KeyLocation::File(dir.path().to_owned()).read().unwrap_err();
        assert_matches!(error, KeyFileError::NotAFile { .. });
        fs::remove_file(&path).unwrap();
        let missing = with_fix(&place.read().unwrap_err().into());
        assert!(
            missing.contains("waxseal swarm unlock-key -q >'"),
            "{missing}"
        );
        // A missing file isn't created either.
        assert!(place.replace(&OsDisk, &[&key(2)]).is_err());
        assert!(!path.exists());
    }

    #[test]
    fn keys_are_replaced_and_other_text_is_kept() {
        for before in [&b""[..], b" \r\n", key(1).to_text().as_bytes()] {
            let (_dir, path, place) = place(before, 0o400);
            assert!(place.replace(&OsDisk, &[&key(2), &key(1)]).unwrap());
            assert_eq!(place.read().unwrap().keys(), [key(2), key(1)]);
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        }
        let line = format!("UNLOCK_KEY={}\n", *key(1).to_text());
        let (_dir, path, place) = place(line.as_bytes(), 0o600);
        assert!(!place.replace(&OsDisk, &[&key(2)]).unwrap());
        assert_eq!(fs::read(&path).unwrap(), line.as_bytes());
        assert_eq!(place.read().unwrap().keys(), [key(1)]);
    }

    #[test]
    fn a_link_stays_a_link() {
        let (dir, path, _place) = place(b"", 0o600);
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(
            KeyLocation::File(link.clone())
                .replace(&OsDisk, &[&key(2)])
                .unwrap()
        );
        assert!(link.symlink_metadata().unwrap().is_symlink());
        assert_eq!(KeyLocation::File(path).read().unwrap().keys(), [key(2)]);
    }

    #[test]
    fn a_credential_is_read_and_never_written() {
        let (dir, path, _place) = place(key(1).to_text().as_bytes(), 0o440);
        let credential = |directory| KeyLocation::Credential {
            name: path.file_name().unwrap().to_str().unwrap().to_owned(),
            directory,
        };
        let here = credential(Some(dir.path().to_owned()));
        assert_eq!(here.read().unwrap().keys(), [key(1)]);
        assert!(!here.replace(&OsDisk, &[&key(2)]).unwrap());
        let error = with_fix(&credential(None).read().unwrap_err().into());
        assert!(
            error.contains("LoadCredentialEncrypted=unlock key:"),
            "{error}"
        );
    }
}
