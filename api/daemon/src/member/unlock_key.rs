//! Rewrites a running manager's keys when the cluster's unlock key changes.

use std::{sync::Arc, time::Duration};

use tokio::sync::broadcast;
use waxseal_agent::Renewals;
use waxseal_autolock::UnlockKey;
use waxseal_cluster::{Change, ChangeRecord, chain_text};
use waxseal_manager::Manager;

use crate::{
    error::MemberError,
    files::node_file::NodeFile,
    member::{node_runtime::NodeRuntime, unlock_upkeep::stores::NotStored},
    unlock_methods::cluster_key::cluster_unlock_state,
};

/// Delay before retrying a failed key change.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Fallback polling interval, because installing a snapshot doesn't send change notifications.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl NodeRuntime {
    /// Reseals the key file with the cluster's unlock key. [`UnlockKeyFollower`] then replaces the
    /// DEK and the TLS key.
    pub(crate) async fn apply_unlock_key(&self, manager: &Manager) -> Result<(), MemberError> {
        let applied = self.switch_unlock_key(manager).await;
        self.key_followed.send_replace(());
        applied
    }

    async fn switch_unlock_key(&self, manager: &Manager) -> Result<(), MemberError> {
        let _turn = self.saving.lock().await;
        let unlock = loop {
            let Some(unlock) = manager.read(cluster_unlock_state) else {
                return Ok(());
            };
            let keys = self.keys.lock().await;
            if keys.file().raft.is_none() || !keys.due(unlock.as_ref())?.rewrites_file() {
                return Ok(());
            }
            drop(keys);
            match self.store_next_key(manager, &unlock).await {
                Ok(()) => break unlock,
                Err(NotStored::Superseded) => {}
                // The new unlock key can't be saved yet, so keep using the saved one.
                Err(_) => return Ok(()),
            }
        };
        let mut keys = self.keys.lock().await;
        // A worker's key file is never sealed, and this manager may have just been demoted.
        if keys.file().raft.is_none() {
            return Ok(());
        }
        if keys.due(unlock.as_ref())?.renews_tls_key() {
            // Record this before the key file gets the new epoch. A crash between the two writes
            // then causes an extra renewal rather than a missed one.
            let storage = &self.context.storage;
            storage.change_node_file(|file| file.renewal_due = true)?;
        }
        let former = keys.unlock_key().map(UnlockKey::duplicate);
        keys.follow(unlock)?;
        // Keep the previous key only if it must later be removed from an unlock key store.
        let has_stores = self.context.config.live.borrow().unlock.methods().count() > 0;
        if let Some(former) = former.filter(|_| has_stores) {
            self.stores.retire(former);
        }
        let is_sealed = keys.unlock_key().is_some();
        self.context.unlock_methods.set_sealed(is_sealed);
        Ok(())
    }
}

/// Completes an unlock key change by resealing the log with a new DEK and renewing the TLS key.
pub(super) struct UnlockKeyFollower {
    pub(super) node_runtime: Arc<NodeRuntime>,
    pub(super) renewals: Renewals,
}

impl UnlockKeyFollower {
    pub(super) async fn run(self, mut changes: broadcast::Receiver<ChangeRecord>) {
        loop {
            let pause = match self.step().await {
                Ok(()) => CHECK_INTERVAL,
                Err(error) => {
                    let error = chain_text(&*error);
                    tracing::error!(%error, "failed to update this node's keys after the unlock key changed; retrying \
                         shortly");
                    RETRY_INTERVAL
                }
            };
            tokio::select! {
                () = cluster_changed(&mut changes) => {}
                () = self.node_runtime.started() => {}
                () = tokio::time::sleep(pause) => {}
                () = self.node_runtime.stopped.cancelled() => return,
            }
        }
    }

    async fn step(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let Some(manager) = self.node_runtime.manager() else {
            return Ok(());
        };
        self.node_runtime.apply_unlock_key(&manager).await?;
        let file = NodeFile::read(&self.node_runtime.context.storage.node_file_path())?;
        if file.is_some_and(|file| file.renewal_due) {
            self.renewals.request();
        }
        let keys = &self.node_runtime.keys;
        let unfinished = keys.lock().await.unfinished_rotation();
        if let Some(dek) = unfinished {
            let sealing = dek.id();
            manager.raft.rotate_dek(dek).await?;
            keys.lock().await.forget_retired_deks(sealing)?;
        }
        Ok(())
    }
}

/// Completes when the cluster object may have changed.
async fn cluster_changed(changes: &mut broadcast::Receiver<ChangeRecord>) {
    let is_cluster = |change: &Change| matches!(change, Change::Cluster { .. });
    loop {
        match changes.recv().await {
            Ok(record) if !record.changes.iter().any(is_cluster) => {}
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => return,
        }
    }
}
