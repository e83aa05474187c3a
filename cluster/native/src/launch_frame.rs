//! The launch frame that the executor sends to a new shim's standard input, and the shim's
//! response.
//!
//! | Bytes | Meaning |
//! |---|---|
//! | 4 | `WXSH` |
//! | 4 | length of the header, little endian |
//! | … | the header: [`Launch`] as JSON |
//! | … | the concatenated file contents, whose lengths are in the header |
//!
//! Both sides are the same binary, so the format has no version.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use waxseal_mount::{BindMount, MAX_FILES, TaskFile, TmpfsMount, lock_memory};
use waxseal_secrets::MAX_TASK_BYTES;
use zeroize::Zeroizing;

use crate::check::users::Identity;
use crate::ulimit::Ulimit;

const MAGIC: [u8; 4] = *b"WXSH";

/// Maximum header size in bytes, enough for a 1.5 MiB command after JSON escaping.
const MAX_HEADER_BYTES: usize = 8 << 20;

/// A task without the contents of its files. Not `Debug`, because `env` may contain secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) task_id: String,
    /// The program and its arguments. Never empty.
    pub(crate) argv: Vec<String>,
    /// Environment variables as name-value pairs.
    pub(crate) env: Vec<(String, String)>,
    /// Variables whose values come from `files`: each file's index, by variable name.
    pub(crate) variables: BTreeMap<String, usize>,
    /// Absolute path of the working directory.
    pub(crate) dir: PathBuf,
    pub(crate) identity: Identity,
    pub(crate) hostname: Option<String>,
    pub(crate) stop_signal: i32,
    pub(crate) grace_ms: u64,
    pub(crate) read_only: bool,
    /// Whether PID 1 is an init that reaps processes, rather than the task itself.
    pub(crate) init: bool,
    /// Whether the task gets its own network namespace with only a loopback interface.
    pub(crate) own_network: bool,
    pub(crate) binds: Vec<BindMount>,
    pub(crate) tmpfs: Vec<TmpfsMount>,
    /// Absolute paths that are hidden from the task.
    pub(crate) hidden: Vec<PathBuf>,
    /// The host directory with the task's certificate and Workload API socket.
    pub(crate) identity_dir: Option<PathBuf>,
    pub(crate) files: Vec<FileHeader>,
    /// Capability mask, in which bit n represents capability n.
    pub(crate) capabilities: u64,
    pub(crate) ulimits: Vec<Ulimit>,
    pub(crate) oom_score_adj: i64,
    /// The task's cgroup, created by the executor.
    pub(crate) cgroup: Option<PathBuf>,
    /// The shim's own cgroup, outside the task's.
    pub(crate) shim_cgroup: Option<PathBuf>,
    pub(crate) log_dir: PathBuf,
    /// The shim's working directory, which it restores if it is deleted.
    pub(crate) state_dir: PathBuf,
    /// How long the task may run without a daemon before the shim stops it.
    pub(crate) orphan_stop_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileHeader {
    pub(crate) path: PathBuf,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
    pub(crate) bytes: u64,
}

/// The shim's response, written to its standard output as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LaunchResponse {
    /// The task has files, and this process is about to execute its program. The shim continues
    /// when its standard input is closed, and then sends another response.
    /// This lets the daemon watch the files before the program reads them.
    Armed { pid: u32 },
    /// The task's program is running.
    Started,
    /// This node doesn't support the spec.
    Rejected { reason: String },
    /// The task failed to start.
    Failed { what: String },
}

impl From<&TaskFile> for FileHeader {
    fn from(file: &TaskFile) -> Self {
        Self {
            path: file.path.clone(),
            uid: file.uid,
            gid: file.gid,
            mode: file.mode,
            bytes: file.data.len() as u64,
        }
    }
}

/// Encodes the part of the frame that precedes the file contents.
pub(crate) fn head(launch: &Launch) -> io::Result<Vec<u8>> {
    let header = serde_json::to_vec(launch)?;
    if header.len() > MAX_HEADER_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "the specification is too large",
        ));
    }
    let length = u32::try_from(header.len()).map_err(io::Error::other)?;
    Ok([&MAGIC[..], &length.to_le_bytes(), &header].concat())
}

