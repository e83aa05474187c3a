//! Public types of the executor: its settings, a task to launch, and its exit status.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waxseal_cluster::objects;
use waxseal_mount::TaskFile;

/// Directories and policies of the executor.
#[derive(Debug, Clone)]
pub struct NativeConfig {
    /// `--exec-root`: holds control sockets and exit records under `tasks/ID`.
    pub exec_root: PathBuf,
    /// `--data-root`: holds logs under `tasks/ID`.
    pub data_root: PathBuf,
    /// The program started as the shim, with the first argument `shim`: `/proc/self/exe`.
    pub shim_exe: PathBuf,
    /// `--native-tasks`: the users that tasks may have on this node.
    pub users: UserPolicy,
    /// `--orphan-tasks`: the shim's action after `orphan_after` without a daemon.
    pub orphans: OrphanPolicy,
    /// Time without a daemon after which a shim applies `orphans`.
    pub orphan_after: Duration,
    /// A cgroup v2 directory in which this process may create children, with the `cpu`, `memory`
    /// and `pids` controllers. `None` searches for one from the process's own cgroup.
    pub cgroup: Option<PathBuf>,
    /// Directories and sockets of the daemon, which are hidden from tasks: empty read-only mounts
    /// cover them, and bind mounts of them are refused.
    pub hidden: Vec<PathBuf>,
}

impl NativeConfig {
    /// Time without a daemon after which a shim applies the orphan policy: 24 hours, after which
    /// the cluster considers the tasks of a silent node lost.
    pub const ORPHAN_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

    /// Defaults with these directories: this program as the shim, any user, orphans kept, the
    /// cgroup searched, both directories hidden from tasks.
    pub fn new(exec_root: impl Into<PathBuf>, data_root: impl Into<PathBuf>) -> Self {
        let (exec_root, data_root) = (exec_root.into(), data_root.into());
        Self {
            hidden: vec![exec_root.clone(), data_root.clone()],
            exec_root,
            data_root,
            shim_exe: PathBuf::from("/proc/self/exe"),
            users: UserPolicy::default(),
            orphans: OrphanPolicy::default(),
            orphan_after: Self::ORPHAN_AFTER,
            cgroup: None,
        }
    }
}

/// The users that native tasks may have on this node (`--native-tasks`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum UserPolicy {
    /// No native tasks.
    Off,
    /// Any user except root, and any group except root's, whose files include the host's own. If
    /// the daemon is not root, tasks get its own identity, so `root` inside such a task's user
    /// namespace is allowed.
    NonRoot,
    /// Any user; root by default, as in a container.
    #[default]
    Any,
}

/// The shim's action when no daemon has connected for 24 hours (`--orphan-tasks`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OrphanPolicy {
    /// The task keeps running, as on a Docker Engine.
    #[default]
    Keep,
    /// The task is stopped with its own stop signal and grace period.
    Stop,
}

/// An unknown value of an option.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{given}` is not one of {expected}")]
pub struct UnknownPolicy {
    /// The given value.
    pub given: String,
    /// The valid values.
    pub expected: &'static str,
}

impl FromStr for UserPolicy {
    type Err = UnknownPolicy;

    fn from_str(text: &str) -> Result<Self, UnknownPolicy> {
        match text {
            "off" => Ok(Self::Off),
            "nonroot" => Ok(Self::NonRoot),
            "any" => Ok(Self::Any),
            _ => Err(UnknownPolicy {
                given: text.to_owned(),
                expected: "off, nonroot, any",
            }),
        }
    }
}

impl fmt::Display for UserPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::NonRoot => "nonroot",
            Self::Any => "any",
        })
    }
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
    /// A separate network namespace with loopback only.
    None,
}

/// A task, with everything needed to run it.
#[derive(Default)]
pub struct TaskLaunch {
    /// The task's id. It names the record directories, so it has letters and digits only.
    pub task_id: String,
    /// The service it belongs to.
    pub service_id: String,
    /// This node's id.
    pub node_id: String,
    /// The specification, with templates expanded. `files` replaces its references to secrets and
    /// configs.
    pub spec: objects::ContainerSpec,
    /// Limits; reservations only matter to the scheduler.
    pub resources: Option<objects::ResourceRequirements>,
    /// The resolved secrets and configs, one per reference.
    pub files: Vec<TaskFile>,
    /// The task's network.
    pub network: Network,
}

impl fmt::Debug for TaskLaunch {
    /// Omits the specification, since its env may contain secrets.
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
    /// The exit code; 128 + signal if a signal ended the task.
    pub code: i32,
    /// The signal that ended it.
    pub signal: Option<i32>,
    /// The kernel killed it because memory ran out. Known only if the task has a cgroup v2.
    pub oom: bool,
    /// More details, for example that the shim was killed.
    pub message: Option<String>,
}

/// Features of this host for native tasks, shown by `waxseal node inspect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    /// Tasks have a pid namespace with its own `/proc`.
    pub pid_namespace: bool,
    /// Tasks run in a user namespace with a single uid, since the daemon is not root.
    pub user_namespace: bool,
    /// The kernel guarantees that the tmpfs of a task's files is never swapped out.
    pub noswap: bool,
    /// CPU, memory and pid limits are enforced.
    pub limits: bool,
    /// Reasons for missing features, one sentence each.
    pub notes: Vec<String>,
}
