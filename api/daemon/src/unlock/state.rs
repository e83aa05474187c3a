//! What a running manager keeps in memory about its stored unlock keys and its enrollment.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Instant,
};

use parking_lot::Mutex;
use waxseal_autolock::UnlockKey;

/// Maximum number of keys in a store; `SavedKeys::parse` rejects more.
pub(super) const MAX_STORED_KEYS: usize = 8;

/// When this process enrolled, and when it last confirmed its presence. A new process has no such
/// times, so every unlock replaces the secret.
#[derive(Clone, Copy)]
pub(crate) struct EnrollmentTimes {
    pub(super) enrolled: Instant,
    pub(super) confirmed: Instant,
}

/// What this process remembers about the stores.
#[derive(Default)]
pub(crate) struct StoreHistory {
    /// The keys that the save command accepted last.
    pub(super) last_saved: Mutex<Vec<UnlockKey>>,
    /// Keys that sealed this manager's key file earlier, with the time they were replaced.
    pub(super) retired: Mutex<Vec<(UnlockKey, Instant)>>,
    pub(super) is_saving: AtomicBool,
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
