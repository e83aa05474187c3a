//! The model's own record of one secret or config. It is kept as a plain timeline, so that it
//! shares no logic with the state machine.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
pub(super) struct Record {
    /// The data of the versions that haven't been pruned.
    pub(super) kept: BTreeMap<u64, String>,
    /// Every version that became current, in order.
    pub(super) timeline: Vec<u64>,
    pub(super) rejected: BTreeSet<u64>,
    /// Versions that were accepted again, and haven't been in a failed task's files since.
    pub(super) accepted: BTreeSet<u64>,
    /// The most recently deployed file.
    pub(super) deployed: String,
    /// False from a restore until an operator chooses the current version.
    pub(super) is_decided: bool,
    /// Versions that a task failed with, which the leader must reject.
    pub(super) failed: BTreeSet<u64>,
    /// Versions that have been on trial.
    pub(super) safe: BTreeSet<u64>,
}

impl Record {
    pub(super) fn new(data: &str) -> Record {
        Record {
            kept: BTreeMap::from([(1, data.to_owned())]),
            timeline: vec![1],
            rejected: BTreeSet::new(),
            accepted: BTreeSet::new(),
            deployed: data.to_owned(),
            is_decided: true,
            failed: BTreeSet::new(),
            safe: BTreeSet::new(),
        }
    }

    pub(super) fn current(&self) -> u64 {
        *self.timeline.last().unwrap()
    }

    pub(super) fn current_data(&self) -> &str {
        &self.kept[&self.current()]
    }

    pub(super) fn add(&mut self, version: u64, data: &str) {
        self.kept.insert(version, data.to_owned());
        self.timeline.push(version);
    }

    /// Records that an operator made a version current again.
    pub(super) fn choose(&mut self, version: u64, rejects_current: bool) {
        if rejects_current {
            self.rejected.insert(self.current());
        }
        if self.rejected.remove(&version) {
            self.failed.remove(&version);
            self.accepted.insert(version);
        }
        self.timeline.push(version);
        self.is_decided = true;
    }

    pub(super) fn rollback_target(&self) -> Option<u64> {
        self.timeline.iter().rev().copied().find(|version| {
            *version != self.current()
                && self.kept.contains_key(version)
                && !self.rejected.contains(version)
        })
    }
}
