//! Decides which join tokens stop working when a manager or an administrator loses access.
//!
//! Either of them could otherwise use a saved token to add a manager, which gets every secret.

use crate::{
    State,
    access::user_actor_name,
    objects::{
        LimitedToken, NodeRole, RevokeCertificates, RevokeUserCertificates, Role, UserCertificate,
        command::Op,
    },
};

/// The join tokens that a command invalidates because it takes someone's access away.
#[derive(Debug, Default)]
pub(crate) struct LostTokens {
    /// True if the cluster's manager token is replaced.
    pub(crate) manager_token: bool,
    /// The IDs of the limited manager tokens that are revoked.
    pub(crate) limited: Vec<String>,
}

impl Op {
    /// Returns true if a command with this operation needs `Command::manager_token_secret`.
    pub(crate) fn may_replace_manager_token(&self) -> bool {
        matches!(self, Op::RemoveNode(_) | Op::RevokeCertificates(_))
    }
}

impl State {
    /// Returns the tokens that `op` invalidates, if it is applied to this state at `now`.
    pub(crate) fn lost_tokens(&self, op: &Op, now: i64) -> LostTokens {
        if !self.enforces_versions() {
            return LostTokens::default();
        }
        match op {
            // A failed join is usually retried with the same token.
            Op::RemoveNode(op) if !op.is_failed_join && self.was_manager(&op.node_id) => {
                self.known_to_manager(&op.node_id, now)
            }
            Op::RevokeCertificates(op) => (self.revoked_manager(op))
                .map(|node_id| self.known_to_manager(node_id, now))
                .unwrap_or_default(),
            // The role doesn't matter, because the user may have been demoted before the upgrade.
            Op::RemoveUser(op) => self.created_by_user(&op.user_id, now),
            Op::UpdateUser(op) if op.role() != Role::Admin => {
                self.created_by_user(&op.user_id, now)
            }
            Op::RevokeUserCertificates(op) if self.locks_out(op, now) => {
                self.created_by_user(&op.user_id, now)
            }
            _ => LostTokens::default(),
        }
    }

    fn was_manager(&self, node_id: &str) -> bool {
        self.node(node_id).is_some_and(|node| node.ever_manager)
            || (self.certificates_of(node_id)).any(|record| record.role == NodeRole::Manager)
    }

    /// Returns a current or former manager whose certificates `op` revokes.
    fn revoked_manager<'a>(&'a self, op: &'a RevokeCertificates) -> Option<&'a str> {
        let holder = |serial: &Vec<u8>| match self.certificate(serial) {
            Some(record) => Some(&*record.node_id),
            // The certificate may predate certificate records.
            None => (self
                .nodes()
                .find(|node| node.certificate().serial == *serial))
            .map(|node| node.id.as_str()),
        };
        let holders = op.serials.iter().filter_map(holder);
        (holders.chain([op.node_id.as_str()])).find(|node_id| self.was_manager(node_id))
    }

    /// Returns true if a revocation leaves the user without a valid certificate.
    fn locks_out(&self, op: &RevokeUserCertificates, now: i64) -> bool {
        let remains = |it: &UserCertificate| it.serial != op.serial && it.is_valid_at(now);
        op.serial.is_empty()
            || (self.user(&op.user_id)).is_some_and(|user| !user.certificates.iter().any(remains))
    }

    /// Managers store only the digests of limited tokens, so a host knows only the token that it
    /// joined with. The cluster doesn't record which of the used tokens that was.
    fn known_to_manager(&self, node_id: &str, now: i64) -> LostTokens {
        let may_know = |token: &LimitedToken| {
            token.spent > 0 || token.reservations.iter().any(|it| it.node_id == node_id)
        };
        LostTokens {
            manager_token: true,
            limited: self.live_manager_tokens(now, may_know),
        }
    }

    fn created_by_user(&self, user_id: &str, now: i64) -> LostTokens {
        let name = self.user(user_id).map_or(user_id, |user| &user.name);
        // A manager that doesn't know the user yet puts the ID in place of the name.
        let names = [name, user_id].map(user_actor_name);
        LostTokens {
            manager_token: false,
            limited: self.live_manager_tokens(now, |token| names.contains(&token.created_by)),
        }
    }

    fn live_manager_tokens(
        &self,
        now: i64,
        is_selected: impl Fn(&LimitedToken) -> bool,
    ) -> Vec<String> {
        let tokens = self.join_tokens().filter(|token| {
            token.role() == NodeRole::Manager
                && token.status_at(now).is_live()
                && is_selected(token)
        });
        tokens.map(|token| token.id.clone()).collect()
    }
}

#[cfg(test)]
#[path = "removal_tests.rs"]
mod tests;
