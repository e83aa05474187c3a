//! The subnets and VXLAN IDs that networks use.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::Ipv4Net;

use crate::objects::{Network, names, networks::VXLAN_IDS};

/// Index of the subnets and VXLAN IDs in use, so that allocation doesn't read every network.
///
/// Removed networks are not included: a stack that is redeployed immediately requests the same
/// subnets and IDs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Allocated {
    /// Subnets never overlap, so the first address identifies one.
    pub(crate) subnets: Ranges,
    /// Network names by the first address of each subnet.
    pub(crate) names: BTreeMap<u32, String>,
    pub(crate) vxlan_ids: BTreeSet<u32>,
}

impl Allocated {
    pub(crate) fn insert(&mut self, network: &Network) {
        for (first, last) in nets(network).map(bounds) {
            self.subnets.insert(first, last);
            let name = names::network_name(network).to_owned();
            self.names.insert(first, name);
        }
        self.vxlan_ids.extend(network_vxlan_ids(network));
    }

    pub(crate) fn remove(&mut self, network: &Network) {
        for (first, _) in nets(network).map(bounds) {
            self.subnets.remove(&first);
            self.names.remove(&first);
        }
        for id in network_vxlan_ids(network) {
            self.vxlan_ids.remove(&id);
        }
    }
}

/// Maps the first address of each range to its last address.
pub(crate) type Ranges = BTreeMap<u32, u32>;

pub(crate) fn nets(network: &Network) -> impl Iterator<Item = Ipv4Net> {
    let configs = network.ipam.iter().flat_map(|ipam| &ipam.configs);
    configs.filter_map(|config| config.subnet.parse().ok())
}

/// Returns the first and last address of a subnet.
pub(crate) fn bounds(net: Ipv4Net) -> (u32, u32) {
    (net.network().to_bits(), net.broadcast().to_bits())
}

/// Returns the VXLAN ID of each of a network's subnets.
pub fn network_vxlan_ids(network: &Network) -> impl Iterator<Item = u32> {
    let options = network.driver_state.iter().map(|driver| &driver.options);
    options
        .filter_map(|options| options.get(VXLAN_IDS))
        .flat_map(|list| list.split(','))
        .filter_map(|id| id.parse().ok())
}
