//! Tracks which of the cluster's keys still have to be replaced, and which backups are out of date.
//!
//! When a manager loses trust or a complete rotation starts, the state records a digest of every
//! key in [`CREDENTIALS`] as *retired*. All progress is derived by comparing the current keys with
//! those digests, so it doesn't matter which command replaces a key, or how often it is
//! interrupted.

mod table;
#[cfg(test)]
mod tests;

pub use self::table::{CREDENTIALS, Credential, Method};
use self::table::{Holdings, KeyDigest, key_digest};
use super::{
    floor::distrusts_manager,
    history,
    unlock_key::{is_reachable, name_or_id},
};
use crate::{
    Change, Refusal, SigningCa, State,
    objects::{
        Cluster, KeyLedger, KeyRotation, NodeRole, RetireKeys,
        command::Op,
        nodes::{desired_role, is_manager},
    },
    state::{meta::Stamp, replay_levels::RELEASE_0_4_LEVEL},
};

/// How far the replacement of a credential has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A retired key is in use, and a rotation can replace it.
    Due,
    /// A new key exists, but a retired key is still in use.
    Staged,
    /// Only the operator can replace it.
    Manual,
    /// No retired key is in use.
    Replaced,
}

/// What a request for a complete rotation does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RotationPlan {
    /// False if all keys must be retired first.
    pub continues: bool,
    /// True if the keys are treated as leaked.
    pub compromised: bool,
}

impl Credential {
    /// Returns `None` if the cluster doesn't have this credential, or replaces it automatically.
    pub fn progress(&self, state: &State) -> Option<Progress> {
        let [current, next] = (self.keys)(&Holdings::of(state));
        Some(match self.method {
            Method::Operator => Progress::Manual,
            _ if current.is_empty() && next.is_empty() => return None,
            _ if !self.is_retired(state) => Progress::Replaced,
            _ if next.iter().any(|key| !is_retired(state, key)) => Progress::Staged,
            _ if self.is_imported(state) => Progress::Manual,
            _ => Progress::Due,
        })
    }

    /// Returns the remaining step for a retired key, or `None` if `rotate-keys` can replace it.
    pub fn remaining_step(&self, state: &State) -> Option<&'static str> {
        match (self.progress(state)?, self.method) {
            (Progress::Due | Progress::Replaced, _) => None,
            (Progress::Staged, Method::NodeCa) => {
                Some("wait for the rotation that `waxseal ca status` shows")
            }
            (Progress::Staged, Method::ServiceRoot) if !self.is_imported(state) => {
                Some("wait for the rotation that `waxseal identity status` shows")
            }
            (Progress::Staged | Progress::Manual, _) => Some(self.advice),
        }
    }

    /// Returns true if a generated key can't or must not take the place of the operator's key.
    pub fn is_imported(&self, state: &State) -> bool {
        let has_own_ca = |cluster: &Cluster| {
            let mut cas = [SigningCa::current(cluster), SigningCa::of(cluster)].into_iter();
            cas.any(|ca| ca.has_intermediate() || !ca.external_urls(cluster).is_empty())
        };
        let root = state.identity_authority().and_then(|ca| ca.root.as_ref());
        match self.method {
            Method::NodeCa => state.cluster().is_some_and(|cluster| has_own_ca(cluster)),
            Method::ServiceRoot => root.is_some_and(|root| root.is_imported),
            _ => false,
        }
    }

    fn is_retired(&self, state: &State) -> bool {
        let keys = self.all_keys(&Holdings::of(state));
        keys.iter().any(|key| is_retired(state, key))
    }

    fn all_keys(&self, holdings: &Holdings<'_>) -> Vec<KeyDigest> {
        (self.keys)(holdings).concat()
    }

    /// Returns true if `one` has a key of this kind that `other` lacks.
    fn differs(&self, one: &Holdings<'_>, other: &Holdings<'_>) -> bool {
        let others = self.all_keys(other);
        self.all_keys(one).iter().any(|key| !others.contains(key))
    }
}

/// Returns true if `op` gives the managers a new key or join token. Creating an authority on first
/// use, activating a key, and renewing a certificate with the same key don't count.
pub fn rotates_key(state: &State, op: &Op) -> bool {
    let old = Holdings::of(state);
    (old.after(op)).is_some_and(|new| CREDENTIALS.iter().any(|it| it.differs(&new, &old)))
}

