//! Handles joins that use limited tokens.

use std::net::IpAddr;

use tonic::Status;
use waxseal_ca::{IssuedNode, JoinToken, Role, find_limited};
use waxseal_cluster::{objects::LimitedToken, trust::admission::role_of};
use waxseal_wire::refusal_status;

use super::Ca;

/// A limited token that a caller presented with the correct secret.
pub(super) struct PresentedToken {
    pub(super) id: String,
    pub(super) role: Role,
}

impl Ca {
    /// Returns the limited token that a join presents, if any.
    ///
    /// The reason for a rejection is revealed only to callers that know the secret. The limits are
    /// checked again when the join is applied.
    pub(super) fn limited_token(
        &self,
        token: &[u8],
        address: IpAddr,
    ) -> Result<Option<PresentedToken>, Status> {
        // A malformed token is rejected later, just like an incorrect regular token.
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

/// Returns the name that is recorded for a node admitted by one of the cluster's regular tokens.
pub(super) fn cluster_token_name(node: &IssuedNode) -> &'static str {
    let (IssuedNode::New { role } | IssuedNode::Existing { role, .. }) = node;
    match role {
        Role::Worker => "worker",
        Role::Manager => "manager",
    }
}
