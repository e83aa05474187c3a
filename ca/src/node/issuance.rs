//! The decision whether a caller gets a certificate, and with which role. It is pure.
//!
//! The order of the numbered steps matters: a request without a client certificate is parsed only
//! after its token is verified. The role always comes from the token or the node's record, never
//! from the request or an old certificate.

use std::time::Duration;

use time::OffsetDateTime;

use crate::node::identity::NodeIdentity;
use crate::node::role::Role;
use crate::node::token::{JoinTokens, TokenError};
use crate::x509::csr::{Csr, CsrError};
use crate::x509::digest::PublicKeyDigest;

/// For how long the same key and token get the same node id, so that a joining node can repeat a
/// request whose response was lost.
pub const JOIN_RETRY_WINDOW: Duration = Duration::from_secs(10 * 60);

/// An unverified request for a certificate.
#[derive(Clone, Copy)]
pub struct JoinRequest<'a> {
    /// The certificate request, PEM.
    pub csr_pem: &'a [u8],
    /// The join token; empty on renewal.
    pub token: &'a str,
}

/// A node's record in the node table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecord {
    /// Its id.
    pub node_id: String,
    /// The role that its next certificate gets (swarmkit's `Node.Role`).
    pub role: Role,
    /// Whether it is admitted (swarmkit's membership `ACCEPTED`).
    pub accepted: bool,
    /// Whether it has, or once had, a certificate as manager.
    pub was_manager: bool,
    /// The key of its newest request.
    pub public_key: Option<PublicKeyDigest>,
    /// When its record was created.
    pub created_at: OffsetDateTime,
    /// Whether it ever had a session.
    pub had_session: bool,
}

/// The node table.
pub trait NodeTable {
    /// The node with this id, unless it was removed.
    fn node(&self, node_id: &str) -> Option<NodeRecord>;
    /// The node whose newest request is for this key.
    fn node_by_public_key(&self, key: &PublicKeyDigest) -> Option<NodeRecord>;
    /// Whether a node with this id was removed from the cluster.
    fn is_removed(&self, node_id: &str) -> bool;
}

/// The state that the decision depends on.
#[derive(Clone, Copy)]
pub struct IssuanceView<'a> {
    /// Id of this cluster.
    pub cluster_id: &'a str,
    /// Its join tokens.
    pub tokens: &'a JoinTokens,
    /// The role of the limited token that the request presents, if any.
    pub limited_role: Option<Role>,
    /// Its nodes.
    pub nodes: &'a dyn NodeTable,
    /// Whether the caller announced that it can be a manager, which a Docker Engine does not.
    pub managers_allowed: bool,
    /// Whether this leader has applied all entries committed before its term.
    pub caught_up: bool,
}

/// The node that a certificate is issued for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IssuedNode {
    /// A node that is not in the table; the caller assigns an id.
    New {
        /// The role of its token.
        role: Role,
    },
    /// A node of the table.
    Existing {
        /// Its id.
        node_id: String,
        /// The role of its record.
        role: Role,
    },
}

/// Why the decision is not possible yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WaitReason {
    /// This manager has not caught up; it will in a moment.
    NotCaughtUp,
    /// The node is not admitted yet.
    MembershipPending,
}

/// The decision on a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IssuanceDecision {
    /// Record, then sign.
    Issue {
        /// The node.
        node: IssuedNode,
        /// The verified request.
        csr: Csr,
    },
    /// Hold the call, or let the node repeat it.
    Wait(WaitReason),
    /// Refuse.
    Refuse(IssuanceRefusal),
}

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IssuanceRefusal {
    /// There is neither a client certificate nor a valid token.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The certificate request is not acceptable.
    #[error(transparent)]
    Csr(#[from] CsrError),
    /// The caller's certificate is of another cluster.
    #[error(
        "the caller's certificate is of another cluster; run `docker swarm leave` on that node, \
         then join with a token of this cluster"
    )]
    OtherCluster,
    /// The caller's certificate is not valid now.
    #[error(
        "the caller's certificate is not valid at this time; compare the clocks of the hosts, or \
         run `docker swarm leave` on that node and join again"
    )]
    CertificateNotValid,
    /// The node was removed.
    #[error(
        "node {node_id} was removed from swarm; run `docker swarm leave` on that node, then join \
         with a token to come back as a new node"
    )]
    NodeRemoved {
        /// Which.
        node_id: String,
    },
    /// The node is not in the table.
    #[error(
        "node {node_id} not found when attempting to renew certificate; run `docker swarm leave` \
         on that node, then join again"
    )]
    UnknownNode {
        /// Which.
        node_id: String,
    },
    /// The certificate says manager, but the node never was one.
    #[error(
        "the certificate of node {node_id} says manager, but the cluster never made it one; \
         remove the node with `docker node rm --force {node_id}` and look into where its \
         certificate came from"
    )]
    ForgedRole {
        /// Which.
        node_id: String,
    },
    /// A request with a token uses the key of a node that is already in the cluster.
    #[error(
        "the key of this request is that of a node that is in the cluster already, and a join \
         token cannot replace its certificate; run `docker swarm leave` on that node, then join \
         with a new key"
    )]
    KeyInUse,
    /// The manager token is valid, but the caller cannot be a manager here.
    #[error(
        "managers of this cluster run waxseal, and this node did not say that it can be one; join \
         as worker with the token that `docker swarm join-token worker` prints"
    )]
    ManagersNotAllowed,
}

/// Decides on a request by the caller's verified identity, if there is one, else by its token.
///
/// `caller` is the identity in a chain that was verified against this cluster's trust. A caller
/// with a certificate never becomes a new node: its token is ignored.
pub fn decide_issuance(
    request: &JoinRequest<'_>,
    caller: Option<&NodeIdentity>,
    view: &IssuanceView<'_>,
    now: OffsetDateTime,
) -> IssuanceDecision {
    // 1. Tokens and node table of a manager that has not caught up may be outdated.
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
    // 2. The certificate: of this cluster and valid now. It may have expired since the connection
    //    was opened.
    if caller.cluster_id != view.cluster_id {
        return Err(IssuanceRefusal::OtherCluster);
    }
    if now < caller.not_before || now > caller.not_after {
        return Err(IssuanceRefusal::CertificateNotValid);
    }
    // 3. The current node table.
    if view.nodes.is_removed(&caller.node_id) {
        return Err(IssuanceRefusal::NodeRemoved { node_id: node_id() });
    }
    let Some(record) = view.nodes.node(&caller.node_id) else {
        return Err(IssuanceRefusal::UnknownNode { node_id: node_id() });
    };
    // 4. The record's role overrides the certificate's: that is how promotion and demotion reach a
    //    node. Only a manager's certificate of a node that never was a manager is refused.
    let ever_manager = record.role == Role::Manager || record.was_manager;
    if caller.role == Role::Manager && !ever_manager {
        return Err(IssuanceRefusal::ForgedRole { node_id: node_id() });
    }
    if !record.accepted {
        return Ok(IssuanceDecision::Wait(WaitReason::MembershipPending));
    }
    // 5. The request.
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
    // 2. The token, before the request is parsed.
    let role = match view.limited_role {
        Some(role) => role,
        None => view.tokens.role_of(request.token)?,
    };
    if role == Role::Manager && !view.managers_allowed {
        return Err(IssuanceRefusal::ManagersNotAllowed);
    }
    // 3. The request.
    let csr = Csr::parse(request.csr_pem)?;
    // 4. A known key: either the same join is repeated, or a node uses a token in place of its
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
