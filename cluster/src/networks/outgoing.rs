//! Converts networks to the form that engines expect.

use std::net::IpAddr;

use ipnet::IpNet;

use super::endpoint::uses_vip;
use crate::{
    objects::{
        Network, NetworkAddress, NetworkAttachment, NetworkAttachmentConfig, Node, Shared, Task,
        networks::{NetworkTable, is_overlay},
    },
    state::{State, address_book::subnet::with_prefix},
};

impl State {
    /// Returns a task's networks. See [`attachments_of`].
    pub fn attachments_of(&self, task: &Task) -> Vec<NetworkAttachment> {
        attachments_of(&self.outgoing_networks, task)
    }

    /// Returns all networks, for use outside the state.
    pub fn network_table(&self) -> NetworkTable {
        self.outgoing_networks.clone()
    }

    /// Fills in the networks and virtual IPs of a task before it is sent to its node.
    pub(crate) fn insert_networks(&self, task: &mut Task) {
        if task.spec().networks.is_empty() && task.addresses.is_empty() {
            return;
        }
        task.networks = self.attachments_of(task);
        let service = self.services.get(&task.service_id);
        let ips = service.map_or(&[][..], |service| &service.endpoint().virtual_ips);
        let ips = ips
            .iter()
            .filter(|ip| uses_vip(task, &ip.network_id))
            .cloned();
        let ips: Vec<_> = ips.collect();
        if let Some(endpoint) = &mut task.endpoint {
            endpoint.virtual_ips = ips;
        }
        task.addresses = Vec::new();
    }

    /// Returns a node's overlay networks and addresses as they are sent to the node, ingress first.
    pub fn attachments_of_node(&self, node: &Node) -> Vec<NetworkAttachment> {
        let ingress = self.address_book.ingress.as_deref();
        let mut addresses: Vec<&NetworkAddress> = node.addresses.iter().collect();
        addresses.sort_by_key(|address| Some(address.network_id.as_str()) != ingress);
        let attachments = addresses.into_iter().filter_map(|address| {
            let network = self.outgoing_networks.get(&address.network_id)?;
            Some(attachment(
                network,
                Some(address),
                &NetworkAttachmentConfig::default(),
            ))
        });
        attachments.collect()
    }
}

/// Returns a task's networks with its address in each: ingress first, then the spec's in order.
pub fn attachments_of(networks: &NetworkTable, task: &Task) -> Vec<NetworkAttachment> {
    let asked = &task.spec().networks;
    let is_asked = |id: &str| asked.iter().any(|asked| asked.target == id);
    let meshed = task
        .addresses
        .iter()
        .filter(|address| !is_asked(&address.network_id));
    let meshed = meshed.filter_map(|address| {
        let network = networks.get(&address.network_id)?;
        Some(attachment(
            network,
            Some(address),
            &NetworkAttachmentConfig::default(),
        ))
    });
    let named = asked.iter().filter_map(|asked| {
        let Some(network) = networks.get(&asked.target) else {
            // A predefined network, such as `host`, was stored in the task when the task was
            // created.
            let is_it = |one: &&NetworkAttachment| {
                let network = one.network.as_ref();
                network.is_some_and(|network| network.id == asked.target)
            };
            return task.networks.iter().find(is_it).cloned();
        };
        let mut addresses = task.addresses.iter();
        let address = addresses.find(|address| address.network_id == network.id);
        Some(attachment(network, address, asked))
    });
    meshed.chain(named).collect()
}

fn attachment(
    network: &Shared<Network>,
    address: Option<&NetworkAddress>,
    asked: &NetworkAttachmentConfig,
) -> NetworkAttachment {
    let addresses = if is_overlay(network) {
        let allocated = address.map(|address| with_prefix(network.summary(), address.address));
        allocated.into_iter().collect()
    } else {
        // Only the engine knows the subnet. It requires a prefix length but ignores the value.
        let fixed = asked.addresses.iter();
        let fixed = fixed.filter_map(|text| text.parse::<IpAddr>().ok());
        fixed.map(|ip| IpNet::from(ip).to_string()).collect()
    };
    NetworkAttachment {
        network: Some(network.clone()),
        addresses,
        aliases: asked.aliases.clone(),
        driver_attachment_opts: asked.driver_attachment_opts.clone(),
    }
}
