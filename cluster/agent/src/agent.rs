//! Starts and stops the agent, including its session, certificate renewal, and worker.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{sync::watch, time::timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::warn;
use waxseal_cluster::objects::{NodeReport, TaskStatus};
use waxseal_cluster::problem::{Attempt, Problem};

use crate::{
    context::{AgentConfig, AgentContext},
    node_certificate::{history::keep_records, rejoin::check_manager, token_rejoin::Rejoins},
    session::{
        held_values::{RunningFile, forget_held_values, running_files},
        hold_sessions,
        managers::ManagerAddress,
    },
    status::AgentStatus,
    task_identity::{release_containers, tend_identities},
    tasks::{
        native::worker::{NotRemoved, Worker},
        versions::deliver_versions,
    },
};

/// How long a shutdown waits to report a stopped engine. The gate detects a stopped engine within 3
/// seconds.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(6);

/// An error from starting an agent.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The node has no certificate.
    #[error("this node has no certificate; join a cluster first")]
    NoIdentity,
    /// The list of managers is empty.
    #[error("no manager addresses are known; leave the cluster and join it again")]
    NoManagers,
}

/// A running agent. Dropping it stops its background loops, but tasks keep running.
pub struct Agent {
    context: Arc<AgentContext>,
    leaving: CancellationToken,
    rejoins: Rejoins,
    sessions: AbortOnDropHandle<()>,
    managers: AbortOnDropHandle<()>,
    renewals: AbortOnDropHandle<()>,
    worker: AbortOnDropHandle<Vec<NotRemoved>>,
    versions: AbortOnDropHandle<()>,
    identities: AbortOnDropHandle<()>,
}

impl Agent {
    /// Starts the session, certificate renewal, and the worker.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the node has no certificate or no managers.
    pub fn start(mut config: AgentConfig) -> Result<Agent, StartError> {
        let identity = config.tls.identity().ok_or(StartError::NoIdentity)?;
        let managers = std::mem::take(&mut config.managers);
        if managers.is_empty() {
            return Err(StartError::NoManagers);
        }
        let context = Arc::new(AgentContext::new(config, identity.node_id, managers));
        if let Some(gate) = &context.containers.gate {
            gate.set_status_receiver(Some(context.reports.clone()));
        }
        release_containers(&context);
        let identities = tend_identities(Arc::clone(&context));
        let (assigned, assignments) = watch::channel(None);
        let leaving = CancellationToken::new();
        let versions = deliver_versions(Arc::clone(&context), context.assigned.subscribe());
        let worker = Worker::new(Arc::clone(&context), assignments, leaving.clone());
        let refreshing = Arc::clone(&context);
        let (rejoins, renewals) = Rejoins::with_renewals(Arc::clone(&context));
        Ok(Agent {
            managers: AbortOnDropHandle::new(tokio::spawn(async move {
                match keep_records(&refreshing).await {}
            })),
            sessions: AbortOnDropHandle::new(tokio::spawn(hold_sessions(
                Arc::clone(&context),
                assigned,
            ))),
            renewals: AbortOnDropHandle::new(tokio::spawn(renewals)),
            worker: AbortOnDropHandle::new(tokio::spawn(worker.run())),
            versions: AbortOnDropHandle::new(tokio::spawn(async { match versions.await {} })),
            identities: AbortOnDropHandle::new(tokio::spawn(async { match identities.await {} })),
            leaving,
            rejoins,
            context,
        })
    }

    /// Sets the function that describes this node's health for each heartbeat. Only the first call
    /// has an effect.
    pub fn set_reporter(&self, report: impl Fn() -> Option<NodeReport> + Send + Sync + 'static) {
        self.context.reporter.get_or_init(|| Box::new(report));
    }

    /// Subscribes to the agent's status.
    pub fn status(&self) -> watch::Receiver<AgentStatus> {
        self.context.status.subscribe()
    }

    /// Returns the latest status of each running or finished task on this node, keyed by task ID.
    pub fn tasks(&self) -> BTreeMap<String, TaskStatus> {
        self.context.reports.all()
    }

