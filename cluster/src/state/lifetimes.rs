//! Remembers the validity periods of the certificates in secrets and configs.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use waxseal_ca::import::Lifetime;

/// By object ID and version.
type Results = BTreeMap<String, Vec<(u64, Option<Lifetime>)>>;

/// The versions that have been read. A copy of the state starts with an empty cache.
#[derive(Default)]
pub(crate) struct LifetimeCache(Mutex<Results>);

impl LifetimeCache {
    pub(crate) fn forget(&self, id: &str) {
        self.lock().remove(id);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Results> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clone for LifetimeCache {
    fn clone(&self) -> LifetimeCache {
        LifetimeCache::default()
    }
}
