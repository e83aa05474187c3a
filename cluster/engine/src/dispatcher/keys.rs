//! Keys of the overlay networks, of which an engine follows one change at a time.

use std::{collections::VecDeque, sync::Arc};

use waxseal_wire::swarmkit::EncryptionKey;

/// Sets that are kept for an engine: a month's, as keys change twice a day. Managers send as many at once
/// to a daemon that was away.
const MAX_SETS: usize = 61;

/// The sets of keys that the cluster has sent, the newest last.
#[derive(Clone, Default)]
pub(crate) struct KeySets {
    sets: VecDeque<Arc<[EncryptionKey]>>,
    /// Number of the newest set, from 1.
    newest: u64,
}

impl KeySets {
    /// Notes the keys of a message; those of the message before are not a new set.
    pub(crate) fn note(&mut self, keys: Vec<EncryptionKey>) {
        if keys.is_empty() || self.sets.back().is_some_and(|last| **last == *keys) {
            return;
        }
        if self.sets.len() == MAX_SETS {
            self.sets.pop_front();
        }
        self.sets.push_back(keys.into());
        self.newest += 1;
    }

    /// The set for an engine's next message, with its number: the one after `given`, or the newest
    /// again. An engine that has none takes the newest. One that has keys from before this daemon started
    /// has got 0: managers begin with the set that comes after those.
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

    /// Returns true if there are newer sets than this one.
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
            sets.note(set(time));
        }
        sets.note(Vec::new());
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
            sets.note(set(time));
        }
        assert_eq!(next(&sets, Some(3)), Some((40, 40)));
    }

    #[test]
    fn an_engine_that_outlived_the_daemon_skips_no_set() {
        let mut sets = KeySets::default();
        for time in [11, 12] {
            sets.note(set(time));
        }
        assert_eq!(next(&sets, Some(0)), Some((1, 11)));
        assert_eq!(next(&sets, None), Some((2, 12)), "a new engine");
    }
}
