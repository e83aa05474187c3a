//! Calls in which nodes wait for their certificate.

use std::{sync::Arc, time::Duration};

use time::OffsetDateTime;
use tokio::sync::Notify;
use tonic::Status;
use waxseal_ca::Role;
use waxseal_cluster::{State, objects::IssuanceState};
use waxseal_wire::{Peer, swarmkit::NodeCertificateStatusResponse};

use super::{Ca, issuance_state};
use crate::authorize;

/// Time after the creation of its record during which a node without a session may ask for its
/// status without a certificate.
const ANONYMOUS_STATUS_PERIOD: Duration = Duration::from_secs(10 * 60);

impl Ca {
    /// The certificate's status once it is final, or the current one after the timeout.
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
                let certificate = node.certificate.clone().unwrap_or_default();
                return Ok(NodeCertificateStatusResponse {
                    status: Some(certificate.status.clone().unwrap_or_default()),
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

/// An open status call; the last one of a node removes the entry.
struct Waiting<'a> {
    ca: &'a Ca,
    node_id: String,
    signal: Arc<Notify>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut waiting = self.ca.waiting.lock();
        // Dropped while the lock is held, so that exactly one call sees itself as the last.
        drop(std::mem::take(&mut self.signal));
        let unused = |signal: &Arc<Notify>| Arc::strong_count(signal) == 1;
        if waiting.get(&self.node_id).is_some_and(unused) {
            waiting.remove(&self.node_id);
        }
    }
}

/// Checks that the caller may ask for the status of a node's certificate.
pub(super) fn check_status_caller(
    state: &State,
    peer: &Peer,
    cluster_id: &str,
    node_id: &str,
    now: OffsetDateTime,
) -> Result<(), Status> {
    match &peer.identity {
        Some(identity) => {
            // As in a renewal, the certificate may be of another role.
            authorize::check_identity(state, cluster_id, now, identity)?;
            if identity.node_id != node_id && identity.role != Role::Manager {
                return Err(Status::permission_denied(
                    "Permission denied: another node's certificate",
                ));
            }
        }
        None => {
            let node = state
                .node(node_id)
                .ok_or_else(|| Status::not_found("NotFound"))?;
            let made = node.meta.as_ref().and_then(|meta| meta.created_at);
            let age = made.map_or(i64::MAX, |made| now.unix_timestamp() - made.seconds);
            // A record from the future is not recent either: the clock was set back.
            let young =
                u64::try_from(age).is_ok_and(|age| age <= ANONYMOUS_STATUS_PERIOD.as_secs());
            if node.first_session_at.is_some() || !young {
                return Err(Status::permission_denied(
                    "Permission denied: this node has a certificate; ask with it",
                ));
            }
        }
    }
    Ok(())
}
