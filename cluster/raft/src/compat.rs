//! Support for rolling upgrades from 0.3.0 or earlier.
//!
//! Those releases have their own election code, but use the same calls and follower lease. A lease
//! is therefore valid with any mix of releases. This module handles the differences.

use std::time::Duration;

use openraft::raft::VoteRequest;
use tokio::time::timeout;
use tonic::Status;
use waxseal_raft_store::{LogId, Vote};

use crate::{
    machine::Openraft,
    types::{Appended, TypeConfig},
};

/// Timeout for an older follower's log check, which can block on its disk.
const LOG_CHECK_TIMEOUT: Duration = Duration::from_millis(100);

/// An older follower grants the lease in its response to a heartbeat, but doesn't check its log or
/// commit entries. The empty `append` does both. The lease is valid even if that call fails, and
/// openraft never treats a heartbeat as proof that entries were stored.
pub(crate) async fn complete_heartbeat(
    prev: Option<LogId>,
    append: impl Future<Output = Result<Appended, Status>>,
) -> Appended {
    match timeout(LOG_CHECK_TIMEOUT, append).await {
        Ok(Ok(appended)) => appended,
        Ok(Err(_)) | Err(_) => Ok(prev),
    }
}

/// Takes over from an older leader, which resumes its lease if the transfer is slow. This therefore
/// starts an ordinary election, in which the other followers keep their leases.
pub(crate) async fn take_over(openraft: &Openraft) -> bool {
    openraft.trigger().elect(false).await.is_ok()
}

/// An older successor doesn't mark its vote request as part of a transfer, so the outgoing leader
/// adds the mark. That leader no longer serves reads.
pub(crate) fn mark_transfer(rpc: &mut VoteRequest<TypeConfig>, transferring: Option<Vote>) {
    rpc.leadership_transfer_from = rpc.leadership_transfer_from.or(transferring);
}
