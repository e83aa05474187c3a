//! Plans for overlay networks: the initial ingress network and key rotations.

use time::{Duration, OffsetDateTime};

use crate::{
    State, date_time,
    networks::attachment::has_address,
    objects::{
        Annotations, Driver, IpamOptions, Network, NetworkSpec, Node, NodeState, RotateNetworkKeys,
        command::Op, names::node_name, nodes::node_state,
    },
    runs_containers,
};

/// Interval between key rotations, the same as Docker's.
const KEY_ROTATION_INTERVAL: Duration = Duration::hours(12);

/// Returns the ingress network for a new cluster.
pub fn new_ingress(id: String) -> Network {
    Network {
        id,
        spec: Some(NetworkSpec {
            annotations: Some(Annotations {
                name: "ingress".to_owned(),
                ..Annotations::default()
            }),
            ingress: true,
            ipam: Some(IpamOptions {
                driver: Some(Driver::default()),
                ..IpamOptions::default()
            }),
            ..NetworkSpec::default()
        }),
        ..Network::default()
    }
}

/// Returns the names of the nodes that must confirm the newest keys before the next rotation. This
/// includes nodes still looking for a new leader, because up-to-date engines can't decrypt traffic
/// from a node that has missed two rotations.
pub fn nodes_without_newest_keys(state: &State) -> Vec<String> {
    let nodes = nodes_behind(state).filter(|node| is_awaited(node));
    nodes.map(|node| state.node_label(node)).collect()
}

/// Returns the names of offline nodes that may still use old keys. Rotations don't wait for them.
pub fn offline_nodes_with_old_keys(state: &State) -> Vec<&str> {
    let nodes = nodes_behind(state).filter(|node| !is_awaited(node) && node.network_keys_seen != 0);
    nodes.map(node_name).collect()
}

/// Returns the nodes that have an engine and haven't confirmed the newest keys.
fn nodes_behind(state: &State) -> impl Iterator<Item = &Node> {
    let cluster = state.cluster();
    let keys = cluster.and_then(|cluster| cluster.network_keys.as_ref());
    let newest = keys.and_then(|keys| keys.current());
    let newest = newest.map_or(0, |keys| keys.time);
    let nodes = state.nodes().map(|node| &**node);
    nodes.filter(move |node| node.network_keys_seen < newest && runs_containers(node))
}

fn is_awaited(node: &Node) -> bool {
    let state = node_state(node);
    state == NodeState::Ready || (state == NodeState::Unknown && node.network_keys_seen != 0)
}

/// Returns true if the keys are retired or too old, and the engines are ready for the next ones.
pub fn is_key_rotation_due(state: &State, now: OffsetDateTime) -> bool {
    let cluster = state.cluster();
    let Some(keys) = cluster.and_then(|cluster| cluster.network_keys.as_ref()) else {
        return false;
    };
    let rotated_at = keys.rotated_at.as_ref().and_then(date_time);
    let is_old = rotated_at.is_none_or(|at| now - at >= KEY_ROTATION_INTERVAL);
    (is_old || keys.rotations_left() > 0) && !nodes_behind(state).any(is_awaited)
}

/// Returns the names of connected engines that have no ingress address because the network is full.
pub fn nodes_without_ingress(state: &State) -> Vec<String> {
    let Some(ingress) = state.ingress_network() else {
        return Vec::new();
    };
    let nodes = state.nodes().filter(|node| {
        node_state(node) == NodeState::Ready
            && !has_address(node, &ingress.id)
            && runs_containers(node)
    });
    nodes.map(|node| state.node_label(node)).collect()
}

/// Returns the command that rotates to new gossip and IPsec keys, or `None` if the cluster has no
/// keys.
pub fn key_rotation(state: &State, [gossip, ipsec]: [Vec<u8>; 2]) -> Option<Op> {
    let keys = state.cluster()?.network_keys.as_ref()?;
    Some(Op::RotateNetworkKeys(RotateNetworkKeys {
        gossip,
        ipsec,
        expected: keys.current()?.time,
    }))
}
