//! What a running manager keeps in memory about its stored unlock keys and its enrollment.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
    time::Instant,
};

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use waxseal_autolock::UnlockKey;

use crate::unlock_methods::UnlockMethod;

/// Maximum number of keys in a store; `SavedKeys::parse` rejects more.
pub(super) const MAX_STORED_KEYS: usize = 8;

/// The times when this process enrolled for peer unlock and last confirmed its enrollment. They are
/// not persisted, so the manager enrolls again with a new secret after every restart.
#[derive(Clone, Copy)]
pub(crate) struct EnrollmentTimes {
    pub(super) enrolled: Instant,
    pub(super) confirmed: Instant,
}

/// In-memory record of saved and replaced keys.
#[derive(Default)]
pub(crate) struct StoreHistory {
    /// The keys that the save command most recently accepted.
    pub(super) last_saved: Mutex<Vec<UnlockKey>>,
    /// Keys that previously sealed this manager's key file, with the time each was replaced.
    pub(super) retired: Mutex<Vec<(UnlockKey, Instant)>>,
    pub(super) is_saving: AtomicBool,
    /// The methods whose stores lack the current key because a write failed.
    pub(super) unsaved: Mutex<BTreeSet<UnlockMethod>>,
    /// A peer unlock secret that was proposed and may still commit.
    pub(super) proposed_secret: Mutex<Option<UnlockKey>>,
    /// Set once no save command from an earlier daemon is running.
    pub(super) orphan_ended: OnceCell<()>,
}

impl StoreHistory {
    /// Records that the key file is no longer sealed with this key.
    pub(crate) fn retire(&self, key: UnlockKey) {
        let mut retired = self.retired.lock();
        retired.insert(0, (key, Instant::now()));
        retired.truncate(MAX_STORED_KEYS);
    }

    pub(super) fn last_saved(&self) -> Vec<UnlockKey> {
        self.last_saved
            .lock()
            .iter()
            .map(UnlockKey::duplicate)
            .collect()
    }

    pub(super) fn is_saving(&self) -> bool {
        self.is_saving.load(Ordering::Relaxed)
    }
}
