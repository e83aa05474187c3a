//! Tracks the free addresses in each network while a plan places tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    State,
    networks::attachment::has_address,
    objects::{Network, Node, Task},
};

/// Counts the addresses that the tasks placed by a plan will use. The actual addresses are
/// allocated when the plan is applied.
pub(super) struct Addresses<'a> {
    state: &'a State,
    free: BTreeMap<&'a str, u32>,
    /// The (network ID, node ID) pairs for which an address was reserved for the node itself.
    connected: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> Addresses<'a> {
    pub(super) fn new(state: &'a State) -> Addresses<'a> {
        Addresses {
            state,
            free: BTreeMap::new(),
            connected: BTreeSet::new(),
        }
    }

    /// Returns the networks in which a task needs an address.
    pub(super) fn networks_of(&self, task: &'a Task) -> Vec<&'a Arc<Network>> {
        self.state.task_overlays(task).collect()
    }

    /// Returns true if other tasks can keep a task out of one of its networks, because they use up
    /// its addresses, or keep a removed network on a node.
    pub(super) fn are_contested(&self, task: &Task) -> bool {
        let is_nearly_full = |id: &str| {
            let planned = self.free.get(id).copied();
            // A task needs at most two addresses: its own, and its node's.
            planned.unwrap_or_else(|| self.state.address_book.free(id)) < 2
        };
        !self.state.removed_networks.is_empty()
            || (self.state.task_overlays(task)).any(|network| is_nearly_full(&network.id))
    }

    /// Like [`Addresses::take`], but reserves all remaining addresses if a network has too few.
    pub(super) fn hold(&mut self, networks: &[&'a Arc<Network>], node: &'a Node) {
        for network in networks {
            if self.take(&[*network], node).is_err() {
                self.free.insert(&network.id, 0);
            }
        }
    }

    /// Reserves an address in each network for a task, and for its node if the node has none yet.
    ///
    /// # Errors
    /// Returns a user-facing reason, and reserves nothing, if a network has too few addresses.
    pub(super) fn take(
        &mut self,
        networks: &[&'a Arc<Network>],
        node: &'a Node,
    ) -> Result<(), String> {
        let mut needed = Vec::with_capacity(networks.len());
        for network in networks {
            let id = network.id.as_str();
            let free = *self
                .free
                .entry(id)
                .or_insert_with(|| self.state.address_book.free(id));
            let is_connected =
                has_address(node, id) || self.connected.contains(&(id, node.id.as_str()));
            let count = 1 + u32::from(!is_connected);
            if free < count {
                return Err(self.state.network_full_message(network));
            }
            needed.push((id, free - count, is_connected));
        }
        for (id, left, is_connected) in needed {
            self.free.insert(id, left);
            if !is_connected {
                self.connected.insert((id, &node.id));
            }
        }
        Ok(())
    }
}
