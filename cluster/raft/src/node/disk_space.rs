//! Handles a full disk on the leader by asking another manager, which may have space, to take over.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// After a failed transfer, commands are rejected immediately for this long.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// State shared by the proposer and the leadership transfer. Cloning shares the state.
#[derive(Clone, Default)]
pub struct DiskSpace(Arc<TransferRequests>);

#[derive(Default)]
struct TransferRequests {
    transfer_requested: Notify,
    /// Time of the last transfer that failed to find a successor.
    failed_at: Mutex<Option<Instant>>,
}

impl DiskSpace {
    /// Reports that the disk is full. Returns true if this requested a leadership transfer.
    pub fn report_full(&self) -> bool {
        let failed_at = *self.0.failed_at.lock();
        let is_requested = failed_at.is_none_or(|at| at.elapsed() > RETRY_INTERVAL);
        if is_requested {
            self.0.transfer_requested.notify_one();
        }
        is_requested
    }

    pub(crate) async fn transfer_requested(&self) {
        self.0.transfer_requested.notified().await;
    }

    /// Records that no other manager could take over.
    pub(crate) fn no_successor(&self) {
        let mut failed_at = self.0.failed_at.lock();
        *failed_at = Some(Instant::now());
    }
}
