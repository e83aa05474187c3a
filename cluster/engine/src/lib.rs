//! The gate: a small swarm manager on the loopback interface, for the Docker Engine of this host alone.
//!
//! The engine runs the containers of this host's node. It never meets the cluster's root, its
//! certificates or its managers, so that no rotation, renewal or change of the leader touches it.
//! While this node is locked or has no manager, the gate holds the engine: it stays connected and its
//! containers run on.

// `println!` and `eprintln!` panic if the output is full or closed.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod adopt;
mod certificates;
mod context;
mod dispatcher;
mod docker;
mod logs;
mod membership;
mod presence;
mod record;
mod restart;
mod services;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;
use waxseal_ca::{ClientCertificates, Clock, TlsOptions, server_tls};
use waxseal_cluster::objects::Node;
use waxseal_wire::{
    Acceptor, Connections, GOSSIP_PORT, Listening, ManagerChannel, Relay,
    assignments::AssignedSet,
    limits,
    swarmkit::{
        EncryptionKey, SubscriptionMessage, ca_server::CaServer,
        dispatcher_server::DispatcherServer, log_broker_server::LogBrokerServer,
        node_ca_server::NodeCaServer, resource_allocator_server::ResourceAllocatorServer,
    },
};

pub use crate::{
    adopt::GateOffer,
    context::{EngineStatus, Membership},
    dispatcher::statuses::StatusReceiver,
    docker::{ContainerState, DockerError as EngineCallError},
    logs::LogStream,
    record::GateStore,
};
use crate::{
    certificates::Certificates,
    context::{GateContext, Wanted},
    dispatcher::service::Dispatcher,
    docker::DockerSocket,
    record::{GateRecord, RecordError},
    services::{attach, ca, gossip, log_broker},
};

/// The gate's port. Only root can listen below 1024, so that no other user takes it while the daemon
/// is away.
const PORT: u16 = 237;
/// Loopback addresses to choose from, for several daemons on one host.
const ADDRESSES: std::ops::RangeInclusive<u8> = 2..=62;
/// Interval between attempts to listen while another process has the port.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// Settings and dependencies of a gate.
pub struct GateConfig {
    /// Wall time.
    pub clock: Arc<dyn Clock>,
    /// Keeps the gate's own record.
    pub store: Arc<dyn GateStore>,
    /// The engine's socket.
    pub docker: PathBuf,
    /// True if TLS 1.2 is accepted, from old engines.
    pub allow_tls12: bool,
}

