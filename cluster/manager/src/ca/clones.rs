//! Detects hosts that use another node's identity, such as from a copied disk or a backup.
//!
//! Sightings are logged and stored in the node's record for the operator.

use std::sync::Arc;

use tonic::Status;
use waxseal_cluster::{
    objects::{Node, NodeState, NoteReturn, PossibleClone, command::Op},
    timestamp,
    trust::rejoin,
};

use crate::context::Core;

/// Minimum interval in seconds before the same suspected clone is recorded again.
const REFRESH_SECS: i64 = 10 * 60;

/// A host that may be a copy of a node.
#[derive(Clone, Debug)]
pub(crate) struct Sighting {
    pub(crate) node_id: String,
    /// Serial number of the certificate that the host used.
    pub(crate) serial: Vec<u8>,
    /// The host's address, without the port.
    pub(crate) addr: String,
    /// Description of what the host did, for the log.
    pub(crate) what: &'static str,
}

/// Returns true if `addr` is a suspected clone and the node is up at another address. The clone
/// must wait until that host is down, because both reconnect after a leader change or a restart.
pub(crate) fn is_known(core: &Core, node_id: &str, addr: &str) -> bool {
    let now = timestamp(core.clock.now());
    let is_beside = |node: &Node| {
        let clone = rejoin::possible_clone(node, &now);
        let status = node.status.as_ref();
        // A node that has never had a session isn't monitored, so it is never marked down.
        node.first_session_at.is_some()
            && clone.is_some_and(|clone| clone.addr == addr)
            && status.is_some_and(|status| status.addr != addr && status.state() != NodeState::Down)
    };
    core.read(|state| state.node(node_id).is_some_and(|node| is_beside(node)))
}

/// Returns the error for a host that requests a session that another host already owns.
pub(crate) fn owned_elsewhere(node_id: &str, owner: Option<&str>) -> Status {
    let owner = owner.map_or_else(String::new, |address| format!(" at {address}"));
    let status = Status::already_exists(format!(
        "another host{owner} is already connected as node {node_id}, so this host may be a copy \
         of it"
    ));
    let advice =
        "run `docker swarm leave --force` on the duplicate host, then join it with a token";
    waxseal_wire::with_advice(status, advice)
}

/// Records a suspected clone, unless it was recorded recently.
pub(crate) async fn note(core: &Arc<Core>, sighting: Sighting) {
    let Sighting {
        node_id,
        serial,
        addr,
        what,
    } = sighting;
    let now = core.clock.now().unix_timestamp();
    let is_known = core.read(|state| {
        let Some(node) = state.node(&node_id) else {
            // There is no node record to store the sighting in.
            return true;
        };
        node.possible_clone.as_ref().is_some_and(|known| {
            let at = known.at.map_or(0, |at| at.seconds);
            known.serial == serial && known.addr == addr && now - at < REFRESH_SECS
        })
    });
    if is_known {
        return;
    }
    tracing::warn!(
        node = %node_id, %addr,
        "two hosts are using the same node identity, or a host was restored from a backup: \
         {what}; run `docker swarm leave --force` on the duplicate host, then join it with a token"
    );
    let clone = PossibleClone {
        serial,
        addr,
        at: None,
        count: 1,
    };
    let op = Op::NoteReturn(NoteReturn {
        node_id: node_id.clone(),
        pending: None,
        clone: Some(clone),
        adds_node: false,
    });
    if let Err(error) = core.propose_as("clones", op).await {
        tracing::debug!(node = %node_id, %error, "failed to record a possible clone");
    }
}
