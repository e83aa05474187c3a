//! State that the gate's services and loops share.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tonic::{Request, Status};
use waxseal_ca::{JoinToken, Role};
use waxseal_cluster::objects::{Node, NodeDescription};
use waxseal_wire::{
    ManagerChannel, Peer,
    assignments::AssignedSet,
    swarmkit::{Peer as ManagerPeer, WeightedPeer},
};

use crate::{
    certificates::Certificates,
    dispatcher::{
        keys::KeySets,
        session::{Certified, Session},
        statuses::Statuses,
    },
    logs::Subscriptions,
    record::{GateRecord, GateStore},
};

/// Additional time in which an engine finds a gate that was away itself.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(25);

pub(crate) struct GateContext {
    pub(crate) certificates: Certificates,
    store: Arc<dyn GateStore>,
    record: Mutex<GateRecord>,
    /// What the cluster has sent for the engine.
    pub(crate) cluster: watch::Sender<FromCluster>,
    /// The connection to this node's manager, while there is one.
    pub(crate) manager: watch::Sender<Option<ManagerChannel>>,
    /// True if a request already waited in vain for that connection.
    pub(crate) manager_overdue: AtomicBool,
    /// Signals that standalone containers may have failed to attach to their networks.
    pub(crate) restart_due: Notify,
    /// The membership that the engine should have.
    pub(crate) wanted: watch::Sender<Wanted>,
    pub(crate) status: watch::Sender<EngineStatus>,
    pub(crate) statuses: Statuses,
    pub(crate) logs: Subscriptions,
    /// The engine's session, open or ended.
    pub(crate) session: Mutex<Option<Arc<Session>>>,
    /// True once an engine that is taken over is here.
    pub(crate) arrived: watch::Sender<bool>,
    /// When the engine was heard last, or the gate began to wait for it.
    pub(crate) heard: Mutex<Instant>,
    /// The number of the key set that the engine's process received last; 0 if that was before this daemon
    /// started, `None` if the process is new.
    pub(crate) keys_given: Mutex<Option<u64>>,
    /// True while the engine's process has not been told of its node.
    pub(crate) engine_is_new: AtomicBool,
    /// The join that runs now.
    pub(crate) joining: Mutex<Option<OpenJoin>>,
}

/// What the cluster has sent for the engine. Without a node the gate holds the engine: it stays
/// connected, and its containers run on.
#[derive(Clone, Default)]
pub(crate) struct FromCluster {
    pub(crate) node: Option<Arc<Node>>,
    pub(crate) keys: KeySets,
    pub(crate) assigned: Option<Arc<AssignedSet>>,
}

/// The membership that the engine should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// Not known yet: this host's node is starting, or locked. The engine stays as it is.
    #[default]
    Unknown,
    /// It runs the containers of this node.
    Member(Membership),
    /// This host is in no cluster.
    Nothing,
}

/// The node that an engine belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The id of this host's node.
    pub node_id: String,
    /// The address at which other hosts reach the engine.
    pub address: IpAddr,
}

impl Wanted {
    /// The address that the engine's gossip listens on.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        match self {
            Wanted::Member(membership) => Some(membership.address),
            Wanted::Unknown | Wanted::Nothing => None,
        }
    }
}

/// A join of the engine that this daemon has asked for.
pub(crate) struct OpenJoin {
    /// Empty once it was used.
    pub(crate) token: Option<JoinToken>,
    pub(crate) node_id: String,
    /// The request and the certificate, once it was issued.
    pub(crate) issued: Option<(Vec<u8>, String)>,
}

/// What is known of the engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EngineStatus {
    /// How the engine describes itself; `None` while it runs no containers for this node.
    pub description: Option<Arc<NodeDescription>>,
    /// True while it is connected.
    pub connected: bool,
    /// Why it does not run this node's containers, or not all, and what to do about it.
    pub problem: Option<String>,
    /// Names of its authorization plugins, as of the last check.
    pub authorization_plugins: Vec<String>,
}

impl GateContext {
    pub(crate) fn new(
        record: GateRecord,
        certificates: Certificates,
        store: Arc<dyn GateStore>,
    ) -> GateContext {
        let status = EngineStatus {
            // It may have run on while this daemon was away.
            description: record.description.clone().map(Arc::new),
            ..EngineStatus::default()
        };
        GateContext {
            certificates,
            store,
            record: Mutex::new(record),
            cluster: watch::Sender::default(),
            manager: watch::Sender::default(),
            manager_overdue: AtomicBool::new(false),
            restart_due: Notify::new(),
            wanted: watch::Sender::default(),
            status: watch::Sender::new(status),
            statuses: Statuses::default(),
            logs: Subscriptions::default(),
            session: Mutex::default(),
            arrived: watch::Sender::default(),
            heard: Mutex::new(Instant::now() + START_TIMEOUT),
            keys_given: Mutex::new(Some(0)),
            engine_is_new: AtomicBool::new(false),
            joining: Mutex::default(),
        }
    }

