//! A secret or config file for a task, with its path, owner, and mode.

use std::fmt;
use std::path::PathBuf;

use zeroize::Zeroizing;

/// A file to mount in a task.
pub struct TaskFile {
    /// The absolute path in the task, without `.` or `..`.
    pub path: PathBuf,
    /// The owner's UID in the task's user namespace.
    pub uid: u32,
    /// The group's GID.
    pub gid: u32,
    /// The permission bits. Only the lowest 9 are used, so setuid, setgid, and sticky are dropped.
    pub mode: u32,
    /// The file's contents, which are wiped on drop.
    pub data: Zeroizing<Vec<u8>>,
}

impl fmt::Debug for TaskFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskFile")
            .field("path", &self.path)
            .field("uid", &self.uid)
            .field("gid", &self.gid)
            .field("mode", &format_args!("{:#o}", self.mode))
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_shows_no_contents() {
        let file = TaskFile {
            path: "/run/secrets/a".into(),
            uid: 0,
            gid: 0,
            mode: 0o400,
            data: Zeroizing::new(b"marker".to_vec()),
        };
        let shown = format!("{file:?}");
        assert!(
            !shown.contains("marker") && !shown.contains("109"),
            "{shown}"
        );
    }
}
