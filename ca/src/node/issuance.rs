//! Pure logic that decides whether a caller gets a certificate, and with which role.
//!
//! The order of the numbered steps matters. A request without a client certificate is parsed only
//! after its token has been verified. The role always comes from the token or the node's record,
//! never from the request or an old certificate.

use std::time::Duration;

use time::OffsetDateTime;

use crate::node::identity::NodeIdentity;
use crate::node::role::Role;
use crate::node::token::{JoinTokens, TokenError};
use crate::x509::csr::{Csr, CsrError};
use crate::x509::digest::PublicKeyDigest;

/// How long the same key and token map to the same node ID, so that a joining node can retry a
/// request whose response was lost.
pub const JOIN_RETRY_WINDOW: Duration = Duration::from_mins(10);

/// An unverified request for a certificate.
#[derive(Clone, Copy)]
pub struct JoinRequest<'a> {
    /// The certificate request in PEM format.
    pub csr_pem: &'a [u8],
    /// The join token. Empty for a renewal.
    pub token: &'a str,
}

/// A node's record in the node table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecord {
    /// The node ID.
    pub node_id: String,
    /// The role for the node's next certificate (swarmkit's `Node.Role`).
    pub role: Role,
    /// Whether the node has been admitted (swarmkit's `ACCEPTED` membership).
    pub accepted: bool,
    /// Whether the node has ever had a manager certificate.
    pub was_manager: bool,
    /// The key in the node's latest request.
    pub public_key: Option<PublicKeyDigest>,
    /// When the record was created.
    pub created_at: OffsetDateTime,
    /// Whether the node has ever had a session.
    pub had_session: bool,
}

/// The node table.
pub trait NodeTable {
    /// Returns the node with this ID, unless it was removed.
    fn node(&self, node_id: &str) -> Option<NodeRecord>;
    /// Returns the node whose latest request uses this key.
    fn node_by_public_key(&self, key: &PublicKeyDigest) -> Option<NodeRecord>;
    /// Returns whether the node with this ID was removed from the cluster.
    fn is_removed(&self, node_id: &str) -> bool;
}

/// The state that the decision depends on.
#[derive(Clone, Copy)]
pub struct IssuanceView<'a> {
    /// This cluster's ID.
    pub cluster_id: &'a str,
    /// The cluster's join tokens.
    pub tokens: &'a JoinTokens,
    /// The role granted by the request's limited token, if it has one.
    pub limited_role: Option<Role>,
    /// The cluster's nodes.
    pub nodes: &'a dyn NodeTable,
    /// Whether the joining node reported that it can be a manager. A stock Docker Engine doesn't.
    pub managers_allowed: bool,
    /// Whether this leader has applied all entries committed before its term.
    pub caught_up: bool,
}

/// The node that a certificate is issued for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IssuedNode {
    /// A node that isn't in the table yet. The manager must assign it an ID.
    New {
        /// The role granted by the token.
        role: Role,
    },
    /// A node that is already in the table.
    Existing {
        /// The node ID.
        node_id: String,
        /// The role in the node's record.
        role: Role,
    },
}

/// The reason that a decision can't be made yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WaitReason {
    /// This manager is still catching up, which takes only a moment.
    NotCaughtUp,
    /// The node hasn't been admitted yet.
    MembershipPending,
}

/// The decision on a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IssuanceDecision {
    /// Record the request, then sign the certificate.
    Issue {
        /// The node to issue the certificate for.
        node: IssuedNode,
        /// The verified request.
        csr: Csr,
    },
    /// Delay the response, or let the node retry.
    Wait(WaitReason),
    /// Reject the request.
    Refuse(IssuanceRefusal),
}

/// The reason that a request was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IssuanceRefusal {
    /// There is neither a client certificate nor a valid token.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The certificate request is invalid.
    #[error(transparent)]
    Csr(#[from] CsrError),
    /// The caller's certificate belongs to a different cluster.
    #[error("the caller's certificate belongs to a different cluster")]
    OtherCluster,
    /// The caller's certificate isn't currently valid.
    #[error("the caller's certificate is expired or not yet valid")]
    CertificateNotValid,
    /// The node was removed.
    #[error("node {node_id} was removed from swarm")]
    NodeRemoved {
        /// The node ID.
        node_id: String,
    },
    /// The node is not in the table.
    #[error("node {node_id} not found when attempting to renew certificate")]
    UnknownNode {
        /// The node ID.
        node_id: String,
    },
    /// The certificate has the manager role, but the node has never been a manager.
    #[error(
        "node {node_id} has a manager certificate but has never been a manager; remove the node \
         with `docker node rm --force {node_id}` and investigate where the certificate came from"
    )]
    ForgedRole {
        /// The node ID.
        node_id: String,
    },
    /// A join request uses the key of a node that is already in the cluster.
    #[error(
        "this request's key belongs to a node that is already in the cluster, and a join token \
         cannot replace that node's certificate; run `docker swarm leave` on that node, then join \
         with a new key"
    )]
    KeyInUse,
    /// The manager token is valid, but the caller can't be a manager in this cluster.
    #[error(
        "managers in this cluster must run Waxseal, and this node did not report that it can be a \
         manager; join as a worker with the token from `docker swarm join-token worker`"
    )]
    ManagersNotAllowed,
}

