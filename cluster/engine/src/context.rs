//! State shared by the gate's services and loops.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tonic::{Request, Status};
use waxseal_ca::{JoinToken, Role};
use waxseal_cluster::{
    objects::{AdvertisedAddresses, ContainerProblem, Node, NodeDescription},
    problem::Problem,
};
use waxseal_wire::{
    ManagerChannel, Peer,
    assignments::AssignedSet,
    swarmkit::{Peer as ManagerPeer, WeightedPeer},
};

use crate::{
    addresses::EngineAddresses,
    certificates::Certificates,
    dispatcher::{
        identities::IdentityDirectories,
        keys::KeySets,
        session::{CertificateOrigin, Session},
        statuses::Statuses,
        variables::Launcher,
    },
    docker::DockerSocket,
    logs::Subscriptions,
    record::{GateRecord, GateStore},
    release::Release,
};

/// Extra time for the engine to reconnect after the gate itself was down.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(25);

pub(crate) struct GateContext {
    pub(crate) certificates: Certificates,
    pub(crate) docker: DockerSocket,
    store: Arc<dyn GateStore>,
    record: Mutex<GateRecord>,
    /// The data that the cluster has sent for the engine.
    pub(crate) cluster: watch::Sender<ClusterUpdates>,
    /// The connection to this node's manager, if there is one.
    pub(crate) manager: watch::Sender<Option<ManagerChannel>>,
    /// True if a request has already timed out waiting for a manager connection.
    pub(crate) manager_overdue: AtomicBool,
    /// Signals that standalone containers may need to be restarted.
    pub(crate) restart_due: Notify,
    /// Signals that the engine has described itself in a new session.
    pub(crate) described: Notify,
    /// Signals the removal of a leftover interface, which may have blocked the ingress network.
    pub(crate) leftover_removed: Notify,
    pub(crate) wanted: watch::Sender<Wanted>,
    pub(crate) status: watch::Sender<EngineStatus>,
    pub(crate) statuses: Statuses,
    pub(crate) container_problems: watch::Sender<Vec<ContainerProblem>>,
    /// True once every running task has had a container since the engine last connected.
    pub(crate) has_checked_tasks: AtomicBool,
    pub(crate) identities: Mutex<Arc<IdentityDirectories>>,
    pub(crate) launcher: Launcher,
    pub(crate) logs: Subscriptions,
    /// The engine's latest session, which may have ended.
    pub(crate) session: Mutex<Option<Arc<Session>>>,
    /// True once an engine that is being taken over has connected.
    pub(crate) arrived: watch::Sender<bool>,
    /// When the engine was last heard from, or when the gate started waiting for it.
    pub(crate) heard: Mutex<Instant>,
    /// Sequence number of the last set of network keys sent to the engine. This is 0 if the
    /// engine's keys predate this daemon process, and `None` if the engine has just started.
    pub(crate) keys_given: Mutex<Option<u64>>,
    /// True until the engine process has been sent its node object.
    pub(crate) engine_is_new: AtomicBool,
    /// When the engine process opened its first session, unless that predates this daemon process.
    pub(crate) engine_started_at: Mutex<Option<Instant>>,
    /// The addresses for which the operator has agreed to stop the engine's tasks.
    pub(crate) forced_move: Mutex<Option<EngineAddresses>>,
    /// The join in progress.
    pub(crate) joining: Mutex<Option<OpenJoin>>,
    /// True from the request to join until its response, or until the engine opens its session.
    pub(crate) awaits_new_member: AtomicBool,
    /// Set while the engine is being handed to a stock swarm.
    pub(crate) release: Mutex<Option<Arc<Release>>>,
    /// Prevents an adoption from finishing while the gate decides whether to expect the engine.
    pub(crate) adoption: Mutex<()>,
    /// True once the gate has opened its port.
    pub(crate) is_listening: AtomicBool,
    /// Whether the engine is behind the gate, and so leaves the gate's gossip port free.
    pub(crate) is_behind: watch::Sender<bool>,
}

/// The data that the cluster has sent for the engine. Until the node object arrives, the gate sends
/// the engine no updates but keeps it connected, so its containers keep running.
#[derive(Clone, Default)]
pub(crate) struct ClusterUpdates {
    pub(crate) node: Option<Arc<Node>>,
    pub(crate) keys: KeySets,
    /// The IP addresses of the managers.
    pub(crate) managers: Vec<IpAddr>,
    pub(crate) assigned: Option<Arc<AssignedSet>>,
}

/// The engine's desired membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// Not known yet because the node is starting or locked. The engine is left as it is.
    #[default]
    Unknown,
    /// The engine should run this node's containers.
    Member(Membership),
    /// This host isn't in a cluster.
    Nothing,
}

