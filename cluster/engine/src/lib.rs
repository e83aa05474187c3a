//! The gate, a small swarm manager on the loopback interface that serves only this host's engine.
//!
//! The engine runs this node's containers. It never sees the cluster's root, certificates, or
//! managers, so rotations, renewals, and leader changes don't affect it. While this node is locked
//! or has no manager, the gate keeps the engine connected so that its containers keep running.

// `println!` and `eprintln!` panic if the output is full or closed.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod addresses;
mod adopt;
mod certificates;
mod containers;
mod context;
mod description;
mod dispatcher;
mod docker;
#[doc(hidden)]
pub mod fuzz;
mod leftovers;
mod logs;
mod membership;
mod page_locks;
mod presence;
mod record;
mod release;
mod restart;
mod services;
#[cfg(test)]
mod testing;

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;
use waxseal_ca::{ClientCertificates, Clock, ListenerTls, TlsOptions};
use waxseal_cluster::{
    objects::{ContainerProblem, ExitHealth, Node, Task, TaskState, TaskStatus},
    timestamp,
};
use waxseal_wire::{
    Acceptor, Connections, GOSSIP_PORT, Listening, ManagerChannel, Relay,
    assignments::AssignedSet,
    limits,
    swarmkit::{
        EncryptionKey, SubscriptionMessage, WeightedPeer, ca_server::CaServer,
        dispatcher_server::DispatcherServer, log_broker_server::LogBrokerServer,
        node_ca_server::NodeCaServer, resource_allocator_server::ResourceAllocatorServer,
    },
};

pub use crate::{
    addresses::EngineAddresses,
    adopt::{GateOffer, write_engine_addresses},
    context::{EngineStatus, Membership},
    dispatcher::{
        identities::{IdentityDirectories, add_socket_variable, identity_directory},
        statuses::StatusReceiver,
    },
    docker::{
        ContainerState, DockerError as EngineCallError, DockerSocket, HealthLog,
        Info as EngineInfo, SwarmInfo as EngineSwarm, TaskContainer,
    },
    logs::LogStream,
    membership::live_restore_problem,
    record::GateStore,
    release::{Certify, Release, Renewal},
};
use crate::{
    certificates::Certificates,
    context::{GateContext, Wanted},
    dispatcher::{launches, service::Dispatcher, variables::Launcher},
    record::{GateRecord, RecordError},
    services::{attach, ca, gossip, log_broker},
};

/// Whether the launcher, which sets variables from secrets, supports this CPU architecture.
pub const HAS_LAUNCHER: bool = !waxseal_launcher::PROGRAM.is_empty();

/// The gate's port. Only root can listen on ports below 1024, so no other user can take it while
/// the daemon is down.
const PORT: u16 = 237;
/// Loopback addresses to choose from, so that several daemons can run on one host.
const ADDRESSES: std::ops::RangeInclusive<u8> = 2..=62;
/// Interval between attempts to listen while another process is using the port.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// A gate's settings and dependencies.
pub struct GateConfig {
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Storage for the gate's record.
    pub store: Arc<dyn GateStore>,
    /// Path of the engine's socket.
    pub docker: PathBuf,
    /// The daemon's `--exec-root`.
    pub exec_root: PathBuf,
    /// Whether to accept TLS 1.2, for old engines.
    pub allow_tls12: bool,
}

