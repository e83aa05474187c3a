//! What passes between the cluster and the gate, behind which the host's Docker Engine runs this
//! node's containers.

use std::sync::Arc;

use tokio::sync::watch;
use waxseal_cluster::objects::{NodeDescription, Task};
use waxseal_engine::{ContainerState, EngineCallError, EngineStatus, Gate};
use waxseal_wire::{ManagerChannel, assignments::AssignedSet, swarmkit::SessionMessage};

use crate::tasks::executor::Executor;

/// The gate, if this node has one.
pub(crate) struct Containers {
    pub(crate) gate: Option<Arc<Gate>>,
    pub(crate) native: Arc<dyn Executor>,
}

/// Lets the gate ask a manager for as long as a session lasts.
pub(crate) struct ManagerLease<'a>(&'a Containers);

impl Drop for ManagerLease<'_> {
    fn drop(&mut self) {
        if let Some(gate) = &self.0.gate {
            gate.set_manager(None);
        }
    }
}

impl Containers {
    /// Returns true if the gate takes this task, and not the executor of native ones.
    pub(crate) fn is_container(&self, task: &Task) -> bool {
        let spec = task.spec.as_ref();
        let container = spec.and_then(|spec| spec.container.as_ref());
        let is_native = container.is_some_and(|spec| self.native.runs_image(&spec.image));
        self.gate.is_some() && !is_native
    }

    /// The engine's description; `None` while no engine runs containers.
    pub(crate) fn description(&self) -> Option<Arc<NodeDescription>> {
        let gate = self.gate.as_ref()?;
        gate.status().borrow().description.clone()
    }

    /// What is known of the engine, and its changes.
    pub(crate) fn status(&self) -> Option<watch::Receiver<EngineStatus>> {
        self.gate.as_ref().map(|gate| gate.status())
    }

    pub(crate) fn lend_manager(&self, manager: &ManagerChannel) -> ManagerLease<'_> {
        if let Some(gate) = &self.gate {
            gate.set_manager(Some(manager.clone()));
        }
        ManagerLease(self)
    }

    /// Passes on what a message says about networks. Returns false if nobody here has use for it.
    pub(crate) fn follow(&self, message: &mut SessionMessage) -> bool {
        let keys = std::mem::take(&mut message.network_bootstrap_keys);
        match (&self.gate, &message.node) {
            (Some(gate), Some(node)) => gate.follow_node(node, keys),
            (Some(_), None) => {}
            (None, _) => return keys.is_empty(),
        }
        true
    }

    /// Passes the containers on, and returns the native tasks.
    pub(crate) fn take(&self, set: &AssignedSet) -> AssignedSet {
        let Some(gate) = &self.gate else {
            return set.clone();
        };
        gate.assign(set.part(|task| self.is_container(task)));
        set.part(|task| !self.is_container(task))
    }

    /// Asks the engine for the state of a container.
    pub(crate) async fn state(&self, container: &str) -> Result<ContainerState, EngineCallError> {
        match &self.gate {
            Some(gate) => gate.container_state(container).await,
            None => Ok(ContainerState::Stopped),
        }
    }

    /// Ends all containers, as the node was removed from its cluster. Returns false if it had none.
    pub(crate) fn end_all(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.end_all())
    }
}
