//! Finds the shims of this daemon's tasks by scanning processes.
//!
//! Records can be lost while a task is running, for example when `/run` is cleaned, the directory
//! is remounted, or another release wrote them. Such a task must not be treated as exited, or a
//! second instance would be started alongside it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use waxseal_mount::{children_of, is_alive, parent_of, processes, signals, start_time};

use crate::records::{self, Meta, RECORD_FORMAT, is_task_id};
use crate::types::NativeConfig;

/// A shim's first argument. The second is its task ID, and the third is the daemon's data root.
pub(crate) const SHIM: &str = "shim";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shim {
    pub(crate) pid: u32,
    pub(crate) start: u64,
}

/// A process that may be a shim of this daemon.
struct Candidate {
    shim: Shim,
    task_id: String,
    /// The daemon's data root. Shims from the first release don't have this argument.
    data_root: Option<PathBuf>,
}

/// Returns the running shims of this daemon's tasks by task ID. Fails if `/proc` can't be listed.
pub(crate) fn find(config: &NativeConfig) -> io::Result<BTreeMap<String, Shim>> {
    let found: BTreeMap<u32, Candidate> = processes()?
        .into_iter()
        .filter_map(|pid| Some((pid, candidate(pid)?)))
        .collect();
    // A shim's child has the shim's command line until it calls exec, which an init never does.
    let is_child = |candidate: &Candidate| {
        parent_of(candidate.shim.pid)
            .and_then(|parent| found.get(&parent))
            .is_some_and(|parent| parent.task_id == candidate.task_id)
    };
    let ours = found
        .values()
        .filter(|candidate| !is_child(candidate) && belongs_to_this_daemon(candidate, config));
    Ok(ours
        .map(|candidate| (candidate.task_id.clone(), candidate.shim))
        .collect())
}

fn candidate(pid: u32) -> Option<Candidate> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let mut words = line.split(|byte| *byte == 0).skip(1);
    if words.next()? != SHIM.as_bytes() {
        return None;
    }
    let task_id = std::str::from_utf8(words.next()?).ok()?;
    let data_root = words.next().filter(|word| !word.is_empty());
    let start = start_time(pid)?;
    let is_shim = is_task_id(task_id) && is_own_user(pid) && is_alive(pid, start);
    is_shim.then(|| Candidate {
        shim: Shim { pid, start },
        task_id: task_id.to_owned(),
        data_root: data_root.map(|word| PathBuf::from(OsStr::from_bytes(word))),
    })
}

/// Compares the real user ID. The owner of the `/proc` directory can't be used, because it is
/// always root for a shim, which isn't dumpable.
fn is_own_user(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let uid = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    let uid = uid.and_then(|ids| ids.split_ascii_whitespace().next()?.parse().ok());
    uid == Some(rustix::process::getuid().as_raw())
}

/// Returns false for the shims of other daemons on this host, which use other directories or run in
/// containers where the same path is a different directory.
fn belongs_to_this_daemon(candidate: &Candidate, config: &NativeConfig) -> bool {
    let pid = candidate.shim.pid;
    match &candidate.data_root {
        Some(root) => is_same_directory(pid, root, &config.data_root)
            // Without root, we can't read other users' directories.
            .unwrap_or_else(|| {
                std::path::absolute(&config.data_root).is_ok_and(|own| own == *root)
            }),
        // If such a task were treated as exited, it would run twice.
        None => records::log_root(config).join(&candidate.task_id).exists(),
    }
}

/// Returns whether `path`, as process `pid` sees it, is the same directory as our `own`, or `None`
/// if that can't be determined.
fn is_same_directory(pid: u32, path: &Path, own: &Path) -> Option<bool> {
    let inner = path.strip_prefix("/").ok()?;
    let theirs = Path::new("/proc").join(pid.to_string()).join("root");
    let theirs = match fs::metadata(theirs.join(inner)) {
        Ok(theirs) => theirs,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Some(false),
        Err(_) => return None,
    };
    let own = fs::metadata(own).ok()?;
    Some((theirs.dev(), theirs.ino()) == (own.dev(), own.ino()))
}

impl Shim {
    pub(crate) fn is_alive(self) -> bool {
        is_alive(self.pid, self.start)
    }

    /// Asks the shim to restore its records and socket. Shims that can't do so ignore the signal.
    pub(crate) fn request_records(self) {
        if self.is_alive() {
            let _ = signals::send(self.pid.cast_signed(), libc::SIGHUP);
        }
    }

    /// Kills the shim, which makes the kernel kill its task.
    pub(crate) fn kill(self) {
        if self.is_alive() {
            let _ = signals::send(self.pid.cast_signed(), libc::SIGKILL);
        }
    }

    /// Rebuilds the shim's record from `/proc`. Returns `None` until the task's program starts.
    pub(crate) fn meta(self, task_id: &str) -> Option<Meta> {
        let mut pid = *children_of(self.pid).ok()?.first()?;
        // An init has the shim's command line, and the main process is its child.
        if candidate(pid).is_some() {
            pid = *children_of(pid).ok()?.first()?;
        }
        Some(Meta {
            format: RECORD_FORMAT,
            task_id: task_id.to_owned(),
            shim_pid: self.pid,
            shim_start: self.start,
            pid,
            pid_start: start_time(pid)?,
            boot_id: records::boot_id().ok()?,
            notes: Vec::new(),
            grace_ms: None,
        })
    }
}
