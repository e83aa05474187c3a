//! Starts and stops the agent: its session, certificate renewal and worker.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::warn;
use waxseal_cluster::objects::TaskStatus;

use crate::{
    context::{AgentConfig, AgentContext},
    identity::{reclaim::check_manager, renew::run_renewals},
    session::{hold_sessions, managers::ManagerAddress},
    status::AgentStatus,
    tasks::{
        versions::deliver_versions,
        worker::{NotRemoved, Worker},
    },
};

/// An agent cannot be started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The node has no certificate.
    #[error("this node has no certificate; join a cluster first")]
    NoIdentity,
    /// No manager is known.
    #[error("no manager is known; leave the cluster and join it again")]
    NoManagers,
}

/// A running agent. Dropping it stops its loops; tasks keep running.
pub struct Agent {
    context: Arc<AgentContext>,
    leaving: CancellationToken,
    sessions: AbortOnDropHandle<()>,
    renewals: AbortOnDropHandle<()>,
    worker: AbortOnDropHandle<Vec<NotRemoved>>,
    versions: AbortOnDropHandle<()>,
}

impl Agent {
    /// Starts session, renewal and worker.
    ///
    /// # Errors
    /// [`StartError`].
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
        let (assigned, assignments) = watch::channel(None);
        let leaving = CancellationToken::new();
        let versions = deliver_versions(Arc::clone(&context), context.assigned.subscribe());
        let worker = Worker::new(Arc::clone(&context), assignments, leaving.clone());
        Ok(Agent {
            sessions: AbortOnDropHandle::new(tokio::spawn(hold_sessions(
                Arc::clone(&context),
                assigned,
            ))),
            renewals: AbortOnDropHandle::new(tokio::spawn(run_renewals(Arc::clone(&context)))),
            worker: AbortOnDropHandle::new(tokio::spawn(worker.run())),
            versions: AbortOnDropHandle::new(tokio::spawn(async { match versions.await {} })),
            leaving,
            context,
        })
    }

    /// The agent's status, and its changes.
    pub fn status(&self) -> watch::Receiver<AgentStatus> {
        self.context.status.subscribe()
    }

    /// The last status of each task that is running or has ended here, by task id.
    pub fn tasks(&self) -> BTreeMap<String, TaskStatus> {
        self.context.reports.all()
    }

    /// A handle that requests renewals of the certificate.
    pub fn renewals(&self) -> Renewals {
        Renewals(Arc::clone(&self.context))
    }

    /// Replaces the known managers, for example when they are lost. The next session's manager
    /// sends its own list.
    pub fn use_managers(&self, managers: Vec<ManagerAddress>) {
        if !managers.is_empty() {
            self.context
                .status
                .send_modify(|status| status.managers = managers);
        }
    }

    /// A handle that adds managers.
    pub fn known_managers(&self) -> KnownManagers {
        KnownManagers(Arc::clone(&self.context))
    }

    /// Counts renewals of the certificate, each of which may change the role. The count changes
    /// once the new identity is in use.
    pub fn renewed(&self) -> watch::Receiver<u64> {
        self.context.renewals.subscribe()
    }

    /// Stops the agent. Tasks keep running and are adopted at the next start.
    pub async fn shutdown(self) {
        end(self.sessions).await;
        end(self.renewals).await;
        end(self.versions).await;
        end(self.worker).await;
    }

    /// Stops the agent and its tasks, and deletes their records. Takes as long as the longest grace
    /// period, and some seconds more for tasks that do not end or whose records cannot be deleted:
    /// these are logged and returned.
    pub async fn leave(self) -> Vec<NotRemoved> {
        end(self.versions).await;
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
        end(self.sessions).await;
        end(self.renewals).await;
        left
    }
}

async fn end<T>(task: AbortOnDropHandle<T>) {
    task.abort();
    // An aborted task always ends with an error.
    let _ = task.await;
}

/// Requests renewals of an agent's certificate; independent of the agent's lifetime.
#[derive(Clone)]
pub struct Renewals(Arc<AgentContext>);

impl Renewals {
    /// Renews the certificate now. If a renewal is running whose key already exists, another one
    /// follows it.
    pub fn request(&self) {
        self.0.renewal_requests.request();
    }
}

/// Adds managers to those that an agent knows; independent of the agent's lifetime.
#[derive(Clone)]
pub struct KnownManagers(Arc<AgentContext>);

impl KnownManagers {
    /// Adds a manager at `address`, `host:port`. The agent tries it at once, and prefers it to the
    /// others, which may have moved. Returns all known managers.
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

    /// Checks that a manager of this node's cluster answers at `address`, `host:port`. It is
    /// verified by the root that this node trusts, or by a newer one that this root has signed,
    /// directly or through others.
    ///
    /// # Errors
    /// A text that says who answers instead, or why nobody does.
    pub fn check<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let manager = ManagerAddress::from_address(address);
            let checked = check_manager(&self.0, &manager).await;
            checked.map_err(|error| error.to_string())
        })
    }
}
