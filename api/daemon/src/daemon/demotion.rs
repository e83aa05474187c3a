//! Makes API requests wait for demotions, which the leader completes in the background.
//!
//! Only key rotations and the node's removal depend on a demotion. Everything that repairs the
//! other managers stays available, and so does canceling the demotion.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waxseal_api::{
    ClusterError,
    health::{fix, with_fix},
};
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::{
    Refusal, State,
    objects::{NodeRole, command::Op},
    plan::is_being_demoted,
    trust::keys::rotates_key,
};
use waxseal_manager::Manager;

use crate::daemon::Daemon;

/// Long enough for a leadership transfer and for an offline manager to be recorded as unreachable.
const TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the node whose demotion `op` requests or repeats.
pub(crate) fn demoted_by(state: &State, op: &Op) -> Option<String> {
    let Op::UpdateNode(op) = op else { return None };
    let node = state.node(&op.node_id)?;
    let (old, new) = (node.spec.as_ref()?, op.spec.as_ref()?);
    let is_new = old.desired_role() == NodeRole::Manager && new.desired_role() == NodeRole::Worker;
    (is_new || (old == new && is_being_demoted(node))).then(|| node.id.clone())
}

/// Waits for the demotions that must finish before `op`, and rejects `op` if they don't.
pub(crate) async fn check_demotions(manager: &Manager, op: &Op) -> Result<(), ClusterError> {
    let (only, outcome) = match op {
        Op::RemoveNode(op) => (Some(&op.node_id), "the node was not removed"),
        _ if manager.read(|state| rotates_key(state, op)) => (
            None,
            "nothing was changed, because a node that is being demoted would receive the new key",
        ),
        _ => return Ok(()),
    };
    let waiting = |state: &State| {
        let node = match only {
            Some(id) => state.node(id).filter(|node| is_being_demoted(node)),
            None => state.nodes().find(|node| is_being_demoted(node)),
        };
        node.map(|node| node.id.clone())
    };
    let deadline = Instant::now() + TIMEOUT;
    while let Some(node_id) = manager.read(waiting) {
        if Instant::now() >= deadline {
            let reason = manager.describe_demotion(&node_id);
            return Err(ClusterError::Refused(
                Refusal::precondition(format!("{outcome}: {reason}")).hint(fix(&reason.cause)),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl Daemon {
    /// Waits until a node whose demotion was just committed is no longer a manager.
    pub(crate) async fn wait_for_demotion(
        &self,
        manager: &Manager,
        node_id: &str,
    ) -> Result<(), ClusterError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // A manager never receives the entry that completes its own demotion.
            let view = self.view();
            let is_worker = view.state == LocalNodeState::Active && !view.is_manager();
            if node_id == manager.node_id() && (is_worker || manager.raft.is_removed().await) {
                return Ok(());
            }
            let node = manager.read(|state| state.node(node_id).cloned());
            let Some(node) = node.filter(|node| node.role() == NodeRole::Manager) else {
                return Ok(());
            };
            if Instant::now() >= deadline || self.stopped.is_cancelled() {
                return Err(ClusterError::Unavailable(if is_being_demoted(&node) {
                    with_fix(&manager.describe_demotion(node_id))
                } else {
                    format!("node {node_id} was promoted again before its demotion finished")
                }));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
