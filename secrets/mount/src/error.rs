//! Errors from setting up a task's view of the file system.

use std::io;
use std::path::PathBuf;

/// A task's view of the file system could not be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MountError {
    /// Two of a task's files have the same path.
    #[error("two files have the same target `{path}`; give each file a unique target")]
    Duplicate {
        /// The mount target.
        path: PathBuf,
    },
    /// A file would be mounted on a directory, or a directory on a file.
    #[error("cannot mount a {wanted} at `{path}`, which is a {found}")]
    WrongType {
        /// The mount target.
        path: PathBuf,
        /// The type of the existing entry.
        found: &'static str,
        /// The type of the new mount.
        wanted: &'static str,
    },
    /// A component of a file's path is not a directory.
    #[error("cannot mount at `{path}`: `{at}` is not a directory")]
    NotADirectory {
        /// The mount target.
        path: PathBuf,
        /// The component that is not a directory.
        at: PathBuf,
    },
    /// A component of a file's path is a dangling symbolic link.
    #[error("cannot mount at `{path}`: `{at}` is a dangling symbolic link")]
    Dangling {
        /// The mount target.
        path: PathBuf,
        /// The dangling link.
        at: PathBuf,
    },
    /// The path is under `/proc` or `/sys`.
    #[error("cannot mount at `{path}`: /proc and /sys are reserved for the kernel")]
    Reserved {
        /// The mount target.
        path: PathBuf,
    },
    /// A directory has too many entries to be re-created in a tmpfs for the task.
    #[error(
        "cannot add a file to `{path}` because the directory has more than {limit} entries and is \
         too large to mirror; choose a target in a smaller directory"
    )]
    TooManyEntries {
        /// The directory.
        path: PathBuf,
        /// [`MAX_MIRROR_ENTRIES`](crate::MAX_MIRROR_ENTRIES).
        limit: usize,
    },
    /// The task has too many files.
    #[error("the task has {count} files, which exceeds the limit of {limit}")]
    TooManyFiles {
        /// The number of files.
        count: usize,
        /// [`MAX_FILES`](crate::MAX_FILES).
        limit: usize,
    },
    /// The task's files are too large.
    #[error("the task's files total {bytes} bytes, which exceeds the limit of {limit} bytes")]
    TooManyBytes {
        /// The total size of the files.
        bytes: u64,
        /// [`MAX_TASK_BYTES`](waxseal_secrets::MAX_TASK_BYTES).
        limit: u64,
    },
    /// The source of a bind mount does not exist.
    #[error("the bind source `{path}` does not exist on this node; create it or change the mount")]
    SourceMissing {
        /// The bind source.
        path: PathBuf,
    },
    /// The source of a bind mount belongs to the daemon, or would expose the daemon's hidden files.
    #[error(
        "the bind source `{path}` would expose files that belong to this node's daemon; choose \
         another source"
    )]
    Hidden {
        /// The bind source.
        path: PathBuf,
    },
    /// The user namespace has no mapping for the owner.
    #[error(
        "cannot set the owner of `{path}` to {uid}:{gid}: this node runs without root, so it has \
         only one UID, which tasks see as 0"
    )]
    Owner {
        /// The file's path.
        path: PathBuf,
        /// The requested UID.
        uid: u32,
        /// The requested GID.
        gid: u32,
    },
    /// The kernel denied a new `/proc` mount, which happens if parts of `/proc` are masked.
    #[error("the kernel does not allow mounting a new /proc")]
    ProcRefused {
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// A system call failed.
    #[error("could not {doing} `{path}`")]
    Step {
        /// The failed step.
        doing: &'static str,
        /// The path involved.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
}

impl MountError {
    /// Returns true if the request itself is invalid on this node, so retrying won't help.
    pub fn is_refusal(&self) -> bool {
        !matches!(self, Self::Step { .. } | Self::ProcRefused { .. })
    }

    pub(crate) fn step(
        doing: &'static str,
        path: impl Into<PathBuf>,
        source: impl Into<io::Error>,
    ) -> Self {
        Self::Step {
            doing,
            path: path.into(),
            source: source.into(),
        }
    }
}
