//! Errors of a store.

use std::io;
use std::path::{Path, PathBuf};

use waxseal_autolock::FormatError;

/// Why a store cannot be opened or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// An operation on the disk failed.
    #[error("cannot {action} {}; check the disk and its free space, then start again", file.display())]
    Io {
        /// The file.
        file: PathBuf,
        /// What was tried.
        action: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The bytes on disk differ from those written.
    #[error(
        "{} is corrupt at offset {offset} ({what}); restore the directory from a backup, or start \
         the daemon once with `waxseal daemon --recover-log`, which opens the intact part and \
         reports its last entry",
        file.display()
    )]
    Corrupt {
        /// The file.
        file: PathBuf,
        /// The position in it.
        offset: u64,
        /// What is wrong.
        what: String,
    },
    /// A newer program wrote it.
    #[error(
        "{} has format {version}, this program reads up to {supported}; start the newer program",
        file.display()
    )]
    TooNew {
        /// The file.
        file: PathBuf,
        /// The format that it names.
        version: u32,
        /// The newest format that this program reads.
        supported: u32,
    },
    /// It belongs to another cluster, node or membership.
    #[error(
        "{} was written by another cluster or node; restore the directory that belongs to this \
         node's key file",
        file.display()
    )]
    Foreign {
        /// The file.
        file: PathBuf,
    },
    /// It is sealed under a key that the key file does not hold.
    #[error(
        "{} is sealed under key {dek_id}, which the key file does not hold; restore key file and \
         log from one backup",
        file.display()
    )]
    UnknownKey {
        /// The file.
        file: PathBuf,
        /// The id of the missing key.
        dek_id: String,
    },
    /// An earlier write failed, and the log accepts no more.
    #[error("the log stopped after a failed write; check the disk, then restart the daemon")]
    Stopped,
    /// There is no space for the log's next segment. Nothing was changed.
    #[error(
        "no space for {}; free some space on its file system, and the manager tries again",
        file.display()
    )]
    NoSpace {
        /// The file that could not be allocated.
        file: PathBuf,
    },
    /// The random source failed.
    #[error("the system gives no random bytes; restart the daemon")]
    Random,
    /// A command is larger than the log accepts.
    #[error(
        "a command of {bytes} bytes is larger than the {limit} that the log takes; make it smaller"
    )]
    TooLarge {
        /// Its bytes.
        bytes: usize,
        /// The limit.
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

    /// Converts a format error of data at `offset` of `file`.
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

    /// Whether the disk is full.
    pub fn is_full(&self) -> bool {
        match self {
            Self::NoSpace { .. } => true,
            Self::Io { source, .. } => source.kind() == io::ErrorKind::StorageFull,
            _ => false,
        }
    }
}

/// Why the log does not accept a command now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LogFull {
    /// No space for the next segment.
    #[error("no space left on the disk of the log; free some space, reads still work")]
    NoSpace,
    /// The command is larger than the log accepts.
    #[error(
        "a command of {bytes} bytes is larger than the {limit} that the log takes; make it smaller"
    )]
    TooLarge {
        /// Its bytes.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// The next segment cannot be allocated, though the disk is not full.
    #[error(
        "no file can be created on the disk of the log ({reason}); check the disk, reads still work"
    )]
    Unwritable {
        /// The operating system's message.
        reason: String,
    },
    /// A file of the log was removed, moved or replaced during use.
    #[error(
        "{} was removed or replaced while this manager uses it, so nothing new would outlive a \
         restart",
        file.display()
    )]
    Removed {
        /// Which.
        file: PathBuf,
    },
    /// An earlier write failed, or the log is closed.
    #[error("the log stopped after a failed write; check the disk, then restart the daemon")]
    Stopped,
}
