//! Tracks the addresses in use in each network.
//!
//! This is an index over nodes, tasks, and services, like those in `state/index.rs`. The state's
//! setters maintain it, and everything except the last allocated values is derived from the
//! objects. Addresses are allocated round-robin, because engines cache entries for an old address
//! for a while.

mod address_set;
pub(crate) mod allocated;
pub(crate) mod ports;
pub(crate) mod subnet;

use std::collections::BTreeMap;

use crate::objects::{Network, NetworkAddress, NetworkCursors};
use address_set::AddressSet;
use allocated::Allocated;
use ports::PublishedPorts;
use subnet::{Subnet, subnets};

/// The addresses and published ports in use.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressBook {
    networks: BTreeMap<String, NetworkUsage>,
    pub(crate) ports: PublishedPorts,
    pub(crate) cursors: NetworkCursors,
    pub(crate) allocated: Allocated,
    pub(crate) ingress: Option<String>,
}

/// Address usage in a subnet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubnetUsage {
    /// The subnet in CIDR notation.
    pub subnet: String,
    /// Number of unavailable addresses, including the network, gateway, and broadcast addresses.
    pub in_use: u64,
    /// Number of addresses that can still be allocated.
    pub free: u64,
}

/// Address usage in one network.
#[derive(Clone, Debug, Default)]
struct NetworkUsage {
    /// Empty until the network itself is recorded.
    subnets: Vec<Subnet>,
    addresses: AddressSet,
    /// The most recently allocated address.
    last: u32,
    /// Number of task records on each node, including tasks that have ended.
    tasks_by_node: BTreeMap<String, u32>,
}

impl AddressBook {
    /// Returns the next free address after the most recently allocated one, from the first subnet
    /// that has a free address. Returns `None` if the network is full.
    pub(crate) fn next_address(&self, network_id: &str) -> Option<u32> {
        let in_use = self.networks.get(network_id)?;
        in_use.subnets.iter().find_map(|subnet| {
            let free = |mut first: u32, last: u32| loop {
                let found = in_use.addresses.first_free(first, last)?;
                if subnet.offers(found) {
                    return Some(found);
                }
                first = found.checked_add(1)?;
            };
            let next = in_use.last.saturating_add(1).max(subnet.first);
            free(next, subnet.last).or_else(|| free(subnet.first, subnet.last))
        })
    }

    /// Returns the number of free addresses in a network's IP ranges.
    pub(crate) fn free(&self, network_id: &str) -> u32 {
        let Some(in_use) = self.networks.get(network_id) else {
            return 0;
        };
        let capacity: u32 = in_use.subnets.iter().map(Subnet::capacity).sum();
        // Only user-specified addresses can be outside the IP range, so there are few to count.
        let outside_range = |subnet: &Subnet| {
            let (net, addresses) = (subnet.net, &in_use.addresses);
            addresses.count(net.network().to_bits(), subnet.first - 1)
                + addresses.count(subnet.last + 1, net.broadcast().to_bits())
        };
        let outside: u32 = in_use.subnets.iter().map(outside_range).sum();
        capacity.saturating_sub(in_use.addresses.len().saturating_sub(outside))
    }

    /// Returns the usage of each subnet in a network.
    pub(crate) fn usage(&self, network_id: &str) -> Vec<SubnetUsage> {
        let Some(in_use) = self.networks.get(network_id) else {
            return Vec::new();
        };
        let usage = |subnet: &Subnet| {
            let given = in_use.addresses.count(subnet.first, subnet.last);
            let free = subnet.capacity() - given;
            let size = 1_u64 << (32 - u32::from(subnet.net.prefix_len()));
            SubnetUsage {
                subnet: subnet.net.trunc().to_string(),
                in_use: size - u64::from(free),
                free: free.into(),
            }
        };
        in_use.subnets.iter().map(usage).collect()
    }

    /// Returns the number of addresses in use in a network.
    pub(crate) fn in_use(&self, network_id: &str) -> u32 {
        let in_use = self.networks.get(network_id);
        in_use.map_or(0, |in_use| in_use.addresses.len())
    }

