//! What passes between the cluster and the gate, behind which the host's Docker Engine runs this
//! node's containers.

use std::{
    convert::Infallible,
    error::Error,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{sync::watch, time};
use tracing::warn;
use waxseal_cluster::objects::{NodeDescription, Task, TaskStatus};
use waxseal_engine::{ContainerState, EngineCallError, EngineStatus, Gate, StatusReceiver};
use waxseal_wire::{
    ManagerChannel,
    assignments::AssignedSet,
    swarmkit::SessionMessage,
    waxseal::{OfferGateRequest, TakeEngineRequest},
};

use crate::{context::AgentContext, status::AgentStatus};

/// Interval between attempts to take an engine over.
const ADOPT_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The gate, if this node has one.
#[derive(Clone, Default)]
pub(crate) struct Containers(pub(crate) Option<Arc<Gate>>);

/// Sends the statuses of containers to managers with those of native tasks.
struct Reporter(Weak<AgentContext>);

impl StatusReceiver for Reporter {
    fn report(&self, task_id: &str, status: TaskStatus) {
        if let Some(context) = self.0.upgrade() {
            context.reports.report(task_id, status);
        }
    }

    fn forget(&self, task_id: &str) {
        if let Some(context) = self.0.upgrade() {
            context.reports.forget(task_id);
        }
    }
}

/// Waits until the node of the engine that this node takes over is as asked, and returns its id.
async fn wait_for_engine(
    status: &mut watch::Receiver<AgentStatus>,
    is_it: impl Fn(&str) -> bool,
) -> String {
    let engine = |status: &AgentStatus| {
        let node = status.node.as_ref();
        node.map_or_else(String::new, |node| node.takes_engine.clone())
    };
    let found = status.wait_for(|status| is_it(&engine(status))).await;
    let found = found.map(|status| engine(&status)).ok();
    match found {
        Some(engine) => engine,
        None => std::future::pending().await,
    }
}

/// Has the managers send an engine here, and makes its tasks this node's.
async fn take(
    gate: &Gate,
    context: &AgentContext,
    channel: &ManagerChannel,
    engine: &str,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let offer = gate.expect(engine, &context.node_id, context.tls.trust().pem())?;
    let mut engines = channel.engines();
    let offer = OfferGateRequest {
        engine_node_id: engine.to_owned(),
        gate_id: offer.gate_id,
        gate_addr: offer.gate_addr,
        gate_root: offer.gate_root,
    };
    engines.offer(offer).await?;
    gate.arrived().await;
    let engine_node_id = engine.to_owned();
    engines.take(TakeEngineRequest { engine_node_id }).await?;
    Ok(())
}

/// Lets the gate ask a manager for as long as a session lasts.
pub(crate) struct ManagerLease<'a>(&'a Containers);

impl Drop for ManagerLease<'_> {
    fn drop(&mut self) {
        if let Some(gate) = &self.0.0 {
            gate.set_manager(None);
        }
    }
}

impl Containers {
    /// Returns true if the gate takes this task, and not the executor of native ones.
    pub(crate) fn is_container(&self, context: &AgentContext, task: &Task) -> bool {
        let spec = task.spec.as_ref();
        let container = spec.and_then(|spec| spec.container.as_ref());
        let is_native = container.is_some_and(|spec| context.executor.runs_image(&spec.image));
        self.0.is_some() && !is_native
    }

    /// Reports the statuses of containers through this agent.
    pub(crate) fn report_to(&self, context: &Arc<AgentContext>) {
        if let Some(gate) = &self.0 {
            gate.set_status_receiver(Some(Arc::new(Reporter(Arc::downgrade(context)))));
        }
    }

    /// The engine's description; `None` while no engine runs containers.
    pub(crate) fn description(&self) -> Option<Arc<NodeDescription>> {
        let gate = self.0.as_ref()?;
        gate.status().borrow().description.clone()
    }

    /// What is known of the engine, and its changes.
    pub(crate) fn status(&self) -> Option<watch::Receiver<EngineStatus>> {
        self.0.as_ref().map(|gate| gate.status())
    }

    pub(crate) fn lend_manager(&self, manager: &ManagerChannel) -> ManagerLease<'_> {
        if let Some(gate) = &self.0 {
            gate.set_manager(Some(manager.clone()));
        }
        ManagerLease(self)
    }

    /// Takes over each engine of this host that an operator gives to this node. Never returns.
    pub(crate) async fn adopt_engines(
        &self,
        context: &AgentContext,
        channel: &ManagerChannel,
    ) -> Infallible {
        let mut status = context.status.subscribe();
        loop {
            let engine = wait_for_engine(&mut status, |engine| !engine.is_empty()).await;
            let taken = match &self.0 {
                Some(gate) => take(gate, context, channel, &engine).await,
                None => Err("this daemon has no engine; run `waxseal engine attach`".into()),
            };
            match taken {
                Ok(()) => drop(wait_for_engine(&mut status, |now| now != engine).await),
                Err(error) => {
                    warn!(%engine, %error, "the Docker Engine of this host is not taken over yet");
                    time::sleep(ADOPT_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Passes on what a message says about networks. Returns false if nobody here has use for it.
    pub(crate) fn follow(&self, message: &mut SessionMessage) -> bool {
        let keys = std::mem::take(&mut message.network_bootstrap_keys);
        match (&self.0, &message.node) {
            (Some(gate), Some(node)) => gate.follow_node(node, keys),
            (Some(_), None) => {}
            (None, _) => return keys.is_empty(),
        }
        true
    }

    /// Passes the containers on, and returns the native tasks.
    pub(crate) fn take(&self, context: &AgentContext, set: &AssignedSet) -> AssignedSet {
        let Some(gate) = &self.0 else {
            return set.clone();
        };
        gate.assign(set.part(|task| self.is_container(context, task)));
        set.part(|task| !self.is_container(context, task))
    }

    /// Asks the engine for the state of a container.
    pub(crate) async fn state(&self, container: &str) -> Result<ContainerState, EngineCallError> {
        match &self.0 {
            Some(gate) => gate.container_state(container).await,
            None => Ok(ContainerState::Stopped),
        }
    }

    /// Ends all containers, as the node was removed from its cluster. Returns false if it had none.
    pub(crate) fn end_all(&self) -> bool {
        self.0.as_ref().is_some_and(|gate| gate.end_all())
    }
}