/// The node that an engine belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// This host's node ID.
    pub node_id: String,
    /// `None` while the daemon can't tell which addresses the engine should use.
    pub addresses: Option<EngineAddresses>,
}

impl Wanted {
    pub(crate) fn addresses(&self) -> Option<EngineAddresses> {
        match self {
            Wanted::Member(membership) => membership.addresses,
            Wanted::Unknown | Wanted::Nothing => None,
        }
    }
}

/// An engine join that this daemon started.
pub(crate) struct OpenJoin {
    /// `None` once the token has been used.
    pub(crate) token: Option<JoinToken>,
    pub(crate) node_id: String,
    /// The request and its certificate, once issued.
    pub(crate) issued: Option<(Vec<u8>, String)>,
}

/// The engine's last known status.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EngineStatus {
    /// The engine's description of itself. `None` while it isn't running this node's containers.
    pub description: Option<Arc<NodeDescription>>,
    /// Whether the engine is connected.
    pub connected: bool,
    /// True if the engine was running this node's containers and has stopped responding.
    pub is_lost: bool,
    /// Why the engine can't run some or all of this node's containers.
    pub problem: Option<Problem>,
    /// True if the engine confines its containers with SELinux, as of the last check.
    pub uses_selinux: bool,
    /// True if the engine is in a swarm that Docker manages and this host isn't in a cluster.
    pub is_in_docker_swarm: bool,
    /// Names of the engine's authorization plugins, as of the last check.
    pub authorization_plugins: Vec<String>,
    /// The host's UID and GID for root in a container, which aren't 0 under `--userns-remap`.
    /// `None` until the first check.
    pub root_user: Option<(u32, u32)>,
    /// The engine's data root. `None` until the first check.
    pub data_root: Option<PathBuf>,
    /// The address that the engine advertised at the last check, if it was behind the gate.
    pub advertised: Option<IpAddr>,
    /// The engines that don't advertise their nodes' addresses, and that this host can't reach.
    pub unreachable: Vec<AdvertisedAddresses>,
    /// The address that container traffic leaves from, if other hosts expect a different one.
    pub other_source: Option<IpAddr>,
}

impl GateContext {
    pub(crate) fn new(
        record: GateRecord,
        certificates: Certificates,
        store: Arc<dyn GateStore>,
        docker: DockerSocket,
        launcher: Launcher,
    ) -> GateContext {
        let status = EngineStatus {
            // The engine may have kept running while this daemon was down.
            description: record.description.clone().map(Arc::new),
            ..EngineStatus::default()
        };
        GateContext {
            certificates,
            docker,
            store,
            is_behind: watch::Sender::new(record.has_engine_behind()),
            record: Mutex::new(record),
            cluster: watch::Sender::default(),
            manager: watch::Sender::default(),
            manager_overdue: AtomicBool::new(false),
            restart_due: Notify::new(),
            described: Notify::new(),
            leftover_removed: Notify::new(),
            wanted: watch::Sender::default(),
            status: watch::Sender::new(status),
            statuses: Statuses::default(),
            container_problems: watch::Sender::default(),
            has_checked_tasks: AtomicBool::new(false),
            identities: Mutex::default(),
            launcher,
            logs: Subscriptions::default(),
            session: Mutex::default(),
            arrived: watch::Sender::default(),
            heard: Mutex::new(Instant::now() + START_TIMEOUT),
            keys_given: Mutex::new(Some(0)),
            engine_is_new: AtomicBool::new(false),
            engine_started_at: Mutex::new(None),
            forced_move: Mutex::default(),
            joining: Mutex::default(),
            awaits_new_member: AtomicBool::new(false),
            release: Mutex::default(),
            adoption: Mutex::new(()),
            is_listening: AtomicBool::new(false),
        }
    }

    /// Returns the gate's address, which is used for both the gate and gossip ports.
    pub(crate) fn address(&self) -> Ipv4Addr {
        let address = self.record.lock().address.parse();
        address.unwrap_or(Ipv4Addr::LOCALHOST)
    }

    /// Returns the node ID that the engine uses. Empty while the engine isn't behind the gate.
    pub(crate) fn node_id(&self) -> String {
        self.record.lock().node_id.clone()
    }

    /// Returns the gate as the engine's only manager. The gate's ID must differ from the node ID,
    /// or the engine would mistake the gate for itself and never be introduced to other engines.
    pub(crate) fn managers(&self) -> Vec<WeightedPeer> {
        let gate_id = self.record.lock().gate_id.clone();
        let peer = ManagerPeer {
            node_id: gate_id,
            addr: self.manager_address(),
        };
        vec![WeightedPeer {
            peer: Some(peer),
            weight: 10,
        }]
    }

    /// Returns the address that the engine joins.
    pub(crate) fn manager_address(&self) -> String {
        format!("{}:{}", self.address(), crate::PORT)
    }

