//! Allocates subnets, gateways, and VXLAN IDs for a new network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use ipnet::Ipv4Net;

use crate::{
    RELEASE_0_6_LEVEL, Refusal,
    objects::{
        Driver, HostRoute, IpamConfig, IpamOptions, Network, NetworkCursors, Node,
        ipam_config::AddressFamily,
        names,
        networks::{OVERLAY, VXLAN_IDS, automatic_size, is_ingress, requested_driver},
    },
    state::{
        State,
        address_book::{
            allocated::{Ranges, bounds, nets, network_vxlan_ids},
            subnet::Subnet,
        },
    },
};

/// The driver option for the MTU of the network between nodes.
const MTU: &str = "com.docker.network.driver.mtu";
/// The first VXLAN ID to allocate, as in Docker Engine.
const FIRST_VXLAN_ID: u32 = 4096;
/// VXLAN IDs have 24 bits.
const MAX_VXLAN_ID: u32 = (1 << 24) - 1;
/// The default address pool and subnet size, as in Docker Engine.
const DEFAULT_POOL: &str = "10.0.0.0/8";
const DEFAULT_SUBNET_SIZE: u8 = 24;
/// The longest subnet prefix that leaves space for a gateway and one task.
pub(crate) const MAX_SUBNET_PREFIX: u8 = 30;

impl State {
    /// Allocates whatever the network's spec leaves unset. Returns the new allocation cursors.
    pub(crate) fn allocate_network(
        &self,
        network: &mut Network,
    ) -> Result<NetworkCursors, Refusal> {
        let mut cursors = self.address_book.cursors;
        let spec = network.spec.clone().unwrap_or_default();
        let asked = spec.driver_config.clone().unwrap_or_default();
        let driver = requested_driver(&spec);
        if driver != OVERLAY {
            // Each engine allocates its own addresses.
            network.driver_state = Some(Driver {
                name: driver.to_owned(),
                options: BTreeMap::new(),
            });
            network.ipam = Some(IpamOptions {
                driver: Some(Driver::default()),
                configs: Vec::new(),
            });
            return Ok(cursors);
        }
        let ipam = spec.ipam.unwrap_or_default();
        let mut asked_subnets = ipam.configs;
        if asked_subnets.is_empty() {
            asked_subnets.push(IpamConfig::default());
        }
        let mut chosen = Ranges::new();
        let mut configs = Vec::with_capacity(asked_subnets.len());
        for config in asked_subnets {
            let net = if let Some(size) = automatic_size(&config) {
                let free = self.next_subnet(&chosen, cursors.subnet, size)?;
                cursors.subnet = free.network().to_bits();
                free
            } else {
                self.check_subnet(names::network_name(network), &config.subnet, &chosen)?
            };
            chosen.extend([bounds(net)]);
            let config = complete(config, net);
            if Subnet::from_config(&config).is_none() {
                return Err(Refusal::invalid(format!(
                    "subnet {} has no address available for a task",
                    config.subnet
                )));
            }
            configs.push(config);
        }
        let mut options = asked.options;
        let ids = self.vxlan_ids(&options, configs.len(), &mut cursors)?;
        options.insert(VXLAN_IDS.to_owned(), ids);
        let mtu = self
            .cluster
            .as_ref()
            .map_or(0, |cluster| cluster.network_mtu);
        if mtu != 0 {
            options
                .entry(MTU.to_owned())
                .or_insert_with(|| mtu.to_string());
        }
        network.driver_state = Some(Driver {
            name: OVERLAY.to_owned(),
            options,
        });
        network.ipam = Some(IpamOptions {
            driver: Some(Driver {
                name: "default".to_owned(),
                options: ipam.driver.map(|driver| driver.options).unwrap_or_default(),
            }),
            configs,
        });
        Ok(cursors)
    }

