//! Overlay network keys. An engine can apply only one key change at a time.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::time::Instant;
use waxseal_wire::swarmkit::EncryptionKey;

/// Maximum number of key sets to keep, which covers a month at two changes per day. Managers send
/// up to this many to a daemon that was offline.
const MAX_SETS: usize = 61;
/// How long to wait for the next set if the manager doesn't report whether there is one.
const NEXT_SET_TIMEOUT: Duration = Duration::from_millis(50);

/// The key sets that the cluster has sent, oldest first.
#[derive(Clone, Default)]
pub(crate) struct KeySets {
    sets: VecDeque<Arc<[EncryptionKey]>>,
    /// Number of the newest set, starting at 1.
    newest: u64,
    backlog: Backlog,
}

/// Whether the manager has sets that haven't arrived yet.
#[derive(Clone, Copy, Default)]
enum Backlog {
    #[default]
    Empty,
    Announced,
    /// The backlog counts as empty if no other set arrives by this time.
    PossibleUntil(Instant),
}

impl KeySets {
    /// Records the keys from a message, unless they are the same as the latest set.
    pub(crate) fn record(&mut self, keys: Vec<EncryptionKey>, has_newer: Option<bool>) {
        if keys.is_empty() {
            return;
        }
        let is_repeated = self.sets.back().is_some_and(|last| **last == *keys);
        self.backlog = match (has_newer, self.backlog) {
            (Some(true), _) => Backlog::Announced,
            (Some(false), _) => Backlog::Empty,
            (None, known @ (Backlog::Empty | Backlog::PossibleUntil(_))) if is_repeated => known,
            (None, _) => Backlog::PossibleUntil(Instant::now() + NEXT_SET_TIMEOUT),
        };
        if is_repeated {
            return;
        }
        if self.sets.len() == MAX_SETS {
            self.sets.pop_front();
        }
        self.sets.push_back(keys.into());
        self.newest += 1;
    }

    /// Returns true while a newer set may be on its way.
    pub(crate) fn expects_newer(&self) -> bool {
        match self.backlog {
            Backlog::Empty => false,
            Backlog::Announced => true,
            Backlog::PossibleUntil(deadline) => Instant::now() < deadline,
        }
    }

    /// Returns the time, if any, at which [`KeySets::expects_newer`] becomes false without another
    /// message.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        match self.backlog {
            Backlog::Empty | Backlog::Announced => None,
            Backlog::PossibleUntil(deadline) => Some(deadline),
        }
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
            sets.record(set(time), None);
        }
        sets.record(Vec::new(), None);
        assert_eq!(next(&sets, None), Some((3, 12)), "a new engine takes any");
        assert_eq!(next(&sets, Some(1)), Some((2, 11)));
        assert_eq!(next(&sets, Some(2)), Some((3, 12)));
        assert_eq!(next(&sets, Some(3)), Some((3, 12)), "up to date");
        assert!(sets.has_after(Some(2)) && !sets.has_after(Some(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_message_with_keys_ends_an_announced_backlog() {
        let mut sets = KeySets::default();
        sets.record(set(1), Some(true));
        sets.record(Vec::new(), None);
        tokio::time::advance(100 * NEXT_SET_TIMEOUT).await;
        assert!(sets.expects_newer());
        // The next leader doesn't report its backlog, and repeats the same set.
        for _ in 0..2 {
            sets.record(set(1), None);
            assert!(sets.expects_newer());
            tokio::time::advance(NEXT_SET_TIMEOUT / 2).await;
        }
        assert!(!sets.expects_newer());
    }

    #[test]
    fn after_a_long_absence_the_oldest_set_that_is_left_comes_next() {
        let mut sets = KeySets::default();
        for time in 1..=100 {
            sets.record(set(time), None);
        }
        assert_eq!(next(&sets, Some(3)), Some((40, 40)));
    }

    #[test]
    fn an_engine_that_outlived_the_daemon_skips_no_set() {
        let mut sets = KeySets::default();
        for time in [11, 12] {
            sets.record(set(time), None);
        }
        assert_eq!(next(&sets, Some(0)), Some((1, 11)));
        assert_eq!(next(&sets, None), Some((2, 12)), "a new engine");
    }
}
