//! Protects generated values, which usually exist nowhere outside the cluster.
//!
//! Every version that a secret has while it uses the `generate` driver counts as generated, even
//! after the driver changes. That includes manual updates, which may put a rescued value back.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use waxseal_secrets::{KEPT_VERSIONS, Kind, MAX_VERSIONS};

use super::RETENTION_SECS;
use crate::{
    State,
    objects::{HeldValue, Node, Secret, VersionHistory, timestamps::micros},
    secret_name,
    state::feature_level::{SAFE_SECRETS_LEVEL, reported_feature_level},
};

/// Maximum number of distinct digests that a manager compares per node and secret. An honest node
/// sends one for each version that its tasks use.
const MAX_DIGESTS: usize = 32;

/// The digests that this manager has compared, keyed by node ID and lowercase secret name.
///
/// A node learns whether a digest matches. Without a limit, it could therefore guess a weak value
/// that an operator has supplied.
#[derive(Default)]
pub struct ComparedDigests(BTreeMap<(String, String), Vec<[u8; 32]>>);

impl ComparedDigests {
    /// Returns true if the managers lack a value that a node's task has. Once the node reaches its
    /// limit, any new digest is cleared instead of compared.
    pub fn lacks_value(&mut self, state: &State, node_id: &str, held: &mut HeldValue) -> bool {
        let (id, name) = (&held.secret_id, &held.secret_name);
        if state
            .version_bytes(Kind::Secret, id, held.version)
            .is_some()
        {
            return false;
        }
        if state.secret_named(name).is_none() && state.retained(name).is_none() {
            return true;
        }
        let key = (node_id.to_owned(), name.to_ascii_lowercase());
        let compared = self.0.entry(key).or_default();
        match <[u8; 32]>::try_from(held.digest.as_slice()) {
            Ok(digest) if compared.contains(&digest) => {}
            Ok(digest) if compared.len() < MAX_DIGESTS => compared.push(digest),
            _ => held.digest.clear(),
        }
        !state.has_saved(held)
    }
}

impl Secret {
    /// Returns true if the secret currently uses the `generate` driver.
    pub fn uses_generate(&self) -> bool {
        self.origin
            .as_ref()
            .is_some_and(|it| it.generated().is_some())
    }

    /// Returns true if this version counts as a generated value.
    pub fn is_generated_version(&self, number: u64) -> bool {
        let record = self.history.as_ref().and_then(|it| it.version(number));
        self.uses_generate() || record.is_some_and(|it| it.was_generated)
    }

    /// Returns true if any kept version counts as a generated value.
    pub fn has_generated_values(&self) -> bool {
        let mut versions = self.history.iter().flat_map(|it| &it.versions);
        self.uses_generate() || versions.any(|it| it.was_generated)
    }
}

impl Node {
    /// Returns true if this node lists its tasks' generated values when it connects.
    pub fn reports_generated_values(&self) -> bool {
        reported_feature_level(self) >= Some(SAFE_SECRETS_LEVEL)
    }

    /// Returns the generated values that would be lost if this node rejoined after a restore.
    pub fn values_at_risk(&self) -> &[HeldValue] {
        self.unsaved_values.as_ref().map_or(&[], |it| &it.values)
    }
}

impl HeldValue {
    /// Returns the digest by which the managers recognize a value that an operator has saved.
    pub fn digest_of(data: &[u8]) -> Vec<u8> {
        Sha256::digest(data).to_vec()
    }
}

