//! Attachments: the tasks that connect standalone containers to the cluster's networks.

use std::{net::IpAddr, sync::Arc};

use prost::Message;

use super::effect::Effect;
use crate::{
    Refusal,
    networks::attachment::{attached_container, has_address},
    objects::{
        AttachContainer, ContainerAttachmentSpec, DetachContainer, Network, NetworkAddress,
        NetworkAttachmentConfig, Node, Task, TaskSpec, TaskState, TaskStatus, names,
        networks::is_overlay, references,
    },
    state::{
        State,
        address_book::subnet::{subnets, without_prefix},
        change::Change,
        meta::Stamp,
        replay_levels::{ATTACHMENTS_LEVEL, TRUST_LEVEL},
    },
};

/// Size limits for the container data that an engine sends, because every manager stores it.
const MAX_CONTAINER_ID_BYTES: usize = 128;
const MAX_ATTACHMENT_BYTES: usize = 4096;

impl State {
    /// An engine that restarts, or restarts a container, requests the new attachment first and
    /// releases the old one only after the response. So the new attachment replaces the old one and
    /// takes over its address.
    pub(super) fn attach_container(
        &mut self,
        op: AttachContainer,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let (network, node) = self.check_attachment(&op)?;
        let has_level = self.feature_level() >= ATTACHMENTS_LEVEL;
        let replaced = self.replaced_attachments(&op);
        if let (Some(expected), Some(current)) = (&op.replaces, replaced.first())
            && self.feature_level() >= TRUST_LEVEL
            && *expected != current.id
        {
            return Err(Refusal::Stale);
        }
        let asked = op.network.unwrap_or_default();
        let mut addresses = Vec::new();
        // A fixed address must not move the allocation cursor. If it did, the next dynamic address
        // would be its neighbor, which the user probably wants for the next container.
        let mut cursor = None;
        if is_overlay(&network) {
            let live = replaced.iter().filter(|task| !references::is_final(task));
            let held = live.flat_map(|task| &task.addresses).next();
            let held = held.map(|held| held.address);
            let fixed = self.fixed_address(&network, &asked, held)?.or(held);
            if fixed.is_some() && has_level {
                cursor = Some(self.address_book.last_address(&network.id));
            }
            addresses = vec![self.container_address(&network, &node, fixed)?];
        } else {
            self.check_node_local_attachment(&asked)?;
        }
        let spec = TaskSpec {
            networks: vec![asked],
            attachment: Some(ContainerAttachmentSpec {
                container_id: op.container_id,
            }),
            ..TaskSpec::default()
        };
        let task = Task {
            id: op.task_id.clone(),
            meta: stamp.created(),
            node_id: op.node_id,
            spec: Some(spec.into()),
            addresses,
            desired_state: TaskState::Running.into(),
            status: Some(TaskStatus {
                timestamp: Some(stamp.time),
                applied_at: Some(stamp.time),
                state: TaskState::Assigned.into(),
                message: "container attached to a network".to_owned(),
                ..TaskStatus::default()
            }),
            ..Task::default()
        };
        // Unlike `delete_task`, this lets the node keep its own address in the network.
        let removed = replaced.iter().map(|task| self.set_task(&task.id, None));
        let mut changes: Vec<Change> = removed.collect();
        // The container takes its address before the node gets one.
        let attached = self.set_task(&op.task_id, Some(task));
        if let Some(cursor) = cursor {
            self.address_book.set_last_address(&network.id, cursor);
        }
        if is_overlay(&network) {
            changes.extend(self.connect_node(&node, &[network]));
        }
        changes.push(attached);
        Ok(changes.into())
    }

    /// Returns the attachments that `op` would replace.
    pub fn replaced_attachments(&self, op: &AttachContainer) -> Vec<Arc<Task>> {
        let target = op.network.as_ref().map(|asked| asked.target.as_str());
        let is_replaced = |task: &&Arc<Task>| {
            self.feature_level() >= ATTACHMENTS_LEVEL
                && attached_container(task) == Some(op.container_id.as_str())
                && references::network_ids(task).any(|id| Some(id) == target)
        };
        let replaced = self.tasks_of_node(&op.node_id).filter(is_replaced);
        replaced.cloned().collect()
    }

    pub(super) fn detach_container(&mut self, op: &DetachContainer) -> Result<Effect, Refusal> {
        let id = op.task_id.as_str();
        let task = self
            .tasks
            .get(id)
            .filter(|task| attached_container(task).is_some());
        let task = Arc::clone(task.ok_or_else(|| Refusal::not_found("attachment", id))?);
        if task.node_id != op.node_id {
            return Err(Refusal::precondition(format!(
                "attachment {id} doesn't belong to this node"
            )));
        }
        Ok(self.delete_task(&task).into())
    }

