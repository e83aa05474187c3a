//! Reports the join tokens that stopped working because a node or a user lost access.

use waxseal_api_types::{
    docker::NodeRole,
    join_tokens::{JoinToken, TokenStatus},
};
use waxseal_client::Client;

use crate::output::{self, shown};

/// The manager join tokens before a change. Docker's managers don't report them.
#[derive(Default)]
pub(crate) struct ManagerTokens {
    version: Option<u64>,
    limited: Vec<JoinToken>,
}

impl ManagerTokens {
    pub(crate) async fn read(client: &Client) -> ManagerTokens {
        let Ok(keys) = client.cluster_keys().await else {
            return ManagerTokens::default();
        };
        let mut limited = client.join_tokens().await.unwrap_or_default();
        limited.retain(|token| token.role == NodeRole::Manager);
        ManagerTokens {
            version: Some(keys.manager_token_version),
            limited,
        }
    }

    /// Prints the tokens that have been replaced or revoked since they were read.
    pub(crate) async fn report_losses(&self, client: &Client) {
        if self.version.is_none() {
            return;
        }
        let now = ManagerTokens::read(client).await;
        if now.version > self.version {
            output::note(
                "replaced the manager join token; to print the new one, run `waxseal swarm \
                 join-token manager`",
            );
        }
        let is_revoked = |token: &JoinToken| token.standing == TokenStatus::Revoked;
        for token in now.limited.iter().filter(|token| is_revoked(token)) {
            if (self.limited.iter()).any(|old| old.id == token.id && !is_revoked(old)) {
                let id = shown(&token.id);
                output::note(format!("revoked the limited manager token {id}"));
            }
        }
    }
}
