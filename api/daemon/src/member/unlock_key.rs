//! The cluster's unlock key on this node: a new manager gets it from the others, and a running one
//! rewrites its keys when it changes.

use std::{sync::Arc, time::Duration};

use tokio::sync::broadcast;
use waxseal_agent::Renewals;
use waxseal_autolock::{ParseUnlockKeyError, UnlockKey, UnlockState};
use waxseal_ca::{Clock, LiveTls, NodeCredentials, TrustBundle};
use waxseal_cluster::{Change, ChangeRecord, State, Wiped};
use waxseal_manager::Manager;
use waxseal_wire::{Credentials, ManagerChannel, engine_text, waxseal::UnlockKeyRequest};

use crate::{
    error_text::chain_text,
    files::node_file::NodeFile,
    member::{error::MemberError, local_manager::LocalManager},
    unlock::stores::NotStored,
};

/// Attempts to get the unlock key from the known managers, as the leader may be changing.
const MAX_ROUNDS: u32 = 5;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between attempts at a key change that failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks without a notification, as a state from a snapshot sends none.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Reasons why a new manager has no unlock key, without which it must not write its first file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum FetchKeyError {
    /// No manager returned it.
    #[error(
        "no manager gave the cluster's unlock key: {last}; see that the managers have a leader"
    )]
    NoAnswer {
        /// The last manager's answer.
        last: String,
    },
    /// The key from a manager is malformed.
    #[error(
        "the unlock key that the managers gave is malformed; rotate it on a manager with `docker swarm unlock-key --rotate`"
    )]
    Malformed,
}

/// Asks managers for the unlock key, with a manager's certificate that is not on disk yet.
pub(crate) async fn fetch_unlock_key(
    managers: &[String],
    trust: &Arc<TrustBundle>,
    credentials: &Arc<NodeCredentials>,
    clock: &Arc<dyn Clock>,
) -> Result<UnlockState, FetchKeyError> {
    // The node's own TLS gets this certificate only once its keys are on disk.
    let tls = LiveTls::new(
        Arc::clone(trust),
        Some(Arc::clone(credentials)),
        Arc::clone(clock),
    );
    let mut last = "no manager is known".to_owned();
    for round in 0..MAX_ROUNDS {
        if round > 0 {
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
        for manager in managers {
            match ask(manager, &tls).await {
                Ok((key, epoch)) => {
                    return unlock_state(&key, epoch).map_err(|_| FetchKeyError::Malformed);
                }
                Err(error) => {
                    tracing::debug!(%manager, %error, "a manager did not return the unlock key");
                    last = error;
                }
            }
        }
    }
    Err(FetchKeyError::NoAnswer { last })
}

/// The bytes of the key, none while autolock is off, and its epoch.
async fn ask(manager: &str, tls: &Arc<LiveTls>) -> Result<(Wiped, u64), String> {
    let channel = ManagerChannel::dial(manager, Credentials::Member(tls))
        .await
        .map_err(|error| error.to_string())?;
    let mut control = channel.control();
    let asking = control.unlock_key(UnlockKeyRequest {});
    let record = match tokio::time::timeout(CALL_TIMEOUT, asking).await {
        Ok(Ok(answer)) => answer.into_inner().unlock_key.unwrap_or_default(),
        Ok(Err(status)) => return Err(engine_text(&status)),
        Err(_) => return Err(format!("the manager at {manager} did not answer in time")),
    };
    let key = match record.key.is_empty() {
        true => Wiped::default(),
        false => {
            let key = channel.sealing().open(record.key);
            key.map_err(|status| status.message().to_owned())?
        }
    };
    Ok((key, record.epoch))
}

/// The unlock key of a record; without bytes, autolock is off.
fn unlock_state(key: &[u8], epoch: u64) -> Result<UnlockState, ParseUnlockKeyError> {
    let key = match key {
        [] => None,
        bytes => Some(UnlockKey::from_slice(bytes)?),
    };
    Ok(UnlockState { key, epoch })
}

/// The unlock key in the cluster's state. Returns `None` without a cluster and for a malformed key;
/// then nothing is rewritten.
pub(crate) fn cluster_unlock_state(state: &State) -> Option<UnlockState> {
    match &state.cluster()?.unlock_key {
        None => Some(UnlockState::default()),
        Some(record) => unlock_state(&record.key, record.epoch).ok(),
    }
}

impl LocalManager {
    /// Applies the unlock key in the cluster's state to the key file. [`UnlockKeyFollower`] does
    /// the rest.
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
                // The stores can't get the new key yet, so the key file keeps the one they have.
                Err(_) => return Ok(()),
            }
        };
        let mut keys = self.keys.lock().await;
        // A worker's file is never sealed, and this manager may have just been demoted.
        if keys.file().raft.is_none() {
            return Ok(());
        }
        if keys.due(unlock.as_ref())?.renews_tls_key() {
            // This is recorded before the key file has the new epoch: after a crash between the two
            // the key is renewed once too often, never once too few.
            self.shared
                .change_node_file(|file| file.renewal_due = true)?;
        }
        let former = keys.unlock_key().map(UnlockKey::duplicate);
        keys.follow(unlock)?;
        // Without a store to remove it from, the former key is wiped now.
        let has_stores = self.shared.config.live.borrow().unlock.ways().count() > 0;
        if let Some(former) = former.filter(|_| has_stores) {
            self.stores.retire(former);
        }
        let is_sealed = keys.unlock_key().is_some();
        self.shared.unlock_ways.set_sealed(is_sealed);
        Ok(())
    }
}

/// Carries out the consequences of a changed unlock key: the log under a new DEK, a new TLS key.
pub(super) struct UnlockKeyFollower {
    pub(super) local_manager: Arc<LocalManager>,
    pub(super) renewals: Renewals,
}

impl UnlockKeyFollower {
    pub(super) async fn run(self, mut changes: broadcast::Receiver<ChangeRecord>) {
        loop {
            let pause = match self.step().await {
                Ok(()) => CHECK_INTERVAL,
                Err(error) => {
                    let error = chain_text(&*error);
                    tracing::error!(%error, "the keys were not changed with the unlock key; the next attempt follows soon");
                    RETRY_INTERVAL
                }
            };
            tokio::select! {
                () = cluster_changed(&mut changes) => {}
                () = self.local_manager.started() => {}
                () = tokio::time::sleep(pause) => {}
                () = self.local_manager.stopped.cancelled() => return,
            }
        }
    }

    async fn step(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let Some(manager) = self.local_manager.manager() else {
            return Ok(());
        };
        self.local_manager.apply_unlock_key(&manager).await?;
        let file = NodeFile::read(&self.local_manager.shared.node_file_path())?;
        if file.is_some_and(|file| file.renewal_due) {
            self.renewals.request();
        }
        let keys = &self.local_manager.keys;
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
