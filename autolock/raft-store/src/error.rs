//! Store errors.

use std::io;
use std::path::{Path, PathBuf};

use waxseal_autolock::FormatError;

/// An error from opening or using a store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A disk operation failed.
    #[error("cannot {action} {}", file.display())]
    Io {
        /// Path of the affected file.
        file: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The data on disk differs from what was written.
    #[error(
        "{} is corrupt at offset {offset} ({what})", file.display()
    )]
    Corrupt {
        /// Path of the corrupt file.
        file: PathBuf,
        /// Byte offset of the corruption.
        offset: u64,
        /// Description of the corruption.
        what: String,
    },
    /// The file was written by a newer version of Waxseal.
    #[error(
        "{} uses format version {version}, but this binary only supports up to version {supported}",
        file.display()
    )]
    TooNew {
        /// Path of the file.
        file: PathBuf,
        /// The file's format version.
        version: u32,
        /// The latest format version that this binary supports.
        supported: u32,
    },
    /// The file belongs to a different cluster, node, or Raft membership.
    #[error("{} was written by a different cluster or node", file.display())]
    Foreign {
        /// Path of the file.
        file: PathBuf,
    },
    /// The file is encrypted with a key that isn't in the key file.
    #[error("{} is encrypted with key {dek_id}, which is not in the key file", file.display())]
    UnknownKey {
        /// Path of the file.
        file: PathBuf,
        /// ID of the missing key.
        dek_id: String,
    },
    /// An earlier write failed, so the log rejects further writes.
    #[error("the Raft log stopped after a failed write")]
    Stopped,
    /// There isn't enough disk space for the next log segment. Nothing was changed.
    #[error(
        "not enough disk space for {}",
        file.display()
    )]
    NoSpace {
        /// The file that could not be allocated.
        file: PathBuf,
    },
    /// The system's random number generator failed.
    #[error("the system's random number generator failed")]
    Random,
    /// A command exceeds the log's size limit.
    #[error(
        "the command is {bytes} bytes, which exceeds the Raft log's limit of {limit} bytes; \
         reduce its size"
    )]
    TooLarge {
        /// Size of the command in bytes.
        bytes: usize,
        /// Maximum size in bytes.
        limit: usize,
    },
}

impl StoreError {
    pub(crate) fn io(file: &Path, action: &'static str, source: io::Error) -> Self {
        Self::Io {
            file: file.to_owned(),
            action,
            source,
        }
    }

    pub(crate) fn corrupt(file: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupt {
            file: file.to_owned(),
            offset,
            what: what.into(),
        }
    }

    /// Converts a format error found at `offset` in `file`.
    pub(crate) fn format(file: &Path, offset: u64, err: FormatError) -> Self {
        let file = file.to_owned();
        match err {
            FormatError::TooNew {
                version, supported, ..
            } => Self::TooNew {
                file,
                version: version.into(),
                supported: supported.into(),
            },
            FormatError::Foreign { .. } => Self::Foreign { file },
            FormatError::UnknownKey { dek_id, .. } => Self::UnknownKey {
                file,
                dek_id: dek_id.to_string(),
            },
            damage => Self::Corrupt {
                file,
                offset,
                what: damage.to_string(),
            },
        }
    }

    /// Returns whether the error was caused by a full disk or an exceeded quota.
    pub fn is_full(&self) -> bool {
        match self {
            Self::NoSpace { .. } => true,
            Self::Io { source, .. } => matches!(
                source.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            ),
            _ => false,
        }
    }
}

/// The reason that the log can't accept a command right now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LogFull {
    /// There isn't enough disk space for the next segment.
    #[error("no space left on the Raft log's disk, but reads still work")]
    NoSpace,
    /// The command exceeds the log's size limit.
    #[error(
        "the command is {bytes} bytes, which exceeds the Raft log's limit of {limit} bytes; \
         reduce its size"
    )]
    TooLarge {
        /// Size of the command in bytes.
        bytes: usize,
        /// Maximum size in bytes.
        limit: usize,
    },
    /// The next segment can't be allocated, even though the disk isn't full.
    #[error("cannot create a file on the Raft log's disk ({reason}), but reads still work")]
    Unwritable {
        /// The error message from the operating system.
        reason: String,
    },
    /// A log file was removed, moved, or replaced while in use.
    #[error(
        "{} was removed or replaced while this manager was using it, so new changes would not \
         survive a restart",
        file.display()
    )]
    Removed {
        /// Path of the missing file.
        file: PathBuf,
    },
    /// An earlier write failed, or the log is closed.
    #[error("the Raft log stopped after a failed write")]
    Stopped,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exceeded_quota_counts_as_a_full_disk_but_other_errors_do_not() {
        for (kind, is_full) in [
            (io::ErrorKind::ReadOnlyFilesystem, false),
            (io::ErrorKind::StorageFull, true),
            (io::ErrorKind::QuotaExceeded, true),
        ] {
            let error = StoreError::Io {
                file: "snapshot".into(),
                action: "write",
                source: kind.into(),
            };
            assert_eq!(error.is_full(), is_full, "{kind}");
        }
    }
}