/// Returns true if a key existed when a manager last lost trust or a complete rotation started.
pub fn is_retired_key(state: &State, key: &[u8]) -> bool {
    key_digest(key).is_some_and(|key| is_retired(state, &key))
}

/// Returns the state version at which a removal or revocation last replaced the manager token.
pub fn manager_token_version(state: &State) -> u64 {
    ledger(state).map_or(0, |ledger| ledger.manager_token_version)
}

/// Returns the kind of the complete rotation that still has keys to replace, if any.
pub fn unfinished_rotation(state: &State) -> KeyRotation {
    let is_due = |credential: &Credential| credential.progress(state) == Some(Progress::Due);
    let started = ledger(state).filter(|_| CREDENTIALS.iter().any(is_due));
    started.map_or(KeyRotation::None, KeyLedger::rotation)
}

/// Decides whether a request for a complete rotation continues an unfinished one. A routine
/// rotation starts again if the keys have leaked, because that may include the keys that it has
/// generated.
pub fn plan_rotation(state: &State, compromised: bool) -> RotationPlan {
    let (continues, compromised) = match unfinished_rotation(state) {
        KeyRotation::Compromised => (true, true),
        KeyRotation::Routine => (!compromised, compromised),
        KeyRotation::None => (false, compromised),
    };
    RotationPlan {
        continues,
        compromised,
    }
}

/// Checks that a complete rotation wouldn't send the new keys to a manager that isn't trusted.
///
/// # Errors
/// Returns [`Refusal::Precondition`], which names the manager.
pub fn check_rotation(state: &State, compromised: bool) -> Result<(), Refusal> {
    for node in state.nodes().filter(|node| is_manager(node)) {
        let problem = if desired_role(node) != NodeRole::Manager {
            "is being demoted; wait for the demotion, which `waxseal status` shows"
        } else if history::holders(state).all(|id| *id != node.id) {
            "is no longer trusted; run `waxseal node demote` and `waxseal node rm --force` for it"
        } else if compromised && !is_reachable(node) {
            "is unreachable; start or unlock it if you trust it, and otherwise run `waxseal node \
             demote` and `waxseal node rm --force` for it"
        } else {
            continue;
        };
        return Err(Refusal::precondition(format!(
            "the keys can't be replaced yet, because node {} is still a manager and {problem}",
            name_or_id(node)
        )));
    }
    Ok(())
}

/// Returns the manager that was last revoked or forcibly removed, and the keys that it had that are
/// still in use. Returns `None` if there are no such keys, or if the operator has dismissed this.
pub fn exposure(state: &State) -> Option<(&str, Vec<&'static Credential>)> {
    let name = Some(&ledger(state)?.exposed_to).filter(|name| !name.is_empty())?;
    let is_in_use = |credential: &&Credential| match credential.method {
        Method::Operator => false,
        // Every cluster has this key, but it grants no access until a store trusts it.
        Method::LoginKey => {
            state.sources().any(|source| source.acme.is_none()) && credential.is_retired(state)
        }
        _ => credential.is_retired(state),
    };
    let keys: Vec<_> = CREDENTIALS.iter().filter(is_in_use).collect();
    (!keys.is_empty()).then_some((name, keys))
}

/// Facts about a command that must be collected before it is applied.
pub(crate) struct KeyWatch {
    floor: Option<u64>,
    /// True if the command gives up a key that a restore would bring back.
    replaces_key: bool,
    is_revocation: bool,
    /// The node's name, if the command forcibly removes a node that was once a manager.
    removed: Option<String>,
}