    /// Updates the record. If it can't be saved, logs a warning and uses the change anyway.
    pub(crate) fn change_record(&self, change: impl FnOnce(&mut GateRecord)) {
        let mut record = self.record.lock();
        let before = record.clone();
        change(&mut record);
        if *record == before {
            return;
        }
        self.is_behind.send_replace(record.has_engine_behind());
        if let Err(error) = self.store.save(&record.encode_checked()) {
            tracing::warn!(%error, "failed to save the gate's record for the Docker Engine");
        }
    }

    pub(crate) fn read_record<T>(&self, read: impl FnOnce(&GateRecord) -> T) -> T {
        read(&self.record.lock())
    }

    pub(crate) fn restarts_checked(&self) -> i64 {
        self.record.lock().restarts_checked
    }

    /// Returns the roots that verify the engine's previous certificate during a takeover.
    pub(crate) fn former_roots(&self) -> Vec<u8> {
        self.record.lock().former_roots.clone()
    }

    /// Returns true if the engine is behind the gate and uses this node ID.
    pub(crate) fn has_engine_as(&self, node_id: &str) -> bool {
        let record = self.record.lock();
        record.has_engine_behind() && record.node_id == node_id
    }

    /// Checks that the caller is the engine, using either the certificate from the gate or its
    /// previous node certificate. Any user or container on the host's network can connect.
    ///
    /// # Errors
    /// Returns `Unauthenticated` or `PermissionDenied`.
    pub(crate) fn check_engine<T>(
        &self,
        request: &Request<T>,
    ) -> Result<CertificateOrigin, Status> {
        let identity = Peer::from_request(request)?.member()?;
        let record = self.record.lock();
        let is = |id: &str| !id.is_empty() && identity.node_id == id;
        let is_from_gate = identity.cluster_id == record.organization;
        match identity.role {
            Role::Worker if is_from_gate && is(&record.node_id) => Ok(CertificateOrigin::Here),
            // The engine of a stock manager that was taken over has a manager certificate.
            _ if !is_from_gate && is(&record.former_id) => Ok(CertificateOrigin::Before),
            _ => Err(Status::permission_denied(
                "Permission denied: only this node's Docker Engine may make this call",
            )),
        }
    }

    pub(crate) fn heard_now(&self) {
        *self.heard.lock() = Instant::now();
    }

    /// Returns true if the cluster has no unfinished tasks for the engine, including network
    /// attachments for standalone containers.
    pub(crate) fn has_no_tasks(&self) -> bool {
        let cluster = self.cluster.borrow();
        let assigned = cluster.assigned.as_ref();
        assigned.is_some_and(|assigned| self.statuses.have_all_ended(assigned))
    }

    /// Returns true while the engine may not have had time to connect to the gate.
    pub(crate) fn is_starting(&self) -> bool {
        Instant::now() < *self.heard.lock()
    }

    /// Ends the engine's session. If the engine reconnects, it sends a new description.
    pub(crate) fn disconnect(&self) {
        if let Some(session) = self.session.lock().take() {
            session.end();
        }
        self.logs.disconnect();
        self.change_description(|description| *description = None);
        self.status.send_modify(|status| status.connected = false);
    }

    pub(crate) fn set_authorization_plugins(&self, plugins: Vec<String>) {
        self.status.send_if_modified(|status| {
            let is_new = status.authorization_plugins != plugins;
            status.authorization_plugins = plugins;
            is_new
        });
    }

    pub(crate) fn set_root_user(&self, ids: (u32, u32)) {
        self.status
            .send_if_modified(|status| status.root_user.replace(ids) != Some(ids));
    }

    pub(crate) fn set_data_root(&self, path: &str) {
        self.status
            .send_if_modified(|status| status.data_root.replace(path.into()) != status.data_root);
    }

    pub(crate) fn set_advertised(&self, address: Option<IpAddr>) {
        self.status.send_if_modified(|status| {
            std::mem::replace(&mut status.advertised, address) != address
        });
    }

    pub(crate) fn set_is_in_docker_swarm(&self, value: bool) {
        self.status.send_if_modified(|status| {
            std::mem::replace(&mut status.is_in_docker_swarm, value) != value
        });
    }

    pub(crate) fn set_uses_selinux(&self, value: bool) {
        self.status
            .send_if_modified(|status| std::mem::replace(&mut status.uses_selinux, value) != value);
    }

    pub(crate) fn set_problem(&self, problem: Option<Problem>) {
        self.status.send_if_modified(|status| {
            if status.problem == problem {
                return false;
            }
            if let Some(problem) = &problem {
                tracing::warn!("{problem}");
            }
            status.problem = problem;
            true
        });
    }
}