/// A gate cannot be started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GateError {
    /// Its record cannot be read or written.
    #[error("the record of this host's Docker Engine cannot be used")]
    Record(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No loopback address is free.
    #[error(
        "port {PORT} is taken on all loopback addresses, or this daemon is not root, which the gate to \
         this host's Docker Engine needs"
    )]
    NoAddress,
    /// Its certificates cannot be made.
    #[error("the certificates for this host's Docker Engine cannot be made")]
    Certificates(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// A running gate. Dropping it ends its connections; the engine and its containers run on.
pub struct Gate {
    context: Arc<GateContext>,
    docker: PathBuf,
    _tasks: Vec<AbortOnDropHandle<()>>,
}

impl Gate {
    /// Starts the gate, which holds the engine until this node is a member of a cluster.
    ///
    /// # Errors
    /// [`GateError`].
    pub fn start(config: GateConfig) -> Result<Gate, GateError> {
        let record = load(&*config.store)?;
        let clock = Arc::clone(&config.clock);
        let certificates = Certificates::load(&record, Arc::clone(&clock));
        let certificates = certificates.map_err(GateError::Certificates)?;
        let options = TlsOptions {
            allow_tls12: config.allow_tls12,
            client_certificates: ClientCertificates::Optional,
        };
        let tls = server_tls(&certificates.tls, options)
            .map_err(|error| GateError::Certificates(Box::new(error)))?;
        let context = Arc::new(GateContext::new(record, certificates, config.store));
        context.resume_adoption();
        let acceptor = Acceptor {
            routes: routes(&context),
            tls,
            clock: Arc::clone(&clock),
            connections: Connections::new(),
            relay: Relay::none(),
        };
        let docker = DockerSocket::new(&config.docker);
        let address = SocketAddr::new(context.address().into(), PORT);
        let tasks = [
            tokio::spawn(serve(acceptor, address)),
            tokio::spawn(gossip::introduce_engine(Arc::clone(&context))),
            tokio::spawn(presence::watch(Arc::clone(&context), clock)),
            tokio::spawn(restart::keep(Arc::clone(&context), docker.clone())),
            tokio::spawn(membership::keep(Arc::clone(&context), docker)),
        ];
        Ok(Gate {
            context,
            docker: config.docker,
            _tasks: tasks.into_iter().map(AbortOnDropHandle::new).collect(),
        })
    }

    /// The engine's socket.
    pub fn socket(&self) -> &Path {
        &self.docker
    }

    /// What is known of the engine, and its changes.
    pub fn status(&self) -> watch::Receiver<EngineStatus> {
        self.context.status.subscribe()
    }

    /// Has the engine join as this node, or leave if this host is in no cluster. A node that is
    /// starting or locked says nothing.
    pub fn set_membership(&self, membership: Option<Membership>) {
        let wanted = membership.map_or(Wanted::Nothing, Wanted::Member);
        self.context.wanted.send_if_modified(|now| {
            let is_new = *now != wanted;
            *now = wanted;
            is_new
        });
    }

    /// Takes another address of this host, for an engine that runs this node's containers.
    pub fn change_address(&self, address: IpAddr) {
        self.context.wanted.send_if_modified(|now| match now {
            Wanted::Member(membership) if membership.address != address => {
                membership.address = address;
                true
            }
            _ => false,
        });
    }

    /// Sets the address or interface that the engine uses for the traffic of containers between hosts
    /// from its next join on. An empty one is that at which it joins.
    pub fn set_data_path(&self, address: &str) {
        self.context
            .change_record(|record| address.clone_into(&mut record.data_path));
    }

    /// Waits until the engine runs this node's containers. Returns false if it does not, for a reason that
    /// [`Gate::status`] has.
    pub async fn joined(&self) -> bool {
        let mut status = self.context.status.subscribe();
        let is_decided =
            |status: &EngineStatus| status.description.is_some() || status.problem.is_some();
        // The gate keeps the sender.
        let decided = status.wait_for(is_decided).await;
        decided.is_ok_and(|status| status.description.is_some())
    }

    /// Waits until the engine has left, or is taken back. The service tasks end before that.
    pub async fn left(&self) {
        let mut status = self.context.status.subscribe();
        let is_gone = |_: &EngineStatus| {
            self.context.node_id().is_empty() || *self.context.wanted.borrow() != Wanted::Nothing
        };
        // The gate keeps the sender.
        let _ = status.wait_for(is_gone).await;
    }

    /// Takes what the cluster says of this node and its networks.
    pub fn follow_node(&self, node: &Node, keys: Vec<EncryptionKey>) {
        self.context.cluster.send_modify(|cluster| {
            cluster.node = Some(Arc::new(node.clone()));
            cluster.keys.note(keys);
        });
    }

    /// Takes the containers that are assigned to this node.
    pub fn assign(&self, assigned: AssignedSet) {
        let assigned = Arc::new(assigned);
        let is_adopting = !self.context.former_roots().is_empty();
        self.context
            .statuses
            .assign(Arc::clone(&assigned), is_adopting);
        self.context
            .cluster
            .send_modify(|cluster| cluster.assigned = Some(assigned));
    }

    /// Ends all containers of this node. Returns false if it had none.
    pub fn end_all(&self) -> bool {
        let assigned = self.context.cluster.borrow().assigned.clone();
        let had_tasks = assigned.is_none_or(|set| !set.tasks.is_empty());
        if had_tasks {
            self.assign(AssignedSet::default());
        }
        had_tasks
    }

    /// The state of a container.
    ///
    /// # Errors
    /// When the engine does not answer.
    pub fn container_state<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<ContainerState, EngineCallError>> {
        Box::pin(async move { DockerSocket::new(&self.docker).container_state(id).await })
    }

    /// Changes who receives the statuses of containers.
    pub fn set_status_receiver(&self, receiver: Option<Arc<dyn StatusReceiver>>) {
        self.context.statuses.receive(receiver);
    }

    /// Sets the connection to a manager, for questions of the engine.
    pub fn set_manager(&self, manager: Option<ManagerChannel>) {
        if manager.is_some() {
            self.context.manager_overdue.store(false, Ordering::Relaxed);
            self.context.restart_due.notify_one();
        }
        self.context.manager.send_replace(manager);
    }

    /// The output of containers; `None` if the engine is away and the reader does not follow.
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

/// Serves the engine, as soon as the port is free. Never returns.
async fn serve(acceptor: Acceptor, address: SocketAddr) {
    let mut was_busy = false;
    let _listening: Listening = loop {
        let listening = waxseal_wire::listen(address);
        match listening.and_then(|listener| acceptor.clone().serve(listener)) {
            Ok(listening) => break listening,
            Err(error) => {
                if !was_busy {
                    tracing::warn!(%address, %error, "this host's Docker Engine waits until the port is free");
                }
                was_busy = true;
                sleep(BUSY_INTERVAL).await;
            }
        }
    };
    std::future::pending().await
}

/// Loads the gate's record, or makes the first one.
fn load(store: &dyn GateStore) -> Result<GateRecord, GateError> {
    let unusable = |error: Box<dyn std::error::Error + Send + Sync>| GateError::Record(error);
    let stored = store.load().map_err(|error| unusable(error.into()))?;
    match stored.map(|bytes| GateRecord::decode_checked(&bytes)) {
        Some(Ok(record)) => return Ok(record),
        Some(Err(error @ RecordError::TooNew(_))) => return Err(unusable(Box::new(error))),
        Some(Err(RecordError::Damaged)) => tracing::warn!(
            "the record of this host's Docker Engine is damaged and is made again; the engine joins \
             again, which ends its service tasks"
        ),
        None => {}
    }
    let address = free_address().ok_or(GateError::NoAddress)?;
    let record = certificates::new_record(address).map_err(GateError::Certificates)?;
    let saved = store.save(&record.encode_checked());
    saved.map_err(|error| unusable(error.into()))?;
    Ok(record)
}

/// A free loopback address. A manager may have port 2377 of every address, and an engine that is a node
/// of its own the gossip's port, until it is behind the gate.
fn free_address() -> Option<Ipv4Addr> {
    let is_free = |address: &Ipv4Addr, port: u16| TcpListener::bind((*address, port)).is_ok();
    let addresses = ADDRESSES.map(|last| Ipv4Addr::new(127, 0, 0, last));
    let free: Vec<_> = addresses.filter(|address| is_free(address, PORT)).collect();
    let mut with_both = free.iter().filter(|address| is_free(address, GOSSIP_PORT));
    with_both.next().or(free.first()).copied()
}
