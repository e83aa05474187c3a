//! Control groups (v2) and resource limits for tasks.
//!
//! On systemd hosts, each task has its own scope (see [`scope`]). Otherwise, the tasks' cgroups are
//! children of a cgroup that was delegated to the daemon. With neither, limits can't be enforced,
//! and a task with limits is rejected.

pub(crate) mod memory;
mod scope;
pub(crate) mod systemd;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use waxseal_cluster::objects::ResourceRequirements;
use waxseal_mount::MountTable;

use scope::Scopes;

/// The controllers required to enforce limits.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// The `cpu.max` period in microseconds. This is the kernel's default.
const CPU_PERIOD_US: u64 = 100_000;

/// The minimum quota that the kernel accepts, in microseconds.
const CPU_QUOTA_MIN_US: u64 = 1_000;

/// Extended attributes that systemd sets on a delegated cgroup, per its delegation documentation.
const DELEGATE_ATTRIBUTES: [&str; 2] = ["trusted.delegate", "user.delegate"];

/// A task's resource limits. `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Billionths of a CPU.
    pub(crate) nano_cpus: Option<u64>,
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) pids: Option<u64>,
}

impl Limits {
    pub(crate) fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Reads the limits from a task's spec, where 0 means unlimited.
    pub(crate) fn from_resources(resources: Option<&ResourceRequirements>, pids: i64) -> Self {
        let asked = resources.and_then(|resources| resources.limits.as_ref());
        let positive = |value: i64| u64::try_from(value).ok().filter(|value| *value > 0);
        Self {
            nano_cpus: asked.and_then(|limits| positive(limits.nano_cpus)),
            memory_bytes: asked.and_then(|limits| positive(limits.memory_bytes)),
            pids: positive(pids),
        }
    }

    /// Writes the limits to a cgroup.
    pub(crate) fn write(&self, cgroup: &Path) -> io::Result<()> {
        let set = |name: &str, value: String| fs::write(cgroup.join(name), value);
        if let Some(nano_cpus) = self.nano_cpus {
            let quota = nano_cpus.saturating_mul(CPU_PERIOD_US) / 1_000_000_000;
            set(
                "cpu.max",
                format!("{} {CPU_PERIOD_US}", quota.max(CPU_QUOTA_MIN_US)),
            )?;
        }
        if let Some(bytes) = self.memory_bytes {
            set("memory.max", bytes.to_string())?;
            // Match Docker Engine, which limits memory plus swap to twice the memory limit. This
            // file doesn't exist on hosts without swap accounting.
            let _ = set("memory.swap.max", bytes.to_string());
        }
        if let Some(pids) = self.pids {
            set("pids.max", pids.to_string())?;
        }
        Ok(())
    }
}

/// The location of the tasks' cgroups.
#[derive(Debug, Clone)]
pub(crate) enum Delegation {
    /// Under a cgroup in which this process may create children, with the controllers enabled.
    Below(PathBuf),
    /// In a separate systemd scope for each task.
    Scopes(Scopes),
}

impl Delegation {
    /// Picks the configured cgroup, systemd, or a cgroup delegated to this process, in that order.
    ///
    /// # Errors
    /// Returns a sentence that explains why limits can't be enforced.
    pub(crate) fn find(configured: Option<&Path>) -> Result<Self, String> {
        if let Some(root) = configured {
            return Self::use_cgroup(root, false);
        }
        let (mount_root, mount) = hierarchy(&MountTable::own().unwrap_or_default())?;
        match Scopes::find(&mount) {
            Some(scopes) => Ok(Self::Scopes(scopes)),
            None => Self::use_cgroup(&own_cgroup(&mount_root, &mount)?, true),
        }
    }

    fn use_cgroup(root: &Path, own: bool) -> Result<Self, String> {
        let shown = root.display();
        check_controllers(root)?;
        let on = fs::read_to_string(root.join("cgroup.subtree_control")).unwrap_or_default();
        if !CONTROLLERS
            .into_iter()
            .all(|name| has_controller(&on, name))
        {
            if own {
                move_to_leaf(root).map_err(|error| {
                    format!("failed to move the daemon to a leaf of the cgroup {shown}: {error}")
                })?;
            }
            enable_controllers(root).map_err(|error| {
                format!("failed to enable controllers for tasks in the cgroup {shown}: {error}")
            })?;
        }
        Ok(Self::Below(root.to_owned()))
    }