    /// Returns true if another standalone container on the same node is using the fixed address
    /// that `op` requests.
    pub fn is_address_held_on_node(&self, op: &AttachContainer) -> bool {
        let wanted = op.network.as_ref().and_then(|asked| {
            Some(NetworkAddress {
                address: without_prefix(asked.addresses.first()?)?,
                network_id: asked.target.clone(),
            })
        });
        wanted.is_some_and(|wanted| {
            self.tasks_of_node(&op.node_id).any(|task| {
                attached_container(task).is_some_and(|id| id != op.container_id)
                    && !references::is_final(task)
                    && task.addresses.contains(&wanted)
            })
        })
    }

    fn check_attachment(&self, op: &AttachContainer) -> Result<(Arc<Network>, Arc<Node>), Refusal> {
        let asked = op.network.as_ref().ok_or(Refusal::missing("network"))?;
        let network = self.network(&asked.target);
        let network = network.ok_or_else(|| Refusal::not_found("network", &asked.target))?;
        let node = self.nodes.get(&op.node_id);
        let node = node.ok_or_else(|| Refusal::not_found("node", &op.node_id))?;
        if op.container_id.len() > MAX_CONTAINER_ID_BYTES
            || asked.encoded_len() > MAX_ATTACHMENT_BYTES
        {
            return Err(Refusal::invalid(
                "the container's ID or its network settings are too long",
            ));
        }
        if op.task_id.is_empty() || self.tasks.contains_key(&op.task_id) {
            return Err(Refusal::missing("task ID"));
        }
        if !network.spec().attachable {
            return Err(Refusal::precondition(format!(
                "network {} not manually attachable",
                names::network_name(network)
            )));
        }
        self.check_attachment_rules(&op.container_id, asked)?;
        Ok((Arc::clone(network), Arc::clone(node)))
    }

    /// In a node-local network, the engine allocates addresses and checks fixed ones.
    fn check_node_local_attachment(&self, asked: &NetworkAttachmentConfig) -> Result<(), Refusal> {
        let what = "attaching a container to a network that isn't an overlay";
        self.require_level(ATTACHMENTS_LEVEL, what)?;
        let mut addresses = asked.addresses.iter();
        match addresses.find(|text| !text.is_empty() && text.parse::<IpAddr>().is_err()) {
            Some(text) => Err(Refusal::invalid(format!("{text:?} is not an IP address"))),
            None => Ok(()),
        }
    }

    /// Returns the address that the user requested, if any. `held` is the container's address now.
    fn fixed_address(
        &self,
        network: &Network,
        asked: &NetworkAttachmentConfig,
        held: Option<u32>,
    ) -> Result<Option<u32>, Refusal> {
        let Some(text) = asked.addresses.first().filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let (name, text_shown) = (names::network_name(network), text.escape_debug());
        let is_usable = |address: &u32| subnets(network).any(|subnet| subnet.is_host(*address));
        let address = without_prefix(text).filter(is_usable).ok_or_else(|| {
            let nets = subnets(network).map(|subnet| subnet.net.to_string());
            Refusal::precondition(format!(
                "address {text_shown} can't be used in network {name}; choose a host address in \
                 {} other than the gateway",
                nets.collect::<Vec<_>>().join(" or ")
            ))
        })?;
        if !subnets(network).any(|subnet| subnet.offers(address)) {
            let what = "a fixed address outside the network's --ip-range";
            self.require_level(ATTACHMENTS_LEVEL, what)?;
        }
        if held != Some(address) && self.address_book.is_taken(&network.id, address) {
            return Err(Refusal::precondition(format!(
                "address {text_shown} is in use in network {name}; choose another address"
            )));
        }
        Ok(Some(address))
    }

    /// Returns the fixed or the next free address, provided that the node can get an address too.
    fn container_address(
        &self,
        network: &Network,
        node: &Node,
        fixed: Option<u32>,
    ) -> Result<NetworkAddress, Refusal> {
        let book = &self.address_book;
        let is_from_range = fixed.is_none_or(|address| {
            !book.is_taken(&network.id, address)
                && subnets(network).any(|subnet| subnet.offers(address))
        });
        let needed = u32::from(is_from_range) + u32::from(!has_address(node, &network.id));
        let address = fixed
            .or_else(|| book.next_address(&network.id))
            .filter(|_| book.free(&network.id) >= needed);
        Ok(NetworkAddress {
            network_id: network.id.clone(),
            address: address
                .ok_or_else(|| Refusal::precondition(self.network_full_message(network)))?,
        })
    }
}
