//! The executor's public types: its settings, a task to launch, and a task's exit status.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waxseal_cluster::objects;
use waxseal_mount::{ReadTracker, TaskFile};

/// Directories and policies of the executor.
#[derive(Debug, Clone)]
pub struct NativeConfig {
    /// `--exec-root`: holds control sockets and exit records under `tasks/ID`.
    pub exec_root: PathBuf,
    /// `--data-root`: holds logs under `tasks/ID`.
    pub data_root: PathBuf,
    /// The program to start as the shim, with `shim` as its first argument (`/proc/self/exe`).
    pub shim_exe: PathBuf,
    /// `--orphan-tasks`: what the shim does after `orphan_after` without a daemon.
    pub orphans: OrphanPolicy,
    /// How long a shim runs without a daemon before it applies `orphans`.
    pub orphan_after: Duration,
    /// A cgroup v2 directory in which this process may create children, with the `cpu`, `memory`,
    /// and `pids` controllers. If `None`, one is detected, starting from the process's own cgroup.
    pub cgroup: Option<PathBuf>,
    /// The daemon's directories and sockets, which are hidden from tasks. They are covered by empty
    /// read-only mounts, and bind mounts of them are rejected.
    pub hidden: Vec<PathBuf>,
}

impl NativeConfig {
    /// How long a shim runs without a daemon before it applies the orphan policy. After 24 hours,
    /// the cluster also considers the tasks of a silent node lost.
    pub const ORPHAN_AFTER: Duration = Duration::from_hours(24);

    /// Creates the default settings: this program is the shim, orphans are kept, the cgroup is
    /// detected, and both directories are hidden from tasks.
    pub fn new(exec_root: impl Into<PathBuf>, data_root: impl Into<PathBuf>) -> Self {
        let (exec_root, data_root) = (exec_root.into(), data_root.into());
        Self {
            hidden: vec![exec_root.clone(), data_root.clone()],
            exec_root,
            data_root,
            shim_exe: PathBuf::from("/proc/self/exe"),
            orphans: OrphanPolicy::default(),
            orphan_after: Self::ORPHAN_AFTER,
            cgroup: None,
        }
    }
}

/// What the shim does when no daemon has connected for 24 hours (`--orphan-tasks`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OrphanPolicy {
    /// The task keeps running, as on a Docker Engine.
    #[default]
    Keep,
    /// The task is stopped with its own stop signal and grace period.
    Stop,
}

/// An unrecognized value for an option.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{given}` is not one of {expected}")]
pub struct UnknownPolicy {
    /// The given value.
    pub given: String,
    /// The valid values.
    pub expected: &'static str,
}

impl FromStr for OrphanPolicy {
    type Err = UnknownPolicy;

    fn from_str(text: &str) -> Result<Self, UnknownPolicy> {
        match text {
            "keep" => Ok(Self::Keep),
            "stop" => Ok(Self::Stop),
            _ => Err(UnknownPolicy {
                given: text.to_owned(),
                expected: "stop, keep",
            }),
        }
    }
}

impl fmt::Display for OrphanPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Keep => "keep",
            Self::Stop => "stop",
        })
    }
}

/// The network of a native task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Network {
    /// The host's network.
    #[default]
    Host,
    /// A separate network namespace with only a loopback interface.
    None,
}

/// A task and everything needed to run it.
#[derive(Default)]
pub struct TaskLaunch {
    /// The task ID. It is used as a directory name, so it may only contain letters and digits.
    pub task_id: String,
    /// ID of the service that the task belongs to.
    pub service_id: String,
    /// This node's ID.
    pub node_id: String,
    /// The spec with templates expanded. `files` replaces its secret and config references.
    pub spec: objects::ContainerSpec,
    /// Resource limits. Reservations only matter to the scheduler.
    pub resources: Option<objects::ResourceRequirements>,
    /// The resolved secrets and configs, one per reference.
    pub files: Vec<TaskFile>,
    /// Environment variables whose values come from `files`: each file's index, by variable name.
    pub variables: BTreeMap<String, usize>,
    /// Starts watching `files` before the program runs.
    pub reads: Option<Arc<ReadTracker>>,
    /// The users that the task may run as, given this node's setting and the cluster's limit.
    pub policy: objects::NativePolicy,
    /// The task's network.
    pub network: Network,
    /// Absolute path of the directory to mount read-only at `/run/secrets/identity`. It may be
    /// inside a hidden directory.
    pub identity_dir: Option<PathBuf>,
}

impl fmt::Debug for TaskLaunch {
    /// Omits the spec, because its environment may contain secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskLaunch")
            .field("task_id", &self.task_id)
            .field("service_id", &self.service_id)
            .field("files", &self.files)
            .field("network", &self.network)
            .finish_non_exhaustive()
    }
}

/// Exit status of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// The exit code, or 128 plus the signal number if a signal terminated the task.
    pub code: i32,
    /// The signal that terminated the task.
    pub signal: Option<i32>,
    /// True if the OOM killer killed the task. Only known if the task has a v2 cgroup.
    pub oom: bool,
    /// Additional details, such as that the shim was killed.
    pub message: Option<String>,
}

impl Exit {
    /// Returns true if the task was lost with its shim or its host, so that its own exit code is
    /// unknown. A shim adds a message only if the task ran out of memory.
    pub fn is_lost(&self) -> bool {
        self.message.is_some() && !self.oom
    }
}

/// The native task features that this host supports, as shown by `waxseal node inspect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    /// Tasks get a PID namespace with its own `/proc`.
    pub pid_namespace: bool,
    /// Tasks run in a user namespace with a single UID, because the daemon isn't root.
    pub user_namespace: bool,
    /// The kernel guarantees that the tmpfs with a task's files is never swapped out.
    pub noswap: bool,
    /// CPU, memory, and PID limits are enforced.
    pub limits: bool,
    /// Reasons for missing features, one sentence each.
    pub notes: Vec<String>,
}
