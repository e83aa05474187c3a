//! Determines a client's role and stacks from its credential.

use crate::{
    CertificateStatus, Refusal, State,
    access::Scope,
    date_time,
    objects::{ApiClient, Role, UserCredential, api_client::Credential},
    shell_word,
    state::replay_levels::ACCESS_LEVEL,
};

/// What a client may do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The client's role.
    pub role: Role,
    /// The objects that the client can see. A deployer's scope has only its confined stacks.
    pub scope: Scope,
    /// A deployer's stacks that it can't use until they are confined.
    pub unconfined: Vec<String>,
}

impl Grant {
    /// The grant of the main socket and of `--tlscacert` clients.
    pub const ADMIN: Grant = Grant::unlimited(Role::Admin);

    const fn unlimited(role: Role) -> Grant {
        Grant {
            role,
            scope: Scope::All,
            unconfined: Vec::new(),
        }
    }

    /// Returns a client's grant if it doesn't depend on the cluster's state. Such a client can use
    /// a worker, a locked manager, or a manager without a quorum.
    pub fn without_state(client: &ApiClient) -> Option<Grant> {
        match &client.credential {
            None | Some(Credential::AdminCertificate(_)) => Some(Grant::ADMIN),
            Some(Credential::Socket(socket)) if socket.role() != Role::Deployer => {
                Some(Grant::limited(socket.role(), &socket.stacks))
            }
            Some(Credential::Socket(_) | Credential::User(_)) => None,
        }
    }

    fn limited(role: Role, stacks: &[String]) -> Grant {
        let mut grant = Grant::unlimited(role);
        if !stacks.is_empty() {
            grant.scope = Scope::Stacks(stacks.into());
        }
        grant
    }
}

impl State {
    /// Returns what a client may do at `now` (seconds since the Unix epoch).
    ///
    /// # Errors
    /// Returns [`Refusal::Denied`] if the client is a user who was removed, or whose certificate is
    /// unknown, revoked, or expired.
    pub fn grant_for(&self, client: &ApiClient, now: i64) -> Result<Grant, Refusal> {
        match &client.credential {
            None | Some(Credential::AdminCertificate(_)) => Ok(Grant::ADMIN),
            Some(Credential::Socket(socket)) if socket.role() == Role::Admin => Ok(Grant::ADMIN),
            Some(Credential::Socket(socket)) => {
                // An older manager would apply this socket's commands without checking them.
                self.require_level(ACCESS_LEVEL, "changing stacks through a restricted socket")?;
                Ok(self.grant_with(socket.role(), &socket.stacks))
            }
            Some(Credential::User(credential)) => self.grant_for_user(credential, now),
        }
    }

    fn grant_for_user(&self, credential: &UserCredential, now: i64) -> Result<Grant, Refusal> {
        let user = self.user(&credential.user_id).ok_or_else(|| {
            Refusal::denied("this certificate's user was removed; ask an administrator for access")
        })?;
        let reject = |problem: &str| {
            let name = &user.name;
            Err(Refusal::denied(format!(
                "this certificate for user {name} {problem}; ask an administrator to run `waxseal \
                 user context {0} --output {0}.tar`",
                shell_word(name)
            )))
        };
        let mut certificates = user.certificates.iter();
        let Some(certificate) = certificates.find(|cert| cert.serial == credential.serial) else {
            return reject("is no longer valid");
        };
        match certificate.status_at(now) {
            CertificateStatus::Valid => Ok(self.grant_with(user.role(), &user.stacks)),
            CertificateStatus::Revoked => reject("was revoked"),
            _ => {
                let end = date_time(&certificate.not_after.unwrap_or_default());
                let date = end.map(|time| format!(" on {}", time.date()));
                reject(&format!("expired{}", date.unwrap_or_default()))
            }
        }
    }

    fn grant_with(&self, role: Role, stacks: &[String]) -> Grant {
        if role != Role::Deployer {
            return Grant::limited(role, stacks);
        }
        let stacks = stacks.iter().cloned();
        let (confined, unconfined): (Vec<_>, _) =
            stacks.partition(|stack| self.confinement(stack).is_some());
        Grant {
            role,
            scope: Scope::Stacks(confined.into()),
            unconfined,
        }
    }
}
