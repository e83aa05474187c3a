//! Tracks members' open connections, so that removing a node closes them immediately.

use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use waxseal_ca::{NodeIdentity, Role, x509::serial::Serial};

use super::{body::Budget, known_addresses::KnownAddresses};
use crate::limits::CONNECTIONS_PER_NODE;

/// What to do with an open connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retain {
    /// Keep the connection open.
    Keep,
    /// Stop accepting calls, but let calls in progress finish. A relayed call is closed instead.
    Drain,
    /// Close the connection and all of its calls immediately.
    Close,
}

/// Returns true if the holder of a verified certificate is still a member.
pub type Admit = dyn Fn(&NodeIdentity) -> bool + Send + Sync;

/// Members' open connections, by node.
///
/// Clones share the registry.
#[derive(Clone, Default)]
pub struct Connections {
    shared: Arc<Mutex<Registry>>,
    /// Checks each new connection. If `None`, all connections are admitted.
    admit: Option<Arc<Admit>>,
}

impl fmt::Debug for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connections").field(&self.shared).finish()
    }
}

#[derive(Debug, Default)]
struct Registry {
    next: u64,
    nodes: HashMap<String, Node>,
    /// Recent member addresses, whether or not the member is still connected.
    known_addresses: KnownAddresses,
}

/// A node's direct connections, along with the calls that other managers are relaying for it.
#[derive(Debug)]
struct Node {
    /// Oldest first.
    open: Vec<Entry>,
    budget: Arc<Budget>,
}

#[derive(Debug)]
struct Entry {
    number: u64,
    identity: NodeIdentity,
    #[cfg_attr(not(test), expect(dead_code, reason = "shown in Debug output"))]
    address: SocketAddr,
    kind: Kind,
    closed: CancellationToken,
    draining: Option<CancellationToken>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Connection,
    RelayedCall,
}

/// Keeps a connection or a relayed call in the registry until it is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    connections: Connections,
    node_id: String,
    number: u64,
    /// The budget shared by all of the node's connections.
    pub(super) budget: Arc<Budget>,
    /// Canceled to close the connection immediately.
    pub(super) closed: CancellationToken,
    /// Canceled to stop accepting new calls. Set only for connections from managers, which also
    /// carry calls relayed for other nodes.
    pub(super) draining: Option<CancellationToken>,
}

impl Node {
    fn for_role(role: Role) -> Node {
        let budget = match role {
            Role::Worker => Budget::for_worker(),
            Role::Manager => Budget::for_manager(),
        };
        Node {
            // Most nodes have a single connection.
            open: Vec::with_capacity(1),
            budget: Arc::new(budget),
        }
    }

    /// Closes the oldest connection if the node is at its connection limit.
    fn make_room(&mut self) {
        let is_connection = |entry: &Entry| entry.kind == Kind::Connection;
        let open = self.open.iter();
        if open.filter(|entry| is_connection(entry)).count() < CONNECTIONS_PER_NODE {
            return;
        }
        if let Some(oldest) = self.open.iter().position(is_connection) {
            self.open.remove(oldest).closed.cancel();
        }
    }
}

impl Connections {
    /// Creates an empty registry that admits every caller with a certificate.
    pub fn new() -> Connections {
        Connections::default()
    }

    /// Creates an empty registry that checks each caller with `admit`. Callers that are not
    /// admitted are served as if they had no certificate.
    ///
    /// `admit` is called after the connection is registered, so a node that is removed concurrently
    /// is either rejected by `admit` or closed by [`close_node`].
    ///
    /// [`close_node`]: Connections::close_node
    pub fn admitting(admit: Arc<Admit>) -> Connections {
        Connections {
            shared: Arc::default(),
            admit: Some(admit),
        }
    }

    /// Closes all of a node's connections and relayed calls, and returns how many were closed.
    pub fn close_node(&self, node_id: &str) -> usize {
        let mut registry = self.shared.lock();
        registry.known_addresses.forget(node_id);
        let Some(node) = registry.nodes.remove(node_id) else {
            return 0;
        };
        drop(registry);
        node.open.iter().for_each(|entry| entry.closed.cancel());
        node.open.len()
    }