    /// Creates the cgroups for a task whose shim has just started: one for the task, with its
    /// limits, and one for the shim, without them. May block for seconds.
    pub(crate) fn create_cgroups(
        &self,
        task_id: &str,
        shim: u32,
        limits: &Limits,
    ) -> io::Result<TaskCgroups> {
        let task = self.path(task_id);
        let shim = match self {
            Self::Below(root) => {
                create(&task)?;
                limits.write(&task)?;
                let shims = root.join("shims");
                create(&shims)?;
                shims
            }
            Self::Scopes(scopes) => {
                scopes.create(task_id, shim, limits)?;
                scopes.shim(task_id)
            }
        };
        Ok(TaskCgroups { task, shim })
    }

    /// Reapplies the limits of a task that an earlier daemon started, and moves the task out of the
    /// daemon's own unit if it is still there. May block for seconds.
    pub(crate) fn adopt(&self, task_id: &str, shim: u32, limits: &Limits) -> io::Result<()> {
        match self {
            // A task that was started without a cgroup has no limits.
            Self::Below(_) if !self.path(task_id).exists() => Ok(()),
            Self::Below(_) => limits.write(&self.path(task_id)),
            Self::Scopes(scopes) => scopes.adopt(task_id, shim, limits),
        }
    }

    pub(crate) fn path(&self, task_id: &str) -> PathBuf {
        match self {
            Self::Below(root) => root.join(format!("task-{task_id}")),
            Self::Scopes(scopes) => scopes.task(task_id),
        }
    }
}

/// The cgroups of a task and its shim.
#[derive(Debug)]
pub(crate) struct TaskCgroups {
    pub(crate) task: PathBuf,
    pub(crate) shim: PathBuf,
}

/// Checks that a cgroup has the controllers required to enforce limits.
///
/// # Errors
/// Returns a sentence that lists the missing controllers.
pub(crate) fn check_controllers(cgroup: &Path) -> Result<(), String> {
    let shown = cgroup.display();
    let offered = fs::read_to_string(cgroup.join("cgroup.controllers"))
        .map_err(|error| format!("{shown} is not a cgroup v2 directory: {error}"))?;
    let missing: Vec<_> = CONTROLLERS
        .into_iter()
        .filter(|name| !has_controller(&offered, name))
        .collect();
    if missing.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "the cgroup {shown} is missing the controllers {}",
            missing.join(", ")
        ))
    }
}

fn has_controller(controllers: &str, name: &str) -> bool {
    controllers
        .split_ascii_whitespace()
        .any(|found| found == name)
}

/// Enables the controllers for the children of a cgroup.
pub(crate) fn enable_controllers(cgroup: &Path) -> io::Result<()> {
    let all = CONTROLLERS.map(|name| format!("+{name}")).join(" ");
    fs::write(cgroup.join("cgroup.subtree_control"), all)
}