    /// Returns true if a task, node, or service has this address.
    pub(crate) fn is_taken(&self, network_id: &str, address: u32) -> bool {
        let in_use = self.networks.get(network_id);
        in_use.is_some_and(|in_use| in_use.addresses.contains(address))
    }

    /// Returns the nodes that have task records in this network. An engine keeps the network until
    /// the last of those records is deleted.
    pub(crate) fn nodes(&self, network_id: &str) -> impl Iterator<Item = &str> {
        let in_use = self.networks.get(network_id).into_iter();
        in_use.flat_map(|in_use| in_use.tasks_by_node.keys().map(String::as_str))
    }

    /// Returns true if a node has task records in this network.
    pub(crate) fn has_tasks(&self, network_id: &str, node_id: &str) -> bool {
        let in_use = self.networks.get(network_id);
        in_use.is_some_and(|in_use| in_use.tasks_by_node.contains_key(node_id))
    }

    /// Returns true if no address in this network is in use and no engine has the network.
    pub(crate) fn is_unused(&self, network_id: &str) -> bool {
        self.in_use(network_id) == 0 && self.nodes(network_id).next().is_none()
    }

    /// Replaces an object's addresses.
    pub(crate) fn shift(&mut self, from: &[NetworkAddress], to: &[NetworkAddress]) {
        for given_up in from.iter().filter(|address| !to.contains(address)) {
            if let Some(in_use) = self.networks.get_mut(&given_up.network_id) {
                in_use.addresses.remove(given_up.address);
            }
        }
        for given in to.iter().filter(|address| !from.contains(address)) {
            self.record(&given.network_id, |in_use| {
                in_use.addresses.insert(given.address);
                in_use.last = given.address;
            });
        }
    }

    /// Increments a node's task count in each network.
    pub(crate) fn add_task<'a>(
        &mut self,
        node_id: &str,
        network_ids: impl Iterator<Item = &'a str>,
    ) {
        for id in network_ids {
            self.record(id, |in_use| match in_use.tasks_by_node.get_mut(node_id) {
                Some(tasks) => *tasks += 1,
                None => {
                    in_use.tasks_by_node.insert(node_id.to_owned(), 1);
                }
            });
        }
    }

    /// Decrements a node's task count in each network.
    pub(crate) fn remove_task<'a>(
        &mut self,
        node_id: &str,
        network_ids: impl Iterator<Item = &'a str>,
    ) {
        for id in network_ids {
            let Some(in_use) = self.networks.get_mut(id) else {
                continue;
            };
            if let Some(tasks) = in_use.tasks_by_node.get_mut(node_id) {
                *tasks -= 1;
                if *tasks == 0 {
                    in_use.tasks_by_node.remove(node_id);
                }
            }
        }
    }

    /// Returns the most recently allocated address in a network, or 0 if there is none.
    pub(crate) fn last_address(&self, network_id: &str) -> u32 {
        self.networks
            .get(network_id)
            .map_or(0, |in_use| in_use.last)
    }

    /// Makes allocation continue after this address.
    pub(crate) fn set_last_address(&mut self, network_id: &str, address: u32) {
        self.record(network_id, |in_use| in_use.last = address);
    }

    /// Records the subnets of a new or changed network.
    pub(crate) fn set_subnets(&mut self, network: &Network) {
        let subnets = subnets(network).collect();
        self.record(&network.id, |in_use| in_use.subnets = subnets);
    }

    /// Updates a network's entry. The ID is only copied when the entry is new.
    fn record(&mut self, network_id: &str, change: impl FnOnce(&mut NetworkUsage)) {
        match self.networks.get_mut(network_id) {
            Some(in_use) => change(in_use),
            None => change(self.networks.entry(network_id.to_owned()).or_default()),
        }
    }

    /// Drops a network that no longer exists.
    pub(crate) fn forget(&mut self, network_id: &str) {
        self.networks.remove(network_id);
    }
}
