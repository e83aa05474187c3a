//! Connects the agent to the gate, through which the host's Docker Engine runs this node's
//! containers.

use std::sync::Arc;

use tokio::sync::watch;
use waxseal_cluster::objects::{NodeDescription, Task};
use waxseal_engine::{ContainerState, EngineCallError, EngineStatus, Gate};
use waxseal_wire::{ManagerChannel, assignments::AssignedSet, swarmkit::SessionMessage};

use crate::tasks::native::executor::Executor;

pub(crate) struct Containers {
    pub(crate) gate: Option<Arc<Gate>>,
    pub(crate) native: Arc<dyn Executor>,
}

/// Gives the gate access to a manager for the duration of a session.
pub(crate) struct ManagerLease<'a>(&'a Containers);

impl Drop for ManagerLease<'_> {
    fn drop(&mut self) {
        if let Some(gate) = &self.0.gate {
            gate.set_manager(None);
        }
    }
}

impl Containers {
    /// Returns true if this task goes to the gate rather than the native executor.
    pub(crate) fn is_container(&self, task: &Task) -> bool {
        let container = task.spec().container.as_ref();
        let is_native = container.is_some_and(|spec| self.native.runs_image(&spec.image));
        self.gate.is_some() && !is_native
    }

    /// Returns the host's UID and GID for a task's root user, or `None` if the engine hasn't been
    /// asked yet.
    pub(crate) fn root_user(&self, task: &Task) -> Option<(u32, u32)> {
        match &self.gate {
            Some(gate) if self.is_container(task) => gate.status().borrow().root_user,
            _ => Some((0, 0)),
        }
    }

    /// Returns the engine's description, or `None` if no engine is running containers.
    pub(crate) fn description(&self) -> Option<Arc<NodeDescription>> {
        let gate = self.gate.as_ref()?;
        gate.status().borrow().description.clone()
    }

    /// Subscribes to the engine's status.
    pub(crate) fn status(&self) -> Option<watch::Receiver<EngineStatus>> {
        self.gate.as_ref().map(|gate| gate.status())
    }

    pub(crate) fn lend_manager(&self, manager: &ManagerChannel) -> ManagerLease<'_> {
        if let Some(gate) = &self.gate {
            gate.set_manager(Some(manager.clone()));
        }
        ManagerLease(self)
    }

    /// Forwards a session message's network settings to the gate. Returns false if the message has
    /// network keys but this node has no gate.
    pub(crate) fn follow(&self, message: &mut SessionMessage) -> bool {
        let keys = std::mem::take(&mut message.network_bootstrap_keys);
        match (&self.gate, &message.node) {
            (Some(gate), Some(node)) => {
                gate.follow_node(node, keys, message.has_newer_keys, &message.managers);
            }
            (Some(_), None) => {}
            (None, _) => return keys.is_empty(),
        }
        true
    }

    /// Passes the container tasks to the gate and returns the native tasks.
    pub(crate) fn take(&self, set: &AssignedSet) -> AssignedSet {
        let Some(gate) = &self.gate else {
            return set.clone();
        };
        gate.assign(set.part(|task| self.is_container(task)));
        set.part(|task| !self.is_container(task))
    }

    /// Queries the engine for a container's state.
    pub(crate) async fn state(&self, container: &str) -> Result<ContainerState, EngineCallError> {
        match &self.gate {
            Some(gate) => gate.container_state(container).await,
            None => Ok(ContainerState::Stopped),
        }
    }

    pub(crate) async fn health_log(&self, container: &str) -> Option<waxseal_engine::HealthLog> {
        self.gate.as_ref()?.health_log(container).await
    }

    /// Stops all containers after the node is removed from its cluster. Returns false if there were
    /// none.
    pub(crate) fn stop_all(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.stop_all())
    }
}