    /// Closes the connections that use this certificate serial number, and returns how many.
    pub fn close_certificate(&self, node_id: &str, serial: &Serial) -> usize {
        let mut registry = self.shared.lock();
        let Some(node) = registry.nodes.get_mut(node_id) else {
            return 0;
        };
        let before = node.open.len();
        node.open.retain(|entry| {
            let stays = entry.identity.serial != *serial;
            if !stays {
                entry.closed.cancel();
            }
            stays
        });
        before - node.open.len()
    }

    /// Keeps, drains, or closes each connection based on its identity. Returns the nodes whose
    /// connections were closed.
    pub fn retain(&self, decide: impl Fn(&NodeIdentity) -> Retain) -> Vec<String> {
        let mut closed_nodes = Vec::new();
        for (node_id, node) in &mut self.shared.lock().nodes {
            let before = node.open.len();
            node.open.retain(|entry| {
                let stays = match (decide(&entry.identity), &entry.draining) {
                    (Retain::Keep, _) => true,
                    (Retain::Drain, Some(draining)) => {
                        draining.cancel();
                        true
                    }
                    (Retain::Drain | Retain::Close, _) => false,
                };
                if !stays {
                    entry.closed.cancel();
                }
                stays
            });
            if node.open.len() < before {
                closed_nodes.push(node_id.clone());
            }
        }
        closed_nodes
    }

    /// Records the address of a member that connected before this listener started.
    pub fn expect(&self, node_id: &str, address: IpAddr) {
        let now = Instant::now();
        self.shared
            .lock()
            .known_addresses
            .record(node_id, address, now);
    }

    pub(super) fn is_known_address(&self, address: IpAddr, now: Instant) -> bool {
        self.shared.lock().known_addresses.is_known(address, now)
    }

    /// Returns the remote addresses of a node's open connections and relayed calls, oldest first.
    #[cfg(test)]
    pub(super) fn addresses_of_node(&self, node_id: &str) -> Vec<SocketAddr> {
        self.shared
            .lock()
            .nodes
            .get(node_id)
            .map(|node| node.open.iter().map(|entry| entry.address).collect())
            .unwrap_or_default()
    }

    /// Returns the number of open connections.
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        let registry = self.shared.lock();
        let open = registry.nodes.values().flat_map(|node| &node.open);
        open.filter(|entry| entry.kind == Kind::Connection).count()
    }

    /// Registers a connection. Returns `None` if its certificate is no longer admitted.
    pub(super) fn register(
        &self,
        identity: &NodeIdentity,
        address: SocketAddr,
    ) -> Option<Registration> {
        self.register_admitted(identity, address, Kind::Connection)
    }

    /// Registers a relayed call. Returns `None` if the caller's certificate is no longer admitted.
    pub(super) fn register_relayed(
        &self,
        identity: &NodeIdentity,
        address: SocketAddr,
    ) -> Option<Registration> {
        self.register_admitted(identity, address, Kind::RelayedCall)
    }

    fn register_admitted(
        &self,
        identity: &NodeIdentity,
        address: SocketAddr,
        kind: Kind,
    ) -> Option<Registration> {
        let registration = self.insert(identity, address, kind);
        // Call `admit` outside the lock, because it takes its own locks.
        let is_admitted = self.admit.as_ref().is_none_or(|admit| admit(identity));
        if !is_admitted {
            return None;
        }
        self.expect(&identity.node_id, address.ip());
        Some(registration)
    }

    fn insert(&self, identity: &NodeIdentity, address: SocketAddr, kind: Kind) -> Registration {
        let closed = CancellationToken::new();
        let is_drained = kind == Kind::Connection && identity.role == Role::Manager;
        let draining = is_drained.then(CancellationToken::new);
        let node_id = identity.node_id.clone();
        let mut registry = self.shared.lock();
        let number = registry.next;
        registry.next += 1;
        let node = registry
            .nodes
            .entry(node_id.clone())
            .or_insert_with(|| Node::for_role(identity.role));
        if kind == Kind::Connection {
            node.make_room();
        }
        node.open.push(Entry {
            number,
            identity: identity.clone(),
            address,
            kind,
            closed: closed.clone(),
            draining: draining.clone(),
        });
        let budget = Arc::clone(&node.budget);
        Registration {
            connections: self.clone(),
            node_id,
            number,
            budget,
            closed,
            draining,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut registry = self.connections.shared.lock();
        if let Some(node) = registry.nodes.get_mut(&self.node_id) {
            node.open.retain(|entry| entry.number != self.number);
            if node.open.is_empty() {
                registry.nodes.remove(&self.node_id);
            }
        }
    }
}
