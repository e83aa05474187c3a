//! Errors from changing the files of a running task.

use std::io;
use std::path::PathBuf;

use rustix::io::Errno;

/// A task's files could not be changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The task no longer sees the file that it started with.
    #[error("`{path}` is hidden by another mount or file in the task")]
    Hidden {
        /// The path in the task.
        path: PathBuf,
    },
    /// The path leads to something other than the task's secrets and configs.
    #[error("`{path}` is not one of the task's secrets or configs")]
    OtherFile {
        /// The path in the task.
        path: PathBuf,
    },
    /// Looking up the path would mean waiting for a file server that might never respond.
    #[error("`{path}` is under a network or FUSE file system, which could block the change")]
    Remote {
        /// The path in the task.
        path: PathBuf,
    },
    /// The new content needs more pages, which could be swapped out.
    #[error(
        "`{path}` has grown, and this kernel cannot keep the new pages out of swap (requires \
         Linux 6.4 or later)"
    )]
    Swap {
        /// The path in the task.
        path: PathBuf,
    },
    /// An unprivileged user controls the native task's mounts.
    #[error("the task has moved to its own user namespace, where its files cannot be changed")]
    UserNamespace,
    /// The file system that holds a container's secrets was not found.
    #[error("could not find the Docker Engine tmpfs that holds this container's secrets")]
    NoFileSystem,
    /// The kernel lacks a required system call.
    #[error("could not {doing}: this requires Linux 5.12 or later")]
    OldKernel {
        /// The failed step.
        doing: &'static str,
    },
    /// The task has exited.
    #[error("the task has exited")]
    Ended,
    /// A system call failed.
    #[error("could not {doing}: {source}")]
    Step {
        /// The failed step.
        doing: &'static str,
        /// The OS error.
        source: io::Error,
    },
}

/// Errors that indicate a temporary shortage or conflict.
const TEMPORARY: [Errno; 7] = [
    Errno::AGAIN,
    Errno::BUSY,
    Errno::INTR,
    Errno::MFILE,
    Errno::NFILE,
    Errno::NOMEM,
    Errno::NOSPC,
];

impl ChangeError {
    /// Returns true if retrying won't help, so the task must be replaced to get the new content.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Hidden { .. }
            | Self::OtherFile { .. }
            | Self::Remote { .. }
            | Self::Swap { .. }
            | Self::UserNamespace
            | Self::NoFileSystem
            | Self::OldKernel { .. } => true,
            Self::Ended => false,
            Self::Step { source, .. } => {
                Errno::from_io_error(source).is_some_and(|errno| !TEMPORARY.contains(&errno))
            }
        }
    }
}

pub(super) fn step<E: Into<io::Error>>(doing: &'static str) -> impl FnOnce(E) -> ChangeError {
    move |error| {
        let source = error.into();
        if Errno::from_io_error(&source) == Some(Errno::NOSYS) {
            ChangeError::OldKernel { doing }
        } else {
            ChangeError::Step { doing, source }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shortages_and_conflicts_are_worth_a_retry() {
        let is_permanent = |errno: Errno| step("test")(errno).is_permanent();
        assert!(is_permanent(Errno::NOSYS) && is_permanent(Errno::PERM));
        assert!(!is_permanent(Errno::NOMEM) && !is_permanent(Errno::AGAIN));
        assert!(!ChangeError::Ended.is_permanent());
    }
}
