//! Guards against requests that a network partition delayed until their sender had given up.

use std::time::Duration;

use time::OffsetDateTime;
use tonic::Status;
use waxseal_ca::NodeIdentity;
use waxseal_cluster::State;

/// How long to hold a request that would do harm if it were late.
///
/// Docker's requests have no sequence numbers. However, a caller that gives up cancels its request,
/// and TCP delivers the cancellation right after the request. The server then drops the handler.
pub(crate) const CANCELLATION_WAIT: Duration = Duration::from_millis(200);

/// Rejects a renewal request if the node has since opened a session with a newer certificate.
///
/// If that certificate was signed while the clocks were ahead, the node has gone back to its
/// previous certificate, and must be able to renew with it.
pub(crate) fn check_renewal(
    state: &State,
    caller: &NodeIdentity,
    now: OffsetDateTime,
) -> Result<(), Status> {
    let record = state.certificate(caller.serial.as_bytes());
    let newest = (state.certificates_of(&caller.node_id)).rfind(|record| record.used_at != 0);
    if record.is_some_and(|record| *record.node_id == *caller.node_id && record.superseded_at != 0)
        && newest.is_none_or(|newest| newest.not_before <= now.unix_timestamp())
    {
        return Err(Status::aborted(
            "this node is already using a newer certificate; renew with that certificate",
        ));
    }
    Ok(())
}
