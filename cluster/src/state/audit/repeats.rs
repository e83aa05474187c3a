//! Recognizes deliveries that the log has just recorded.
//!
//! A replica that keeps failing gets the same secrets every few seconds, which would soon push all
//! other history out of the log. The numbers and the digest are part of feature level 19.

use std::sync::Arc;

use sha2::{Digest, Sha256};

use crate::objects::{RecentDeliveries, Task};

/// A repeated delivery is recorded again after at most this long, so that the log shows that it is
/// still happening.
const PERIOD_SECS: u64 = 24 * 60 * 60;
/// Keeps the table below 1 MB in a snapshot. Starting over only causes extra records.
const MAX_DELIVERIES: usize = 50_000;

/// A version that a replica got on a node.
#[derive(Clone, Copy)]
pub(crate) struct Delivery {
    /// A digest of everything except the version.
    key: u64,
    version: u64,
}

impl Delivery {
    /// A global service's tasks all have slot 0, so the node identifies their replica.
    pub(crate) fn new(action: &str, secret_id: &str, task: &Task, version: u64) -> Delivery {
        let mut hasher = Sha256::new_with_prefix(task.slot.to_be_bytes());
        for part in [action, secret_id, &task.service_id, &task.node_id] {
            hasher.update((part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
        let digest = hasher.finalize();
        let key = u64::from_be_bytes(std::array::from_fn(|index| digest[index]));
        Delivery { key, version }
    }
}

/// The last version that was recorded for each replica. Times are in seconds.
#[derive(Clone, Default)]
pub(crate) struct Repeats(pub(in crate::state) Option<Arc<RecentDeliveries>>);

impl Repeats {
    /// Returns true if the replica's last record is recent and has the same version. A return to an
    /// earlier version isn't a repeat, because the log must show which version a replica has now.
    pub(crate) fn contains(&self, delivery: Delivery, now: i64) -> bool {
        self.0.as_ref().is_some_and(|recent| {
            is_current(recent, now) && recent.versions.get(&delivery.key) == Some(&delivery.version)
        })
    }

    /// Remembers a delivery that was recorded.
    pub(crate) fn insert(&mut self, delivery: Delivery, now: i64) {
        self.0
            .take_if(|recent| !is_current(recent, now) || recent.versions.len() >= MAX_DELIVERIES);
        let recent = self.0.get_or_insert_with(|| {
            Arc::new(RecentDeliveries {
                since: now,
                ..RecentDeliveries::default()
            })
        });
        (Arc::make_mut(recent).versions).insert(delivery.key, delivery.version);
    }
}

/// `since` is in the future if an earlier leader's clock was ahead.
fn is_current(recent: &RecentDeliveries, now: i64) -> bool {
    now.abs_diff(recent.since) < PERIOD_SECS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_starts_over() {
        let delivery = |key| Delivery { key, version: 1 };
        let (mut repeats, max) = (Repeats::default(), MAX_DELIVERIES as u64);
        (0..max).for_each(|key| repeats.insert(delivery(key), 0));
        assert!(repeats.contains(delivery(0), 0));
        repeats.insert(delivery(max), 0);
        assert!(repeats.contains(delivery(max), 0));
        assert_eq!(repeats.0.unwrap().versions.len(), 1);
    }
}