    /// Lists the secret and config files of the running tasks, and whether the list may be
    /// incomplete. The future fails if the Docker Engine doesn't respond.
    pub fn running_files(&self) -> BoxFuture<'static, Result<(Vec<RunningFile>, bool), String>> {
        let context = Arc::clone(&self.context);
        Box::pin(async move { running_files(&context).await.map_err(|it| it.to_string()) })
    }

    /// Returns true if this node has kept values that the managers lost in a recovery, or if it is
    /// still waiting to rejoin with its tasks' values.
    pub fn may_have_only_copy(&self) -> bool {
        self.context.is_blocked.load(Ordering::Relaxed)
            || self.context.kept.lock().values().next().is_some()
    }

    /// Returns a handle for requesting certificate renewals.
    pub fn renewals(&self) -> Renewals {
        Renewals(Arc::clone(&self.context))
    }

    /// Returns a handle for rejoining with a join token.
    pub fn rejoins(&self) -> Rejoins {
        self.rejoins.clone()
    }

    /// Returns a handle for adding managers.
    pub fn known_managers(&self) -> KnownManagers {
        KnownManagers(Arc::clone(&self.context))
    }

    /// Subscribes to the number of certificate renewals. A renewal may change this node's role. The
    /// count is updated once the new certificate is in use.
    pub fn renewed(&self) -> watch::Receiver<u64> {
        self.context.renewals.subscribe()
    }

    /// Stops the agent. Tasks keep running and are adopted at the next start.
    pub async fn shutdown(self) {
        self.report_stopped_engine().await;
        abort_and_wait(self.sessions).await;
        abort_and_wait(self.managers).await;
        abort_and_wait(self.renewals).await;
        abort_and_wait(self.versions).await;
        abort_and_wait(self.identities).await;
        abort_and_wait(self.worker).await;
    }

    /// If the engine has just stopped, waits until that is reported to the managers. The report
    /// tells them that the host is shutting down, so tasks with local volumes wait for the host to
    /// return.
    async fn report_stopped_engine(&self) {
        let gate = self.context.containers.gate.as_ref();
        if gate.is_some_and(|gate| gate.has_disconnected()) {
            let mut reported = self.context.reported_offline.subscribe();
            let _ = timeout(LAST_REPORT_TIMEOUT, reported.wait_for(|is_sent| *is_sent)).await;
        }
    }

    /// Stops the agent and its tasks, and deletes the task records. This takes as long as the
    /// longest grace period, plus a few seconds if a task doesn't exit or its records can't be
    /// deleted. Such tasks are logged and returned.
    pub async fn leave(self) -> Vec<NotRemoved> {
        abort_and_wait(self.versions).await;
        self.leaving.cancel();
        let left = match self.worker.await {
            Ok(left) => left,
            Err(error) => vec![NotRemoved {
                task_id: None,
                error: format!("the worker failed: {error}"),
            }],
        };
        for task in &left {
            warn!("{task}");
        }
        abort_and_wait(self.sessions).await;
        abort_and_wait(self.managers).await;
        abort_and_wait(self.renewals).await;
        abort_and_wait(self.identities).await;
        self.context.identities.clear();
        forget_held_values(&self.context.identities);
        left
    }
}

async fn abort_and_wait<T>(task: AbortOnDropHandle<T>) {
    task.abort();
    // An aborted task always returns an error.
    let _ = task.await;
}

/// A handle for requesting certificate renewals. It can outlive the agent.
#[derive(Clone)]
pub struct Renewals(Arc<AgentContext>);

impl Renewals {
    /// Renews the certificate now. If a renewal in progress has already generated its key, another
    /// renewal follows it.
    pub fn request(&self) {
        self.0.renewal_requests.request();
    }
}

/// A handle for adding to an agent's known managers. It can outlive the agent.
#[derive(Clone)]
pub struct KnownManagers(Arc<AgentContext>);

impl KnownManagers {
    /// Adds a manager at `address` (`host:port`) and returns all known managers. The agent tries
    /// the new manager immediately and prefers it over the others, which may have moved.
    pub fn add(&self, address: &str) -> Vec<ManagerAddress> {
        let mut all = Vec::new();
        self.0.status.send_modify(|status| {
            let known = status.managers.iter();
            let known = known.filter(|known| known.address != address).cloned();
            all = [ManagerAddress::from_address(address).preferred()]
                .into_iter()
                .chain(known)
                .collect();
            status.managers.clone_from(&all);
        });
        self.0.new_managers.notify_one();
        all
    }

    /// Checks that a manager in this node's cluster responds at `address` (`host:port`). The
    /// manager is verified against this node's trusted root, or against a newer root that the
    /// trusted root has signed directly or indirectly.
    ///
    /// # Errors
    /// Returns a problem that describes what responded instead, or why nothing did.
    pub fn check<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<(), Problem>> {
        Box::pin(async move {
            let manager = ManagerAddress::from_address(address);
            let checked = check_manager(&self.0, &manager).await;
            checked.map_err(|it| {
                self.0
                    .problem(Attempt::Session, it.obstacle(), it.to_string())
            })
        })
    }
}
