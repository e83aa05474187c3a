//! The version history of a secret or config, which determines rollback targets and what to prune.

use std::{cmp::Reverse, collections::BTreeSet};

use prost_types::Timestamp;
use time::OffsetDateTime;
use waxseal_secrets::Kind;

use crate::{
    PayloadId, State, date_time,
    objects::{
        Rejection, VersionChange, VersionHistory, VersionRecord, rejection::Cause,
        version_record::Rollout,
    },
    state::{
        feature_level::RELEASE_0_6_LEVEL,
        meta::Stamp,
        replay_levels::{RELEASE_0_4_LEVEL, VERSION_HISTORY_LEVEL},
    },
};

/// The version that an object is created with.
pub(crate) const FIRST_VERSION: u64 = 1;

/// How long a safe rollout can roll back, in addition to the monitoring period. After that, the
/// previous value may have been revoked, so the service's own failure action applies.
pub(crate) const ROLLBACK_WINDOW_SECS: i64 = 3600;

/// How long a client may still be waiting for the result of its deploy.
pub(crate) const DEPLOY_WAIT_SECS: i64 = 3600;

/// Returns the current version of an object with this history.
pub fn current_version(history: Option<&VersionHistory>) -> u64 {
    history.map_or(FIRST_VERSION, |history| history.current)
}

/// Returns true if `new` lacks a version that `old` has.
pub(crate) fn drops_versions(old: Option<&VersionHistory>, new: Option<&VersionHistory>) -> bool {
    let Some(new) = new else { return false };
    let is_dropped = |number| new.version(number).is_none();
    old.map_or_else(
        || is_dropped(FIRST_VERSION),
        |old| old.numbers().any(is_dropped),
    )
}

/// Converts the `is_config` field of a command.
pub(crate) fn kind_of(is_config: bool) -> Kind {
    if is_config {
        Kind::Config
    } else {
        Kind::Secret
    }
}

impl VersionChange {
    pub(crate) fn kind(&self) -> Kind {
        kind_of(self.is_config)
    }
}

impl VersionRecord {
    /// Returns when this version's latest rollout began. Versions that changed together have the
    /// same start time.
    pub(crate) fn began_at(&self) -> Option<&Timestamp> {
        self.accepted_at.as_ref().or(self.created_at.as_ref())
    }

    pub(crate) fn began(&self) -> Option<OffsetDateTime> {
        self.began_at().and_then(date_time)
    }

    /// Returns true if this version has a safe rollout.
    pub fn is_safe(&self) -> bool {
        self.rollout() != Rollout::Immediate
    }
}

