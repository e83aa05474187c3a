//! Stops the tasks that the other managers are replacing while this node is locked or has failed.
//! See [`waxseal_cluster::plan::Fence`] for the leader's side.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::select_ok;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};
use waxseal_agent::{Found, connect_without_certificate};
use waxseal_autolock::LocalNodeState;
use waxseal_cluster::plan::FENCE_INTERVAL;
use waxseal_engine::{DockerSocket, EngineCallError, TaskContainer};
use waxseal_wire::{
    ManagerChannel,
    waxseal::{FenceRequest, FenceResponse},
};

use crate::{
    daemon::{Control, Daemon},
    files::node_file::NodeFile,
};

/// Timeout for connecting to a manager and calling it. This must be shorter than the 4 seconds that
/// a new leader waits for this node's task list.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the engine has to list its containers. This is shorter than the client's own timeout,
/// because a client timeout looks like the error from a stopped engine.
const LISTING_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of task IDs in a request, which keeps it within the managers' size limit.
const TASKS_PER_CALL: usize = 1000;
/// Grace period for a task whose spec the managers no longer have (Docker's default).
const DEFAULT_GRACE_SECS: u64 = 10;

/// The result of listing the running containers, or `None` if the engine didn't respond in time.
type Listing = Option<Result<BTreeMap<String, TaskContainer>, EngineCallError>>;

#[derive(Default)]
struct Fencing {
    /// True once the node has been locked or has failed, until it has a session again.
    has_begun: bool,
    /// The connection to the manager that last responded.
    channel: Option<ManagerChannel>,
    /// The native tasks that were running when the node became locked or failed.
    native: Arc<BTreeMap<String, Found>>,
    /// True if the node has failed, and its native tasks were listed after that.
    has_listed_after_failure: bool,
    /// The request for the running containers, until the engine responds.
    listing: Option<JoinHandle<Listing>>,
    /// The containers as of the engine's last response, by task ID.
    containers: BTreeMap<String, TaskContainer>,
    /// The pending stop request for each task. Requests run in the background so that a slow task
    /// can't delay the report to the leader. They continue even if the node is unlocked.
    stopping: BTreeMap<String, JoinHandle<()>>,
}

impl Daemon {
    /// Starts fencing in the background. It acts while this node is locked or has failed, and
    /// afterward until the node has a session.
    pub(super) fn start_fencing(self: &Arc<Daemon>) {
        let daemon = Arc::downgrade(self);
        let fencing = async move {
            let mut fencing = Fencing::default();
            let mut pause = sleep(FENCE_INTERVAL);
            loop {
                pause.await;
                // A slow step shortens the next pause, so that the task list doesn't expire on the
                // leader.
                pause = sleep(FENCE_INTERVAL);
                let Some(daemon) = daemon.upgrade() else {
                    return;
                };
                let view = daemon.view();
                fencing.has_begun = match view.state {
                    LocalNodeState::Locked | LocalNodeState::Error => true,
                    LocalNodeState::Inactive => false,
                    _ => fencing.has_begun && !view.has_session(),
                } && !view.is_moving;
                // After an unlock, the leader must keep waiting for the tasks that are stopping.
                if fencing.has_begun || !fencing.stopping.is_empty() {
                    fencing.step(&daemon).await;
                } else {
                    fencing = Fencing::default();
                }
            }
        };
        tokio::spawn(self.stopped.clone().run_until_cancelled_owned(fencing));
    }
}