    /// Returns the networks that were removed but still have tasks.
    pub(super) fn lingering_networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        let ids = self.removed_networks.iter();
        ids.filter_map(|id| self.networks.get(id))
    }

    /// Checks a subnet that the user requested. `chosen` holds the new network's other subnets.
    fn check_subnet(&self, own: &str, text: &str, chosen: &Ranges) -> Result<Ipv4Net, Refusal> {
        let net: Ipv4Net = text
            .parse()
            .map_err(|_| Refusal::invalid(format!("ipam configuration: invalid subnet {text}")))?;
        if net.prefix_len() > MAX_SUBNET_PREFIX {
            return Err(Refusal::invalid(format!(
                "subnet {text} is too small for a gateway and a task; use /{MAX_SUBNET_PREFIX} or \
                 larger"
            )));
        }
        let allocated = &self.address_book.allocated;
        if overlapping(chosen, bounds(net)).is_some() {
            return Err(Refusal::precondition(format!(
                "subnet {text} overlaps with another requested subnet"
            )));
        }
        let other = overlapping(&allocated.subnets, bounds(net));
        match other.and_then(|(first, _)| allocated.names.get(&first)) {
            None => Ok(net),
            Some(name) if self.is_outsider(own, name) => Err(Refusal::precondition(format!(
                "subnet {text} overlaps with a subnet outside this stack"
            ))),
            Some(name) => Err(Refusal::precondition(format!(
                "subnet {text} overlaps with a subnet of network {name}"
            ))),
        }
    }

    /// Returns the next free subnet in the cluster's pools after the most recently allocated one.
    /// Skips subnets that contain a node's address, because tasks couldn't reach that node, and
    /// subnets of removed networks that still have tasks. A `length` of 0 means the default size.
    ///
    /// Also skips the nodes' routes. If that leaves no subnet, the widest routes are ignored first.
    /// A route therefore never blocks allocation, and narrower routes are still avoided when a wide
    /// route is ignored.
    fn next_subnet(&self, chosen: &Ranges, last: u32, length: u8) -> Result<Ipv4Net, Refusal> {
        let cluster = self.cluster.as_deref();
        let asked = cluster.map_or(&[][..], |cluster| &cluster.default_addr_pool);
        let mut pools: Vec<Ipv4Net> = asked.iter().filter_map(|pool| pool.parse().ok()).collect();
        if pools.is_empty() {
            pools.extend(DEFAULT_POOL.parse::<Ipv4Net>().ok());
        }
        let size = cluster.and_then(|cluster| u8::try_from(cluster.subnet_size).ok());
        let mut size = size
            .filter(|size| *size != 0)
            .unwrap_or(DEFAULT_SUBNET_SIZE);
        if length != 0 {
            size = length;
            let largest = pools.iter().map(Ipv4Net::prefix_len).min().unwrap_or(0);
            if !(largest..=MAX_SUBNET_PREFIX).contains(&size) {
                return Err(Refusal::invalid(format!(
                    "can't allocate a /{size} subnet from the address pools; specify a size from \
                     /{largest} to /{MAX_SUBNET_PREFIX}"
                )));
            }
            pools.retain(|pool| pool.prefix_len() <= size);
        }
        let of_nodes = self.nodes.values().filter_map(|node| node_address(node));
        let of_nodes = of_nodes.map(|address| (address, address));
        let removed = self.lingering_networks().flat_map(|network| nets(network));
        let avoided = ranges_of(
            chosen
                .clone()
                .into_iter()
                .chain(of_nodes)
                .chain(removed.map(bounds)),
        );
        let current = pools
            .iter()
            .position(|pool| pool.contains(&Ipv4Addr::from_bits(last)));
        let after = current.map(|at| (at, u64::from(last) + 1));
        let rest = after.map_or(0, |(at, _)| at + 1);
        let whole = |at: usize| (at, u64::from(pools[at].network().to_bits()));
        let search = |routes: &Ranges| {
            let taken = [&self.address_book.allocated.subnets, &avoided, routes];
            let order = after.into_iter().chain((rest..pools.len()).map(whole));
            let mut order = order.chain((0..rest).map(whole));
            order.find_map(|(at, from)| first_free(taken, pools[at], size, from))
        };
        let unused = search(&Ranges::new()).ok_or_else(|| {
            let pools: Vec<String> = pools.iter().map(ToString::to_string).collect();
            Refusal::precondition(format!(
                "all subnets in the address pool {} are in use; specify a subnet (--subnet), or \
                 remove unused networks (docker network prune)",
                pools.join(", ")
            ))
        })?;
        let routes = self.routes_by_length();
        let unrouted = routes.keys().find_map(|shortest| {
            let nets = routes.range(*shortest..).flat_map(|(_, nets)| nets);
            search(&ranges_of(nets.copied().map(bounds)))
        });
        Ok(unrouted.unwrap_or(unused))
    }

    /// Returns the routes of all nodes by their prefix length.
    fn routes_by_length(&self) -> BTreeMap<u8, BTreeSet<Ipv4Net>> {
        let mut routes: BTreeMap<u8, BTreeSet<Ipv4Net>> = BTreeMap::new();
        if self.feature_level() >= RELEASE_0_6_LEVEL {
            let all = self.nodes.values().flat_map(|node| &node.routes);
            for net in all.filter_map(HostRoute::net) {
                routes.entry(net.prefix_len()).or_default().insert(net);
            }
        }
        routes
    }

    /// Returns the list of VXLAN IDs that the user requested, or else the next free IDs.
    fn vxlan_ids(
        &self,
        options: &BTreeMap<String, String>,
        subnets: usize,
        cursors: &mut NetworkCursors,
    ) -> Result<String, Refusal> {
        let taken = &self.address_book.allocated.vxlan_ids;
        if let Some(list) = options.get(VXLAN_IDS) {
            let ids: Option<BTreeSet<u32>> = list.split(',').map(|id| id.parse().ok()).collect();
            let ids = ids.filter(|ids| {
                ids.len() == subnets && ids.iter().all(|id| (1..=MAX_VXLAN_ID).contains(id))
            });
            let ids = ids.ok_or_else(|| {
                Refusal::invalid(format!(
                    "option {VXLAN_IDS} must list one VXLAN ID (1 to {MAX_VXLAN_ID}) for each \
                     subnet"
                ))
            })?;
            return match ids.iter().find(|id| taken.contains(id)) {
                None => Ok(list.clone()),
                Some(id) => Err(Refusal::precondition(format!(
                    "VXLAN ID {id} is in use by another network"
                ))),
            };
        }
        let removed = self
            .lingering_networks()
            .flat_map(|of| network_vxlan_ids(of));
        let removed: BTreeSet<u32> = removed.collect();
        let next = cursors.vxlan_id.max(FIRST_VXLAN_ID - 1) + 1;
        let free: Vec<u32> = (next..=MAX_VXLAN_ID)
            .chain(FIRST_VXLAN_ID..next)
            .filter(|id| !taken.contains(id) && !removed.contains(id))
            .take(subnets)
            .collect();
        match free.last() {
            Some(last) if free.len() == subnets => cursors.vxlan_id = *last,
            _ => return Err(Refusal::precondition("all VXLAN IDs are in use")),
        }
        let free: Vec<String> = free.iter().map(ToString::to_string).collect();
        Ok(free.join(","))
    }
}

