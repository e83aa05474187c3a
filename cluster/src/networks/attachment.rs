//! Allocates addresses for tasks and for the nodes that run them.
//!
//! An engine needs its own address in every network that its tasks use. It gets the address in the
//! same command as the task, and keeps it until the record of its last task in that network is
//! deleted, because the engine keeps the network until then.

use std::{collections::BTreeSet, sync::Arc};

use super::allocation::networks_conflict;
use crate::{
    objects::{
        Network, NetworkAddress, Node, PortConfig, Task, TaskSpec, names, networks::is_overlay,
        port_config::PublishMode, references,
    },
    state::{State, address_book::subnet::subnets, change::Change},
};

impl State {
    /// Returns the overlay networks in which tasks get addresses: ingress if a port is published
    /// there, then the spec's networks in order.
    pub(crate) fn overlays<'a>(
        &'a self,
        spec: &'a TaskSpec,
        ports: &[PortConfig],
    ) -> impl Iterator<Item = &'a Arc<Network>> {
        let meshed = ports
            .iter()
            .any(|p| p.publish_mode() == PublishMode::Ingress);
        let ingress = self.ingress_network().filter(|_| meshed);
        let named = spec
            .networks
            .iter()
            .filter_map(|asked| self.networks.get(&asked.target));
        ingress
            .into_iter()
            .chain(named)
            .filter(|network| is_overlay(network))
    }

    /// Returns a task's overlay networks.
    pub(crate) fn task_overlays<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = &'a Arc<Network>> {
        let ports = task.endpoint().ports.as_slice();
        let spec = task.spec.as_ref();
        spec.into_iter().flat_map(|spec| self.overlays(spec, ports))
    }

    /// Allocates addresses for an assigned task, and any that its node is missing. Returns `None`
    /// without changing anything if a network is full.
    pub(crate) fn connect(&mut self, task: &mut Task) -> Option<Option<Change>> {
        let networks: Vec<_> = self.task_overlays(task).cloned().collect();
        if networks.is_empty() || !task.addresses.is_empty() {
            return Some(None);
        }
        let node = Arc::clone(self.nodes.get(&task.node_id)?);
        let needed = |network: &Network| 1 + u32::from(!has_address(&node, &network.id));
        if networks
            .iter()
            .any(|of| self.address_book.free(&of.id) < needed(of))
        {
            return None;
        }
        let change = self.connect_node(&node, &networks);
        // Avoid spare capacity in this list, because every task stores one.
        let addresses = networks.iter().map(|network| {
            Some(NetworkAddress {
                network_id: network.id.clone(),
                address: self.address_book.next_address(&network.id)?,
            })
        });
        task.addresses = addresses.collect::<Option<_>>()?;
        Some(change)
    }

    /// Gives a node an address in each of these networks in which it has none. The node's version
    /// doesn't change, because operators don't see the addresses.
    pub(crate) fn connect_node(
        &mut self,
        node: &Node,
        networks: &[Arc<Network>],
    ) -> Option<Change> {
        if !self.connects_to_overlays(node) {
            return None;
        }
        let missing = networks.iter().filter(|of| !has_address(node, &of.id));
        let given: Vec<_> = missing
            .filter_map(|network| {
                Some(NetworkAddress {
                    network_id: network.id.clone(),
                    address: self.address_book.next_address(&network.id)?,
                })
            })
            .collect();
        if given.is_empty() {
            return None;
        }
        let addresses = [&node.addresses[..], &given].concat();
        Some(self.set_node_addresses(node, addresses))
    }

    /// Gives a new node its address in the ingress network, because engines set up that network
    /// from the first message that they receive.
    pub(crate) fn connect_to_ingress(&mut self, node_id: &str) -> Option<Change> {
        let ingress = Arc::clone(self.ingress_network()?);
        let node = Arc::clone(self.nodes.get(node_id)?);
        self.connect_node(&node, &[ingress])
    }

    /// Gives every node an address in the ingress network, as long as free addresses remain.
    pub(crate) fn connect_all_to_ingress(&mut self) -> Vec<Change> {
        let Some(ingress) = self.ingress_network().cloned() else {
            return Vec::new();
        };
        let lacks =
            |node: &&Arc<Node>| self.connects_to_overlays(node) && !has_address(node, &ingress.id);
        let free = self.address_book.free(&ingress.id) as usize;
        let nodes: Vec<_> = self
            .nodes
            .values()
            .filter(lacks)
            .take(free)
            .cloned()
            .collect();
        let networks = [ingress];
        let changes = nodes
            .iter()
            .filter_map(|node| self.connect_node(node, &networks));
        changes.collect()
    }

    /// Releases a node's addresses in the networks where it has no tasks left. `task` is the record
    /// that was just deleted.
    pub(crate) fn disconnect_node(&mut self, task: &Task) -> Option<Change> {
        let ended: Vec<&str> = task
            .addresses
            .iter()
            .map(|address| address.network_id.as_str())
            .filter(|id| self.address_book.ingress.as_deref() != Some(*id))
            .filter(|id| !self.address_book.has_tasks(id, &task.node_id))
            .collect();
        let node = Arc::clone(self.nodes.get(&task.node_id)?);
        if !ended.iter().any(|id| has_address(&node, id)) {
            return None;
        }
        let mut addresses = node.addresses.clone();
        addresses.retain(|address| !ended.contains(&address.network_id.as_str()));
        Some(self.set_node_addresses(&node, addresses))
    }

    /// Releases every node's address in a network.
    pub(crate) fn disconnect_all(&mut self, network_id: &str) -> Vec<Change> {
        let is_other = |address: &NetworkAddress| address.network_id != network_id;
        self.edit_nodes(
            |node| has_address(node, network_id),
            |node| node.addresses.retain(is_other),
        )
    }

    /// Returns the nodes whose engines still have a removed network that conflicts with one of
    /// these networks, for example by name or subnet.
    pub(crate) fn nodes_with_predecessors(&self, networks: &[&Arc<Network>]) -> BTreeSet<&str> {
        let is_in_the_way = |removed: &&Arc<Network>| {
            let mut networks = networks.iter();
            networks.any(|network| networks_conflict(network, removed))
        };
        self.lingering_networks()
            .filter(is_in_the_way)
            .flat_map(|removed| self.address_book.nodes(&removed.id))
            .collect()
    }

    /// Returns true if a task was in a network that has since been removed.
    pub(crate) fn is_in_removed_network(&self, task: &Task) -> bool {
        !self.removed_networks.is_empty()
            && references::network_ids(task).any(|id| self.removed_networks.contains(id))
    }

    /// Explains why a network is full, for users whose tasks are waiting.
    pub(crate) fn network_full_message(&self, network: &Network) -> String {
        let size: u32 = subnets(network).map(|subnet| subnet.capacity()).sum();
        let nets: Vec<String> = subnets(network)
            .map(|subnet| subnet.net.to_string())
            .collect();
        format!(
            "network {} is full: all {size} addresses in {} for tasks, virtual IPs, and nodes are \
             in use",
            names::network_name(network),
            nets.join(" and ")
        )
    }
}

pub(crate) fn has_address(node: &Node, network_id: &str) -> bool {
    let mut addresses = node.addresses.iter();
    addresses.any(|address| address.network_id == network_id)
}

/// Returns the ID of the standalone container that a task attaches to a network.
pub(crate) fn attached_container(task: &Task) -> Option<&str> {
    let attachment = task.spec().attachment.as_ref()?;
    Some(&attachment.container_id)
}
