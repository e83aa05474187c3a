//! Display names of objects.

use crate::objects::{Annotations, Config, Network, Node, Secret, Service, Task};

/// Returns a service's name, or an empty string if it has none.
pub fn service_name(service: &Service) -> &str {
    &service.spec().annotations().name
}

/// Returns a secret's name, or an empty string if it has none.
pub fn secret_name(secret: &Secret) -> &str {
    &secret.spec().annotations().name
}

/// Returns a config's name, or an empty string if it has none.
pub fn config_name(config: &Config) -> &str {
    &config.spec().annotations().name
}

/// Returns a network's name, or an empty string if it has none.
pub fn network_name(network: &Network) -> &str {
    &network.spec().annotations().name
}

pub fn hostname(node: &Node) -> &str {
    &node.description().hostname
}

/// Returns a node's name for events: the name in its spec, or its hostname if that is empty.
pub fn node_name(node: &Node) -> &str {
    match node.spec().annotations().name.as_str() {
        "" => hostname(node),
        name => name,
    }
}

/// Returns a task's name, which defaults to `<service>.<slot>.<task ID>`. Tasks of global services
/// use the node ID in place of the slot.
pub fn task_name(task: &Task) -> String {
    match task.annotations().name.as_str() {
        "" => {}
        name => return name.to_owned(),
    }
    let service = &task.service_annotations().name;
    match task.slot {
        0 => format!("{service}.{}.{}", task.node_id, task.id),
        slot => format!("{service}.{slot}.{}", task.id),
    }
}

pub(crate) fn name_of(annotations: Option<&Annotations>) -> &str {
    annotations.map_or("", |annotations| annotations.name.as_str())
}
