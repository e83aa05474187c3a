//! Recognizes responses from a server that is behind the rest of its store.

use std::cmp::Ordering;

use crate::{
    State,
    objects::{SecretOrigin, StoreRevision},
};

/// How far the clocks of a store's servers may differ, in microseconds.
const MAX_CLOCK_SKEW: i64 = 5_000_000;

impl StoreRevision {
    /// Returns true if the store wrote this revision before `known`.
    ///
    /// Versions start at 1 again when a path is deleted and created again. A lower version is
    /// therefore newer if it was written later, and a higher one is older if it was written
    /// earlier.
    pub fn precedes(&self, known: &StoreRevision) -> bool {
        if self.mount != known.mount {
            return false;
        }
        if self.written_at == 0 || known.written_at == 0 {
            return self.version < known.version;
        }
        match self.version.cmp(&known.version) {
            Ordering::Less => self.written_at <= known.written_at.max(known.skewed_at),
            Ordering::Equal => self.written_at < known.written_at,
            Ordering::Greater => {
                self.written_at
                    < known
                        .recreated_at
                        .max(known.written_at.saturating_sub(MAX_CLOCK_SKEW))
            }
        }
    }
}

impl State {
    /// Returns what to store in an origin after a read, or `None` if the origin is up to date.
    pub fn revision_to_record(
        &self,
        origin: &SecretOrigin,
        read: Option<&StoreRevision>,
    ) -> Option<StoreRevision> {
        let mut new = read.filter(|_| self.supports_safe_rollouts())?.clone();
        let known = origin.revision.as_ref();
        if let Some(known) =
            known.filter(|revision| revision.mount == new.mount && !new.precedes(revision))
        {
            let latest = known.written_at.max(known.skewed_at);
            new.skewed_at = if latest > new.written_at { latest } else { 0 };
            let is_recreated = new.version <= known.version && new.written_at > known.written_at;
            new.recreated_at = if is_recreated {
                new.written_at
            } else {
                known.recreated_at
            };
        }
        (known != Some(&new)).then_some(new)
    }
}
