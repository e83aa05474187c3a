//! Networks and their keys.

use std::{ops::RangeInclusive, sync::Arc};

use super::effect::Effect;
use crate::{
    Refusal,
    networks::{allocation::check_single_ingress, attachment::attached_container},
    objects::{
        Cluster, CreateNetwork, Network, RemoveNetwork, RotateNetworkKeys, SetNetworkMtu,
        StartNetworks, Task, TaskState, names,
        networks::{automatic_size, is_ingress},
        references,
    },
    state::{
        State,
        change::Change,
        feature_level::RELEASE_0_6_LEVEL,
        meta::Stamp,
        replay_levels::{NETWORKS_LEVEL, RETIRED_KEYS_LEVEL, SUBNET_SIZE_LEVEL},
    },
    validate::validate_network_spec,
};

/// Valid MTUs between hosts, from the IPv4 minimum (RFC 791) to the maximum packet size.
const MTUS: RangeInclusive<u32> = 576..=65_535;

impl State {
    /// If no subnet is free, the cluster starts without an ingress network. The operator can create
    /// one with an explicit subnet.
    pub(super) fn start_networks(
        &mut self,
        op: StartNetworks,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(NETWORKS_LEVEL, "overlay networks")?;
        let cluster = self.cluster.as_deref().ok_or(Refusal::Stale)?;
        if cluster.network_keys.is_some() {
            return Err(Refusal::Stale);
        }
        let mut keys = op.keys.ok_or(Refusal::missing("network keys"))?;
        keys.check_initial()?;
        keys.rotated_at = Some(stamp.time);
        let mut cluster = Cluster::clone(cluster);
        cluster.network_keys = Some(keys);
        let mut changes = vec![self.set_cluster(cluster)];
        if let Some(ingress) = op.ingress
            && let Ok(created) = self.add_network(ingress, stamp)
        {
            changes.extend(created);
        }
        Ok(changes.into())
    }

    pub(super) fn create_network(
        &mut self,
        op: CreateNetwork,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let network = op.network.ok_or(Refusal::missing("network"))?;
        self.add_network(network, stamp).map(Into::into)
    }

    fn add_network(&mut self, mut network: Network, stamp: &Stamp) -> Result<Vec<Change>, Refusal> {
        self.check_network(&network)?;
        if network.id.is_empty() || self.networks.contains_key(&network.id) {
            return Err(Refusal::missing("network ID"));
        }
        self.address_book.cursors = self.allocate_network(&mut network)?;
        network.meta = stamp.created();
        network.is_removed = false;
        network.last_address = 0;
        let id = network.id.clone();
        let is_ingress = is_ingress(&network);
        let mut changes: Vec<Change> = self.set_network(&id, Some(network)).into_iter().collect();
        if is_ingress {
            changes.extend(self.connect_all_to_ingress());
        }
        Ok(changes)
    }

    /// Checks whether a network could be created now. Creating it runs the same check.
    ///
    /// # Errors
    /// Returns a [`Refusal`] with a message for the user.
    pub fn check_network(&self, network: &Network) -> Result<(), Refusal> {
        self.require_level(NETWORKS_LEVEL, "an overlay network")?;
        let spec = network
            .spec
            .as_ref()
            .ok_or(Refusal::missing("network spec"))?;
        validate_network_spec(spec)?;
        if spec.ipv6_enabled {
            self.require_level(RELEASE_0_6_LEVEL, "IPv6 in a swarm-scoped network")?;
        }
        let mut configs = spec.ipam.iter().flat_map(|ipam| &ipam.configs);
        if configs.any(|config| !config.subnet.is_empty() && automatic_size(config).is_some()) {
            self.require_level(SUBNET_SIZE_LEVEL, "requesting a subnet by its size")?;
        }
        self.check_network_rules(spec)?;
        let name = names::network_name(network);
        if self.is_network_name_taken(name) {
            return Err(Refusal::NameTaken {
                kind: "network",
                name: name.to_owned(),
            });
        }
        check_single_ingress(self, network)?;
        self.allocate_network(&mut network.clone()).map(drop)
    }

    /// Returns true if a network has this name, ignoring case.
    pub fn is_network_name_taken(&self, name: &str) -> bool {
        self.network_names.get(name).is_some()
    }

