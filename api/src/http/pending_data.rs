//! Counts the data that requests are committing, so that parallel requests can't all use the same
//! free space.

use parking_lot::Mutex;
use waxseal_cluster::{Refusal, State, objects::command::Op};

use crate::cluster::{ClusterError, Store};

/// The total size of the reserved data, in bytes.
#[derive(Default)]
pub(crate) struct PendingData(Mutex<u64>);

/// Space for one command's data. Keep it until the command has been applied or has failed.
pub(crate) struct Reservation<'a> {
    pending: &'a PendingData,
    bytes: u64,
}

impl PendingData {
    /// Checks a command against the limit on the data in secrets and configs.
    pub(crate) async fn reserve(
        &self,
        store: &dyn Store,
        op: &Op,
    ) -> Result<Option<Reservation<'_>>, ClusterError> {
        if !op.may_add_data() {
            return Ok(None);
        }
        let mut reserved = None;
        store.with_applied_state(0, &mut |state| reserved = self.try_reserve(state, op).ok());
        if reserved.is_some() {
            return Ok(reserved);
        }
        // This manager's state may lack a removal that the client made through another manager.
        Ok(Some(
            store.read(|state| self.try_reserve(state, op)).await??,
        ))
    }

    fn try_reserve(&self, state: &State, op: &Op) -> Result<Reservation<'_>, Refusal> {
        let mut pending = self.0.lock();
        let bytes = state.check_data_limit([op], *pending)?;
        *pending += bytes;
        Ok(Reservation {
            pending: self,
            bytes,
        })
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        *self.pending.0.lock() -= self.bytes;
    }
}
