//! Display names of objects.

use crate::objects::{Annotations, Config, Network, Node, Secret, Service, Task};

/// Returns a service's name, or an empty string if it has none.
pub fn service_name(service: &Service) -> &str {
    name_of(
        service
            .spec
            .as_ref()
            .and_then(|spec| spec.annotations.as_ref()),
    )
}

/// Returns a secret's name, or an empty string if it has none.
pub fn secret_name(secret: &Secret) -> &str {
    name_of(
        secret
            .spec
            .as_ref()
            .and_then(|spec| spec.annotations.as_ref()),
    )
}

/// Returns a config's name, or an empty string if it has none.
pub fn config_name(config: &Config) -> &str {
    name_of(
        config
            .spec
            .as_ref()
            .and_then(|spec| spec.annotations.as_ref()),
    )
}

/// Returns a network's name, or an empty string if it has none.
pub fn network_name(network: &Network) -> &str {
    let spec = network.spec.as_ref();
    name_of(spec.and_then(|spec| spec.annotations.as_ref()))
}

pub fn hostname(node: &Node) -> &str {
    node.description
        .as_ref()
        .map_or("", |description| description.hostname.as_str())
}

/// Returns a node's name for events: the name in its spec, or its hostname if that is empty.
pub fn node_name(node: &Node) -> &str {
    match name_of(
        node.spec
            .as_ref()
            .and_then(|spec| spec.annotations.as_ref()),
    ) {
        "" => hostname(node),
        name => name,
    }
}

/// Returns a task's name, which defaults to `<service>.<slot>.<task ID>`. Tasks of global services
/// use the node ID in place of the slot.
pub fn task_name(task: &Task) -> String {
    match name_of(task.annotations.as_ref()) {
        "" => {}
        name => return name.to_owned(),
    }
    let service = name_of(task.service_annotations.as_ref());
    match task.slot {
        0 => format!("{service}.{}.{}", task.node_id, task.id),
        slot => format!("{service}.{slot}.{}", task.id),
    }
}

pub(crate) fn name_of(annotations: Option<&Annotations>) -> &str {
    annotations.map_or("", |annotations| annotations.name.as_str())
}
