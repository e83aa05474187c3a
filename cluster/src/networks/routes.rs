//! The routes of the nodes' hosts, and the overlay networks that overlap them.
//!
//! A task sends traffic for its own subnet into the overlay network, so it can't reach anything
//! outside that has an address in the subnet.

use std::{collections::BTreeMap, net::Ipv4Addr};

use ipnet::Ipv4Net;

use super::allocation::node_address;
use crate::{
    objects::{HostRoute, HostRoutes, Network, Node, NodeState, networks::automatic_size},
    state::{State, address_book::allocated::nets},
};

/// Any wider route is treated as part of a default route, such as a VPN's `0.0.0.0/1` and
/// `128.0.0.0/1`.
const MIN_PREFIX: u8 = 8;
/// Maximum number of routes per node. This is the number of `/8` networks, so any table fits once
/// it's summarized.
const MAX_ROUTES: usize = 256;

impl HostRoutes {
    /// Converts a host's routing tables, given as addresses and prefix lengths. If there are too
    /// many routes, those that are closest to each other are summarized.
    pub fn from_tables(routes: impl IntoIterator<Item = (Ipv4Addr, u8)>) -> HostRoutes {
        let routes = routes.into_iter();
        let nets = routes.filter_map(|(address, length)| destination(address, length));
        let mut nets: Vec<_> = nets.map(|net| (net, false)).collect();
        nets.sort_unstable();
        nets.dedup();
        for length in (MIN_PREFIX..32).rev() {
            if nets.len() <= MAX_ROUTES {
                break;
            }
            let parent = |net: Ipv4Net| {
                Ipv4Net::new_assert(net.addr(), length.min(net.prefix_len())).trunc()
            };
            let groups = nets.chunk_by(|one, other| parent(one.0) == parent(other.0));
            let summarize = |group: &[(Ipv4Net, bool)]| match group {
                [(first, _), _, ..] if parent(*first) != *first => (parent(*first), true),
                _ => group[0],
            };
            nets = groups.map(summarize).collect();
        }
        let routes = nets.into_iter().map(|(net, is_summary)| HostRoute {
            address: net.addr().to_bits(),
            prefix_length: net.prefix_len().into(),
            is_summary,
        });
        HostRoutes {
            routes: routes.collect(),
        }
    }

    /// Limits the routes that a node reported, and drops those that are invalid.
    pub fn sanitized(&self) -> HostRoutes {
        let routes = self.routes.iter().take(MAX_ROUTES);
        HostRoutes {
            routes: routes.filter(|it| it.net().is_some()).copied().collect(),
        }
    }
}

impl HostRoute {
    pub(super) fn net(&self) -> Option<Ipv4Net> {
        destination(self.address.into(), self.prefix_length.try_into().ok()?)
    }
}

/// Returns the network that a route leads to, unless no overlay network needs to avoid it.
fn destination(address: Ipv4Addr, length: u8) -> Option<Ipv4Net> {
    let net = Ipv4Net::new(address, length).ok()?.trunc();
    (length >= MIN_PREFIX && !address.is_loopback() && !address.is_multicast()).then_some(net)
}

/// An overlay subnet that keeps its tasks from reaching outside addresses.
#[derive(Debug)]
pub struct Overlap<'a> {
    /// The overlay network.
    pub network: &'a Network,
    /// The overlay network's subnet.
    pub subnet: Ipv4Net,
    /// One of the nodes that have the route.
    pub node: &'a Node,
    /// The destination of the route, or the node's address.
    pub route: Ipv4Net,
    /// True if the user chose the subnet, and it's only a part of the route. That part is probably
    /// unused.
    pub is_deliberate: bool,
}

impl State {
    /// Returns at most one overlap for each of these networks. Ignores nodes that are down, and
    /// summaries, which include addresses that have no route.
    pub fn overlaps<'a>(&'a self, networks: impl Iterator<Item = &'a Network>) -> Vec<Overlap<'a>> {
        let mut routes: BTreeMap<Ipv4Net, &Node> = BTreeMap::new();
        for node in self.nodes.values() {
            if node.status().state() == NodeState::Down {
                continue;
            }
            let exact = node.routes.iter().filter(|it| !it.is_summary);
            let address = node_address(node).map(|it| Ipv4Addr::from_bits(it).into());
            for route in exact.filter_map(HostRoute::net).chain(address) {
                routes.entry(route).or_insert(node);
            }
        }
        let overlap = |network: &'a Network| {
            let subnets = || nets(network).map(|net| net.trunc());
            let within = subnets().find_map(|subnet| {
                let mut hidden = routes.range(subnet..=Ipv4Net::from(subnet.broadcast()));
                Some((subnet, hidden.next()?))
            });
            let (subnet, (route, node)) = within.or_else(|| {
                subnets().find_map(|subnet| {
                    let mut wider = std::iter::successors(Some(subnet), Ipv4Net::supernet);
                    Some((subnet, wider.find_map(|net| routes.get_key_value(&net))?))
                })
            })?;
            let mut requested = network.spec().ipam.iter().flat_map(|ipam| &ipam.configs);
            let is_chosen = requested.any(|config| automatic_size(config).is_none());
            Some(Overlap {
                network,
                subnet,
                node,
                route: *route,
                is_deliberate: is_chosen && within.is_none(),
            })
        };
        networks.filter_map(overlap).collect()
    }
}
