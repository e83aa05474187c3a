//! Remembers the backups that this daemon sent, until their clients report that they stored them.

use std::collections::VecDeque;

use parking_lot::Mutex;
use waxseal_cluster::objects::RecordBackup;

/// Far more backups than a manager sends concurrently.
const MAX_REMEMBERED: usize = 64;
/// The version of a state without any objects.
const EMPTY_STATE_VERSION: u64 = 1;

/// The latest backups, newest first.
#[derive(Default)]
pub(crate) struct SentBackups(Mutex<VecDeque<RecordBackup>>);

impl SentBackups {
    pub(crate) fn add(&self, backup: RecordBackup) {
        let mut sent = self.0.lock();
        sent.push_front(backup);
        sent.truncate(MAX_REMEMBERED);
    }

    /// Returns what is known about the backup with this state version, or about the latest backup
    /// if the client didn't give a version. An unknown backup isn't assumed to contain anything, or
    /// to open without the unlock key.
    pub(crate) fn find(&self, state_version: Option<u64>) -> RecordBackup {
        let sent = self.0.lock();
        let latest = || sent.front().map(|backup| backup.state_version);
        let state_version = state_version.filter(|it| *it != 0).or_else(latest);
        let state_version = state_version.unwrap_or(EMPTY_STATE_VERSION);
        let candidates = sent.iter().filter(|it| it.state_version == state_version);
        RecordBackup {
            state_version,
            has_recipients: candidates.map(|it| it.has_recipients).min() == Some(true),
            is_piped: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(state_version: u64, has_recipients: bool) -> RecordBackup {
        RecordBackup {
            state_version,
            has_recipients,
            is_piped: false,
        }
    }

    #[test]
    fn only_what_is_known_is_recorded() {
        let sent = SentBackups::default();
        assert_eq!(sent.find(None), backup(1, false));
        for one in [backup(5, false), backup(5, true), backup(7, true)] {
            sent.add(one);
        }
        assert_eq!(sent.find(Some(6)), backup(6, false));
        assert_eq!(sent.find(Some(5)), backup(5, false));
        for version in [None, Some(0), Some(7)] {
            assert_eq!(sent.find(version), backup(7, true));
        }
    }
}