impl VersionHistory {
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.versions.iter().map(|version| version.number)
    }

    pub(crate) fn version(&self, number: u64) -> Option<&VersionRecord> {
        self.versions.iter().find(|kept| kept.number == number)
    }

    /// Returns the record of the current version.
    pub fn current(&self) -> Option<&VersionRecord> {
        self.version(self.current)
    }

    pub(crate) fn version_mut(&mut self, number: u64) -> Option<&mut VersionRecord> {
        self.versions.iter_mut().find(|kept| kept.number == number)
    }

    pub(crate) fn current_mut(&mut self) -> Option<&mut VersionRecord> {
        self.version_mut(self.current)
    }

    pub(crate) fn is_rejected(&self, number: u64) -> bool {
        self.version(number).is_some_and(VersionRecord::is_rejected)
    }

    pub(crate) fn reject(&mut self, number: u64, problem: &str, cause: Option<Rejection>) {
        if let Some(kept) = self.versions.iter_mut().find(|kept| kept.number == number) {
            (kept.problem, kept.rejection) = (problem.to_owned(), cause);
        }
    }

    /// Clears a version's rejection, if it has one.
    pub(crate) fn accept(&mut self, number: u64, at: Option<Timestamp>) {
        let rejected = |kept: &&mut VersionRecord| kept.number == number && kept.is_rejected();
        if let Some(kept) = self.versions.iter_mut().find(rejected) {
            (kept.problem, kept.rejection, kept.accepted_at) = (String::new(), None, at);
        }
    }

    /// Records a deploy that doesn't create a version. If the data differs from the previous
    /// deploy's data, the stack's file was reverted to match the current version.
    pub(crate) fn record_deploy(&mut self, has_changed: bool, stamp: &Stamp) {
        if has_changed && self.current != self.last {
            (self.reverted_at, self.reverted_to) = (Some(stamp.time), self.current);
        }
        // This matters only once a deploy has created a version at feature level 19.
        if self.supplied_in != 0 {
            self.supplied_in = stamp.version;
        }
        // A deploy doesn't undo a manual rollback, so it has nothing to wait for.
        if self.rolled_back_manually().is_some() {
            self.deployed_in = 0;
        } else if self.deployed_in != 0 {
            self.deployed_in = stamp.version;
        }
    }

    /// Clears the last deploy's result when an operator overrides it. Keeps the result if the
    /// operator rolled back a deploy that a client may still be waiting for.
    pub(crate) fn overrule_deploy(&mut self, stamp: &Stamp) {
        let began = self
            .rolled_back_manually()
            .and_then(VersionRecord::began_at);
        if began.is_none_or(|at| stamp.time.seconds - at.seconds > DEPLOY_WAIT_SECS) {
            self.deployed_in = 0;
        }
        self.reverted_at.take_if(|_| self.current == self.last);
    }

    /// Returns when an operator last chose the current version.
    pub fn chosen_at(&self) -> Option<Timestamp> {
        self.saved_at.or(self.decided_at)
    }

    /// Returns when the data last changed. Returns `None` if a rollback restored
    /// it below feature level 19, which didn't record the time.
    pub fn data_changed_at(&self) -> Option<Timestamp> {
        let was_never_replaced =
            |version: &&VersionRecord| version.number == self.last && version.last_current == 0;
        (self.changed_at).or_else(|| self.current().filter(was_never_replaced)?.created_at)
    }

    /// Returns the latest version, unless a deploy has reverted to an earlier version.
    pub fn requested(&self) -> u64 {
        self.reverted_at.map_or(self.last, |_| self.reverted_to)
    }

    /// Returns the requested version if an operator rolled it back.
    pub(crate) fn rolled_back_manually(&self) -> Option<&VersionRecord> {
        self.version(self.requested()).filter(|version| {
            version
                .rejected_for()
                .is_some_and(|rejection| rejection.cause() == Cause::RolledBack)
        })
    }

    /// Returns the failure that rejected a deployed version, if no operator has acted since.
    pub(crate) fn retriable_failure(&self) -> Option<Rejection> {
        let latest = self.version(self.requested())?;
        let [chosen_at, created_at] =
            [self.chosen_at(), latest.created_at].map(|at| date_time(&at?));
        (latest.failed_task()).filter(|_| latest.deployed && chosen_at <= created_at)
    }

    /// Records that the current version is being replaced, which makes it the next rollback target
    /// unless it is rejected.
    pub(crate) fn record_end_of_current(&mut self) {
        let latest = self.versions.iter().map(|kept| kept.last_current).max();
        let current = self.current;
        if let Some(kept) = self.versions.iter_mut().find(|kept| kept.number == current) {
            kept.last_current = latest.unwrap_or(0) + 1;
        }
    }

    /// Returns the version to roll back to: the last retained, unrejected version that was current.
    pub(crate) fn rollback_target(&self) -> Option<u64> {
        let earlier = self.by_usefulness().into_iter().nth(1)?;
        self.is_usable(earlier).then_some(earlier.number)
    }

    /// Returns the versions to erase so that `keep` versions remain, plus any that are in use. The
    /// current version is never erased.
    pub(crate) fn surplus(&self, keep: usize, in_use: &BTreeSet<u64>) -> Vec<u64> {
        let rest = self.by_usefulness().into_iter().skip(keep.max(1));
        let rest = rest.map(|version| version.number);
        rest.filter(|number| !in_use.contains(number)).collect()
    }

    /// Returns true if a deploy created a version between `held` and `target`, in either order.
    pub(crate) fn has_deploy_between(&self, held: u64, target: u64) -> bool {
        let (low, high) = (held.min(target), held.max(target));
        (self.versions.iter())
            .any(|version| version.deployed && low < version.number && version.number <= high)
    }

    /// Returns true if a task that has `held` must be replaced, because the author of `target`, or
    /// of the version being rolled back, requested that.
    pub(crate) fn replaces(&self, held: u64, target: u64) -> bool {
        let newer = self.version(held.max(target));
        held != target && newer.is_some_and(|version| version.replaces_tasks)
    }

    /// Lists the current version, then successive rollback targets, then the rejected versions.
    pub(crate) fn by_usefulness(&self) -> Vec<&VersionRecord> {
        let mut versions: Vec<_> = self.versions.iter().collect();
        versions.sort_by_key(|kept| {
            let is_current = kept.number == self.current;
            Reverse((
                is_current,
                self.is_usable(kept),
                kept.last_current,
                kept.number,
            ))
        });
        versions
    }

    pub(crate) fn is_usable(&self, version: &VersionRecord) -> bool {
        // Before feature level 10, a manual rollback didn't mark the version that it replaced.
        let was_rolled_back = version.last_current == 0 && version.number > self.current;
        !version.is_rejected() && !was_rolled_back
    }
}

impl State {
    /// Returns the history of a secret or config, even if the object has never changed.
    pub fn full_history(&self, object: PayloadId<'_>) -> Option<VersionHistory> {
        if let Some(history) = self.history(object) {
            return Some(history.clone());
        }
        Some(VersionHistory {
            current: FIRST_VERSION,
            last: FIRST_VERSION,
            versions: vec![VersionRecord {
                number: FIRST_VERSION,
                created_at: self.payload_meta(object)?.created_at,
                created_by: match object.kind {
                    Kind::Secret => self.secret(object.id)?.created_by.clone(),
                    Kind::Config => self.config(object.id)?.created_by.clone(),
                },
                ..VersionRecord::default()
            }],
            ..VersionHistory::default()
        })
    }

    /// Returns true if all managers apply the rollout rules that feature level 19 added.
    pub fn enforces_versions(&self) -> bool {
        self.feature_level() >= RELEASE_0_6_LEVEL
    }

    /// Returns true if all managers record the rollout fields that feature level 17 added.
    pub(crate) fn records_evidence(&self) -> bool {
        self.feature_level() >= RELEASE_0_4_LEVEL
    }

    /// Returns true if all managers record the fields that feature level 10 added. Below that
    /// level, commands must be applied exactly as earlier releases apply them.
    pub(crate) fn records_version_history(&self) -> bool {
        self.feature_level() >= VERSION_HISTORY_LEVEL
    }
}