/// An error from starting a gate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GateError {
    /// The gate's record can't be read or written.
    #[error("cannot read or write the gate's record for this host's Docker Engine")]
    Record(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No loopback address is free.
    #[error(
        "cannot start the gate to this host's Docker Engine: either port {PORT} is in use on all \
         loopback addresses, or this daemon is not running as root"
    )]
    NoAddress,
    /// The gate's certificates can't be created.
    #[error("failed to create the certificates for this host's Docker Engine")]
    Certificates(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// A running gate. Dropping it closes its connections, but the engine's containers keep running.
pub struct Gate {
    context: Arc<GateContext>,
    clock: Arc<dyn Clock>,
    _tasks: Vec<AbortOnDropHandle<()>>,
}

impl Gate {
    /// Starts the gate, which sends the engine no updates until this node is a cluster member.
    ///
    /// # Errors
    /// See [`GateError`].
    pub fn start(config: GateConfig) -> Result<Gate, GateError> {
        let record = load(&*config.store)?;
        let clock = Arc::clone(&config.clock);
        let certificates = Certificates::load(&record, Arc::clone(&clock));
        let certificates = certificates.map_err(GateError::Certificates)?;
        let options = TlsOptions {
            allow_tls12: config.allow_tls12,
            client_certificates: ClientCertificates::Optional,
        };
        let tls = ListenerTls::for_nodes(&certificates.tls, options)
            .map_err(|error| GateError::Certificates(Box::new(error)))?;
        let docker = DockerSocket::new(&config.docker);
        let launcher = Launcher::new(&config.exec_root);
        let context =
            GateContext::new(record, certificates, config.store, docker.clone(), launcher);
        let context = Arc::new(context);
        context.resume_adoption();
        let acceptor = Acceptor {
            routes: routes(&context),
            tls,
            clock: Arc::clone(&clock),
            connections: Connections::new(),
            relay: Relay::none(),
        };
        let address = SocketAddr::new(context.address().into(), PORT);
        let tasks = [
            tokio::spawn(serve(Arc::clone(&context), acceptor, address)),
            tokio::spawn(gossip::introduce_engine(Arc::clone(&context))),
            tokio::spawn(gossip::check_peers(Arc::clone(&context))),
            tokio::spawn(presence::watch(Arc::clone(&context), Arc::clone(&clock))),
            tokio::spawn(launches::watch(Arc::clone(&context), Arc::clone(&clock))),
            tokio::spawn(containers::watch(Arc::clone(&context))),
            tokio::spawn(page_locks::keep(Arc::clone(&context))),
            tokio::spawn(leftovers::remove(Arc::clone(&context))),
            tokio::spawn(restart::keep(Arc::clone(&context), docker.clone())),
            tokio::spawn(membership::keep(Arc::clone(&context), docker)),
        ];
        Ok(Gate {
            context,
            clock,
            _tasks: tasks.into_iter().map(AbortOnDropHandle::new).collect(),
        })
    }

    /// Returns the path of the engine's socket.
    pub fn socket(&self) -> &Path {
        self.context.docker.path()
    }

    /// Returns the gate's address if another process is using it.
    pub fn busy_address(&self) -> Option<String> {
        let is_listening = self.context.is_listening.load(Ordering::Relaxed);
        (!is_listening).then(|| self.context.manager_address())
    }

    /// Subscribes to the engine's status.
    pub fn status(&self) -> watch::Receiver<EngineStatus> {
        self.context.status.subscribe()
    }

    /// Returns true if the engine has disconnected. The engine's status changes a few seconds
    /// later.
    pub fn has_disconnected(&self) -> bool {
        presence::is_closed(&self.context)
    }

    /// Makes the engine join as this node, or leave if `membership` is `None`. A node that is
    /// starting or locked doesn't call this.
    pub fn set_membership(&self, membership: Option<Membership>) {
        if membership.is_none() {
            self.context.launcher.remove();
        }
        let wanted = membership.map_or(Wanted::Nothing, Wanted::Member);
        self.context.wanted.send_if_modified(|now| {
            let is_new = *now != wanted;
            *now = wanted;
            is_new
        });
    }

    /// Waits until the engine is ready to run this node's containers. Returns false if it can't, in
    /// which case [`Gate::status`] has the reason.
    pub async fn joined(&self) -> bool {
        let mut status = self.context.status.subscribe();
        let is_decided =
            |status: &EngineStatus| status.description.is_some() || status.problem.is_some();
        // This can't fail because the gate holds the sender.
        let decided = status.wait_for(is_decided).await;
        decided.is_ok_and(|status| status.description.is_some())
    }

    /// Waits until the engine has left, which stops its service tasks, or is asked to join again.
    pub async fn left(&self) {
        let mut status = self.context.status.subscribe();
        // Don't hold the status while reading the record, because writers lock the record first.
        while !self.context.node_id().is_empty() && *self.context.wanted.borrow() == Wanted::Nothing
        {
            // This can't fail because the gate holds the sender.
            let _ = status.changed().await;
        }
    }

    /// Applies the cluster's latest node object, network keys, and managers. `has_newer_keys` is
    /// `None` if the manager doesn't report whether it is about to send newer keys.
    pub fn follow_node(
        &self,
        node: &Node,
        keys: Vec<EncryptionKey>,
        has_newer_keys: Option<bool>,
        managers: &[WeightedPeer],
    ) {
        let peers = managers.iter().filter_map(|peer| peer.peer.as_ref());
        let addresses = peers.filter_map(|peer| peer.addr.parse::<SocketAddr>().ok());
        self.context.cluster.send_modify(|cluster| {
            cluster.node = Some(Arc::new(node.clone()));
            cluster.keys.record(keys, has_newer_keys);
            cluster.managers = addresses.map(|addr| addr.ip()).collect();
        });
    }

    /// Sets the container tasks that are assigned to this node.
    pub fn assign(&self, assigned: AssignedSet) {
        self.provide_launcher(&assigned);
        let assigned = Arc::new(assigned);
        let is_adopting = !self.context.former_roots().is_empty();
        self.context
            .statuses
            .assign(Arc::clone(&assigned), is_adopting);
        self.context
            .cluster
            .send_modify(|cluster| cluster.assigned = Some(assigned));
    }

    /// Keeps the launcher on this host while any container might mount it. `docker cp`
    /// needs all of a container's mounts, even after the container has exited.
    fn provide_launcher(&self, assigned: &AssignedSet) {
        let tasks = assigned.tasks.values();
        let users: Vec<_> = tasks.filter(|task| !task.variables.is_empty()).collect();
        if users.is_empty() {
            self.context.launcher.remove();
        } else if let Err(reason) = self.context.launcher.install() {
            for task in &users {
                self.reject(task, reason.clone(), ExitHealth::Unknown);
            }
        }
    }

    /// Blames a task's secrets and configs if the engine fails to start its container. Call this
    /// before [`Gate::assign`].
    pub fn suspect_data(&self, task: &Task) {
        self.context.statuses.suspect_data(&task.id);
    }

    /// Rejects a task, unless the engine may have it already. Call this before [`Gate::assign`].
    pub fn reject(&self, task: &Task, reason: String, cause: ExitHealth) {
        let statuses = &self.context.statuses;
        let sent = self.context.cluster.borrow().assigned.clone();
        let is_sent = sent.is_some_and(|set| set.tasks.contains_key(&task.id));
        if !is_sent && statuses.latest(task).state() <= TaskState::Assigned {
            let status = TaskStatus {
                timestamp: Some(timestamp(self.clock.now())),
                state: TaskState::Rejected.into(),
                message: "preparing".to_owned(),
                err: reason,
                exit_health: cause.into(),
                ..TaskStatus::default()
            };
            statuses.record(&task.id, status);
        }
    }

    /// Sets which tasks have their identity files. Call this before the first [`Gate::assign`].
    pub fn set_identities(&self, identities: IdentityDirectories) {
        let mut known = self.context.identities.lock();
        if **known != identities {
            *known = Arc::new(identities);
            drop(known);
            // Wake the assignment stream, which may be holding tasks back.
            self.context.cluster.send_modify(|_| {});
        }
    }

    /// Stops all of this node's containers. Returns false if there were none.
    pub fn stop_all(&self) -> bool {
        let assigned = self.context.cluster.borrow().assigned.clone();
        let had_tasks = assigned.is_none_or(|set| !set.tasks.is_empty());
        if had_tasks {
            self.assign(AssignedSet::default());
        }
        had_tasks
    }

    /// Announces that the daemon is stopping a task's container directly, so that its exit isn't
    /// reported as a failure.
    pub fn expect_stop(&self, task_id: &str) {
        self.context.statuses.expect_stop(task_id);
    }

    /// Returns the state that the engine last reported for a task, even if it isn't assigned.
    pub fn task_state(&self, task_id: &str) -> Option<TaskState> {
        self.context.statuses.last_state(task_id)
    }

    /// Subscribes to the list of containers that don't match their tasks' statuses.
    pub fn container_problems(&self) -> watch::Receiver<Vec<ContainerProblem>> {
        self.context.container_problems.subscribe()
    }

    /// Returns true if the task statuses may be outdated. After a restart, an engine reports its
    /// tasks as running until it notices that their containers are gone.
    pub fn is_catching_up(&self) -> bool {
        !self
            .context
            .has_checked_tasks
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the state of a container.
    ///
    /// # Errors
    /// Fails if the engine doesn't respond.
    pub fn container_state<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<ContainerState, EngineCallError>> {
        Box::pin(async move { self.context.docker.container_state(id).await })
    }

    /// Returns the results of a container's latest health checks, if the engine responds.
    pub async fn health_log(&self, id: &str) -> Option<HealthLog> {
        self.context.docker.health_log(id).await.ok()
    }

    /// Returns a path to the directory where the engine puts a task's secrets and configs when it
    /// starts the task's container. Waits until the engine has created that container.
    pub async fn files_directory(&self, task: &Task) -> Option<std::path::PathBuf> {
        let data_root = self.context.status.borrow().data_root.clone()?;
        let name = waxseal_cluster::task_name(task);
        let docker = &self.context.docker;
        if let Some(directory) = docker.files_directory(&data_root, &name).await {
            return Some(directory);
        }
        docker.wait_for_container(&task.id).await?;
        docker.files_directory(&data_root, &name).await
    }

    /// Sets the receiver for container statuses.
    pub fn set_status_receiver(&self, receiver: Option<Arc<dyn StatusReceiver>>) {
        self.context.statuses.receive(receiver);
    }

    /// Sets the manager connection that the engine's requests are forwarded to.
    pub fn set_manager(&self, manager: Option<ManagerChannel>) {
        if manager.is_some() {
            self.context.manager_overdue.store(false, Ordering::Relaxed);
            self.context.restart_due.notify_one();
        }
        self.context.manager.send_replace(manager);
    }

    /// Subscribes to container output. Returns `None` if the engine is offline and `follow` is off.
    pub fn logs(&self, subscription: SubscriptionMessage) -> Option<LogStream> {
        self.context.logs.open(subscription)
    }
}

fn routes(context: &Arc<GateContext>) -> Routes {
    Routes::new(CaServer::new(ca::Root(Arc::clone(context))))
        .add_service(
            NodeCaServer::new(ca::NodeCertificates(Arc::clone(context)))
                .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT),
        )
        .add_service(
            DispatcherServer::new(Dispatcher(Arc::clone(context)))
                .max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
                .max_encoding_message_size(limits::CLIENT_MESSAGE_LIMIT),
        )
        .add_service(
            LogBrokerServer::new(log_broker::LogBroker(Arc::clone(context)))
                .max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT),
        )
        .add_service(
            ResourceAllocatorServer::new(attach::Attachments(Arc::clone(context)))
                .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT),
        )
}