    /// A removed network's record is kept, without its name, until its last tasks have stopped,
    /// because their engines still use its addresses.
    pub(super) fn remove_network(&mut self, op: &RemoveNetwork) -> Result<Effect, Refusal> {
        let id = op.network_id.as_str();
        let network = self.check_network_removal(id)?;
        let mut removed = Network::clone(&network);
        let mut changes = if is_ingress(&removed) {
            self.disconnect_all(id)
        } else {
            Vec::new()
        };
        removed.is_removed = true;
        changes.extend(self.set_network(id, Some(removed)));
        Ok(changes.into())
    }

    /// Returns the network if it is unused and can be removed.
    ///
    /// # Errors
    /// Returns a [`Refusal`] that names the service or task that uses the network.
    pub fn check_network_removal(&self, id: &str) -> Result<Arc<Network>, Refusal> {
        let network = self.network(id);
        let network = network.ok_or_else(|| Refusal::not_found("network", id))?;
        let name = names::network_name(network);
        let in_use_outside = || format!("network {id} is in use outside its stack");
        if let Some(service) = self.service_in_network(id) {
            return Err(Refusal::precondition(if is_ingress(network) {
                format!(
                    "ingress network cannot be removed because service {} depends on it",
                    service.id
                )
            } else if self.is_outsider(name, names::service_name(service)) {
                in_use_outside()
            } else {
                format!("network {id} is in use by service {}", service.id)
            }));
        }
        let uses = |task: &&Arc<Task>| {
            !references::is_final(task)
                && task.desired_state() <= TaskState::Running
                && references::network_ids(task).any(|of| of == id)
        };
        let Some(task) = self.tasks.values().find(uses) else {
            return Ok(Arc::clone(network));
        };
        if self.is_outsider(name, &task.service_annotations().name) {
            return Err(Refusal::precondition(in_use_outside()));
        }
        let what = attached_container(task).map_or_else(String::new, |container| {
            let container: String = container.chars().take(12).collect();
            format!(" (container {container} on node {})", task.node_id)
        });
        Err(Refusal::precondition(format!(
            "network {id} is in use by task {}{what}",
            task.id
        )))
    }

    pub(super) fn forget_removed_networks(&mut self) {
        let is_unused = |id: &&String| self.address_book.is_unused(id);
        let unused: Vec<String> = self
            .removed_networks
            .iter()
            .filter(is_unused)
            .cloned()
            .collect();
        for id in unused {
            self.set_network(&id, None);
        }
    }

    pub(super) fn rotate_network_keys(
        &mut self,
        op: RotateNetworkKeys,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let mut cluster = Cluster::clone(self.cluster.as_deref().ok_or(Refusal::Stale)?);
        let keys = cluster.network_keys.as_mut().ok_or(Refusal::Stale)?;
        keys.rotate(op, stamp)?;
        Ok(self.set_cluster(cluster).into())
    }

    pub(super) fn retire_network_keys(&mut self) -> Result<Effect, Refusal> {
        self.require_level(RETIRED_KEYS_LEVEL, "retiring network keys")?;
        let mut cluster = Cluster::clone(self.cluster.as_deref().ok_or(Refusal::Stale)?);
        let keys = cluster.network_keys.as_mut().ok_or_else(|| {
            Refusal::precondition("the cluster has no network keys yet")
                .hint("try again in a moment")
        })?;
        keys.retire();
        Ok(self.set_cluster(cluster).into())
    }

    pub(super) fn set_network_mtu(
        &mut self,
        op: SetNetworkMtu,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        if op.mtu != 0 && !MTUS.contains(&op.mtu) {
            return Err(
                Refusal::invalid(format!("an MTU of {} is invalid", op.mtu)).hint(format!(
                    "specify a value from {} to {}, or 0 for the engines' default",
                    MTUS.start(),
                    MTUS.end()
                )),
            );
        }
        let old = self.cluster.as_deref().ok_or(Refusal::Stale)?;
        let mut new = Cluster::clone(old);
        new.network_mtu = op.mtu;
        new.meta = stamp.updated(old.meta.as_ref());
        Ok(self.set_cluster(new).into())
    }
}
