//! Reacts to state changes on every manager: disconnects nodes that were removed or changed roles,
//! and reloads this manager's settings from the cluster object.

use std::{sync::Arc, time::Duration};

use futures::future::OptionFuture;
use tokio::{
    sync::broadcast,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;
use waxseal_ca::{NodeIdentity, PublicKeyDigest, Serial};
use waxseal_cluster::{
    Change, ChangeRecord, SUPERSEDED_GRACE_SECS, State, objects::Cluster, signing_certificate,
    trust::history::manager_keys,
};
use waxseal_wire::{Connections, Retain};

use crate::{authorize, change_feed::ChangeFeed, context::Core, replica::Replica};

/// Interval at which a starting manager checks whether it has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Delay before connections with superseded certificates are closed in one batch. This is their
/// grace period plus a margin for clock skew between managers.
const SUPERSEDED_DELAY: Duration = Duration::from_secs(SUPERSEDED_GRACE_SECS.unsigned_abs() + 2);

/// How often to check whether this node's agent has switched to a new root.
const ROOT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Watches state changes and closes connections that are no longer authorized.
#[derive(Clone)]
pub(crate) struct Disconnector {
    pub(crate) core: Arc<Core>,
    pub(crate) replica: Replica,

    pub(crate) connections: Connections,
    pub(crate) stopped: CancellationToken,
}

impl Disconnector {
    /// Loads the incarnation and the issuer rules from the current state.
    pub(crate) fn load(&self) {
        let incarnation = self
            .core
            .read(|state| state.cluster().map(|cluster| cluster.incarnation));
        self.replica.me.learn_incarnation(incarnation.unwrap_or(0));
        self.replica.trust.load();
    }

    pub(crate) async fn follow(self, mut changes: broadcast::Receiver<ChangeRecord>) {
        // The first check also covers certificates superseded before this manager started.
        let mut recheck_at = Some(Instant::now() + SUPERSEDED_DELAY);
        loop {
            let record = tokio::select! {
                record = changes.recv() => record,
                Some(()) = OptionFuture::from(recheck_at.map(sleep_until)) => {
                    recheck_at = None;
                    self.recheck_all();
                    continue;
                }
                () = self.stopped.cancelled() => return,
            };
            match record {
                Ok(record) => {
                    for change in &record.changes {
                        self.changed(change);
                        if is_superseded(change) {
                            recheck_at.get_or_insert_with(|| Instant::now() + SUPERSEDED_DELAY);
                        }
                    }
                }
                Err(broadcast::error::RecvError::Lagged(_)) => {
                    self.recheck_all();
                    recheck_at.get_or_insert_with(|| Instant::now() + SUPERSEDED_DELAY);
                }
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    fn changed(&self, change: &Change) {
        match change {
            // Installing a snapshot is also reported as a cluster change. Nodes that aren't in the
            // snapshot are disconnected.
            Change::Cluster { old, new } => {
                self.recheck_all();
                let [old, new] = [old, new]
                    .map(|root| root.as_ref().and_then(|cluster| cluster.past_roots.last()));
                if old != new && new.is_some_and(|root| root.cross_signed.is_empty()) {
                    let closing = self.clone().close_old_root_connections();
                    tokio::spawn(self.stopped.clone().run_until_cancelled_owned(closing));
                }
            }
            Change::Node {
                old: Some(old),
                new,
            } if new.as_ref().is_none_or(|new| new.role != old.role) => {
                self.connections.close_node(&old.id);
            }
            Change::Certificate {
                new: Some(record), ..
            } if record.revoked.is_some() => {
                if let Ok(serial) = Serial::from_bytes(&record.serial) {
                    self.connections.close_certificate(&record.node_id, &serial);
                }
            }
            _ => {}
        }
    }

    /// Requires a new handshake on the connections that may depend on a compromised or replaced
    /// root. Managers that are recognized by their keys stay connected.
    async fn close_old_root_connections(self) {
        let is_trusted = |state: &State| {
            let roots = state.cluster().map(|cluster| cluster.trusted_roots());
            roots.is_some_and(|roots| self.replica.trust.uses_root(&roots))
        };
        while !self.core.read(is_trusted) {
            tokio::time::sleep(ROOT_POLL_INTERVAL).await;
        }
        let issuer = self.core.read(|state| {
            PublicKeyDigest::of_certificate_pem(signing_certificate(state.cluster()?))
        });
        let issuer = issuer.as_ref().map(|key| key.as_bytes().as_slice());
        let now = self.core.clock.now();
        let stays = |state: &State, identity: &NodeIdentity| {
            state
                .certificate(identity.serial.as_bytes())
                .is_some_and(|record| {
                    let mut keys = manager_keys(state, &identity.node_id, now).into_iter();
                    record.issuer.as_deref() == issuer
                        || keys.any(|key| key.key.serial == record.serial)
                })
        };
        self.connections.retain(|identity| {
            if self.core.read(|state| stays(state, identity)) {
                Retain::Keep
            } else {
                Retain::Close
            }
        });
    }

    /// Rechecks every connection after changes were missed or the entire state was replaced.
    fn recheck_all(&self) {
        self.load();
        self.connections.retain(|identity| {
            self.core
                .read(|state| authorize::retain(&self.core, state, identity))
        });
    }
}

fn is_superseded(change: &Change) -> bool {
    let Change::Certificate { new: Some(new), .. } = change else {
        return false;
    };
    new.superseded_at != 0 && new.revoked.is_none()
}

/// Starts publishing changes once this manager has caught up. Other managers already published the
/// changes replayed from the log, so this only publishes a change to the cluster object and
/// disconnects removed nodes.
pub(crate) async fn announce(disconnector: Disconnector, changes: ChangeFeed) {
    let Disconnector {
        core,
        replica,
        stopped,
        ..
    } = &disconnector;
    let cluster = || -> Option<Arc<Cluster>> { core.read(|state| state.cluster().cloned()) };
    let before = cluster();
    loop {
        let leads = replica.is_leader();
        if replica.status.is_live() || leads || replica.has_caught_up() {
            break;
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = stopped.cancelled() => return,
        }
    }
    replica.status.go_live();
    disconnector.recheck_all();
    let after = cluster();
    if before != after {
        changes.publish(ChangeRecord {
            time: core.clock.now(),
            changes: vec![Change::Cluster {
                old: before,
                new: after,
            }],
        });
    }
}