impl State {
    /// Returns `None` if the cluster doesn't exist yet.
    pub(crate) fn watch_keys(&self, op: &Op) -> Option<KeyWatch> {
        let old = Holdings::of(self);
        let network = self.cluster()?.network_keys.as_ref();
        let replaces_key = match (op, old.after(op)) {
            (Op::RetireNetworkKeys(_), _) => true,
            (Op::RotateNetworkKeys(_), _) => network.is_some_and(|keys| keys.rotations_left() > 0),
            (_, new) => new.is_some_and(|new| {
                (CREDENTIALS.iter())
                    .any(|credential| credential.survives_restore && credential.differs(&old, &new))
            }),
        };
        let removed = match op {
            Op::RemoveNode(op) if op.force && !op.is_failed_join => {
                self.node(&op.node_id).filter(|node| node.ever_manager)
            }
            _ => None,
        };
        Some(KeyWatch {
            floor: history::of(self).map(|history| history.floor),
            replaces_key,
            is_revocation: matches!(op, Op::RevokeCertificates(_)),
            removed: removed.map(|node| name_or_id(node).to_owned()),
        })
    }

    /// Records what a command that was applied means for the keys and the backups.
    pub(crate) fn track_keys(&mut self, watch: KeyWatch, changes: &[Change], stamp: &Stamp) {
        // The command that raises the level also sets the floor, so check the level afterward.
        if self.feature_level() < RELEASE_0_4_LEVEL {
            return;
        }
        let distrust = changes.iter().find(|change| distrusts_manager(change));
        // A demotion has already retired the keys of a removed node, unless it predates the ledger.
        let is_untracked = ledger(self).is_none_or(|ledger| ledger.retired.is_empty());
        if distrust.is_some() || (watch.removed.is_some() && is_untracked) {
            self.retire_keys(unfinished_rotation(self));
        }
        let exposed_to = match distrust {
            Some(Change::Certificate { new: Some(it), .. }) if watch.is_revocation => {
                let name = self.node(&it.node_id).map(|node| name_or_id(node));
                Some(name.unwrap_or(&it.node_id).to_owned())
            }
            _ => watch.removed,
        };
        if let Some(name) = exposed_to {
            self.edit_ledger(|ledger| ledger.exposed_to = name);
        }
        if watch.replaces_key {
            self.edit_ledger(|ledger| ledger.key_version = stamp.version);
        }
        if watch.floor != history::of(self).map(|history| history.floor) {
            self.edit_ledger(|ledger| ledger.floor_version = stamp.version);
        }
    }

    pub(crate) fn start_key_rotation(&mut self, op: RetireKeys) -> Result<(), Refusal> {
        self.require_level(RELEASE_0_4_LEVEL, "replacing all keys")?;
        if op.compromised {
            // Whoever has the leaked keys can do everything that a former manager can.
            self.record_former_manager();
            // A later deploy must not bring back a certificate whose key has leaked.
            (self.sources.retained).retain(|retained| retained.certificate.is_none());
        }
        self.retire_keys(if op.compromised {
            KeyRotation::Compromised
        } else {
            KeyRotation::Routine
        });
        Ok(())
    }

    /// Marks all current keys as retired.
    fn retire_keys(&mut self, rotation: KeyRotation) {
        let (holdings, is_exposed) = (Holdings::of(self), exposure(self).is_some());
        let keys = CREDENTIALS
            .iter()
            .filter(|credential| credential.method != Method::Operator);
        let retired = keys
            .flat_map(|credential| credential.all_keys(&holdings))
            .map(Vec::from)
            .collect();
        self.edit_ledger(|ledger| {
            ledger.retired = retired;
            ledger.set_rotation(rotation);
            if !is_exposed {
                ledger.exposed_to.clear();
            }
        });
    }

    pub(crate) fn dismiss_exposure(&mut self) -> Result<(), Refusal> {
        exposure(self).ok_or(Refusal::precondition(
            "there is no warning about a former manager's keys to dismiss",
        ))?;
        self.edit_ledger(|ledger| ledger.exposed_to.clear());
        Ok(())
    }

    /// Clients can't see the ledger, so the cluster object keeps its version.
    fn edit_ledger(&mut self, edit: impl FnOnce(&mut KeyLedger)) {
        if let Some(mut cluster) = self.cluster.as_deref().cloned() {
            edit(cluster.key_ledger.get_or_insert_default());
            self.set_cluster(cluster);
        }
    }
}

fn ledger(state: &State) -> Option<&KeyLedger> {
    state.cluster()?.key_ledger.as_ref()
}

fn is_retired(state: &State, key: &KeyDigest) -> bool {
    ledger(state).is_some_and(|ledger| ledger.retired.iter().any(|retired| retired == key))
}