/// Creates a cgroup unless it exists.
pub(crate) fn create(cgroup: &Path) -> io::Result<()> {
    match fs::create_dir(cgroup) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn enter(cgroup: &Path, pid: u32) -> io::Result<()> {
    fs::write(cgroup.join("cgroup.procs"), pid.to_string())
}

/// Kills all processes in a cgroup. Requires Linux 5.14 or later.
pub(crate) fn kill(cgroup: &Path) -> io::Result<()> {
    fs::write(cgroup.join("cgroup.kill"), "1")
}

/// Returns true if the OOM killer killed a process in the cgroup.
pub(crate) fn out_of_memory(cgroup: &Path) -> bool {
    let events = fs::read_to_string(cgroup.join("memory.events")).unwrap_or_default();
    events.lines().any(|line| {
        line.strip_prefix("oom_kill ")
            .is_some_and(|count| count.trim() != "0")
    })
}

/// Removes an empty cgroup.
pub(crate) fn remove(cgroup: &Path) -> io::Result<()> {
    match fs::remove_dir(cgroup) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

const NO_HIERARCHY: &str = "no cgroup v2 hierarchy is mounted";

/// Returns the root and mount point of the cgroup v2 hierarchy.
fn hierarchy(mounts: &MountTable) -> Result<(PathBuf, PathBuf), String> {
    let mount = mounts.all().find(|mount| mount.file_system == "cgroup2");
    let mount = mount.ok_or_else(|| NO_HIERARCHY.to_owned())?;
    Ok((mount.root.clone(), mount.path.clone()))
}

/// Returns this process's cgroup v2 directory, provided that the cgroup was delegated to it.
fn own_cgroup(mount_root: &Path, mount: &Path) -> Result<PathBuf, String> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let group = groups.lines().find_map(|line| line.strip_prefix("0::"));
    let below = group.and_then(|group| Path::new(group).strip_prefix(mount_root).ok());
    let below = below.ok_or_else(|| NO_HIERARCHY.to_owned())?;
    let path = mount.join(below);
    // A restarted daemon may be in the leaf that an earlier daemon created.
    let path = match path.file_name() {
        Some(name) if name == LEAF => path.parent().unwrap_or(&path).to_owned(),
        _ => path,
    };
    if is_delegated(&path) {
        return Ok(path);
    }
    Err(format!(
        "the cgroup {} was not delegated to the daemon; run the daemon as root on a systemd host, \
         or give it its own cgroup (Delegate=yes in a systemd unit)",
        path.display()
    ))
}

fn is_delegated(path: &Path) -> bool {
    let uid = rustix::process::geteuid();
    if !uid.is_root() {
        return fs::metadata(path).is_ok_and(|meta| meta.uid() == uid.as_raw());
    }
    DELEGATE_ATTRIBUTES.iter().any(|name| {
        let mut value = [0; 8];
        rustix::fs::getxattr(path, *name, &mut value).is_ok_and(|_| value[0] == b'1')
    })
}

/// The cgroup that the daemon moves itself to, because a cgroup that contains processes can't
/// enable controllers for its children.
const LEAF: &str = "daemon";

fn move_to_leaf(root: &Path) -> io::Result<()> {
    let leaf = root.join(LEAF);
    create(&leaf)?;
    enter(&leaf, std::process::id())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a directory that looks like a cgroup.
    fn hierarchy(controllers: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cgroup.controllers"), controllers).unwrap();
        fs::write(dir.path().join("cgroup.subtree_control"), "").unwrap();
        dir
    }

    #[test]
    fn a_directory_without_the_controllers_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let refused = Delegation::find(Some(dir.path())).unwrap_err();
        assert!(
            refused.contains("is not a cgroup v2 directory"),
            "{refused}"
        );
        let dir = hierarchy("cpuset cpu hugetlb\n");
        let refused = Delegation::find(Some(dir.path())).unwrap_err();
        assert!(
            refused.ends_with("is missing the controllers memory, pids"),
            "{refused}"
        );
    }

    #[test]
    fn limits_are_written_in_the_kernels_units() {
        let dir = hierarchy("cpuset cpu memory pids\n");
        let delegation = Delegation::find(Some(dir.path())).unwrap();
        let read = |path: &Path, name: &str| fs::read_to_string(path.join(name)).ok();
        let on = read(dir.path(), "cgroup.subtree_control");
        assert_eq!(on.as_deref(), Some("+cpu +memory +pids"));
        let limits = Limits {
            nano_cpus: Some(1_500_000_000),
            memory_bytes: Some(64 << 20),
            pids: Some(10),
        };
        let path = delegation.create_cgroups("t1", 7, &limits).unwrap().task;
        assert_eq!(read(&path, "cpu.max").as_deref(), Some("150000 100000"));
        assert_eq!(read(&path, "memory.max").as_deref(), Some("67108864"));
        assert_eq!(read(&path, "pids.max").as_deref(), Some("10"));
        let least = Limits {
            nano_cpus: Some(1),
            ..Limits::default()
        };
        let path = delegation.create_cgroups("t2", 8, &least).unwrap().task;
        assert_eq!(read(&path, "cpu.max").as_deref(), Some("1000 100000"));
        assert!(!path.join("memory.max").exists());
        // Limits that were removed externally are restored when the task is adopted.
        fs::remove_file(path.join("cpu.max")).unwrap();
        delegation.adopt("t2", 8, &least).unwrap();
        assert_eq!(read(&path, "cpu.max").as_deref(), Some("1000 100000"));
        delegation.adopt("t3", 9, &least).unwrap();
        assert!(!delegation.path("t3").exists());
    }

    #[test]
    fn out_of_memory_kills_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!out_of_memory(dir.path()));
        let events = dir.path().join("memory.events");
        fs::write(&events, "low 0\noom 1\noom_kill 0\n").unwrap();
        assert!(!out_of_memory(dir.path()));
        fs::write(&events, "low 0\noom 1\noom_kill 2\n").unwrap();
        assert!(out_of_memory(dir.path()));
    }

    #[test]
    fn the_hierarchy_is_found_in_mountinfo() {
        let found = |table: &str| super::hierarchy(&MountTable::parse(table.as_bytes())).ok();
        let version_1 = "32 31 0:25 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n";
        assert_eq!(found(version_1), None);
        let unified = "38 31 0:31 /a\\134x2db /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw";
        assert_eq!(
            found(&[version_1, unified].concat()),
            Some((r"/a\x2db".into(), "/sys/fs/cgroup/unified".into()))
        );
    }
}
