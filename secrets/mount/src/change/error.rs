//! Errors while the files of a running task are changed.

use std::io;
use std::path::PathBuf;

use rustix::io::Errno;

/// The files of a task could not be changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The task no longer sees the file that it started with.
    #[error("`{path}` is hidden by another mount or file of the task")]
    Hidden {
        /// The path in the task.
        path: PathBuf,
    },
    /// Looking up the path would mean waiting for a server that might never respond.
    #[error("`{path}` is below a network or FUSE file system, which could block the change")]
    Remote {
        /// The path in the task.
        path: PathBuf,
    },
    /// The pages of a longer content could be swapped out.
    #[error(
        "`{path}` has become longer, and this kernel cannot keep the new pages out of swap (that needs \
         Linux 6.4)"
    )]
    Swap {
        /// The path in the task.
        path: PathBuf,
    },
    /// The mounts of a native task are under the control of an unprivileged user.
    #[error("the task has moved to its own user namespace, where its files cannot be changed")]
    UserNamespace,
    /// The file system of a container's secrets was not found.
    #[error("the engine's file system with the secrets of this container was not found")]
    NoFileSystem,
    /// The kernel lacks a system call.
    #[error("could not {doing}: this requires Linux 5.12 or later")]
    OldKernel {
        /// The failed step.
        doing: &'static str,
    },
    /// The task has ended.
    #[error("the task has ended")]
    Ended,
    /// A system call failed.
    #[error("could not {doing}: {source}")]
    Step {
        /// The failed step.
        doing: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
}

/// Errors that report a temporary shortage or conflict.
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
    /// Returns true if trying again in the same running task can't help, so only a new task can get
    /// the content.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Hidden { .. }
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

/// Names the step that failed.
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
