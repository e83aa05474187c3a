//! A snapshot of the local node's state that can be read without waiting for a transition.

use std::sync::Arc;

use waxseal_api::ClusterError;
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::{
    objects::{Node, NodeRole},
    problem::{Cause, Problem, StateCopy},
};
use waxseal_manager::Manager;

use crate::member::node_runtime::NodeRuntime;

/// The part of [`Control`](crate::daemon::Control) that is visible to readers.
#[derive(Clone)]
pub(crate) struct View {
    pub(crate) state: LocalNodeState,
    pub(crate) error: String,

    pub(crate) node_id: String,
    /// The advertised address of a node that isn't running. See [`View::address`].
    pub(crate) node_addr: String,
    pub(crate) node_runtime: Option<Arc<NodeRuntime>>,
    pub(crate) agent: Option<tokio::sync::watch::Receiver<waxseal_agent::AgentStatus>>,
    pub(crate) remotes: Vec<(String, String)>,

    /// True while a takeover or the way back keeps the node from running.
    pub(crate) is_moving: bool,
    /// The cause of the error state. `error` has its text and its fix.
    pub(crate) failure: Option<Problem>,
}

impl View {
    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.node_runtime.as_ref()?.manager()
    }

    /// Returns the advertised address without its port, or an empty string if it's unknown.
    pub(crate) fn address(&self) -> String {
        let local = self.node_runtime.as_ref();
        let address = local.and_then(|local| local.addresses.get().advertise());
        address.map_or_else(|| self.node_addr.clone(), |it| it.ip().to_string())
    }

    /// Returns true if this node's agent has a session with a manager.
    pub(crate) fn has_session(&self) -> bool {
        let agent = self.agent.as_ref();
        agent.is_some_and(|agent| agent.borrow().session.is_registered())
    }

    /// In the error state, returns whether deleting this node's files would lose the cluster state.
    pub(crate) fn state_copy(&self) -> &StateCopy {
        match self.failure.as_ref().map(|failure| &failure.cause) {
            Some(Cause::Failed { copy, .. }) => copy,
            _ => &StateCopy::None,
        }
    }

    /// Returns true if this node has the manager role, even if the manager is not running.
    pub(crate) fn is_manager(&self) -> bool {
        self.node_runtime
            .as_ref()
            .is_some_and(|node_runtime| node_runtime.is_manager())
    }

    /// Returns a problem if the cluster was recreated without this manager.
    pub(crate) fn left_behind(&self) -> Option<Problem> {
        let node_runtime = self.node_runtime.as_ref();
        let manager = node_runtime.filter(|it| it.is_left_behind())?.manager()?;
        // Until all managers of a takeover have joined, this one may have the latest changes.
        let is_awaited =
            |node: &Arc<Node>| node.role() == NodeRole::Manager && node.manager_status.is_none();
        Some(
            if manager.read(|state| state.takeover().is_some() && state.nodes().any(is_awaited)) {
                Cause::LeftInTakeover.problem(
                "another host continued the takeover without this manager, possibly from an older \
                 state",
            )
            } else {
                Cause::LeftBehind.problem(
                "this manager is no longer part of the swarm, which can happen after `docker swarm \
                 init --force-new-cluster`",
            )
            },
        )
    }

    pub(crate) fn bare(state: LocalNodeState) -> View {
        View {
            state,
            error: String::new(),

            node_id: String::new(),
            node_addr: String::new(),
            node_runtime: None,
            agent: None,
            remotes: Vec::new(),

            is_moving: false,
            failure: None,
        }
    }

    /// Returns the error for API callers if this node is a manager that failed to start.
    pub(crate) fn not_running(&self) -> Option<ClusterError> {
        let is_manager = *self.state_copy() != StateCopy::None;
        is_manager.then(|| {
            ClusterError::Unavailable(format!(
                "This node is a swarm manager, but the manager is not running: {}",
                self.error
            ))
        })
    }
}
