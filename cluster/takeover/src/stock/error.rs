//! The reasons why a stock manager's files can't be read.

use std::{io, path::PathBuf};

/// An error from reading a stock manager's files.
///
/// For a file in an archive, `path` is the archive's path followed by the file's path inside it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Autolock is on, and no unlock key was given.
    #[error("{} is encrypted because the swarm uses autolock", path.display())]
    Locked {
        /// The key file.
        path: PathBuf,
    },
    /// The unlock key doesn't decrypt the key file.
    #[error("the unlock key doesn't decrypt {}", path.display())]
    WrongKey {
        /// The key file.
        path: PathBuf,
    },
    /// A file is missing or unreadable.
    #[error("can't read {}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A file is malformed, or the files don't belong together.
    #[error("{} is damaged: {cause}", path.display())]
    Damaged {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong with it.
        cause: String,
    },
    /// The input isn't a manager's state, uses an unsupported format, or exceeds a limit.
    #[error("can't use {}: {cause}", path.display())]
    Unsupported {
        /// The file or directory.
        path: PathBuf,
        /// What it is, and what to do instead.
        cause: String,
    },
}

/// A [`ReadError`] from code that doesn't know which file it is reading.
#[derive(Debug)]
pub(super) enum Fault {
    Locked,
    WrongKey,
    Io(io::Error),
    Damaged(String),
    Unsupported(String),
}

impl Fault {
    pub(super) fn at(self, path: impl Into<PathBuf>) -> ReadError {
        let path = path.into();
        match self {
            Self::Locked => ReadError::Locked { path },
            Self::WrongKey => ReadError::WrongKey { path },
            Self::Io(source) => ReadError::Io { path, source },
            Self::Damaged(cause) => ReadError::Damaged { path, cause },
            Self::Unsupported(cause) => ReadError::Unsupported { path, cause },
        }
    }

    /// Adds the part of the file that the fault is in, such as `entry 7`.
    pub(super) fn within(self, part: std::fmt::Arguments<'_>) -> Self {
        match self {
            Self::Damaged(cause) => Self::Damaged(format!("{part}: {cause}")),
            Self::Unsupported(cause) => Self::Unsupported(format!("{part}: {cause}")),
            other => other,
        }
    }
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

pub(super) fn damaged(cause: impl Into<String>) -> Fault {
    Fault::Damaged(cause.into())
}

pub(super) fn unsupported(cause: impl Into<String>) -> Fault {
    Fault::Unsupported(cause.into())
}
