//! Notifies the leader's services and loops of changes to the state.

use std::sync::Arc;

use tokio::sync::broadcast;
use waxseal_cluster::{
    Change, ChangeRecord, hostname,
    objects::{Node, Reachability},
};
use waxseal_wire::Connections;

use crate::{
    authorize,
    ca::Ca,
    context::Core,
    dispatcher::{self, Sessions},
    log_broker::Subscriptions,
    runner::Runner,
};

/// The parts of the leader that react to changes.
pub(crate) struct Components {
    pub(crate) core: Arc<Core>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) ca: Arc<Ca>,
    pub(crate) connections: Connections,
    pub(crate) runner: Runner,
}

impl Components {
    /// Forwards each change to the components that it affects.
    pub(crate) async fn follow_changes(
        self: Arc<Self>,
        mut changes: broadcast::Receiver<ChangeRecord>,
    ) {
        loop {
            match changes.recv().await {
                Ok(record) => {
                    self.core.timings.record_task_starts(&record);
                    record
                        .changes
                        .iter()
                        .for_each(|change| self.changed(change));
                }
                Err(broadcast::error::RecvError::Lagged(lost)) => {
                    tracing::debug!(lost, "missed some changes; rechecking everything");
                    self.recheck_all();
                }
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    /// Notifies the nodes when the set of managers changes.
    pub(crate) async fn follow_managers(self: Arc<Self>) {
        let mut known = self.core.leader_client.managers();
        loop {
            self.core.leader_client.managers_changed(&known).await;
            known = self.core.leader_client.managers();
            for session in self.sessions.all() {
                session.node_changed.notify_one();
            }
        }
    }

    /// Rechecks everything after changes were missed.
    fn recheck_all(&self) {
        self.ca.cluster_changed();
        let gone = self.connections.retain(|identity| {
            self.core
                .read(|state| authorize::retain(&self.core, state, identity))
        });
        for node_id in gone {
            // A node that still exists can reconnect with another certificate.
            if self.core.read(|state| state.node(&node_id).is_some()) {
                self.sessions.interrupt(&node_id)
            } else {
                self.sessions.close(&node_id)
            }
        }
        dispatcher::notify_all(&self.sessions);
        self.subscriptions.recheck_all();
        self.runner.wake_all();
    }

    fn changed(&self, change: &Change) {
        dispatcher::notify(&self.sessions, change);
        match change {
            Change::Cluster { .. } => self.ca.cluster_changed(),
            Change::Node {
                old: Some(old),
                new,
            } => {
                log_reachability(old, new.as_deref());
                let role_changed = new.as_ref().is_some_and(|new| new.role != old.role);
                if new.is_none() {
                    self.ca.forget(&old.id);
                }
                if new.is_none() || role_changed {
                    self.connections.close_node(&old.id);
                }
            }
            Change::Task { .. } => self.subscriptions.task_changed(change),
            Change::Certificate {
                new: Some(record), ..
            } if record.revoked.is_some() => {
                tracing::warn!(node = %record.node_id, "a certificate was revoked and is now rejected");
                self.sessions.refuse(record);
            }
            _ => {}
        }
        self.runner.wake_for(change);
    }
}

/// Logs once when a manager becomes unreachable and once when it recovers.
fn log_reachability(old: &Node, new: Option<&Node>) {
    let reachability = |node: &Node| {
        let status = node.manager_status.as_ref();
        status.map(|status| status.reachability())
    };
    let Some(new) = new else {
        return;
    };
    let (node, host) = (&new.id, hostname(new));
    match (reachability(old), reachability(new)) {
        (before, Some(Reachability::Unreachable)) if before != Some(Reachability::Unreachable) => {
            tracing::warn!(%node, %host, "a manager is not responding to the leader");
        }
        (Some(Reachability::Unreachable), Some(Reachability::Reachable)) => {
            tracing::info!(%node, %host, "a manager is responding again");
        }
        _ => {}
    }
}
