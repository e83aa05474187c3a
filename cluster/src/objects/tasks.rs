//! The kinds of tasks and services, and whether a task should run.

use crate::objects::{
    PortConfig, Service, Task, TaskState, port_config::PublishMode, references::observed_state,
    service_spec::Mode,
};

/// The image name reserved for native tasks.
const HOST_IMAGE: &str = "host";
/// Prefixes that refer to the same repository under Docker's reference rules.
const HOST_PREFIXES: [&str; 6] = [
    "",
    "library/",
    "docker.io/",
    "docker.io/library/",
    "index.docker.io/",
    "index.docker.io/library/",
];

/// Returns true if the task should run: its desired state is at most RUNNING, or COMPLETE for a
/// job.
pub fn is_wanted(task: &Task) -> bool {
    task.desired_state <= TaskState::Complete as i32
}

/// Returns true if the task should run, but hasn't been assigned to a node yet.
pub(crate) fn is_waiting(task: &Task) -> bool {
    observed_state(task) < TaskState::Assigned && is_wanted(task)
}

/// Returns true if the task competes with other tasks for a node's resources or ports.
pub(crate) fn claims_resources(task: &Task) -> bool {
    let reserved = task.spec().resources().reservations();
    reserved.nano_cpus > 0
        || reserved.memory_bytes > 0
        || !reserved.generic.is_empty()
        || host_ports(task).next().is_some()
}

/// Returns the fixed host ports that a task publishes. Ports that the node picks can't conflict.
pub(crate) fn host_ports(task: &Task) -> impl Iterator<Item = (i32, u32)> {
    let ports = &task.endpoint().ports;
    let is_fixed = |port: &&PortConfig| {
        port.publish_mode == PublishMode::Host as i32 && port.published_port != 0
    };
    ports
        .iter()
        .filter(is_fixed)
        .map(|port| (port.protocol, port.published_port))
}

/// Returns true if the task is a standalone container's network attachment, which has no service.
pub fn is_attachment(task: &Task) -> bool {
    task.spec().attachment.is_some()
}

/// Returns true if the service is a job, whose tasks run to completion.
pub fn is_job(service: &Service) -> bool {
    let mode = &service.spec().mode;
    matches!(mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)))
}

/// Returns true if an image name denotes a native task, such as `host`, `host:latest`, or
/// `docker.io/library/host`, with or without a digest.
///
/// Any other tag denotes an ordinary image, because the host has no versions.
pub fn is_host_image(image: &str) -> bool {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    let name = name.trim_suffix(":latest");
    HOST_PREFIXES
        .iter()
        .any(|prefix| name.strip_prefix(prefix) == Some(HOST_IMAGE))
}
