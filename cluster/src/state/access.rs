//! Storage for users, the access CA, and confined stacks. The rules are in `crate::access`.

use std::{collections::BTreeMap, mem::take, sync::Arc};

use crate::{
    CertificateStatus,
    objects::{AccessAuthority, Confinement, StateSnapshot, User, UserCertificate},
    state::{State, secrecy::wiped::wipe},
};

#[derive(Clone, Default)]
pub(crate) struct AccessTables {
    pub(crate) authority: Option<Arc<AccessAuthority>>,
    /// Users by ID.
    pub(crate) users: BTreeMap<String, Arc<User>>,
    /// Confined stacks by their lowercase name.
    pub(crate) confinements: BTreeMap<String, Arc<Confinement>>,
}

impl AccessTables {
    pub(crate) fn add_to(&self, snapshot: &mut StateSnapshot) {
        snapshot.access_authority = self.authority.as_deref().cloned();
        snapshot.users = self.users.values().map(|user| User::clone(user)).collect();
        let confinements = self.confinements.values();
        snapshot.confinements = confinements
            .map(|stack| Confinement::clone(stack))
            .collect();
    }

    pub(crate) fn take_from(&mut self, piece: &mut StateSnapshot) {
        if let Some(authority) = piece.access_authority.take() {
            self.authority = Some(Arc::new(authority));
        }
        for user in take(&mut piece.users) {
            self.users.insert(user.id.clone(), Arc::new(user));
        }
        for confinement in take(&mut piece.confinements) {
            let stack = confinement.stack.clone();
            self.confinements.insert(stack, Arc::new(confinement));
        }
    }
}

impl Drop for AccessAuthority {
    fn drop(&mut self) {
        wipe(&mut self.key);
    }
}

impl UserCertificate {
    /// Returns the certificate's status at `now` (seconds since the Unix epoch). Requests and lists
    /// both use this result.
    pub fn status_at(&self, now: i64) -> CertificateStatus {
        match (self.revoked_at, self.not_after) {
            (Some(_), _) => CertificateStatus::Revoked,
            (None, Some(end)) if end.seconds >= now => CertificateStatus::Valid,
            (None, _) => CertificateStatus::Expired,
        }
    }

    pub(crate) fn is_valid_at(&self, now: i64) -> bool {
        self.status_at(now) == CertificateStatus::Valid
    }
}

impl State {
    /// Returns the CA for users, or `None` until the first user certificate is issued.
    pub fn access_authority(&self) -> Option<&Arc<AccessAuthority>> {
        self.access.authority.as_ref()
    }

    /// Returns all users, ordered by ID.
    pub fn users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.access.users.values()
    }

    /// Returns the user with this full ID.
    pub fn user(&self, id: &str) -> Option<&Arc<User>> {
        self.access.users.get(id)
    }

    /// Returns the user with this name. Ignores case.
    pub(crate) fn user_named(&self, name: &str) -> Option<&Arc<User>> {
        self.users()
            .find(|user| user.name.eq_ignore_ascii_case(name))
    }

    /// Returns all confined stacks, ordered by name.
    pub fn confinements(&self) -> impl Iterator<Item = &Arc<Confinement>> {
        self.access.confinements.values()
    }

    /// Returns a stack's confinement, or `None` if the stack isn't confined. Ignores case.
    pub fn confinement(&self, stack: &str) -> Option<&Arc<Confinement>> {
        self.access.confinements.get(&stack.to_ascii_lowercase())
    }
}
