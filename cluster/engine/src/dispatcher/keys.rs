//! Overlay network keys. An engine can apply only one key change at a time.

use std::{collections::VecDeque, sync::Arc};

use waxseal_wire::swarmkit::EncryptionKey;

/// Maximum number of key sets to keep, which covers a month at two changes per day. Managers send
/// up to this many to a daemon that was offline.
const MAX_SETS: usize = 61;

/// The key sets that the cluster has sent, oldest first.
#[derive(Clone, Default)]
pub(crate) struct KeySets {
    sets: VecDeque<Arc<[EncryptionKey]>>,
    /// Number of the newest set, starting at 1.
    newest: u64,
}

impl KeySets {
    /// Records the keys from a message, unless they are the same as the latest set.
    pub(crate) fn record(&mut self, keys: Vec<EncryptionKey>) {
        if keys.is_empty() || self.sets.back().is_some_and(|last| **last == *keys) {
            return;
        }
        if self.sets.len() == MAX_SETS {
            self.sets.pop_front();
        }
        self.sets.push_back(keys.into());
        self.newest += 1;
    }

    /// Returns the next key set to send and its number. `given` is the engine's current set. An
    /// engine that has no keys or is up to date gets the newest set. If its keys predate this
    /// daemon process, `given` is 0, and it gets the oldest set, which the managers chose to follow
    /// its keys.
    pub(crate) fn next(&self, given: Option<u64>) -> Option<(u64, Arc<[EncryptionKey]>)> {
        if self.sets.is_empty() {
            return None;
        }
        let oldest = self.newest + 1 - u64::try_from(self.sets.len()).ok()?;
        let number = match given {
            Some(given) => (given + 1).clamp(oldest, self.newest),
            None => self.newest,
        };
        let place = usize::try_from(number.checked_sub(oldest)?).ok()?;
        Some((number, Arc::clone(self.sets.get(place)?)))
    }

    /// Returns true if there are sets newer than `given`.
    pub(crate) fn has_after(&self, given: Option<u64>) -> bool {
        given.is_some_and(|given| given < self.newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(time: u64) -> Vec<EncryptionKey> {
        vec![EncryptionKey {
            lamport_time: time,
            ..EncryptionKey::default()
        }]
    }

    fn next(sets: &KeySets, given: Option<u64>) -> Option<(u64, u64)> {
        let (number, keys) = sets.next(given)?;
        Some((number, keys[0].lamport_time))
    }

    #[test]
    fn missed_sets_follow_one_by_one() {
        let mut sets = KeySets::default();
        assert_eq!(next(&sets, None), None);
        assert_eq!(next(&sets, Some(3)), None);
        for time in [10, 10, 11, 12] {
            sets.record(set(time));
        }
        sets.record(Vec::new());
        assert_eq!(next(&sets, None), Some((3, 12)), "a new engine takes any");
        assert_eq!(next(&sets, Some(1)), Some((2, 11)));
        assert_eq!(next(&sets, Some(2)), Some((3, 12)));
        assert_eq!(next(&sets, Some(3)), Some((3, 12)), "up to date");
        assert!(sets.has_after(Some(2)) && !sets.has_after(Some(3)));
    }

    #[test]
    fn after_a_long_absence_the_oldest_set_that_is_left_comes_next() {
        let mut sets = KeySets::default();
        for time in 1..=100 {
            sets.record(set(time));
        }
        assert_eq!(next(&sets, Some(3)), Some((40, 40)));
    }

    #[test]
    fn an_engine_that_outlived_the_daemon_skips_no_set() {
        let mut sets = KeySets::default();
        for time in [11, 12] {
            sets.record(set(time));
        }
        assert_eq!(next(&sets, Some(0)), Some((1, 11)));
        assert_eq!(next(&sets, None), Some((2, 12)), "a new engine");
    }
}
