//! Tracks the first log entry from each recent leader.
//!
//! These entries are eventually purged from the log. A manager that reconnects still needs them to
//! detect that the other managers have lost entries that it had committed.

use crate::types::LogId;

const MAX_LEADERS: usize = 64;

/// The first known entry from each leader, oldest first. A snapshot may cover earlier entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Leaders(Vec<LogId>);

impl Leaders {
    /// Collects each leader's first entry from log entries given in order.
    pub(crate) fn from_entries(entries: impl Iterator<Item = LogId>) -> Self {
        let mut leaders = Self::default();
        for entry in entries {
            leaders.record(entry);
        }
        leaders
    }

    /// Records the latest entry. Returns true if it is the first entry from a new leader.
    pub(crate) fn record(&mut self, entry: LogId) -> bool {
        if self
            .0
            .last()
            .is_some_and(|last| last.leader_id == entry.leader_id)
        {
            return false;
        }
        self.0.push(entry);
        if self.0.len() > MAX_LEADERS {
            self.0.remove(0);
        }
        true
    }

    /// Removes entries at or after `index`. Returns true if any were removed.
    pub(crate) fn truncate(&mut self, index: u64) -> bool {
        let before = self.0.len();
        self.0.retain(|first| first.index < index);
        self.0.len() < before
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = LogId> + '_ {
        self.0.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader_id;

    fn log(term: u64, index: u64) -> LogId {
        LogId::new(leader_id(term, 1), index)
    }

    #[test]
    fn the_first_entry_of_each_leader_is_known() {
        let mut leaders =
            Leaders::from_entries([log(1, 0), log(1, 1), log(3, 2), log(3, 3)].into_iter());
        assert_eq!(leaders.iter().collect::<Vec<_>>(), [log(1, 0), log(3, 2)]);
        assert!(!leaders.record(log(3, 4)) && leaders.record(log(4, 5)));
        assert!(leaders.truncate(2) && !leaders.truncate(2));
        assert_eq!(leaders.iter().collect::<Vec<_>>(), [log(1, 0)]);
        for term in 2..200 {
            leaders.record(log(term, term));
        }
        assert_eq!(leaders.iter().count(), MAX_LEADERS);
        assert_eq!(leaders.iter().last(), Some(log(199, 199)));
    }
}
