//! Reports what an administrator who loses access may still have.

use waxseal_api_types::users::{Role, User};
use waxseal_client::Client;

use crate::{
    commands::lost_tokens::ManagerTokens,
    failure::Failure,
    output::{self, shown},
};

const OTHER_CREDENTIALS: &str = "\
may still have other credentials. If you no longer trust this user, replace them:

  The manager token       waxseal swarm join-token --rotate manager
  The worker token        waxseal swarm join-token --rotate worker
  Other limited tokens    waxseal join-token ls, and then waxseal join-token revoke ID
  The unlock key          waxseal swarm unlock-key --rotate
  Another user's context  waxseal user rotate-ca
  A backup                waxseal swarm rotate-keys --compromised, and then change your secrets

The last command replaces all of these keys and tokens.
";

/// The administrators and the manager join tokens before a change.
pub(super) struct Administrators {
    users: Vec<User>,
    tokens: ManagerTokens,
}

impl Administrators {
    pub(super) async fn read(client: &Client) -> Administrators {
        let mut users = client.users().await.unwrap_or_default();
        users.retain(|user| user.role == Role::Admin);
        let tokens = ManagerTokens::read(client).await;
        Administrators { users, tokens }
    }

    /// Prints the revoked tokens, and advice about the users who have lost access since the read.
    pub(super) async fn report_losses(&self, client: &Client) -> Result<(), Failure> {
        self.tokens.report_losses(client).await?;
        self.advise(client).await;
        Ok(())
    }

    async fn advise(&self, client: &Client) {
        if self.users.is_empty() {
            return;
        }
        // Administrators who take away their own access can't read the result.
        let Ok(now) = client.users().await else {
            return output::note(format!("\na former administrator {OTHER_CREDENTIALS}"));
        };
        let can_connect = |user: &User| user.certificates.iter().any(|it| it.status.is_live());
        for old in &self.users {
            let new = now.iter().find(|new| new.id == old.id);
            if new
                .is_none_or(|new| new.role != Role::Admin || can_connect(old) && !can_connect(new))
            {
                output::note(format!("\n{} {OTHER_CREDENTIALS}", shown(&old.name)));
            }
        }
    }
}
