//! Lists the secret and config values in a backup, and opens them.

use std::cmp::Reverse;

use prost_types::Timestamp;
use waxseal_secrets::Kind;
use zeroize::Zeroizing;

use crate::{
    PayloadId, State, current_version,
    objects::{VersionHistory, VersionRecord},
    state::sources::Retained,
};

/// A secret or config in a backup, with every version that the cluster had kept.
pub struct StoredObject<'a> {
    /// Whether this is a secret or a config.
    pub kind: Kind,
    /// The object's name.
    pub name: &'a str,
    state: &'a State,
    place: Place<'a>,
}

enum Place<'a> {
    Live(PayloadId<'a>),
    Retained(&'a Retained, usize),
}

/// One version of a [`StoredObject`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StoredVersion {
    /// The version number.
    pub number: u64,
    /// When the version was created, if that was recorded.
    pub created_at: Option<Timestamp>,
    /// True if the version failed its rollout.
    pub is_rejected: bool,
}

/// Returns all secrets and then all configs, by name. A name's retained values follow its live
/// object, starting with the most recently removed value.
pub fn stored_objects(state: &State) -> Vec<StoredObject<'_>> {
    let live = [Kind::Secret, Kind::Config].into_iter();
    let live = live.flat_map(|kind| state.payloads(kind));
    let mut objects = Vec::from_iter(live.filter_map(|object| {
        Some(StoredObject {
            kind: object.kind,
            name: &state.payload_annotations(object)?.name,
            state,
            place: Place::Live(object),
        })
    }));
    for retained in state.sources.retained.values() {
        let mut namesakes = Vec::from_iter(state.retained_under(retained.kind, &retained.name));
        namesakes.sort_by_key(|it| Reverse((it.removed_at.seconds, it.removed_in)));
        let newer = namesakes.iter().take_while(|it| it.key() != retained.key());
        objects.push(StoredObject {
            kind: retained.kind,
            name: &retained.name,
            state,
            place: Place::Retained(retained, newer.count() + 1),
        });
    }
    objects.sort_by_cached_key(|it| {
        let name = it.name.to_ascii_lowercase();
        (it.kind == Kind::Config, name, it.retained_rank())
    });
    objects
}

impl StoredObject<'_> {
    /// Returns the object's ID, or `None` for a retained value.
    pub fn id(&self) -> Option<&str> {
        match self.place {
            Place::Live(object) => Some(object.id),
            Place::Retained(..) => None,
        }
    }

    /// Returns 1 for the value that was retained last under this name, 2 for the one before it, and
    /// so on. Returns `None` for a live object.
    pub fn retained_rank(&self) -> Option<usize> {
        match self.place {
            Place::Live(_) => None,
            Place::Retained(_, rank) => Some(rank),
        }
    }

    /// Returns the number of the current version.
    pub fn current(&self) -> u64 {
        current_version(self.history())
    }

    /// Returns the versions, oldest first.
    pub fn versions(&self) -> Vec<StoredVersion> {
        let describe = |record: &VersionRecord| StoredVersion {
            number: record.number,
            created_at: record.created_at,
            is_rejected: record.is_rejected(),
        };
        if let Some(history) = self.history() {
            return history.versions.iter().map(describe).collect();
        }
        let created_at = match self.place {
            Place::Live(object) => self.state.payload_meta(object).and_then(|it| it.created_at),
            Place::Retained(..) => None,
        };
        vec![StoredVersion {
            number: self.current(),
            created_at,
            is_rejected: false,
        }]
    }

    /// Returns a version's data, or `None` if the object doesn't have that version.
    pub fn data(&self, version: u64) -> Option<Zeroizing<Vec<u8>>> {
        // The data is stored next to a digest, which has a reserved number.
        self.versions().iter().find(|it| it.number == version)?;
        match self.place {
            Place::Live(object) => self.state.version_data(object, version),
            Place::Retained(retained, _) => {
                let current = (version == self.current()).then_some(&retained.data);
                let data = current.or_else(|| retained.earlier.get(&version))?;
                Some(self.state.cipher.open(&data.sealed))
            }
        }
    }

    fn history(&self) -> Option<&VersionHistory> {
        match self.place {
            Place::Live(object) => self.state.history(object),
            Place::Retained(retained, _) => retained.history.as_deref(),
        }
    }
}
