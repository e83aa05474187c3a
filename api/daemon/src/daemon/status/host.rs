//! Host information for `/info` and `/version`.

use std::path::Path;

use waxseal_agent::HostFacts;
use waxseal_api::DaemonInfo;
use waxseal_ca::Clock;

use crate::config::{DaemonConfig, LiveConfig};

pub(crate) fn daemon_info(
    config: &DaemonConfig,
    id: String,
    facts: &HostFacts,
    clock: &dyn Clock,
) -> DaemonInfo {
    let system = rustix::system::uname();
    let live = config.live.borrow();
    DaemonInfo {
        id,
        name: facts.hostname(),
        data_root: config.data_root.display().to_string(),
        labels: live.labels.clone(),
        generic_resources: live.generic_resources.clone(),
        debug: live.debug,
        kernel_version: system.release().to_string_lossy().into_owned(),
        operating_system: operating_system(Path::new("/etc/os-release")),
        architecture: facts.architecture.clone(),
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
        memory_bytes: u64::try_from(facts.memory_bytes).unwrap_or(0),
        cgroup_version: cgroup_version(Path::new("/sys/fs/cgroup")),
        started_at: clock.now(),
        user_api: config.user_api.clone(),
    }
}

/// Returns a copy of `info` with the reloadable settings applied.
pub(crate) fn with_live_config(info: &DaemonInfo, live: &LiveConfig) -> DaemonInfo {
    DaemonInfo {
        labels: live.labels.clone(),
        generic_resources: live.generic_resources.clone(),
        debug: live.debug,
        ..info.clone()
    }
}

/// Returns the cgroup version. Only a cgroup v2 root has a `cgroup.controllers` file.
fn cgroup_version(mount: &Path) -> u8 {
    if mount.join("cgroup.controllers").exists() {
        2
    } else {
        1
    }
}

/// Reads `PRETTY_NAME` from an os-release file.
fn operating_system(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .map_or_else(
            || "Linux".to_owned(),
            |name| name.trim_matches('"').to_owned(),
        )
}
