//! The changes that a command made.

use crate::Change;

/// The result of a handler.
#[derive(Default)]
pub(crate) struct Effect {
    pub(crate) changes: Vec<Change>,
    pub(crate) skipped: usize,
    pub(crate) current_versions: Vec<u64>,
}

impl Effect {
    /// Adds the changes from one part of a command. A part without changes is counted as skipped.
    pub(crate) fn record(&mut self, changes: Vec<Change>) {
        self.skipped += usize::from(changes.is_empty());
        self.changes.extend(changes);
    }
}

impl From<Change> for Effect {
    fn from(change: Change) -> Effect {
        Effect::from(vec![change])
    }
}

impl From<Vec<Change>> for Effect {
    fn from(changes: Vec<Change>) -> Effect {
        Effect {
            changes,
            ..Effect::default()
        }
    }
}
