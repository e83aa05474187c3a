//! A network's subnets and their allocatable addresses.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::objects::{IpamConfig, Network, Summary};

/// A subnet with its gateway and its address range for tasks, nodes, and virtual IPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subnet {
    pub(crate) net: Ipv4Net,
    pub(crate) first: u32,
    pub(crate) last: u32,
    gateway: u32,
}

impl Subnet {
    /// Returns `None` if the config is incomplete or has no allocatable address.
    pub(crate) fn from_config(config: &IpamConfig) -> Option<Subnet> {
        let net: Ipv4Net = config.subnet.parse().ok()?;
        let gateway: Ipv4Addr = config.gateway.parse().ok()?;
        let mut first = net.network().to_bits().checked_add(1)?;
        let mut last = net.broadcast().to_bits().checked_sub(1)?;
        if let Ok(range) = config.range.parse::<Ipv4Net>() {
            first = first.max(range.network().to_bits());
            last = last.min(range.broadcast().to_bits());
        }
        let subnet = Subnet {
            net,
            first,
            last,
            gateway: gateway.to_bits(),
        };
        (first <= last && subnet.capacity() > 0).then_some(subnet)
    }

    /// Returns the number of allocatable addresses.
    pub(crate) fn capacity(&self) -> u32 {
        self.last - self.first + 1 - u32::from(self.covers(self.gateway))
    }

    /// Returns true if a container can have this fixed address, which may be outside the IP range.
    pub(crate) fn is_host(&self, address: u32) -> bool {
        self.net.network().to_bits() < address
            && address < self.net.broadcast().to_bits()
            && address != self.gateway
    }

    /// Returns true if the address can be allocated dynamically.
    pub(crate) fn offers(&self, address: u32) -> bool {
        self.covers(address) && address != self.gateway
    }

    /// Formats the address with the subnet's prefix length, as engines expect.
    pub(crate) fn with_prefix(&self, address: u32) -> String {
        format!("{}/{}", Ipv4Addr::from_bits(address), self.net.prefix_len())
    }

    fn covers(&self, address: u32) -> bool {
        (self.first..=self.last).contains(&address)
    }
}

impl Summary for Network {
    type Summary = Vec<Subnet>;

    fn summarize(&self) -> Vec<Subnet> {
        subnets(self).collect()
    }
}

/// Returns a network's subnets in order.
pub(crate) fn subnets(network: &Network) -> impl Iterator<Item = Subnet> {
    let configs = network.ipam.iter().flat_map(|ipam| &ipam.configs);
    configs.filter_map(Subnet::from_config)
}

/// Formats an address as `10.0.1.9/24`. An address outside all subnets gets the prefix length 32,
/// which no engine accepts.
pub(crate) fn with_prefix(subnets: &[Subnet], address: u32) -> String {
    let host = Ipv4Addr::from_bits(address);
    match subnets.iter().find(|subnet| subnet.net.contains(&host)) {
        Some(subnet) => subnet.with_prefix(address),
        None => format!("{host}/32"),
    }
}

/// Parses the address from `10.0.1.9/24` or `10.0.1.9`.
pub(crate) fn without_prefix(text: &str) -> Option<u32> {
    let address = text.split_once('/').map_or(text, |(address, _)| address);
    address.parse().ok().map(Ipv4Addr::to_bits)
}