impl Fencing {
    async fn step(&mut self, daemon: &Daemon) -> Option<()> {
        let context = &daemon.context;
        let Some(node) = context
            .storage
            .node_file()
            .ok()
            .filter(|file| !file.other_managers().is_empty())
        else {
            self.stopping.clear();
            return None;
        };
        self.find_native_tasks(daemon).await;
        let native = Arc::clone(&self.native);
        let docker = (context.gate.as_ref()).map(|gate| DockerSocket::new(gate.socket()));
        if let Some(docker) = &docker {
            let docker = docker.clone();
            let list = async move { timeout(LISTING_TIMEOUT, docker.running_tasks()).await.ok() };
            let listing = self.listing.get_or_insert_with(|| tokio::spawn(list));
            // While the engine is slow, keep the previous list, because those containers are still
            // running. If the engine is down, clear the list, because nothing can stop them.
            if let Ok(listed) = timeout(FENCE_INTERVAL, listing).await {
                if let Ok(Some(containers)) = listed {
                    self.containers = containers.unwrap_or_default();
                }
                self.listing = None;
            }
        }
        self.stopping.retain(|_, request| !request.is_finished());
        let processes = native
            .keys()
            .filter(|id| context.executor.process(id).is_some());
        let running: Vec<_> = processes.chain(self.containers.keys()).cloned().collect();
        for task_ids in running.chunks(TASKS_PER_CALL) {
            let FenceResponse { stop, unknown } = self.ask(daemon, &node, task_ids).await?;
            // The engine may be in a different swarm, whose tasks are all unknown.
            let is_ours = |id: &String| {
                (self.containers.get(id)).is_none_or(|container| container.node_id == node.node_id)
            };
            let removed = unknown.into_iter().filter(is_ours);
            let removed: Vec<_> = removed.map(|id| (id, DEFAULT_GRACE_SECS)).collect();
            for (id, grace_secs) in stop.into_iter().chain(removed) {
                if self.stopping.contains_key(&id) {
                    continue;
                }
                tracing::warn!(task = %id, "stopping a task that the managers have replaced or removed");
                if native.contains_key(&id) {
                    let (native, task) = (Arc::clone(&native), id.clone());
                    let request = tokio::spawn(async move { native[&task].stop(&task).await });
                    self.stopping.insert(id, request);
                } else if let Some((docker, container)) =
                    docker.clone().zip(self.containers.get(&id).cloned())
                {
                    context.gate.iter().for_each(|gate| gate.expect_stop(&id));
                    let request = tokio::spawn(async move {
                        if let Err(error) = docker.stop_container(&container.id, grace_secs).await {
                            tracing::warn!(container = %container.id, %error, "failed to stop a task, retrying");
                        }
                    });
                    self.stopping.insert(id, request);
                }
            }
        }
        Some(())
    }

    /// Finds the native tasks while holding the control lock, so that the agent can't start one.
    async fn find_native_tasks(&mut self, daemon: &Daemon) {
        let Ok(control) = daemon.control.try_lock() else {
            return;
        };
        match &*control {
            Control::Locked { tasks } => self.native = Arc::clone(tasks),
            Control::Error if !self.has_listed_after_failure => {
                // If this fails, the next step tries again.
                let Some(tasks) = daemon.adopt_tasks().await else {
                    return;
                };
                self.native = Arc::new(tasks);
            }
            _ => {}
        }
        self.has_listed_after_failure = matches!(*control, Control::Error);
    }

    /// Returns the tasks that must stop, or `None` if no leader responded. `node` must contain the
    /// address of at least one other manager.
    async fn ask(
        &mut self,
        daemon: &Daemon,
        node: &NodeFile,
        task_ids: &[String],
    ) -> Option<FenceResponse> {
        let call = async |channel: ManagerChannel| {
            let request = FenceRequest {
                node_id: node.node_id.clone(),
                task_ids: task_ids.to_vec(),
                incarnation: node.incarnation,
            };
            let response = channel.machines().fence(request).await.map_err(drop)?;
            Ok::<_, ()>((channel, response.into_inner()))
        };
        let mut outcome = Err(());
        if let Some(channel) = self.channel.take() {
            outcome = (timeout(FENCE_INTERVAL, call(channel)).await).unwrap_or(Err(()));
        }
        if outcome.is_err() {
            // Try all managers concurrently. Waiting for a dead host would let the task list expire
            // on the leader.
            let (context, call) = (&daemon.context, &call);
            let tls = &context.locked_tls().ok()?;
            let calls = node.other_managers().into_iter().map(|address| {
                Box::pin(async move {
                    let channel =
                        connect_without_certificate(tls, &node.cluster_id, &address).await;
                    call(channel.map_err(drop)?).await
                })
            });
            let first = timeout(CALL_TIMEOUT, select_ok(calls)).await.ok()?;
            outcome = first.map(|(first, _)| first);
        }
        let (channel, response) = outcome.ok()?;
        self.channel = Some(channel);
        Some(response)
    }
}
