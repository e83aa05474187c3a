//! Detection of several processes with the identity of one node.
//!
//! A restarted node asks for a session just like a copy of its disk on another host. The process
//! that holds the session tells them apart: if it ended, its session closes or misses a heartbeat.
//! While it sends heartbeats, another process gets no session, so that neither stops the tasks of
//! the other.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Request, Status};
use waxseal_ca::NodeIdentity;
use waxseal_cluster::Standing;
use waxseal_wire::Peer;

use super::{
    service::Dispatcher,
    session::{Asker, Holder},
};
use crate::ca::clones::{self, Sighting, held_elsewhere};

/// Timeout for detecting that the process with the session is gone; nodes wait for 5 s.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Dispatcher {
    /// Allows a caller to open the node's session, unless another host has it.
    ///
    /// # Errors
    /// `AlreadyExists`; the caller retries, and succeeds once the other host is gone.
    pub(super) async fn check_only_holder(
        &self,
        identity: &NodeIdentity,
        asker: Asker<'_>,
    ) -> Result<(), Status> {
        let Some(holder) = self.sessions.held_by_other(asker) else {
            return match self.is_known_clone(asker) {
                true => Err(held_elsewhere(asker.node_id, None)),
                false => Ok(()),
            };
        };
        let until = Instant::now() + HOLDER_TIMEOUT;
        let found = loop {
            match holder.contest(&asker) {
                Holder::PausedLeader if Instant::now() < until => sleep(POLL_INTERVAL).await,
                found => break found,
            }
        };
        match found {
            Holder::Gone if !self.is_known_clone(asker) => return Ok(()),
            Holder::Alive => {
                let sighting = Sighting {
                    node_id: identity.node_id.clone(),
                    serial: identity.serial.as_bytes().to_vec(),
                    addr: asker.address.to_string(),
                    what: "it asked for a session that another host has",
                };
                clones::note(&self.core, sighting).await;
            }
            Holder::Gone | Holder::PausedLeader => {}
        }
        Err(held_elsewhere(
            asker.node_id,
            Some(&holder.address.to_string()),
        ))
    }

    fn is_known_clone(&self, asker: Asker<'_>) -> bool {
        clones::is_known(&self.core, asker.node_id, &asker.address.to_string())
    }

    /// Logs a caller whose session was rejected because the cluster has no record of it.
    pub(super) fn log_unknown<T>(&self, request: &Request<T>, rejection: &tonic::Status) {
        if rejection.code() == tonic::Code::NotFound
            && let Ok(peer) = Peer::of(request)
            && let Some(identity) = &peer.identity
        {
            let addr = peer.address.ip().to_canonical().to_string();
            self.core.unknown_nodes.log(&identity.node_id, &addr);
        }
    }

    /// Records a host that asks for a session with a replaced certificate. Our nodes and Docker
    /// Engines use their latest one; a disk copied before the renewal does not have it.
    pub(super) fn note_replaced<T>(&self, request: &Request<T>) {
        let Ok(peer) = Peer::of(request) else {
            return;
        };
        let Some(identity) = &peer.identity else {
            return;
        };
        let now = self.core.clock.now().unix_timestamp();
        let is_replaced = self.core.read(|state| {
            let record = state.certificate(identity.serial.as_bytes());
            record.is_some_and(|record| {
                *record.node_id == *identity.node_id && record.standing(now) == Standing::Superseded
            })
        });
        if !is_replaced {
            return;
        }
        let sighting = Sighting {
            node_id: identity.node_id.clone(),
            serial: identity.serial.as_bytes().to_vec(),
            addr: peer.address.ip().to_canonical().to_string(),
            what: "it presented a certificate that was replaced",
        };
        let core = self.core.clone();
        self.tasks
            .spawn(async move { clones::note(&core, sighting).await });
    }
}
