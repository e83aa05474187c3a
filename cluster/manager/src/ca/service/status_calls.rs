//! Status calls, which nodes use to wait for their certificates.

use std::{sync::Arc, time::Duration};

use tokio::sync::Notify;
use tonic::Status;
use waxseal_ca::Role;
use waxseal_cluster::{objects::IssuanceState, trust::admission::Call};
use waxseal_wire::{Peer, swarmkit::NodeCertificateStatusResponse};

use super::{Ca, issuance_state};
use crate::{authorize, context::Core};

/// How long after a node's record is created the node may query its status without a certificate.
/// Applies only to nodes that have never had a session.
const ANONYMOUS_STATUS_PERIOD: Duration = Duration::from_mins(10);

impl Ca {
    /// Waits up to `hold` for a final certificate status, then returns the current status.
    pub(crate) async fn wait_final(
        &self,
        node_id: &str,
        hold: Duration,
    ) -> Result<NodeCertificateStatusResponse, Status> {
        let deadline = tokio::time::Instant::now() + hold;
        loop {
            let waiting = self.wait_for(node_id);
            let woken = waiting.signal.notified();
            tokio::pin!(woken);
            woken.as_mut().enable();
            let Some(node) = self.core.read(|state| state.node(node_id).cloned()) else {
                return Err(Status::not_found("NotFound"));
            };
            let is_final = matches!(
                issuance_state(&node),
                IssuanceState::Issued | IssuanceState::Failed | IssuanceState::Rotate
            );
            if is_final || tokio::time::Instant::now() >= deadline {
                let certificate = node.certificate().clone();
                return Ok(NodeCertificateStatusResponse {
                    status: Some(certificate.status().clone()),
                    certificate: Some(certificate),
                });
            }
            tokio::select! {
                () = woken => {}
                () = tokio::time::sleep_until(deadline) => {}
                () = self.stopped.cancelled() => {
                    return Err(Status::unavailable("the manager is stopping; try again"));
                }
            }
        }
    }

    fn wait_for(&self, node_id: &str) -> Waiting<'_> {
        let mut waiting = self.waiting.lock();
        let signal = Arc::clone(waiting.entry(node_id.to_owned()).or_default());
        Waiting {
            ca: self,
            node_id: node_id.to_owned(),
            signal,
        }
    }

    pub(super) fn wake(&self, node_id: &str) {
        let mut waiting = self.waiting.lock();
        if let Some(signal) = waiting.remove(node_id) {
            signal.notify_waiters();
        }
    }
}

/// An open status call. Dropping a node's last call removes the node from the waiting map.
struct Waiting<'a> {
    ca: &'a Ca,
    node_id: String,
    signal: Arc<Notify>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut waiting = self.ca.waiting.lock();
        // Drop the signal under the lock, so that exactly one call sees itself as the last.
        drop(std::mem::take(&mut self.signal));
        let unused = |signal: &Arc<Notify>| Arc::strong_count(signal) == 1;
        if waiting.get(&self.node_id).is_some_and(unused) {
            waiting.remove(&self.node_id);
        }
    }
}

/// Checks that the caller may query the status of a node's certificate.
pub(super) fn check_status_caller(core: &Core, peer: &Peer, node_id: &str) -> Result<(), Status> {
    let now = core.clock.now();
    match &peer.identity {
        Some(identity) => {
            // As with a renewal, the certificate's role may differ from the node's current role.
            authorize::caller(core, peer, Call::Certificate)?;
            if identity.node_id != node_id && identity.role != Role::Manager {
                return Err(Status::permission_denied(
                    "Permission denied: the certificate belongs to another node",
                ));
            }
        }
        None => {
            let node = core
                .read(|state| state.node(node_id).cloned())
                .ok_or_else(|| Status::not_found("NotFound"))?;
            let made = node.meta().created_at;
            let age = made.map_or(i64::MAX, |made| now.unix_timestamp() - made.seconds);
            // A record dated in the future isn't recent. It means that the clock was set back.
            let young =
                u64::try_from(age).is_ok_and(|age| age <= ANONYMOUS_STATUS_PERIOD.as_secs());
            if node.first_session_at.is_some() || !young {
                return Err(Status::permission_denied(
                    "Permission denied: this node already has a certificate; use it to \
                     authenticate",
                ));
            }
        }
    }
    Ok(())
}
