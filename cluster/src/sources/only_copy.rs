//! Protects generated values, which usually exist nowhere outside the cluster.
//!
//! Every version that a secret has while it uses the `generate` driver counts as generated, even
//! after the driver changes. That includes manual updates, which may put a rescued value back.

use prost_types::Timestamp;
use waxseal_secrets::{KEPT_VERSIONS, MAX_VERSIONS};

use super::RETENTION_SECS;
use crate::{
    State,
    objects::{Secret, StoredBackup, VersionHistory, timestamps::micros},
    secret_name,
};

impl Secret {
    /// Returns true if the secret currently uses the `generate` driver.
    pub fn uses_generate(&self) -> bool {
        self.origin
            .as_ref()
            .is_some_and(|origin| origin.generated().is_some())
    }

    /// Returns true if this version counts as a generated value.
    pub fn is_generated_version(&self, number: u64) -> bool {
        let record = self.history().version(number);
        self.uses_generate() || record.is_some_and(|version| version.was_generated)
    }

    /// Returns true if any kept version counts as a generated value.
    pub fn has_generated_values(&self) -> bool {
        let mut versions = self.history().versions.iter();
        self.uses_generate() || versions.any(|version| version.was_generated)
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
            .filter(|version| secret.is_generated_version(*version))
            .collect();
        let Some(oldest) = generated.first().filter(|_| self.supports_safe_rollouts()) else {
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
            let since = history
                .version(*number)
                .and_then(|version| version.surplus_since);
            let stays = kept < MAX_VERSIONS
                && since.is_some_and(|at| now.seconds < self.retained_until(at));
            kept += usize::from(stays);
            !stays
        });
    }

    /// Returns the end of a retention period, in seconds since the Unix epoch. The period starts
    /// again after a restore, whose purpose may be to recover this value.
    pub(crate) fn retained_until(&self, since: Timestamp) -> i64 {
        let restored_at = self.history_gap().map_or(i64::MIN, |at| at.seconds);
        since
            .seconds
            .max(restored_at)
            .saturating_add(RETENTION_SECS)
    }

    /// Returns the sorted names of the live and removed secrets that have a generated value that the
    /// backup lacks.
    pub(crate) fn generated_since(&self, backup: StoredBackup) -> Vec<&str> {
        let (backup_version, backup_at) = (backup.state_version, backup.at.as_ref().map(micros));
        let is_missing = |generated_in: u64, at: Option<Timestamp>| match generated_in {
            // Only the time is known for values that were generated below feature level 15.
            0 => backup_version == 0 && at.as_ref().map(micros) >= backup_at,
            version => version > backup_version,
        };
        let live = self.secrets().filter(|secret| {
            let newest = secret.history().versions.last();
            let at = newest.and_then(|newest| newest.created_at);
            secret.has_generated_values()
                && is_missing(secret.generated_in, at.or(secret.meta().created_at))
        });
        let removed = self
            .sources
            .retained
            .values()
            .filter(|retained| retained.is_generated())
            .filter(|retained| is_missing(retained.generated_in, Some(retained.removed_at)));
        let mut names: Vec<_> = live
            .map(|secret| secret_name(secret))
            .chain(removed.map(|retained| retained.name.as_str()))
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}