/// Serves the engine as soon as the port is free. Never returns.
async fn serve(context: Arc<GateContext>, acceptor: Acceptor, address: SocketAddr) {
    let mut was_busy = false;
    let _listening: Listening = loop {
        let listening = waxseal_wire::listen(address);
        match listening.and_then(|listener| acceptor.clone().serve(listener)) {
            Ok(listening) => break listening,
            Err(error) => {
                if !was_busy {
                    tracing::warn!(%address, %error, "the gate's port is in use; this host's Docker Engine cannot connect \
                         until it is free");
                }
                was_busy = true;
                sleep(BUSY_INTERVAL).await;
            }
        }
    };
    context.is_listening.store(true, Ordering::Relaxed);
    std::future::pending().await
}

/// Loads the gate's record, creating it if necessary.
fn load(store: &dyn GateStore) -> Result<GateRecord, GateError> {
    let unusable = |error: Box<dyn std::error::Error + Send + Sync>| GateError::Record(error);
    let stored = store.load().map_err(|error| unusable(error.into()))?;
    match stored.map(|bytes| GateRecord::decode_checked(&bytes)) {
        Some(Ok(record)) => return Ok(record),
        Some(Err(error @ RecordError::TooNew(_))) => return Err(unusable(Box::new(error))),
        Some(Err(RecordError::Damaged)) => tracing::warn!(
            "the gate's record is corrupt and will be re-created; this host's Docker Engine will \
             join again, which stops its service tasks"
        ),
        None => {}
    }
    let address = free_address().ok_or(GateError::NoAddress)?;
    let record = certificates::new_record(address).map_err(GateError::Certificates)?;
    let saved = store.save(&record.encode_checked());
    saved.map_err(|error| unusable(error.into()))?;
    Ok(record)
}

/// Finds a free loopback address. A manager may hold port 2377 on every address, and an engine that
/// is still a separate node may hold the gossip port until it moves behind the gate.
fn free_address() -> Option<Ipv4Addr> {
    let is_free = |address: &Ipv4Addr, port: u16| TcpListener::bind((*address, port)).is_ok();
    let addresses = ADDRESSES.map(|last| Ipv4Addr::new(127, 0, 0, last));
    let free: Vec<_> = addresses.filter(|address| is_free(address, PORT)).collect();
    let mut with_both = free.iter().filter(|address| is_free(address, GOSSIP_PORT));
    with_both.next().or(free.first()).copied()
}