/// Decides on a request using the caller's verified identity or, if there is none, its token.
///
/// `caller` must come from a chain that was verified against this cluster's trust bundle. A caller
/// with a certificate never becomes a new node, and its token is ignored.
pub fn decide_issuance(
    request: &JoinRequest<'_>,
    caller: Option<&NodeIdentity>,
    view: &IssuanceView<'_>,
    now: OffsetDateTime,
) -> IssuanceDecision {
    // 1. Until this manager has caught up, its tokens and node table may be stale.
    if !view.caught_up {
        return IssuanceDecision::Wait(WaitReason::NotCaughtUp);
    }
    let decided = match caller {
        Some(caller) => decide_renewal(request, caller, view, now),
        None => decide_join(request, view, now),
    };
    decided.unwrap_or_else(IssuanceDecision::Refuse)
}

fn decide_renewal(
    request: &JoinRequest<'_>,
    caller: &NodeIdentity,
    view: &IssuanceView<'_>,
    now: OffsetDateTime,
) -> Result<IssuanceDecision, IssuanceRefusal> {
    let node_id = || caller.node_id.clone();
    // 2. The certificate must belong to this cluster and still be valid. It may have expired since
    //    the connection was opened.
    if caller.cluster_id != view.cluster_id {
        return Err(IssuanceRefusal::OtherCluster);
    }
    if now < caller.not_before || now > caller.not_after {
        return Err(IssuanceRefusal::CertificateNotValid);
    }
    // 3. Look up the node in the current node table.
    if view.nodes.is_removed(&caller.node_id) {
        return Err(IssuanceRefusal::NodeRemoved { node_id: node_id() });
    }
    let Some(record) = view.nodes.node(&caller.node_id) else {
        return Err(IssuanceRefusal::UnknownNode { node_id: node_id() });
    };
    // 4. The record's role overrides the certificate's, which is how promotions and demotions reach
    //    a node. A manager certificate is rejected only if the node has never been a manager.
    let ever_manager = record.role == Role::Manager || record.was_manager;
    if caller.role == Role::Manager && !ever_manager {
        return Err(IssuanceRefusal::ForgedRole { node_id: node_id() });
    }
    if !record.accepted {
        return Ok(IssuanceDecision::Wait(WaitReason::MembershipPending));
    }
    // 5. Parse and check the request.
    let csr = Csr::parse(request.csr_pem)?;
    let holder = view.nodes.node_by_public_key(&csr.public_key_digest());
    if holder.is_some_and(|holder| holder.node_id != record.node_id) {
        return Err(IssuanceRefusal::KeyInUse);
    }
    let node = IssuedNode::Existing {
        node_id: record.node_id,
        role: record.role,
    };
    Ok(IssuanceDecision::Issue { node, csr })
}

fn decide_join(
    request: &JoinRequest<'_>,
    view: &IssuanceView<'_>,
    now: OffsetDateTime,
) -> Result<IssuanceDecision, IssuanceRefusal> {
    // 2. Verify the token before parsing the request.
    let role = match view.limited_role {
        Some(role) => role,
        None => view.tokens.role_of(request.token)?,
    };
    if role == Role::Manager && !view.managers_allowed {
        return Err(IssuanceRefusal::ManagersNotAllowed);
    }
    // 3. Parse the request.
    let csr = Csr::parse(request.csr_pem)?;
    // 4. A known key means either a retried join or a node that is using a token instead of its
    //    certificate.
    let Some(record) = view.nodes.node_by_public_key(&csr.public_key_digest()) else {
        return Ok(IssuanceDecision::Issue {
            node: IssuedNode::New { role },
            csr,
        });
    };
    if view.nodes.is_removed(&record.node_id) {
        return Err(IssuanceRefusal::NodeRemoved {
            node_id: record.node_id,
        });
    }
    let age = now - record.created_at;
    let same_join = !record.had_session && record.role == role && age <= JOIN_RETRY_WINDOW;
    if !same_join {
        return Err(IssuanceRefusal::KeyInUse);
    }
    if !record.accepted {
        return Ok(IssuanceDecision::Wait(WaitReason::MembershipPending));
    }
    let node = IssuedNode::Existing {
        node_id: record.node_id,
        role,
    };
    Ok(IssuanceDecision::Issue { node, csr })
}

#[cfg(test)]
#[path = "issuance_tests.rs"]
mod tests;
