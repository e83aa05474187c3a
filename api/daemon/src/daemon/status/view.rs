//! A snapshot of the local node's state that can be read without waiting for a transition.

use std::sync::Arc;

use waxseal_agent::SessionStatus;
use waxseal_api::ClusterError;
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::objects::{Node, NodeRole};
use waxseal_manager::Manager;

use crate::{daemon::status::next_steps::StateCopy, member::local_manager::LocalManager};

/// Warning for a manager whose cluster was recreated without it.
pub(crate) const LEFT_BEHIND: &str = "this manager is no longer part of the swarm, which can happen after `docker swarm init \
     --force-new-cluster`; run `docker swarm leave --force` on this node, then join it again";
/// Replaces [`LEFT_BEHIND`] if the manager may have the only copy of a takeover's latest changes.
pub(crate) const LEFT_IN_TAKEOVER: &str = "another host continued the takeover without this \
     manager, possibly from an older state; run `waxseal takeover recover --lost NODE` on this \
     node, and don't leave the swarm yet";

/// The part of [`Control`](crate::daemon::Control) that is visible to readers.
#[derive(Clone)]
pub(crate) struct View {
    pub(crate) state: LocalNodeState,
    pub(crate) error: String,

    pub(crate) node_id: String,
    /// The advertised address of a node that isn't running. See [`View::address`].
    pub(crate) node_addr: String,
    pub(crate) local_manager: Option<Arc<LocalManager>>,
    pub(crate) agent: Option<tokio::sync::watch::Receiver<waxseal_agent::AgentStatus>>,
    pub(crate) remotes: Vec<(String, String)>,
    /// Whether the error state was caused by a wrong host clock.
    pub(crate) clock_is_off: bool,
    /// True while a takeover or the way back keeps the node from running.
    pub(crate) is_moving: bool,
    /// In the error state, whether deleting this node's files would lose the cluster state.
    pub(crate) state_copy: StateCopy,
}

impl View {
    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.local_manager.as_ref()?.manager()
    }

    /// Returns the advertised address without its port, or an empty string if it's unknown.
    pub(crate) fn address(&self) -> String {
        let local = self.local_manager.as_ref();
        let address = local.and_then(|local| local.addresses.get().advertise());
        address.map_or_else(|| self.node_addr.clone(), |it| it.ip().to_string())
    }

    /// Returns true if this node's agent has a session with a manager.
    pub(crate) fn has_session(&self) -> bool {
        let agent = self.agent.as_ref();
        agent.is_some_and(|agent| agent.borrow().session.is_registered())
    }

    /// Returns true if this is a worker that an operator must allow to rejoin.
    pub(crate) fn is_blocked_worker(&self) -> bool {
        let session = self.agent.as_ref().map(|it| it.borrow().session.clone());
        matches!(
            session,
            Some(SessionStatus::Failing {
                is_blocked: true,
                ..
            })
        ) && !self.is_manager()
    }

    /// Returns true if this node is a worker that rejects its managers or is no longer trusted by
    /// them.
    pub(crate) fn needs_rejoin(&self) -> bool {
        let needs_rejoin = |status: &waxseal_agent::AgentStatus| match status.session {
            SessionStatus::Registered { .. } => false,
            SessionStatus::Failing { is_ahead: true, .. } => true,
            _ => {
                status.renewal.error.is_some()
                    && (status.renewal.distrusts_manager || status.renewal.is_issuer_rejected)
            }
        };
        self.agent.iter().any(|it| needs_rejoin(&it.borrow())) && !self.is_manager()
    }

    /// Returns true if this node has the manager role, even if the manager is not running.
    pub(crate) fn is_manager(&self) -> bool {
        self.local_manager
            .as_ref()
            .is_some_and(|local_manager| local_manager.is_manager())
    }

    /// Returns true if the cluster was recreated without this manager.
    pub(crate) fn is_left_behind(&self) -> bool {
        let local_manager = self.local_manager.as_ref();
        local_manager.is_some_and(|local_manager| {
            local_manager.manager().is_some() && local_manager.is_left_behind()
        })
    }

    /// Returns true if this manager was left behind before all managers of a takeover had joined.
    pub(crate) fn is_left_in_takeover(&self) -> bool {
        let is_awaited =
            |node: &Arc<Node>| node.role() == NodeRole::Manager && node.manager_status.is_none();
        self.is_left_behind()
            && self.manager().is_some_and(|manager| {
                manager.read(|state| state.takeover().is_some() && state.nodes().any(is_awaited))
            })
    }

    pub(crate) fn bare(state: LocalNodeState) -> View {
        View {
            state,
            error: String::new(),

            node_id: String::new(),
            node_addr: String::new(),
            local_manager: None,
            agent: None,
            remotes: Vec::new(),
            clock_is_off: false,
            is_moving: false,
            state_copy: StateCopy::None,
        }
    }

    /// Returns the error for API callers if this node is a manager that failed to start.
    pub(crate) fn not_running(&self) -> Option<ClusterError> {
        let is_manager = self.state == LocalNodeState::Error && self.state_copy != StateCopy::None;
        is_manager.then(|| {
            ClusterError::Unavailable(format!(
                "This node is a swarm manager, but the manager is not running: {}",
                self.error
            ))
        })
    }
}
