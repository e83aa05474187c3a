//! Decides whether the cluster's Docker Engines can encrypt a network's traffic.
//!
//! Commands never apply these rules. The API and the leader check them before they propose.

use std::net::Ipv6Addr;

use crate::{
    State, is_final,
    objects::{
        Availability, Network, Node, NodeState, TaskState,
        networks::{OVERLAY, is_ingress},
        nodes::{
            EngineRelease, PLUGIN_ENGINE_OFFLINE, has_availability, has_limitation, is_member,
            node_state,
        },
    },
    observed_state, runs_containers,
    state::defaults::DEFAULT_DATA_PATH_PORT,
};

/// A reason that a network with the `encrypted` option doesn't work as requested.
#[derive(Clone, Debug)]
pub enum EncryptionFault<'a> {
    /// The network's driver sends traffic between hosts, and ignores the option.
    Driver(&'a str),
    /// Some engines encrypt only the default data path port, and the cluster uses another port.
    OldEngines {
        /// The cluster's data path port.
        port: u32,
        /// The nodes with such an engine.
        nodes: Vec<&'a Node>,
        /// The highest exposure among those nodes.
        exposure: Exposure,
    },
    /// These nodes' engines encrypt in a way that the other engines can't decrypt.
    Incompatible(Vec<&'a Node>),
}

/// Whether an engine that can't encrypt actually handles a network's traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exposure {
    /// The node is down or drained, so it wouldn't use the network anyway.
    Absent,
    /// The node has the cluster's only engine, so no traffic leaves its host yet.
    Alone,
    /// The node would use the network if the managers didn't prevent it.
    Prevented,
    /// A task uses the network on the node, because it was placed before the engine was known to be
    /// too old.
    Cleartext,
}

impl EncryptionFault<'_> {
    /// Returns true if a new network with this fault must be rejected.
    pub fn would_send_cleartext(&self) -> bool {
        match self {
            EncryptionFault::Driver(_) => true,
            EncryptionFault::OldEngines { exposure, .. } => *exposure > Exposure::Absent,
            EncryptionFault::Incompatible(_) => false,
        }
    }
}

impl Network {
    /// Returns true if the user asked to encrypt this network. Engines ignore the option's value.
    pub fn requests_encryption(&self) -> bool {
        let drivers = [&self.spec().driver_config, &self.driver_state];
        (drivers.into_iter().flatten()).any(|driver| driver.options.contains_key("encrypted"))
    }

    /// Returns an option that seems to request encryption, but that the overlay driver ignores.
    pub fn misspelled_encryption(&self) -> Option<&str> {
        let driver = self.spec().driver_config.as_ref()?;
        let is_near = |key: &&String| {
            ["encrypt", "encrypted", "encryption"]
                .iter()
                .any(|word| key.eq_ignore_ascii_case(word))
        };
        let is_overlay = ["", OVERLAY].contains(&driver.name.as_str());
        let found = driver.options.keys().find(is_near)?;
        (is_overlay && !self.requests_encryption()).then_some(found)
    }
}

impl Node {
    /// Returns whether this node's engine encrypts traffic on a data path port other than the
    /// default, or `None` if its version is unknown.
    pub(crate) fn encrypts_other_ports(&self) -> Option<bool> {
        let release = self.engine_release()?;
        Some(release >= (24, 0, 3) || release.0 == 23 && release >= (23, 0, 7))
    }
}

impl State {
    /// Returns what keeps a network from being encrypted. The network doesn't have to exist yet.
    pub fn encryption_faults<'a>(&'a self, network: &'a Network) -> Vec<EncryptionFault<'a>> {
        if !network.requests_encryption() {
            return Vec::new();
        }
        let driver = network.spec().driver_config.as_ref();
        match driver.map_or("", |driver| &driver.name) {
            "" | OVERLAY => {}
            name @ ("ipvlan" | "macvlan") => return vec![EncryptionFault::Driver(name)],
            _ => return Vec::new(),
        }
        let mut faults = Vec::new();
        let old = self.engines();
        let nodes = Vec::from_iter(old.filter(|node| self.cannot_encrypt(node)));
        let exposure = nodes.iter().map(|node| self.exposure(network, node)).max();
        if let Some((port, exposure)) = self.other_data_path_port().zip(exposure) {
            faults.push(EncryptionFault::OldEngines {
                port,
                nodes,
                exposure,
            });
        }
        let (odd, others): (Vec<_>, Vec<_>) = (self.engines())
            .filter(|node| node.engine_release().is_some() && would_use(network, node))
            .filter(|node| !self.cannot_encrypt(node))
            // The versions differ only in how they treat IPv4 addresses.
            .filter(|node| node.status().addr.parse::<Ipv6Addr>().is_err())
            .partition(|node| node.engine_release().is_some_and(has_other_spis));
        if !odd.is_empty() && !others.is_empty() {
            faults.push(EncryptionFault::Incompatible(odd));
        }
        faults
    }

