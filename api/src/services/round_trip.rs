//! Interprets a spec that a client has read, edited, and sent back.
//!
//! Responses differ from the stored spec in two ways, and neither may count as an edit.

use waxseal_cluster::objects::{NetworkAttachmentConfig, ServiceSpec};

use crate::json::address::address;

/// Reconciles `sent` with `stored`. `top_level` is the request's top-level list of networks.
pub(super) fn reconcile(
    sent: &mut ServiceSpec,
    top_level: Vec<NetworkAttachmentConfig>,
    stored: &ServiceSpec,
) {
    let (Some(task), Some(stored_task)) = (&mut sent.task, &stored.task) else {
        return;
    };
    // The client got the networks in both places, and didn't edit the task template's.
    if stored.networks_beside_task && !top_level.is_empty() && task.networks == stored_task.networks
    {
        task.networks = top_level;
        sent.networks_beside_task = true;
    }
    // Malformed name servers were returned as empty strings. Storing those would replace the tasks.
    let dns = task
        .container
        .as_mut()
        .and_then(|it| it.dns_config.as_mut());
    let stored_dns = stored_task
        .container
        .as_ref()
        .and_then(|it| it.dns_config.as_ref());
    let (Some(dns), Some(stored)) = (dns, stored_dns) else {
        return;
    };
    let returned = stored.nameservers.iter().map(|it| address(it));
    if returned.eq(dns.nameservers.iter().cloned()) {
        dns.nameservers.clone_from(&stored.nameservers);
    } else {
        // The CLI can't remove an empty string, and an engine can't start a task with one.
        dns.nameservers.retain(|it| !it.is_empty());
    }
}