    /// The gate's address, for its port and for that of the gossip.
    pub(crate) fn address(&self) -> Ipv4Addr {
        let address = self.record.lock().address.parse();
        address.unwrap_or(Ipv4Addr::LOCALHOST)
    }

    /// The id of this host's node as the engine has it; empty while it is not behind the gate.
    pub(crate) fn node_id(&self) -> String {
        self.record.lock().node_id.clone()
    }

    /// The gate as the only manager that the engine knows. Its id is not that of the host's node: the
    /// engine would take the gate for itself, and would be introduced to no other engine.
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

    /// The address that the engine joins.
    pub(crate) fn manager_address(&self) -> String {
        format!("{}:{}", self.address(), crate::PORT)
    }

    /// Changes the record. What cannot be stored is used anyway, and told.
    pub(crate) fn change_record(&self, change: impl FnOnce(&mut GateRecord)) {
        let mut record = self.record.lock();
        let before = record.clone();
        change(&mut record);
        if *record == before {
            return;
        }
        if let Err(error) = self.store.save(&record.encode_checked()) {
            tracing::warn!(%error, "what is known of the Docker Engine cannot be stored");
        }
    }

    /// The address or interface for the traffic of containers; empty if the operator named none.
    pub(crate) fn data_path(&self) -> String {
        self.record.lock().data_path.clone()
    }

    /// The roots of the certificate that an engine which is taken over still has.
    pub(crate) fn former_roots(&self) -> Vec<u8> {
        self.record.lock().former_roots.clone()
    }

    /// Checks that the caller is the engine, by the certificate that the gate has issued to it, or by that
    /// of the node that it was before. Every user and every container on the host's network can connect.
    ///
    /// # Errors
    /// `Unauthenticated` and `PermissionDenied`.
    pub(crate) fn check_engine<T>(&self, request: &Request<T>) -> Result<Certified, Status> {
        let identity = Peer::of(request)?.member()?;
        let record = self.record.lock();
        let is = |id: &str| !id.is_empty() && identity.node_id == id;
        match identity.role {
            Role::Worker if is(&record.node_id) => Ok(Certified::Here),
            Role::Worker if is(&record.former_id) => Ok(Certified::Before),
            _ => Err(Status::permission_denied(
                "Permission denied: only the Docker Engine of this node may call",
            )),
        }
    }

    /// Records that the engine was heard.
    pub(crate) fn heard_now(&self) {
        *self.heard.lock() = Instant::now();
    }

    /// Returns true if this host has another address than when the engine joined. Overlay networks would
    /// not work. Only an engine that was just started joins again, as it has no tasks to lose.
    pub(crate) fn must_join_again(&self) -> bool {
        let address = self.wanted.borrow().address();
        let joined = self.record.lock().engine_address.parse::<IpAddr>();
        let has_moved = joined.is_ok_and(|joined| address.is_some_and(|address| address != joined));
        has_moved && self.engine_is_new.load(Ordering::Relaxed)
    }

    /// Returns true if the cluster has no task for the engine, also none for a container of a user's own
    /// in one of its networks.
    pub(crate) fn has_no_tasks(&self) -> bool {
        let cluster = self.cluster.borrow();
        let assigned = cluster.assigned.as_ref();
        assigned.is_some_and(|assigned| self.statuses.have_all_ended(assigned))
    }

    /// Returns true while the engine may not have found the gate yet.
    pub(crate) fn is_starting(&self) -> bool {
        Instant::now() < *self.heard.lock()
    }

    /// Ends the engine's session. If it comes back, it describes itself in a new one.
    pub(crate) fn disconnect(&self) {
        if let Some(session) = self.session.lock().take() {
            session.end();
        }
        self.logs.disconnect();
        self.change_record(|record| record.description = None);
        self.status.send_modify(|status| {
            status.connected = false;
            status.description = None;
        });
    }

    pub(crate) fn set_authorization_plugins(&self, plugins: Vec<String>) {
        self.status.send_if_modified(|status| {
            let is_new = status.authorization_plugins != plugins;
            status.authorization_plugins = plugins;
            is_new
        });
    }

    pub(crate) fn set_problem(&self, problem: Option<String>) {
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
