//! Waits until managers can be restarted safely after their unlock settings change.

use std::time::Duration;

use waxseal_api::ClusterError;
use waxseal_cluster::{
    State,
    objects::{Node, NodeState},
    trust::{peer_unlock, unlock_key},
};

use crate::{daemon::Daemon, member::unlock_upkeep::stores::catch_up};

/// Long enough for every manager to commit a few log entries.
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long an unlocked manager looks for a quorum. After an outage, the others may still be
/// locked.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Daemon {
    /// Waits until `new_manager` (or, if `None`, every reachable manager) has stored the current
    /// unlock key and enrolled for peer unlock. Doesn't wait for offline nodes.
    ///
    /// # Errors
    /// Returns [`ClusterError::Unavailable`] on timeout if peer unlock is enabled.
    pub(crate) async fn wait_until_unlockable(
        &self,
        new_manager: Option<&str>,
    ) -> Result<(), ClusterError> {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let Some(manager) = self.view().manager() else {
                return Ok(());
            };
            let (names, has_peers) = manager.read(|state| {
                (
                    unready_managers(state, new_manager),
                    peer_unlock::policy(state).is_some(),
                )
            });
            let is_late = tokio::time::Instant::now() >= deadline || self.stopped.is_cancelled();
            if names.is_empty() || (is_late && !has_peers) {
                return Ok(());
            }
            if is_late {
                return Err(ClusterError::Unavailable(format!(
                    "the change took effect, but the other managers can't unlock {} yet; run \
                     `waxseal status` on each affected node, and don't restart a manager until \
                     `waxseal unlock-key peers` lists it",
                    names.join(", ")
                )));
            }
            drop(manager);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Applies any unlock key change that this manager missed while it was locked. Without a
    /// quorum, that happens later in the background.
    pub(crate) async fn apply_missed_key_change(&self) {
        let contact = async {
            loop {
                match self.view().manager() {
                    Some(manager) if manager.raft.has_met_quorum() => return manager,
                    _ => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        let is_current = match tokio::time::timeout(CONTACT_TIMEOUT, contact).await {
            Ok(manager) => catch_up(&manager).await,
            Err(_) => false,
        };
        if is_current && let Err(error) = self.sync_unlock_key().await {
            tracing::warn!("{error}");
        }
    }

    /// Waits until this node is unlockable, if it just became a manager with autolock enabled.
    pub(crate) async fn wait_until_self_unlockable(&self) -> Result<(), ClusterError> {
        let view = self.view();
        let Some((node_runtime, manager)) = view.node_runtime.as_ref().zip(view.manager()) else {
            return Ok(());
        };
        if node_runtime.held_key().await.key.is_none() {
            return Ok(());
        }
        catch_up(&manager).await;
        drop(manager);
        self.wait_until_unlockable(Some(&view.node_id)).await
    }
}

/// Returns the names of running managers that can't be restarted safely yet.
fn unready_managers(state: &State, new_manager: Option<&str>) -> Vec<String> {
    let is_pending = |node: &Node| unlock_key::pending(state, node).is_some();
    let Some(id) = new_manager else {
        let reachable = unlock_key::managers(state).filter(|node| unlock_key::is_reachable(node));
        let pending = reachable.filter(|node| is_pending(node));
        return pending
            .map(|node| unlock_key::name_or_id(node).to_owned())
            .collect();
    };
    let has_autolock = state
        .cluster()
        .is_some_and(|cluster| unlock_key::is_on(cluster));
    let node = state.node(id).filter(|node| {
        let is_down = node.status().state() == NodeState::Down;
        has_autolock && !is_down && (node.manager_status.is_none() || is_pending(node))
    });
    node.map(|node| unlock_key::name_or_id(node).to_owned())
        .into_iter()
        .collect()
}
