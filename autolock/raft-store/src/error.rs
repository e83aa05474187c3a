//! Store errors.

use std::io;
use std::path::{Path, PathBuf};

use waxseal_autolock::FormatError;

/// An error from opening or using a store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A disk operation failed.
    #[error("{}; check the disk and its free space, then restart the daemon", self.problem())]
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
        "{}; restore the directory from a backup, or add --recover-log to the daemon's flags for \
         one start, which opens the intact part of the log and reports its last entry",
        self.problem()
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
    #[error("{}; run a newer version of Waxseal", self.problem())]
    TooNew {
        /// Path of the file.
        file: PathBuf,
        /// The file's format version.
        version: u32,
        /// The latest format version that this binary supports.
        supported: u32,
    },
    /// The file belongs to a different cluster, node, or Raft membership.
    #[error("{}; restore the directory that matches this node's key file", self.problem())]
    Foreign {
        /// Path of the file.
        file: PathBuf,
    },
    /// The file is encrypted with a key that isn't in the key file.
    #[error(
        "{}; restore the key file and the log from the same backup{}",
        self.problem(),
        if file.extension().is_some_and(|name| name == "seg") {
            "; alternatively, if the daemon stopped during a key rotation, add --recover-log to \
             its flags for one start"
        } else {
            ""
        }
    )]
    UnknownKey {
        /// Path of the file.
        file: PathBuf,
        /// ID of the missing key.
        dek_id: String,
    },
    /// An earlier write failed, so the log rejects further writes.
    #[error("{}; check the disk, then restart the daemon", self.problem())]
    Stopped,
    /// There isn't enough disk space for the next log segment. Nothing was changed.
    #[error(
        "not enough disk space for {}; free up space on its file system and the manager will retry",
        file.display()
    )]
    NoSpace {
        /// The file that could not be allocated.
        file: PathBuf,
    },
    /// The system's random number generator failed.
    #[error("the system's random number generator failed; restart the daemon")]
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

    /// Returns the message without advice about the log's files, which is meant for a manager that
    /// can't start. Other errors keep their full message.
    pub fn problem(&self) -> String {
        match self {
            Self::Io { file, action, .. } => format!("cannot {action} {}", file.display()),
            Self::Corrupt { file, offset, what } => {
                format!("{} is corrupt at offset {offset} ({what})", file.display())
            }
            Self::TooNew {
                file,
                version,
                supported,
            } => format!(
                "{} uses format version {version}, but this binary only supports up to version \
                 {supported}",
                file.display()
            ),
            Self::Foreign { file } => {
                format!(
                    "{} was written by a different cluster or node",
                    file.display()
                )
            }
            Self::UnknownKey { file, dek_id } => format!(
                "{} is encrypted with key {dek_id}, which is not in the key file",
                file.display()
            ),
            Self::Stopped => "the Raft log stopped after a failed write".to_owned(),
            Self::NoSpace { .. } | Self::Random | Self::TooLarge { .. } => self.to_string(),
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
    #[error("no space left on the Raft log's disk; free up some space (reads still work)")]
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
    #[error(
        "cannot create a file on the Raft log's disk ({reason}); check the disk (reads still work)"
    )]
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
    #[error("the Raft log stopped after a failed write; check the disk, then restart the daemon")]
    Stopped,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_problem_keeps_a_semicolon_in_a_path_and_omits_the_advice() {
        let error = StoreError::corrupt(Path::new("/a; b"), 7, "bad tag");
        let problem = "/a; b is corrupt at offset 7 (bad tag)";
        assert_eq!(error.problem(), problem);
        assert!(
            error
                .to_string()
                .starts_with(&format!("{problem}; restore"))
        );
    }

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
