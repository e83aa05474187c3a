//! Storage for the identity authority. The rules are in `crate::identity`.

use std::{collections::BTreeMap, mem::take, sync::Arc};

use crate::{
    objects::{IdentityAuthority, IdentityRenewal, IdentityRoot, JwtSigningKey, StateSnapshot},
    state::{State, secrecy::wiped::wipe},
};

#[derive(Clone, Default)]
pub(crate) struct IdentityTables {
    pub(crate) authority: Option<Arc<IdentityAuthority>>,
    /// The generation of each service that was manually renewed, by service ID.
    pub(crate) generations: BTreeMap<String, u64>,
}

impl IdentityTables {
    pub(crate) fn renewals(&self) -> impl Iterator<Item = IdentityRenewal> {
        let generations = self.generations.iter();
        generations.map(|(service_id, &generation)| IdentityRenewal {
            service_id: service_id.clone(),
            generation,
        })
    }

    pub(crate) fn take_from(&mut self, piece: &mut StateSnapshot) {
        if let Some(authority) = piece.identity_authority.take() {
            self.authority = Some(Arc::new(authority));
        }
        let renewals = take(&mut piece.identity_renewals).into_iter();
        self.generations
            .extend(renewals.map(|renewal| (renewal.service_id, renewal.generation)));
    }
}

impl Drop for IdentityRoot {
    fn drop(&mut self) {
        wipe(&mut self.key);
    }
}

impl Drop for JwtSigningKey {
    fn drop(&mut self) {
        wipe(&mut self.key);
    }
}

impl State {
    /// Returns the keys and settings for service identities, or `None` until they are first used.
    pub fn identity_authority(&self) -> Option<&Arc<IdentityAuthority>> {
        self.identity.authority.as_ref()
    }

    /// Returns [`State::identity_generation`] for all services where it isn't 0, by service ID.
    pub fn identity_generations(&self) -> &BTreeMap<String, u64> {
        &self.identity.generations
    }

    /// Returns a value that changes whenever a service's identities are manually renewed.
    pub fn identity_generation(&self, service_id: &str) -> u64 {
        let generation = self.identity.generations.get(service_id);
        generation.copied().unwrap_or_default()
    }
}