/// Reads a complete frame. File contents go into memory that is wiped on drop and, if resource
/// limits allow, locked.
///
/// # Errors
/// Returns `InvalidData` if the frame is invalid or exceeds a limit, or `UnexpectedEof` if it is
/// incomplete.
pub(crate) fn read(mut from: impl Read) -> io::Result<(Launch, Vec<TaskFile>)> {
    let invalid = |what: &'static str| io::Error::new(io::ErrorKind::InvalidData, what);
    let mut start = [0; 8];
    from.read_exact(&mut start)?;
    let [magic @ .., _, _, _, _] = start;
    let [_, _, _, _, length @ ..] = start;
    let length = u32::from_le_bytes(length) as usize;
    if magic != MAGIC || length > MAX_HEADER_BYTES {
        return Err(invalid("invalid launch frame"));
    }
    let mut header = vec![0; length];
    from.read_exact(&mut header)?;
    let launch: Launch = serde_json::from_slice(&header)?;
    let total = launch
        .files
        .iter()
        .try_fold(0u64, |sum, file| sum.checked_add(file.bytes));
    if launch.files.len() > MAX_FILES || total.is_none_or(|total| total > MAX_TASK_BYTES) {
        return Err(invalid(
            "the task has too many files, or its files are too large",
        ));
    }
    let mut files = Vec::with_capacity(launch.files.len());
    for file in &launch.files {
        let length = usize::try_from(file.bytes).map_err(io::Error::other)?;
        let mut data = Zeroizing::new(vec![0; length]);
        let _best_effort = lock_memory(&mut data);
        from.read_exact(&mut data)?;
        files.push(TaskFile {
            path: file.path.clone(),
            uid: file.uid,
            gid: file.gid,
            mode: file.mode,
            data,
        });
    }
    Ok((launch, files))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn launch(files: Vec<FileHeader>) -> Launch {
        Launch {
            task_id: "t1".into(),
            argv: vec!["true".into()],
            env: vec![("A".into(), "b\0\u{1f980}".into())],
            variables: [("B".into(), 0)].into(),
            dir: "/".into(),
            identity: Identity {
                uid: 1,
                gid: 2,
                groups: vec![3],
                home: "/".into(),
            },
            hostname: None,
            stop_signal: 15,
            grace_ms: 10_000,
            read_only: false,
            init: true,
            own_network: false,
            binds: Vec::new(),
            tmpfs: Vec::new(),
            hidden: Vec::new(),
            identity_dir: None,
            files,
            capabilities: 0,
            ulimits: Vec::new(),
            oom_score_adj: 0,
            cgroup: None,
            shim_cgroup: None,
            log_dir: "/tmp".into(),
            state_dir: "/tmp".into(),
            orphan_stop_ms: None,
        }
    }

    fn file(bytes: u64) -> FileHeader {
        FileHeader {
            path: "/run/secrets/a".into(),
            uid: 0,
            gid: 0,
            mode: 0o400,
            bytes,
        }
    }

    fn refused(bytes: &[u8]) -> io::ErrorKind {
        read(bytes).err().unwrap().kind()
    }

    #[test]
    fn invalid_frames_are_refused() {
        let head = head(&launch(vec![file(3)])).unwrap();
        assert_eq!(refused(b""), io::ErrorKind::UnexpectedEof);
        assert_eq!(refused(&head), io::ErrorKind::UnexpectedEof);
        assert_eq!(
            refused(&head[..head.len() - 1]),
            io::ErrorKind::UnexpectedEof
        );
        assert_eq!(refused(b"WXSI\x02\0\0\0{}"), io::ErrorKind::InvalidData);
        assert_eq!(refused(b"WXSH\xff\xff\xff\xff"), io::ErrorKind::InvalidData);
    }

    #[test]
    fn sizes_are_checked_before_anything_is_allocated() {
        for files in [
            vec![file(MAX_TASK_BYTES + 1)],
            vec![file(u64::MAX), file(2)],
            vec![file(0); MAX_FILES + 1],
        ] {
            assert_eq!(
                refused(&head(&launch(files)).unwrap()),
                io::ErrorKind::InvalidData
            );
        }
    }

    #[test]
    fn a_frame_round_trips() {
        let sent = launch(vec![file(3), file(0), file(2)]);
        let bytes = [head(&sent).unwrap(), b"abcde".to_vec()].concat();
        let (got, files) = read(&bytes[..]).unwrap();
        assert!(got == sent);
        let contents: Vec<_> = files.iter().map(|file| file.data.as_slice()).collect();
        assert_eq!(contents, [&b"abc"[..], b"", b"de"]);
    }
}
