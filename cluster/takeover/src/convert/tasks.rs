//! Tasks.
//!
//! Docker stores a copy of each network and virtual IP in every task. Waxseal stores only the
//! addresses, and adds the rest when it sends the task.

use std::collections::BTreeMap;

use waxseal_cluster::{
    State, is_final,
    objects::{
        Network, NetworkAttachment, NetworkAttachmentConfig, Service, ServiceSpec, Task, TaskSpec,
        TaskState, Version, port_config::PublishMode,
    },
    observed_state,
    plan::{attachments, is_current, is_wanted},
};

use super::{defaults, networks::Networks};

pub(super) fn import(mut task: Task, service: Option<&Service>, networks: &mut Networks) -> Task {
    clear_own_fields(&mut task);
    let observed = observed_state(&task);
    for network in task.networks.iter_mut().flat_map(|it| &mut it.network) {
        networks.rename(&mut network.id);
    }
    let service_spec = service.and_then(|service| service.spec.as_ref());
    let template = service_spec.and_then(|spec| spec.task.as_deref());
    let spec = task.spec.get_or_insert_default();
    defaults::import(spec);
    if spec.networks.is_empty() {
        spec.networks = outside_networks(&task.networks, service_spec, observed);
    }
    for asked in &mut spec.networks {
        networks.rename(&mut asked.target);
    }
    if observed < TaskState::Assigned {
        // Waxseal allocates the addresses of a task and its node when it assigns the task.
        task.networks = attachments(spec);
    }
    let addresses = task.networks.iter().filter_map(|it| networks.claim(it));
    task.addresses = addresses.collect();
    // The task keeps its copies of predefined and removed networks.
    task.networks.retain(|attachment| {
        let network = attachment.network.as_ref();
        network.is_some_and(|network| !networks.imported.contains_key(&network.id))
    });
    if let Some(endpoint) = &mut task.endpoint {
        endpoint.virtual_ips = Vec::new();
        let allocated = service.and_then(|service| service.endpoint.as_ref());
        if let Some(allocated) = allocated.filter(|_| observed == TaskState::New) {
            endpoint.ports.clone_from(&allocated.ports);
        }
    }
    if let Some(template) = template {
        adopt_credentials(&mut task, template);
    }
    let running = task.status.as_ref();
    let running = running.filter(|_| observed == TaskState::Running);
    task.running_since = running.and_then(|status| status.applied_at.or(status.timestamp));
    task
}

/// Converts a task whose credentials are in plaintext. `spec_version` is the version that Docker
/// gets for the current spec of the task's service.
pub(super) fn export(
    mut task: Task,
    spec_version: Option<Version>,
    state: &State,
    predefined: &BTreeMap<&str, Network>,
    engine: u32,
) -> Task {
    let Some(stored) = state.task(&task.id) else {
        return task;
    };
    let service = state.service(&task.service_id);
    let service_spec = service.and_then(|service| service.spec.as_ref());
    let template = service_spec.and_then(|spec| spec.task.as_ref());
    if let Some(service) = service {
        // Docker compares specs more strictly, but skips that if the versions are equal.
        let node = state.node(&task.node_id).map(|node| &**node);
        let is_equivalent = stored.spec.as_ref() != template && is_current(service, stored, node);
        if task.spec_version == service.spec_version || (is_equivalent && is_wanted(stored)) {
            task.spec_version = spec_version;
        }
    }
    let sent = state.task_for_node(stored);
    (task.networks, task.endpoint) = (sent.networks, sent.endpoint);
    if let Some(spec) = &mut task.spec {
        let is_outside = service_spec.is_some_and(|spec| spec.networks_beside_task)
            && template.is_some_and(|template| template.networks == spec.networks);
        defaults::export(spec, engine);
        use_stock_networks(spec, &mut task.networks, predefined);
        if is_outside {
            spec.networks.clear();
        }
    }
    if observed_state(&task) < TaskState::Assigned && needs_allocation(&task) {
        // Docker allocates addresses to new tasks, and assumes that pending tasks have them.
        task.networks.clear();
        task.status
            .get_or_insert_default()
            .set_state(TaskState::New);
    }
    clear_own_fields(&mut task);
    task
}

/// Returns true if the task's process is running and is supposed to continue.
pub(super) fn is_running(task: &Task) -> bool {
    is_wanted(task) && observed_state(task) == TaskState::Running
}

fn clear_own_fields(task: &mut Task) {
    task.running_since = None;
    task.addresses = Vec::new();
    task.contents = None;
    task.identity = None;
    task.variables.clear();
    task.origin = 0;
    task.first_reads.clear();
    task.home = None;
    if let Some(status) = &mut task.status {
        status.contents = None;
        status.exit_health = 0;
    }
}

/// Returns the networks that a task got from its service's deprecated list.
fn outside_networks(
    attachments: &[NetworkAttachment],
    service: Option<&ServiceSpec>,
    observed: TaskState,
) -> Vec<NetworkAttachmentConfig> {
    let own: Vec<_> = attachments.iter().filter_map(requested).collect();
    let service = service.filter(|spec| spec.networks_beside_task);
    let listed = service.map_or(&[][..], |spec| &spec.task().networks);
    let targets = own.iter().map(|network| &network.target);
    let is_unallocated = observed == TaskState::New && own.is_empty();
    if is_unallocated || targets.eq(listed.iter().map(|network| &network.target)) {
        listed.to_vec()
    } else {
        own
    }
}

/// Returns the network entry that a spec needs in order to request this attachment.
fn requested(attachment: &NetworkAttachment) -> Option<NetworkAttachmentConfig> {
    let network = attachment
        .network
        .as_ref()
        .filter(|network| !network.spec().ingress)?;
    Some(NetworkAttachmentConfig {
        target: network.id.clone(),
        aliases: attachment.aliases.clone(),
        addresses: Vec::new(),
        driver_attachment_opts: attachment.driver_attachment_opts.clone(),
    })
}

/// Gives a task that has pulled its image the service's registry credentials. Docker doesn't replace
/// such a task when the credentials change, but Waxseal would consider it outdated.
fn adopt_credentials(task: &mut Task, template: &TaskSpec) {
    if observed_state(task) < TaskState::Ready || is_final(task) {
        return;
    }
    let own = task.spec.as_mut().and_then(|spec| spec.container.as_mut());
    if let (Some(own), Some(template)) = (own, &template.container) {
        own.pull_options.clone_from(&template.pull_options);
    }
}

/// Replaces the names of predefined networks with Docker's objects, and hides Waxseal's own fields.
fn use_stock_networks(
    spec: &mut TaskSpec,
    attachments: &mut Vec<NetworkAttachment>,
    predefined: &BTreeMap<&str, Network>,
) {
    for network in attachments.iter_mut().flat_map(|it| &mut it.network) {
        if network.is_removed {
            network.is_removed = false;
        } else if let Some(stock) = predefined.get(network.id.as_str()) {
            *network = stock.clone().into();
        }
    }
    for asked in &mut spec.networks {
        let Some(network) = predefined.get(asked.target.as_str()) else {
            continue;
        };
        asked.target.clone_from(&network.id);
        let mut attached = attachments
            .iter()
            .flat_map(|attachment| &attachment.network);
        if !attached.any(|other| other.id == network.id) {
            attachments.push(NetworkAttachment {
                network: Some(network.clone().into()),
                ..NetworkAttachment::default()
            });
        }
    }
}

fn needs_allocation(task: &Task) -> bool {
    let mut ports = task.endpoint().ports.iter();
    !task.networks.is_empty() || ports.any(|port| port.publish_mode() == PublishMode::Ingress)
}
