//! Reports the join tokens that stopped working because a node or a user lost access.

use waxseal_api_types::{
    docker::NodeRole,
    join_tokens::{JoinToken, TokenStatus},
};
use waxseal_client::Client;

use crate::{
    dry_run,
    failure::Failure,
    output::{self, Format, shown},
};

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
    pub(crate) async fn report_losses(&self, client: &Client) -> Result<(), Failure> {
        if client.is_dry_run() {
            return dry_run::would(Format::Table, self.preview_losses(client).await);
        }
        let (is_replaced, revoked) = self.losses(client).await;
        if is_replaced {
            output::note(
                "replaced the manager join token; to print the new one, run `waxseal swarm \
                 join-token manager`",
            );
        }
        for id in revoked {
            output::note(format!("revoked the limited manager token {}", shown(&id)));
        }
        Ok(())
    }

    /// Returns a dry run's actions for the tokens that it has replaced or revoked.
    pub(crate) async fn preview_losses(&self, client: &Client) -> Vec<String> {
        let (is_replaced, revoked) = self.losses(client).await;
        let replaced = is_replaced.then(|| "replace the manager join token".to_owned());
        let revoked = (revoked.iter()).map(|id| format!("revoke the limited manager token {id}"));
        replaced.into_iter().chain(revoked).collect()
    }

    /// Returns whether the manager token was replaced, and the IDs of the newly revoked tokens.
    async fn losses(&self, client: &Client) -> (bool, Vec<String>) {
        if self.version.is_none() {
            return (false, Vec::new());
        }
        let now = ManagerTokens::read(client).await;
        let is_revoked = |token: &JoinToken| token.standing == TokenStatus::Revoked;
        let is_lost = |token: &JoinToken| {
            is_revoked(token)
                && (self.limited.iter()).any(|old| old.id == token.id && !is_revoked(old))
        };
        let lost = now.limited.into_iter().filter(is_lost);
        (now.version > self.version, lost.map(|it| it.id).collect())
    }
}

/// Returns a dry run's actions for the limited tokens that stop working when the root is replaced.
pub(crate) async fn preview_new_root(client: &Client) -> Result<Vec<String>, Failure> {
    let tokens = client.join_tokens().await?.into_iter();
    let usable =
        tokens.filter(|it| matches!(it.standing, TokenStatus::Open | TokenStatus::Reserved));
    let action = |token: JoinToken| format!("invalidate the limited join token {}", token.id);
    Ok(usable.map(action).collect())
}