impl State {
    /// Removes generated values from `surplus` if their retention period hasn't ended. `surplus`
    /// lists the versions that a new version would push out of the history, most useful first.
    ///
    /// The oldest value always stays, because a database keeps the password that it started with.
    pub(crate) fn spare_generated(
        &self,
        secret: &Secret,
        history: &mut VersionHistory,
        surplus: &mut Vec<u64>,
        now: Timestamp,
    ) {
        let generated: Vec<_> = history
            .numbers()
            .filter(|it| secret.is_generated_version(*it))
            .collect();
        let Some(oldest) = generated.first().filter(|_| self.has_safe_secrets()) else {
            return;
        };
        let newest = &generated[generated.len().saturating_sub(KEPT_VERSIONS)..];
        surplus.retain(|number| number != oldest && !newest.contains(number));
        for record in &mut history.versions {
            let is_spare =
                surplus.contains(&record.number) && secret.is_generated_version(record.number);
            record.surplus_since = is_spare.then(|| record.surplus_since.unwrap_or(now));
        }
        let mut kept = history.versions.len() - surplus.len();
        surplus.retain(|number| {
            let since = history.version(*number).and_then(|it| it.surplus_since);
            let stays = kept < MAX_VERSIONS
                && since.is_some_and(|it| now.seconds < self.retained_until(it));
            kept += usize::from(stays);
            !stays
        });
    }

    /// Returns the end of a retention period, in seconds since the Unix epoch. The period starts
    /// again after a restore, whose purpose may be to recover this value.
    pub(crate) fn retained_until(&self, since: Timestamp) -> i64 {
        let restored_at = self.history_gap().map_or(i64::MIN, |it| it.seconds);
        since
            .seconds
            .max(restored_at)
            .saturating_add(RETENTION_SECS)
    }

    /// Returns the sorted names of the live and removed secrets that have a generated value that no
    /// backup contains.
    pub fn generated_without_backup(&self) -> Vec<&str> {
        let backup_version = self.cluster().map_or(0, |it| it.backup_version);
        let backup_at = self.last_backup_at().as_ref().map(micros);
        let is_missing = |generated_in: u64, at: Option<Timestamp>| match generated_in {
            // Only the time is known for values that were generated below feature level 15.
            0 => backup_version == 0 && at.as_ref().map(micros) >= backup_at,
            version => version > backup_version,
        };
        let live = self.secrets().filter(|secret| {
            let newest = secret
                .history
                .as_ref()
                .and_then(|it| it.versions.last()?.created_at);
            secret.has_generated_values()
                && is_missing(
                    secret.generated_in,
                    newest.or_else(|| secret.meta?.created_at),
                )
        });
        let removed = self
            .sources
            .retained
            .values()
            .filter(|it| is_missing(it.generated_in, Some(it.removed_at)));
        let mut names: Vec<_> = live
            .map(|it| secret_name(it))
            .chain(removed.map(|it| it.name.as_str()))
            .collect();
        names.sort_unstable();
        names
    }

    /// Returns true if a node waits for an operator to save one of this secret's generated values.
    /// The secret may have used another driver when the backup was created.
    pub(crate) fn awaits_rescue(&self, secret: &Secret) -> bool {
        let mut held = self.nodes().flat_map(|it| it.values_at_risk());
        held.any(|it| it.secret_name.eq_ignore_ascii_case(secret_name(secret)))
    }

    /// Returns true if the digest of a task's value matches a generated value with the same name.
    fn has_saved(&self, held: &HeldValue) -> bool {
        let matches = |data: &[u8]| bool::from(HeldValue::digest_of(data).ct_eq(&held.digest));
        // Other secrets aren't compared, so that a node can't test its guesses of their values.
        let is_saved = self.secret_named(&held.secret_name).is_some_and(|secret| {
            let history = self
                .full_history(Kind::Secret, &secret.id)
                .unwrap_or_default();
            let generated = history
                .numbers()
                .filter(|it| secret.is_generated_version(*it));
            generated
                .filter_map(|it| self.version_data(Kind::Secret, &secret.id, it))
                .any(|data| matches(&data))
        });
        let is_retained = self.retained(&held.secret_name).is_some_and(|retained| {
            retained
                .all_data()
                .any(|it| matches(&self.cipher.open(&it.sealed)))
        });
        is_saved || is_retained
    }
}
