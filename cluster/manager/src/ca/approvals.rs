//! Records the nodes whose keys an operator must approve.

use tonic::Status;
use waxseal_ca::node::reclaim::{KnownCertificate, ReclaimWait};
use waxseal_cluster::{
    objects::{NoteReturn, PendingReturn, command::Op},
    timestamp,
    trust::rejoin::pending_rejoin,
};
use waxseal_wire::peer_text;

use crate::{context::Core, error::propose_status};

/// Minimum interval in seconds between updates to a waiting node's last request time.
const REFRESH_SECS: i64 = 60 * 60;
/// Minimum interval in seconds before a different request replaces a node's recorded one. This
/// limits the writes that forged certificates can cause.
const REPLACE_SECS: i64 = 5;

/// Records that a node is waiting for approval, and returns the message for that node.
pub(crate) async fn await_approval(
    core: &Core,
    node_id: &str,
    presented: KnownCertificate,
    reason: &ReclaimWait,
    addr: &str,
) -> Result<String, Status> {
    await_approval_as(core, node_id, presented, reason, addr, "").await
}

/// Like [`await_approval`], for a node that has also sent its hostname.
pub(super) async fn await_approval_as(
    core: &Core,
    node_id: &str,
    presented: KnownCertificate,
    reason: &ReclaimWait,
    addr: &str,
    hostname: &str,
) -> Result<String, Status> {
    let now = timestamp(core.clock.now());
    let is_unverified = *reason == ReclaimWait::Unverified;
    let pending = PendingReturn {
        public_key_digest: presented.public_key.as_bytes().to_vec(),
        serial: presented.serial.as_bytes().to_vec(),
        addr: addr.to_owned(),
        reason: reason.to_string(),
        is_unverified,
        hostname: peer_text(if is_unverified { hostname } else { "" }),
        ..PendingReturn::default()
    };
    let is_recent = |known: &PendingReturn| {
        let is_same = (&known.public_key_digest, &known.addr, &known.reason)
            == (&pending.public_key_digest, &pending.addr, &pending.reason);
        let age = now.seconds - known.asked_at.map_or(0, |at| at.seconds);
        // The same node may also be trying without its token, which must not relax the approval.
        let is_relaxed = known.is_unverified
            && !is_unverified
            && known.public_key_digest == pending.public_key_digest;
        is_relaxed || (0..if is_same { REFRESH_SECS } else { REPLACE_SECS }).contains(&age)
    };
    let is_known = core.read(|state| {
        let known = state
            .node(node_id)
            .and_then(|node| pending_rejoin(node, &now));
        known.is_some_and(is_recent)
    });
    if !is_known {
        let op = Op::NoteReturn(NoteReturn {
            node_id: node_id.to_owned(),
            pending: Some(pending),
            clone: None,
            adds_node: is_unverified,
        });
        let noted = core.propose_as("reclaim", op).await;
        noted.map_err(|error| propose_status(&error))?;
        tracing::warn!(node = %node_id, %addr, %reason, "a node is waiting for approval to rejoin");
    }
    let key = presented.public_key;
    let step = if is_unverified {
        format!("{node_id} --key sha256:{key}` on a manager")
    } else {
        format!("{node_id}` on a manager and check that it shows the key sha256:{key}")
    };
    // Nodes shorten long messages, so the reason comes last.
    Ok(format!(
        "this node is waiting for approval to rejoin; run `waxseal node approve {step}; {reason}"
    ))
}
