//! Finds the mounts whose data exists only on the node that runs a task.

use waxseal_secrets::{MAX_FIELD_BYTES, NoFiles, Place, TaskNames, Template, has_actions};

use crate::{
    hostname,
    objects::{Mount, Node, Task, TaskSpec, mount},
    task_name,
};

/// Returns true for a named volume of the `local` driver. With driver options, such a volume is
/// usually an NFS share or a bind mount.
pub(in crate::plan) fn is_local_volume(mount: &Mount) -> bool {
    let options = mount.volume_options.as_ref();
    let driver = options.and_then(|options| options.driver_config.as_ref());
    mount.r#type() == mount::Type::Volume
        && !mount.source.is_empty()
        && driver.is_none_or(|it| matches!(&*it.name, "" | "local") && it.options.is_empty())
}

/// Returns the sources of a spec's writable local volumes, which may be templates.
pub(in crate::plan) fn writable_volumes(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.container().mounts.iter();
    let writable = mounts.filter(|mount| is_local_volume(mount) && !mount.readonly);
    writable.map(|mount| mount.source.as_str())
}

/// Returns the sources of the writable local volumes that a task's replacement would use again on
/// the same node. A volume that is named after the task is always new.
pub(in crate::plan) fn data_volumes(task: &Task) -> impl Iterator<Item = &str> {
    writable_volumes(task.spec()).filter(|source| {
        let name = |task_id| expand(source, task, task_id, &Node::default());
        !has_actions(source.as_bytes()) || name("a") == name("b")
    })
}

/// Returns the name that a task's volume has on a node. `node` is `None` if it was removed.
pub(super) fn volume_name(source: &str, task: &Task, node: Option<&Node>) -> String {
    let name = node.and_then(|node| expand(source, task, &task.id, node));
    name.unwrap_or_else(|| source.to_owned())
}

fn expand(source: &str, task: &Task, task_id: &str, node: &Node) -> Option<String> {
    let (service, platform) = (task.service_annotations(), node.description().platform());
    let slot = task.slot.to_string();
    let names = TaskNames {
        service_id: &task.service_id,
        service_name: &service.name,
        service_labels: &service.labels,
        node_id: &node.id,
        node_hostname: hostname(node),
        node_architecture: &platform.architecture,
        node_os: &platform.os,
        task_id,
        task_name: &format!("{}{task_id}", task_name(task).trim_suffix(&*task.id)),
        task_slot: if task.slot == 0 { &node.id } else { &slot },
    };
    let template = Template::parse(source.as_bytes(), Place::Field).ok()?;
    let name = template.expand(&names, &NoFiles, MAX_FIELD_BYTES).ok()?;
    Some(String::from_utf8_lossy(&name).into_owned())
}
