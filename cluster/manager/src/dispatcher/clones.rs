//! Detects multiple processes that share one node's identity.
//!
//! A restarted node requests a session exactly as a copy of its disk on another host would. To tell
//! them apart, watch the current session: if its process has exited, it closes or misses a
//! heartbeat. While heartbeats continue, no other process gets a session, so that the two processes
//! don't stop each other's tasks.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Request, Status};
use waxseal_ca::NodeIdentity;
use waxseal_cluster::CertificateStatus;
use waxseal_wire::Peer;

use super::{
    service::Dispatcher,
    session::{Owner, SessionRequester},
};
use crate::{
    ca::clones::{self, Sighting, owned_elsewhere},
    late_requests::CANCELLATION_WAIT,
};

/// Timeout for detecting that the session owner is gone. Nodes wait 5 s for a response.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Dispatcher {
    /// Checks that no other host owns the node's session.
    ///
    /// # Errors
    /// Returns `AlreadyExists`. The caller retries and succeeds once the other host is gone.
    pub(super) async fn check_only_holder(
        &self,
        identity: &NodeIdentity,
        asker: SessionRequester<'_>,
    ) -> Result<(), Status> {
        let Some(owner) = self.sessions.owned_by_other(asker) else {
            return if self.is_known_clone(asker) {
                Err(owned_elsewhere(asker.node_id, None))
            } else {
                Ok(())
            };
        };
        let begun = Instant::now();
        while owner.is_alive() && begun.elapsed() < CANCELLATION_WAIT {
            sleep(POLL_INTERVAL).await;
        }
        // A single request could be the owner's own, delayed by the network. A copy keeps asking.
        let is_repeated = owner.contest(&asker) == Owner::Alive;
        let until = begun + HOLDER_TIMEOUT;
        let found = loop {
            match owner.contest(&asker) {
                Owner::Unconfirmed if Instant::now() < until => sleep(POLL_INTERVAL).await,
                found => break found,
            }
        };
        match found {
            Owner::Gone if !self.is_known_clone(asker) => return Ok(()),
            Owner::Alive if is_repeated => {
                let sighting = Sighting {
                    node_id: identity.node_id.clone(),
                    serial: identity.serial.as_bytes().to_vec(),
                    addr: asker.address.to_string(),
                    what: "it requested a session that another host holds",
                };
                clones::note(&self.core, sighting).await;
            }
            Owner::Gone | Owner::Unconfirmed | Owner::Alive => {}
        }
        Err(owned_elsewhere(
            asker.node_id,
            Some(&owner.address.to_string()),
        ))
    }

    fn is_known_clone(&self, asker: SessionRequester<'_>) -> bool {
        clones::is_known(&self.core, asker.node_id, &asker.address.to_string())
    }

    /// Logs a caller whose session was rejected because the cluster has no record of it.
    pub(super) fn log_unknown<T>(&self, request: &Request<T>, rejection: &tonic::Status) {
        if rejection.code() == tonic::Code::NotFound
            && let Ok(peer) = Peer::from_request(request)
            && let Some(identity) = &peer.identity
        {
            let addr = peer.address.ip().to_canonical().to_string();
            self.core.unknown_nodes.log(&identity.node_id, &addr);
        }
    }

    /// Records a host that requests a session with a superseded certificate. A node always uses its
    /// latest certificate, so this host may be running on a disk copied before the renewal.
    pub(super) async fn record_superseded_use<T: Sync>(&self, request: &Request<T>) {
        let Ok(peer) = Peer::from_request(request) else {
            return;
        };
        let Some(identity) = &peer.identity else {
            return;
        };
        let now = self.core.clock.now().unix_timestamp();
        let is_replaced = self.core.read(|state| {
            let record = state.certificate(identity.serial.as_bytes());
            record.is_some_and(|record| {
                *record.node_id == *identity.node_id
                    && record.status_at(now) == CertificateStatus::Superseded
            })
        });
        if !is_replaced {
            return;
        }
        let sighting = Sighting {
            node_id: identity.node_id.clone(),
            serial: identity.serial.as_bytes().to_vec(),
            addr: peer.address.ip().to_canonical().to_string(),
            what: "it presented a certificate that has been replaced",
        };
        sleep(CANCELLATION_WAIT).await;
        let core = self.core.clone();
        self.tasks
            .spawn(async move { clones::note(&core, sighting).await });
    }
}