/// Returns true if two networks share a name or VXLAN ID, or have overlapping subnets.
pub(super) fn networks_conflict(one: &Network, other: &Network) -> bool {
    let overlap = |net: Ipv4Net| {
        nets(other).any(|other| net.contains(&other.network()) || other.contains(&net.network()))
    };
    let ids: BTreeSet<u32> = network_vxlan_ids(one).collect();
    names::network_name(one) == names::network_name(other)
        || nets(one).any(overlap)
        || network_vxlan_ids(other).any(|id| ids.contains(&id))
}

/// Collects ranges that may overlap each other, in the form that [`overlapping`] needs.
fn ranges_of(all: impl Iterator<Item = (u32, u32)>) -> Ranges {
    let mut ranges = Ranges::new();
    for (first, last) in all {
        let end = ranges.entry(first).or_insert(last);
        *end = last.max(*end);
    }
    // Ranges can be nested, so extend each to the farthest end of the ranges before it.
    let mut end = 0;
    for last in ranges.values_mut() {
        end = end.max(*last);
        *last = end;
    }
    ranges
}

/// Returns the highest range that overlaps the given range.
fn overlapping(ranges: &Ranges, (first, last): (u32, u32)) -> Option<(u32, u32)> {
    let (start, end) = ranges.range(..=last).next_back()?;
    (*end >= first).then_some((*start, *end))
}

/// Returns the first free subnet in a pool at or after the address `from`.
fn first_free(taken: [&Ranges; 3], pool: Ipv4Net, size: u8, from: u64) -> Option<Ipv4Net> {
    let step = 1_u64 << (32 - u32::from(size.clamp(pool.prefix_len(), 32)));
    let mut start = from.next_multiple_of(step);
    while start + step - 1 <= u64::from(pool.broadcast().to_bits()) {
        let (first, last) = (start as u32, (start + step - 1) as u32);
        let overlap = |ranges| overlapping(ranges, (first, last));
        match taken.into_iter().find_map(overlap) {
            None => return Ipv4Net::new(first.into(), size).ok(),
            Some((_, end)) => start = (u64::from(end) + 1).next_multiple_of(step),
        }
    }
    None
}

/// Fills in the fields that the user left unset. A specific subnet is kept exactly as written.
fn complete(asked: IpamConfig, net: Ipv4Net) -> IpamConfig {
    let first = Ipv4Addr::from_bits(net.network().to_bits().saturating_add(1));
    IpamConfig {
        family: AddressFamily::Ipv4.into(),
        subnet: if automatic_size(&asked).is_some() {
            net.to_string()
        } else {
            asked.subnet
        },
        gateway: if asked.gateway.is_empty() {
            first.to_string()
        } else {
            asked.gateway
        },
        range: asked.range,
        reserved: asked.reserved,
    }
}

/// Returns the address from which a node connects to the managers.
pub(super) fn node_address(node: &Node) -> Option<u32> {
    let addr = &node.status().addr;
    match addr.parse::<IpAddr>().ok()?.to_canonical() {
        IpAddr::V4(address) if !address.is_loopback() => Some(address.to_bits()),
        _ => None,
    }
}

/// Checks that the cluster has at most one ingress network.
pub(crate) fn check_single_ingress(state: &State, network: &Network) -> Result<(), Refusal> {
    match &state.address_book.ingress {
        Some(current) if is_ingress(network) => Err(Refusal::precondition(format!(
            "ingress network ({current}) is already present"
        ))),
        _ => Ok(()),
    }
}
