//! Interprets a spec that a client has read, edited, and sent back.
//!
//! Responses differ from the stored spec in two ways, and neither may count as an edit.

use waxseal_cluster::objects::{NetworkAttachmentConfig, ServiceSpec, TaskSpec};

use crate::json::address::address;

/// Clearing one list of networks produces the same request as moving the networks to the other
/// list. The service keeps them, because removing them by mistake would disconnect it.
const NETWORKS_KEPT: &str = "the service keeps its networks because only one of the two network \
    lists is empty; to detach the service, clear both Networks and TaskTemplate.Networks";

/// The request's top-level list of networks.
pub(super) struct TopLevel {
    pub(super) networks: Vec<NetworkAttachmentConfig>,
    /// True if the client may have read the networks in both places, and edited only one.
    pub(super) may_have_read_both_lists: bool,
}

/// Reconciles `sent` with `stored`. Returns a warning if the client may have meant something else.
pub(super) fn reconcile(
    sent: &mut ServiceSpec,
    top_level: TopLevel,
    stored: &ServiceSpec,
) -> Option<String> {
    let (task, stored_task) = (sent.task.as_mut()?, stored.task.as_ref()?);
    keep_name_servers(task, stored_task);
    if !stored.networks_beside_task || task.networks != stored_task.networks {
        return None;
    }
    if top_level.networks.is_empty() || sent.networks_beside_task {
        return top_level
            .may_have_read_both_lists
            .then(|| NETWORKS_KEPT.to_owned());
    }
    task.networks = top_level.networks;
    sent.networks_beside_task = true;
    None
}

/// Malformed name servers were returned as empty strings. Storing those would replace the tasks.
fn keep_name_servers(task: &mut TaskSpec, stored_task: &TaskSpec) {
    let dns = task
        .container
        .as_mut()
        .and_then(|container| container.dns_config.as_mut());
    let stored_dns = stored_task.container().dns_config.as_ref();
    let (Some(dns), Some(stored)) = (dns, stored_dns) else {
        return;
    };
    let returned = stored.nameservers.iter().map(|addr| address(addr));
    if returned.eq(dns.nameservers.iter().cloned()) {
        dns.nameservers.clone_from(&stored.nameservers);
    } else {
        // The CLI can't remove an empty string, and an engine can't start a task with one.
        dns.nameservers.retain(|addr| !addr.is_empty());
    }
}
