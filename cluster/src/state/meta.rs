//! Object versions and timestamps.

use prost_types::Timestamp;

use crate::{
    Refusal,
    objects::{Meta, Version},
    state::{State, replay_levels::SPEC_CHANGES_LEVEL},
};

/// The version and time that a command stamps on every object that it changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    /// The state version after the command.
    pub(crate) version: u64,
    /// The leader's time when it proposed the command.
    pub(crate) time: Timestamp,
}

impl Stamp {
    /// Returns the metadata for a new object.
    pub(crate) fn created(&self) -> Option<Meta> {
        Some(Meta {
            version: self.as_version(),
            created_at: Some(self.time),
            updated_at: Some(self.time),
        })
    }

    /// Returns the metadata for a changed object.
    pub(crate) fn updated(&self, old: Option<&Meta>) -> Option<Meta> {
        Some(Meta {
            version: self.as_version(),
            created_at: old.and_then(|meta| meta.created_at),
            updated_at: Some(self.time),
        })
    }

    /// Returns only the version, for use as a spec version.
    pub(crate) fn as_version(&self) -> Option<Version> {
        Some(Version {
            index: self.version,
        })
    }
}

/// Returns an object's version, or 0 if it has none.
pub fn version_of(meta: Option<&Meta>) -> u64 {
    meta.and_then(|meta| meta.version.as_ref())
        .map_or(0, |version| version.index)
}

/// Rejects an update if the object has changed since the caller read it.
pub(crate) fn check_version(expected: u64, meta: Option<&Meta>) -> Result<(), Refusal> {
    if expected == version_of(meta) {
        Ok(())
    } else {
        Err(Refusal::Stale)
    }
}

/// Like [`check_version`], but 0 accepts any version.
pub(crate) fn check_version_if_given(expected: u64, meta: Option<&Meta>) -> Result<(), Refusal> {
    match expected {
        0 => Ok(()),
        _ => check_version(expected, meta),
    }
}

/// Clients read an object, change its spec, and send it back with the version that they read. In
/// the meantime, managers may change other fields, such as a node's status, which shouldn't fail
/// the update. These methods return the object's current version, or `None` if the spec itself has
/// changed since the client read it, because the update would overwrite that change.
impl State {
    /// Returns the version to use when replacing the cluster's spec.
    pub fn cluster_version_to_replace(&self, read: u64) -> Option<u64> {
        let cluster = self.cluster.as_ref()?;
        self.version_to_replace(cluster.meta.as_ref(), cluster.spec_changed, read)
    }

    /// Returns the version to use when replacing a node's spec.
    pub fn node_version_to_replace(&self, id: &str, read: u64) -> Option<u64> {
        let node = self.node(id)?;
        self.version_to_replace(node.meta.as_ref(), node.spec_changed, read)
    }

    /// Returns the version to use when replacing a service's spec.
    pub fn service_version_to_replace(&self, id: &str, read: u64) -> Option<u64> {
        let service = self.service(id)?;
        self.version_to_replace(service.meta.as_ref(), service.spec_changed, read)
    }

    fn version_to_replace(&self, meta: Option<&Meta>, changed: u64, read: u64) -> Option<u64> {
        let now = version_of(meta);
        let cluster = self.cluster.as_ref();
        let since = match cluster.map_or(0, |cluster| cluster.specs_recorded) {
            0 => now,
            recorded => changed.max(recorded),
        };
        (read == now || (since..=now).contains(&read)).then_some(now)
    }

    /// Returns the `spec_changed` value for a new spec, or 0 if some managers can't record it.
    pub(crate) fn version_of_spec(&self, stamp: &Stamp) -> u64 {
        if self.feature_level() >= SPEC_CHANGES_LEVEL {
            stamp.version
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{objects::Cluster, state::secrecy::cipher::PlainCipher};

    #[test]
    fn a_spec_is_replaced_by_who_read_it_since_it_changed() {
        let allowed = |recorded, (now, changed), read| {
            let mut state = State::new(Arc::new(PlainCipher));
            state.set_cluster(Cluster {
                specs_recorded: recorded,
                ..Cluster::default()
            });
            let meta = Meta {
                version: Some(Version { index: now }),
                ..Meta::default()
            };
            state.version_to_replace(Some(&meta), changed, read)
        };
        for read in [0, 4, 9, 21] {
            assert_eq!(allowed(5, (20, 10), read), None, "{read}");
        }
        for read in [10, 15, 20] {
            assert_eq!(allowed(5, (20, 10), read), Some(20), "{read}");
        }
        // A spec that predates change tracking may have changed at any time before tracking began.
        assert_eq!(allowed(5, (20, 0), 4), None);
        assert_eq!(allowed(5, (20, 0), 5), Some(20));
        assert_eq!(allowed(5, (3, 0), 3), Some(3));
        assert_eq!(allowed(0, (20, 0), 19), None);
        assert_eq!(allowed(0, (20, 0), 20), Some(20));
    }
}
