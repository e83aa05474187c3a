//! Joins with limited tokens.

use std::net::IpAddr;

use tonic::Status;
use waxseal_ca::{IssuedNode, JoinToken, Role, find_limited};
use waxseal_cluster::objects::LimitedToken;
use waxseal_wire::refusal_status;

use super::Ca;
use crate::authorize::role_of;

/// A limited token that a caller presented with the right secret.
pub(super) struct PresentedToken {
    pub(super) id: String,
    pub(super) role: Role,
}

impl Ca {
    /// The limited token of a join, if it presents one.
    ///
    /// The reason for a refusal is given only to callers that know the secret. The limits are
    /// checked again when the join is applied.
    pub(super) fn limited_token(
        &self,
        token: &[u8],
        address: IpAddr,
    ) -> Result<Option<PresentedToken>, Status> {
        // Anything that is not a token is refused like a wrong token of the cluster.
        let text = std::str::from_utf8(token).unwrap_or_default();
        let Ok(presented) = JoinToken::parse(text) else {
            return Ok(None);
        };
        let now = self.core.clock.now().unix_timestamp();
        self.core.read(|state| {
            let candidate = |token: &LimitedToken| (token.id.clone(), token.role());
            let kept = state.join_tokens();
            let kept = kept.map(|token| (token, token.secret_digest.as_slice()));
            let Some(token) = find_limited(&presented, kept) else {
                return Ok(None);
            };
            let (id, role) = candidate(token);
            state
                .check_join(&id, address, now)
                .map_err(|refusal| refusal_status(&refusal))?;
            let role = role_of(role);
            Ok(Some(PresentedToken { id, role }))
        })
    }
}

/// The name under which a record stores the cluster's own token that admitted a node.
pub(super) fn cluster_token_name(node: &IssuedNode) -> &'static str {
    let (IssuedNode::New { role } | IssuedNode::Existing { role, .. }) = node;
    match role {
        Role::Worker => "worker",
        Role::Manager => "manager",
    }
}
