//! Networks, and the addresses that other objects have in them.
//!
//! Docker stores the engines' predefined networks as objects with random IDs. Waxseal has no
//! objects for them and uses their names as IDs.

use std::{collections::BTreeMap, net::Ipv4Addr};

use waxseal_cluster::{
    network_name,
    objects::{
        Annotations, Cluster, Driver, IpamConfig, IpamOptions, Network, NetworkAddress,
        NetworkAttachment, NetworkCursors, NetworkSpec,
    },
    shell_word,
};

use super::findings::Findings;

pub(super) const VXLAN_IDS: &str = "com.docker.network.driver.overlay.vxlanid_list";
const LABEL_PREDEFINED: &str = "com.docker.swarm.predefined";
/// The label that marked the ingress network before Docker Engine 17.05.
const LABEL_INTERNAL: &str = "com.docker.swarm.internal";
const PREDEFINED: [&str; 2] = ["bridge", "host"];
const ID_LENGTH: usize = 25;

/// The networks of a stock swarm.
#[derive(Default)]
pub(super) struct Networks {
    /// The networks that become Waxseal objects, by ID.
    pub(super) imported: BTreeMap<String, Network>,
    /// The names of the predefined networks, by ID.
    predefined: BTreeMap<String, String>,
    /// The names of the networks for which Docker never allocated a subnet, by ID.
    pub(super) unallocated: BTreeMap<String, String>,
}

impl Networks {
    pub(super) fn add(&mut self, mut network: Network, findings: &mut Findings) {
        let name = network_name(&network).to_owned();
        if has_label(&network, LABEL_PREDEFINED) {
            self.predefined.insert(network.id, name);
            return;
        }
        if network.driver_state.is_none() || network.ipam.is_none() {
            let problem = "the network is left out, because Docker never allocated it";
            let fix = "create the network again if you need it";
            findings.notice("network-unallocated", &label(&network), problem, fix);
            self.unallocated.insert(network.id, name);
            return;
        }
        let is_old_ingress = name == "ingress" && has_label(&network, LABEL_INTERNAL);
        network.spec.get_or_insert_default().ingress |= is_old_ingress;
        network.is_removed = false;
        network.last_address = 0;
        check(&network, findings);
        self.imported.insert(network.id.clone(), network);
    }

    /// Replaces the ID of a predefined network with its name.
    pub(super) fn rename(&self, id: &mut String) {
        if let Some(name) = self.predefined.get(id) {
            id.clone_from(name);
        }
    }

    /// Returns an attachment's address in an overlay network. Allocation continues after the highest
    /// such address, because engines may still have cached the lower ones.
    pub(super) fn claim(&mut self, attachment: &NetworkAttachment) -> Option<NetworkAddress> {
        let network = self.imported.get_mut(&attachment.network.as_ref()?.id);
        let network = network.filter(|network| is_overlay(network))?;
        let address = address_of(attachment.addresses.first()?)?;
        network.last_address = network.last_address.max(address);
        Some(NetworkAddress {
            network_id: network.id.clone(),
            address,
        })
    }

    /// Returns the highest subnet and VXLAN ID that Docker chose.
    pub(super) fn cursors(&self) -> NetworkCursors {
        let is_automatic = |network: &&Network| {
            let ipam = network.spec().ipam.as_ref();
            ipam.is_none_or(|ipam| ipam.configs.is_empty())
        };
        let subnets = self
            .imported
            .values()
            .filter(is_automatic)
            .flat_map(subnets);
        let subnets = subnets.filter_map(|config| address_of(&config.subnet));
        let ids = self.imported.values().flat_map(vxlan_ids);
        NetworkCursors {
            subnet: subnets.max().unwrap_or(0),
            vxlan_id: ids.max().unwrap_or(0),
        }
    }
}

/// Returns the predefined networks as Docker stores them, by the name that Waxseal uses.
pub(super) fn predefined(cluster: &Cluster) -> BTreeMap<&'static str, Network> {
    let network = |name: &str| {
        let prefix = cluster.id.chars().take(ID_LENGTH - name.len());
        let driver = Driver {
            name: name.to_owned(),
            options: BTreeMap::new(),
        };
        Network {
            id: prefix.chain(name.chars()).collect(),
            meta: cluster.meta,
            spec: Some(NetworkSpec {
                annotations: Some(Annotations {
                    name: name.to_owned(),
                    labels: [(LABEL_PREDEFINED.to_owned(), "true".to_owned())].into(),
                }),
                driver_config: Some(driver.clone()),
                ..NetworkSpec::default()
            }),
            driver_state: Some(driver),
            ipam: Some(IpamOptions {
                driver: Some(Driver::default()),
                configs: Vec::new(),
            }),
            ..Network::default()
        }
    };
    PREDEFINED.map(|name| (name, network(name))).into()
}

pub(super) fn label(network: &Network) -> String {
    format!("network {}", network_name(network))
}

pub(super) fn is_overlay(network: &Network) -> bool {
    let driver = network.driver_state.as_ref();
    driver.is_some_and(|driver| driver.name == "overlay")
}

pub(super) fn subnets(network: &Network) -> &[IpamConfig] {
    network.ipam.as_ref().map_or(&[], |ipam| &ipam.configs)
}

pub(super) fn vxlan_ids(network: &Network) -> impl Iterator<Item = u32> {
    let lists = network.driver_state.iter();
    let lists = lists.filter_map(|driver| driver.options.get(VXLAN_IDS));
    let ids = lists.flat_map(|list| list.split(','));
    ids.filter_map(|id| id.parse().ok())
        .filter(|id| *id < 1 << 24)
}

/// Parses the address in `10.0.1.9/24`.
pub(super) fn address_of(text: &str) -> Option<u32> {
    let address = text.split('/').next()?;
    address.parse().ok().map(Ipv4Addr::to_bits)
}

/// Returns instructions for recreating a network. `difference` describes the required change.
pub(super) fn replace_fix(network: &Network, difference: &str) -> String {
    let name = shell_word(network_name(network));
    let detach = if network.spec().ingress {
        "unpublish all ingress ports with `docker service update --publish-rm`".to_owned()
    } else {
        format!("detach its services with `docker service update --network-rm {name}`")
    };
    format!("{detach}, run `docker network rm {name}`, and create it again {difference}")
}

fn has_label(network: &Network, name: &str) -> bool {
    network.spec().annotations().labels.contains_key(name)
}

fn check(network: &Network, findings: &mut Findings) {
    let mut block = |code, problem: &str, difference| {
        let fix = replace_fix(network, difference);
        findings.block(code, &label(network), problem, &fix);
    };
    if !is_overlay(network) {
        // Each engine allocates its own addresses in a node-local network.
        if let (Some(driver), [_, ..]) = (&network.driver_state, subnets(network)) {
            let problem = format!(
                "Waxseal can't allocate addresses for driver {}",
                driver.name
            );
            block("network-driver", &problem, "with the overlay driver");
        }
        return;
    }
    let ipam = network.ipam.as_ref().and_then(|it| it.driver.as_ref());
    if let Some(driver) = ipam.filter(|it| !["", "default"].contains(&it.name.as_str())) {
        let problem = format!("Waxseal doesn't support IPAM driver {}", driver.name);
        block("ipam-driver", &problem, "without --ipam-driver");
    }
    let is_enabled = network.spec().ipv6_enabled;
    if is_enabled || subnets(network).iter().any(|it| it.subnet.contains(':')) {
        let problem = "Waxseal doesn't support IPv6 in overlay networks";
        block("ipv6-overlay", problem, "without IPv6");
    }
}
