//! Decides what a manager must rewrite after the cluster's unlock key changes.

use crate::UnlockKey;

/// An unlock key and its epoch, taken from either the cluster state or the local key file. To
/// compare keys without copying them, use [`UnlockState::as_ref`].
#[derive(Debug, Clone, Copy)]
pub struct UnlockState<K = UnlockKey> {
    /// The unlock key, or `None` if autolock is disabled.
    pub key: Option<K>,
    /// A counter that is incremented whenever autolock is toggled or the key is rotated.
    pub epoch: u64,
}

impl Default for UnlockState {
    /// Returns the state of a cluster that has never had autolock enabled.
    fn default() -> Self {
        Self {
            key: None,
            epoch: 0,
        }
    }
}

impl UnlockState {
    /// Returns the same state with a borrowed key.
    pub fn as_ref(&self) -> UnlockState<&UnlockKey> {
        UnlockState {
            key: self.key.as_ref(),
            epoch: self.epoch,
        }
    }
}

/// A change that is applied by atomically replacing the key file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    /// The file is up to date.
    Nothing,
    /// The key is the same but the epoch is newer, so rewrite the file with the new epoch.
    Rewrap,
    /// The key was rotated, so seal the file with the new key and rotate the DEK. Otherwise, the
    /// old key and an old copy of the file could still decrypt the log.
    RewrapAndRotateDek,
    /// Autolock was enabled, so seal the file, rotate the DEK, and renew the TLS key. The old keys
    /// were stored on disk unencrypted.
    SealAndRotateAll,
    /// Autolock was disabled, so write the file unsealed.
    Unseal,
}

/// The cluster state and the key file have different keys for the same epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the key file and the cluster have different unlock keys for epoch {epoch}; rotate the key \
     with `docker swarm unlock-key --rotate`"
)]
pub struct KeyConflict {
    /// The conflicting epoch.
    pub epoch: u64,
}

impl KeyChange {
    /// Returns whether the key file must be rewritten.
    pub fn rewrites_file(self) -> bool {
        self != Self::Nothing
    }

    /// Returns whether the file also gets a new DEK (see
    /// [`KeyFile::rotate_dek`](crate::key_file::KeyFile)).
    pub fn rotates_dek(self) -> bool {
        matches!(self, Self::RewrapAndRotateDek | Self::SealAndRotateAll)
    }

    /// Returns whether the node must get a certificate for a new TLS key.
    pub fn renews_tls_key(self) -> bool {
        self == Self::SealAndRotateAll
    }
}

/// Compares the key file with the cluster state and returns the required change.
///
/// An older epoch in the cluster state is ignored because it means that this manager hasn't caught
/// up. Restoring a cluster from a backup must therefore increase the epoch.
///
/// # Errors
/// Returns [`KeyConflict`] if the epochs match but the keys differ.
pub fn plan_key_change(
    held: UnlockState<&UnlockKey>,
    cluster: UnlockState<&UnlockKey>,
) -> Result<KeyChange, KeyConflict> {
    let same = held.key == cluster.key;
    match cluster.epoch.cmp(&held.epoch) {
        std::cmp::Ordering::Less => Ok(KeyChange::Nothing),
        std::cmp::Ordering::Equal if same => Ok(KeyChange::Nothing),
        std::cmp::Ordering::Equal => Err(KeyConflict { epoch: held.epoch }),
        std::cmp::Ordering::Greater => Ok(match (held.key, cluster.key) {
            (None, None) => KeyChange::Nothing,
            (None, Some(_)) => KeyChange::SealAndRotateAll,
            (Some(_), None) => KeyChange::Unseal,
            (Some(_), Some(_)) if same => KeyChange::Rewrap,
            (Some(_), Some(_)) => KeyChange::RewrapAndRotateDek,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> UnlockKey {
        UnlockKey::from_slice(&[byte; 32]).unwrap()
    }

    #[test]
    fn one_epoch_with_two_keys_is_refused() {
        let (a, b) = (key(1), key(2));
        for (held, cluster) in [(Some(&a), Some(&b)), (None, Some(&b)), (Some(&a), None)] {
            let at_7 = |key| UnlockState { key, epoch: 7 };
            let err = plan_key_change(at_7(held), at_7(cluster));
            assert_eq!(err, Err(KeyConflict { epoch: 7 }));
        }
    }

    #[test]
    fn each_pair_of_keys_and_epochs_has_its_change() {
        let (a, b) = (key(1), key(2));
        let plan = |held, held_epoch, cluster, epoch| {
            let held = UnlockState {
                key: held,
                epoch: held_epoch,
            };
            let cluster = UnlockState {
                key: cluster,
                epoch,
            };
            plan_key_change(held, cluster).unwrap()
        };
        assert_eq!(plan(None, 0, None, 0), KeyChange::Nothing);
        assert_eq!(plan(None, 0, None, 2), KeyChange::Nothing);
        assert_eq!(plan(Some(&a), 3, Some(&a), 3), KeyChange::Nothing);
        assert_eq!(plan(Some(&a), 3, Some(&b), 2), KeyChange::Nothing);
        assert_eq!(plan(Some(&a), 3, None, 2), KeyChange::Nothing);
        assert_eq!(plan(Some(&a), 3, Some(&a), 4), KeyChange::Rewrap);
        assert_eq!(
            plan(Some(&a), 3, Some(&b), 4),
            KeyChange::RewrapAndRotateDek
        );
        assert_eq!(
            plan(Some(&a), 3, Some(&b), 9),
            KeyChange::RewrapAndRotateDek
        );
        assert_eq!(plan(None, 3, Some(&b), 4), KeyChange::SealAndRotateAll);
        assert_eq!(plan(Some(&a), 3, None, 4), KeyChange::Unseal);
    }

    #[test]
    fn each_change_renews_the_right_keys() {
        use KeyChange::*;
        let row = |c: KeyChange| (c.rewrites_file(), c.rotates_dek(), c.renews_tls_key());
        assert_eq!(row(Nothing), (false, false, false));
        assert_eq!(row(Rewrap), (true, false, false));
        assert_eq!(row(Unseal), (true, false, false));
        assert_eq!(row(RewrapAndRotateDek), (true, true, false));
        assert_eq!(row(SealAndRotateAll), (true, true, true));
    }
}
