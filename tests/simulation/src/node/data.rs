//! A daemon's data directory.

use std::{fs, path::Path};

use anyhow::Result;

use super::Node;

/// The link of the trust history from which a node accepts managers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Floor {
    /// The link's position in the history.
    pub number: u64,
    /// The link's public key. Histories that have diverged can use the same number.
    pub key: String,
}

impl Node {
    /// Returns a file in `swarm/certificates`, or `None` if it doesn't exist.
    #[must_use]
    pub fn trust_file(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.data_root().join("swarm/certificates").join(name)).ok()
    }

    /// Returns the floor that the node has saved.
    #[must_use]
    pub fn floor(&self) -> Option<Floor> {
        let text = self.trust_file("swarm-trust-floor")?;
        let line = text.lines().find_map(|line| line.strip_prefix("floor "))?;
        let (number, key) = line.split_once(' ')?;
        Some(Floor {
            number: number.parse().ok()?,
            key: key.to_owned(),
        })
    }
}

/// Copies a directory recursively, with its permissions. No simulated thread runs in the meantime,
/// so a running daemon's directory is copied as a snapshot of its disk would be.
///
/// # Errors
/// Fails if a file can't be copied, or if `to` exists.
pub fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    let mut entries = fs::read_dir(from)?.collect::<Result<Vec<_>, _>>()?;
    // The real file system's order can differ between runs.
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