    /// Returns true if a node's engine is known to ignore an overlay network's `encrypted` option,
    /// and there is another engine to send traffic to.
    pub fn would_send_cleartext(&self, network: &Network, node: &Node) -> bool {
        self.needs_recent_engine(network) && node.encrypts_other_ports() == Some(false)
    }

    /// Returns true if the routing mesh requests encryption, and a node's engine can't provide it.
    pub fn cannot_encrypt_ingress(&self, node: &Node) -> bool {
        self.cannot_encrypt(node)
            && self
                .ingress_network()
                .is_some_and(|it| it.requests_encryption())
    }

    /// Returns true if a node must not join the routing mesh, because it would forward requests in
    /// cleartext. It stays in the mesh while one of its own tasks needs it.
    pub fn withholds_ingress(&self, node: &Node) -> bool {
        self.ingress_network().is_some_and(|ingress| {
            self.would_send_cleartext(ingress, node) && !self.has_task_in(ingress, node)
        })
    }

    /// Returns true if an overlay network can span hosts, and only some engines can encrypt it.
    pub(crate) fn needs_recent_engine(&self, network: &Network) -> bool {
        self.other_data_path_port().is_some()
            && network.requests_encryption()
            && self.has_several_engines()
    }

    fn cannot_encrypt(&self, node: &Node) -> bool {
        self.other_data_path_port().is_some() && node.encrypts_other_ports() == Some(false)
    }

    /// An engine that is offline counts too, because it can return at any time.
    fn has_several_engines(&self) -> bool {
        let has_engine =
            |node| runs_containers(node) || has_limitation(node, PLUGIN_ENGINE_OFFLINE);
        let mut hosts = self
            .nodes()
            .filter(|node| is_member(node) && has_engine(node));
        hosts.nth(1).is_some()
    }

    fn other_data_path_port(&self) -> Option<u32> {
        let port = self.cluster()?.data_path_port;
        (![0, DEFAULT_DATA_PATH_PORT].contains(&port)).then_some(port)
    }

    fn engines(&self) -> impl Iterator<Item = &Node> {
        let nodes = self.nodes().map(|node| &**node);
        nodes.filter(|node| is_member(node) && runs_containers(node))
    }

    fn exposure(&self, network: &Network, node: &Node) -> Exposure {
        if !self.has_several_engines() {
            Exposure::Alone
        } else if node_state(node) != NodeState::Down && self.has_task_in(network, node) {
            Exposure::Cleartext
        } else if would_use(network, node) {
            Exposure::Prevented
        } else {
            Exposure::Absent
        }
    }

    fn has_task_in(&self, network: &Network, node: &Node) -> bool {
        self.tasks_of_node(&node.id).any(|task| {
            observed_state(task) >= TaskState::Assigned
                && !is_final(task)
                && self.task_overlays(task).any(|it| it.id == network.id)
        })
    }
}

/// A drained node has no tasks, but it still forwards requests through the routing mesh.
fn would_use(network: &Network, node: &Node) -> bool {
    node_state(node) != NodeState::Down
        && (is_ingress(network) || !has_availability(node, Availability::Drain))
}

/// Returns true for versions whose IPsec connection IDs (SPIs) don't match other versions'.
fn has_other_spis(release: EngineRelease) -> bool {
    matches!(
        release,
        (25, 0, 13 | 14) | (28, 2, 2) | (29, 0..=1, _) | (29, 2, 0)
    )
}
