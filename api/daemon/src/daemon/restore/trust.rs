//! Decides which credentials a restored cluster keeps. Hosts of the old cluster may be compromised,
//! so the join tokens and the unlock key are replaced, and so is the root if possible.

use time::OffsetDateTime;
use waxseal_autolock::UnlockKey;
use waxseal_ca::{
    BundleDigest, RootAuthority,
    authority::rotation::{Change, ChangeRefusal, CrossSignature, RequestedCa},
};
use waxseal_cluster::{
    RestoredRoot, SigningCa,
    backup::has_autolock,
    objects::{Cluster, JoinTokens, RootCa, UnlockKeyRecord},
    trust::ca_change,
};

use crate::{
    daemon::init::{new_tokens, new_unlock_key},
    error::AnyError,
};

/// The credentials that a cluster restarts with.
pub(super) struct Trust {
    /// Signs the first manager's certificate.
    pub(super) authority: RootAuthority,
    pub(super) root: RestoredRoot,
    /// Message that explains to the operator why the root was kept.
    pub(super) root_note: Option<&'static str>,
    pub(super) tokens: JoinTokens,
    pub(super) unlock_key: Option<UnlockKey>,
    pub(super) key_record: Option<UnlockKeyRecord>,
}

impl Trust {
    /// Replaces the credentials of a cluster from a backup.
    pub(super) fn after_backup(
        cluster: &Cluster,
        keeps_root: bool,
        now: OffsetDateTime,
    ) -> Result<Trust, AnyError> {
        let (authority, root, root_note) = choose_restored_root(cluster, keeps_root, now)?;
        let unlock_key = has_autolock(cluster).then(new_unlock_key).transpose()?;
        Ok(Trust {
            tokens: new_tokens(&authority)?,
            key_record: next_key_record(cluster.unlock_key.as_ref(), unlock_key.as_ref()),
            authority,
            root,
            root_note,
            unlock_key,
        })
    }
}

/// Returns the restored cluster's unlock key record. The epoch never decreases, even if autolock is
/// off.
fn next_key_record(
    old: Option<&UnlockKeyRecord>,
    key: Option<&UnlockKey>,
) -> Option<UnlockKeyRecord> {
    if key.is_none() && old.is_none_or(|old| old.key.is_empty()) {
        return old.cloned();
    }
    Some(UnlockKeyRecord {
        key: key.map_or_else(Vec::new, |key| key.expose_bytes().to_vec()),
        epoch: old.map_or(0, |old| old.epoch) + 1,
    })
}

const KEPT_ON_REQUEST: &str = "the root certificate was kept, so the previous managers still have its signing key; replace \
     it with `waxseal ca rotate` if they may be compromised";
const KEPT_INTERMEDIATE: &str = "your root certificate and intermediate CA were kept, because the root's key isn't in the \
     backup. The previous managers still have the intermediate's key; replace it with `waxseal ca \
     rotate --cert CHAIN --key KEY` after the workers have reconnected";
const KEPT_ROTATION: &str = "the root rotation in the backup continues. The previous managers still have the new CA's key, \
     so rotate again after it has finished; see `waxseal ca status`";
const KEPT_UNSIGNED: &str = "your root certificate was kept, because its path length or its other constraints don't allow \
     it to sign a new root. The previous managers still have its signing key; replace it with \
     `waxseal ca rotate` after the workers have reconnected";

/// Returns the CA that signs the new manager's certificate, the restored cluster's root, and a
/// message for the operator if the root is kept.
fn choose_restored_root(
    cluster: &Cluster,
    keeps_root: bool,
    now: OffsetDateTime,
) -> Result<(RootAuthority, RestoredRoot, Option<&'static str>), AnyError> {
    let root = cluster
        .root_ca
        .as_ref()
        .ok_or("the backup does not contain a root certificate")?;
    let ca = SigningCa::current(cluster);
    let current = match ca.key {
        // The cluster uses an external CA, which this manager can't call until it has a
        // certificate.
        None => None,
        Some(_) => ca
            .load(now)
            .inspect_err(
                |error| tracing::warn!(%error, "the backup's root CA cannot sign certificates"),
            )
            .ok(),
    };
    let Some(authority) = current else {
        let authority = RootAuthority::generate(now)?;
        let replaced = RestoredRoot::Replaced(Box::new(RootCa {
            ca_key: authority.key_pem().as_bytes().to_vec(),
            ca_cert: authority.cert_pem().as_bytes().to_vec(),
            ca_cert_hash: BundleDigest::of(authority.cert_pem().as_bytes()).to_string(),
            last_forced_rotation: root.last_forced_rotation,
            ..RootCa::default()
        }));
        return Ok((authority, replaced, None));
    };
    if ca.has_intermediate() && cluster.rotation().is_some() {
        return Ok((authority, RestoredRoot::Kept, Some(KEPT_ROTATION)));
    }
    if ca.has_intermediate() {
        return Ok((authority, RestoredRoot::Kept, Some(KEPT_INTERMEDIATE)));
    }
    if keeps_root {
        return Ok((authority, RestoredRoot::Kept, Some(KEPT_ON_REQUEST)));
    }
    let wanted = RequestedCa::read(&[], &[], root.last_forced_rotation.wrapping_add(1))?;
    match ca_change::decide(cluster, &wanted, now) {
        Ok(Change::Rotate(new)) if matches!(new.cross_signature, CrossSignature::Signed(_)) => {
            Ok((authority, RestoredRoot::Rotated(Box::new(new)), None))
        }
        Ok(_) => Ok((authority, RestoredRoot::Kept, Some(KEPT_UNSIGNED))),
        Err(ChangeRefusal::RootIsOffline) => {
            Ok((authority, RestoredRoot::Kept, Some(KEPT_ROTATION)))
        }
        Err(error) => Err(format!("{error}; restore with --keep-root").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_record_stays_empty_while_autolock_is_off() {
        let record = |key: &[u8], epoch| UnlockKeyRecord {
            key: key.to_vec(),
            epoch,
        };
        assert_eq!(next_key_record(None, None), None);
        let off = record(&[], 2);
        assert_eq!(next_key_record(Some(&off), None), Some(off.clone()));
        let (on, key) = (
            record(&[1; 32], 3),
            UnlockKey::from_slice(&[2; 32]).unwrap(),
        );
        assert_eq!(
            next_key_record(Some(&on), Some(&key)),
            Some(record(&[2; 32], 4))
        );
        assert_eq!(next_key_record(Some(&on), None), Some(record(&[], 4)));
    }
}
