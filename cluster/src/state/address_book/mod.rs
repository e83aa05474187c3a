//! Which addresses are in use in each network.
//!
//! An index over nodes, tasks and services, like those in `state/index.rs`: the setters of the
//! state keep it, and it holds nothing that the objects do not say, but for what was given last.
//! Addresses are given in turn, since engines keep entries for an old address for a while.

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

/// Addresses in use, and published ports.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressBook {
    networks: BTreeMap<String, InUse>,
    pub(crate) ports: PublishedPorts,
    pub(crate) cursors: NetworkCursors,
    pub(crate) allocated: Allocated,
    /// The id of the ingress network.
    pub(crate) ingress: Option<String>,
}

/// The use of a subnet, in addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubnetUsage {
    /// In CIDR notation.
    pub subnet: String,
    /// Addresses that cannot be given, with those of the network itself, its gateway and broadcast.
    pub in_use: u64,
    /// Addresses that can be given.
    pub free: u64,
}

/// The use of one network.
#[derive(Clone, Debug, Default)]
struct InUse {
    /// Empty before the network itself is on record.
    subnets: Vec<Subnet>,
    addresses: AddressSet,
    /// The address that was given last.
    last: u32,
    /// Numbers of task records by node, ended tasks included.
    tasks_by_node: BTreeMap<String, u32>,
}

impl AddressBook {
    /// The next free address in a network: after the one that was given last, in the first subnet
    /// that has one. `None` if the network is full.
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

    /// Number of free addresses in a network's IP ranges.
    pub(crate) fn free(&self, network_id: &str) -> u32 {
        let Some(in_use) = self.networks.get(network_id) else {
            return 0;
        };
        let capacity: u32 = in_use.subnets.iter().map(Subnet::capacity).sum();
        // Only fixed addresses are outside the range, so counting them is cheap.
        let outside_range = |subnet: &Subnet| {
            let (net, addresses) = (subnet.net, &in_use.addresses);
            addresses.count(net.network().to_bits(), subnet.first - 1)
                + addresses.count(subnet.last + 1, net.broadcast().to_bits())
        };
        let outside: u32 = in_use.subnets.iter().map(outside_range).sum();
        capacity.saturating_sub(in_use.addresses.len().saturating_sub(outside))
    }

    /// The use of each subnet of a network.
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

    /// Number of addresses in use in a network.
    pub(crate) fn in_use(&self, network_id: &str) -> u32 {
        let in_use = self.networks.get(network_id);
        in_use.map_or(0, |in_use| in_use.addresses.len())
    }

    /// Returns true if a task, node, or service has this address.
    pub(crate) fn is_taken(&self, network_id: &str, address: u32) -> bool {
        let in_use = self.networks.get(network_id);
        in_use.is_some_and(|in_use| in_use.addresses.contains(address))
    }

    /// The nodes that have records of tasks in this network. Engines keep the network until the last
    /// of these is deleted.
    pub(crate) fn nodes(&self, network_id: &str) -> impl Iterator<Item = &str> {
        let in_use = self.networks.get(network_id).into_iter();
        in_use.flat_map(|in_use| in_use.tasks_by_node.keys().map(String::as_str))
    }

    /// Returns true if a node has records of tasks in this network.
    pub(crate) fn has_tasks(&self, network_id: &str, node_id: &str) -> bool {
        let in_use = self.networks.get(network_id);
        in_use.is_some_and(|in_use| in_use.tasks_by_node.contains_key(node_id))
    }

    /// Returns true if nobody has an address in this network, and no engine has it.
    pub(crate) fn is_unused(&self, network_id: &str) -> bool {
        self.in_use(network_id) == 0 && self.nodes(network_id).next().is_none()
    }

    /// Replaces the addresses of an object.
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

    /// Counts a task's record on its node.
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

    /// Counts a task's record no longer.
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

    /// The address that was given last in a network; 0 for none.
    pub(crate) fn last_address(&self, network_id: &str) -> u32 {
        self.networks
            .get(network_id)
            .map_or(0, |in_use| in_use.last)
    }

    /// Continues after this address.
    pub(crate) fn set_last_address(&mut self, network_id: &str, address: u32) {
        self.record(network_id, |in_use| in_use.last = address);
    }

    /// Takes in a new network, or what has changed in one.
    pub(crate) fn set_subnets(&mut self, network: &Network) {
        let subnets = subnets(network).collect();
        self.record(&network.id, |in_use| in_use.subnets = subnets);
    }

    /// Changes the record of a network. Its id is copied only for a new record.
    fn record(&mut self, network_id: &str, change: impl FnOnce(&mut InUse)) {
        match self.networks.get_mut(network_id) {
            Some(in_use) => change(in_use),
            None => change(self.networks.entry(network_id.to_owned()).or_default()),
        }
    }

    /// Forgets a network that no longer exists.
    pub(crate) fn forget(&mut self, network_id: &str) {
        self.networks.remove(network_id);
    }
}
