//! Builds the engine's session messages, which carry its node, networks, and network keys.
//!
//! The cluster's own root, managers, and roles never reach the engine.

use std::{
    io::ErrorKind,
    net::{IpAddr, TcpListener},
    time::Duration,
};

use tokio::time::Instant;
use waxseal_cluster::{
    objects::{Certificate, IssuanceState, IssuanceStatus, Node, NodeRole, NodeSpec},
    plan::check_outgoing_networks,
    runs_containers,
};
use waxseal_wire::{
    GOSSIP_PORT,
    swarmkit::{SessionMessage, WeightedPeer},
};

use crate::{
    context::{ClusterUpdates, GateContext},
    dispatcher::session::CertificateOrigin,
};

/// Delay before resending the message that sets up the routing mesh. The engine sometimes misses
/// its own address during that setup, and any later message fixes the problem.
const REPEAT_AFTER: Duration = Duration::from_secs(5);
/// A label that makes the repeated message differ, since the engine ignores identical messages.
pub(crate) const REPEAT_LABEL: &str = "waxseal.gate";
/// How long this host's manager gets to release the gossip port once the cluster knows about the
/// engine. If the port is still in use after that, the engine itself may be using it.
const PORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the port has been released.
const PORT_INTERVAL: Duration = Duration::from_millis(50);
/// How often to check whether the engine can listen on its gossip address yet.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Generates the messages for one session.
pub(crate) struct SessionMessages {
    certified: CertificateOrigin,
    session_id: String,
    managers: Vec<WeightedPeer>,
    root_ca: Vec<u8>,
    last: Option<SessionMessage>,
    /// ID of the ingress network in the last message.
    mesh: Option<String>,
    wake_at: Option<Instant>,
    repeats: u32,
    /// When to stop waiting for the gossip port.
    port_deadline: Option<Instant>,
}

pub(crate) struct Next {
    pub(crate) message: SessionMessage,
    /// The number of the key set in the message.
    pub(crate) keys: Option<u64>,
}

impl SessionMessages {
    pub(crate) fn new(
        session_id: String,
        certified: CertificateOrigin,
        context: &GateContext,
    ) -> SessionMessages {
        // Put the previous roots first, exactly as the engine stores them. Any difference would end
        // its session.
        let mut root_ca = match certified {
            CertificateOrigin::Here => Vec::new(),
            CertificateOrigin::Before => context.former_roots(),
        };
        root_ca.extend_from_slice(context.certificates.root_pem().as_bytes());
        SessionMessages {
            certified,
            session_id,
            managers: context.managers(),
            root_ca,
            last: None,
            mesh: None,
            wake_at: None,
            repeats: 0,
            port_deadline: None,
        }
    }

    /// Returns the next message, or `None` if the engine is up to date. `given` is the number of
    /// the engine's current key set, and `listen` is its gossip address.
    pub(crate) fn next(
        &mut self,
        cluster: &ClusterUpdates,
        given: Option<u64>,
        listen: Option<IpAddr>,
    ) -> Option<Next> {
        let mut message = SessionMessage {
            session_id: self.session_id.clone(),
            managers: self.managers.clone(),
            root_ca: self.root_ca.clone(),
            ..SessionMessage::default()
        };
        let mut keys = None;
        if let Some(node) = &cluster.node {
            let mut node = for_engine(node, self.certified);
            self.track_ingress(&node);
            if self.repeats > 0 {
                let spec = node.spec.get_or_insert_default();
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert(REPEAT_LABEL.to_owned(), self.repeats.to_string());
            }
            message.node = Some(node);
            keys = cluster.keys.next(given);
            // The engine tries to open its gossip port only once, when it receives its first keys.
            if given.unwrap_or(0) == 0 && keys.is_some() && !has_address(listen) {
                keys = None;
                self.wake_at = Some(Instant::now() + ADDRESS_INTERVAL);
            }
        }
        let keys = keys.map(|(number, keys)| {
            message.network_bootstrap_keys = keys.to_vec();
            number
        });
        if self.last.as_ref() == Some(&message) {
            return None;
        }
        self.last = Some(message.clone());
        Some(Next { message, keys })
    }

    /// Returns true while this host's manager may be holding the gossip port. In that case, also
    /// schedules the next check. A manager uses the port until its node's record shows an engine.
    pub(crate) fn awaits_port(&mut self, node: &Node, listen: Option<IpAddr>) -> bool {
        let now = Instant::now();
        let is_late =
            runs_containers(node) && now >= *self.port_deadline.get_or_insert(now + PORT_TIMEOUT);
        let is_busy = |address| {
            TcpListener::bind((address, GOSSIP_PORT))
                .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        };
        // An engine that is being taken over already has the port.
        let must_wait =
            self.certified == CertificateOrigin::Here && !is_late && listen.is_some_and(is_busy);
        if must_wait {
            self.wake_at = Some(now + PORT_INTERVAL);
        }
        must_wait
    }

    /// Schedules a repeat of the message when there is a new ingress network.
    fn track_ingress(&mut self, node: &Node) {
        let mesh = node.attachments.iter().find_map(|attachment| {
            let network = attachment.network();
            network.spec().ingress.then(|| network.id.clone())
        });
        if mesh.is_some() && mesh != self.mesh {
            self.wake_at = Some(Instant::now() + REPEAT_AFTER);
        }
        self.mesh = mesh;
    }

    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Records that the time from [`SessionMessages::wake_at`] has arrived.
    pub(crate) fn wake(&mut self) {
        self.wake_at = None;
        if self.mesh.is_some() {
            self.repeats += 1;
        }
    }

    /// Treats the ingress network as new. The engine doesn't retry a failed setup unless it gets
    /// another message.
    pub(crate) fn set_up_mesh_again(&mut self) {
        self.wake();
        self.mesh = None;
    }
}

/// Returns true if this host has the engine's listen address, which may be assigned late.
fn has_address(listen: Option<IpAddr>) -> bool {
    listen.is_none_or(|address| std::net::UdpSocket::bind((address, 0)).is_ok())
}

/// Returns the engine's view of the node, which is always a worker with an issued certificate. If
/// it saw the manager role, the engine would request a manager certificate forever.
pub(crate) fn for_engine(node: &Node, certified: CertificateOrigin) -> Node {
    let issuance = match certified {
        CertificateOrigin::Here => IssuanceState::Issued,
        // This makes the engine request a certificate from the gate.
        CertificateOrigin::Before => IssuanceState::Rotate,
    };
    let sent = Node {
        id: node.id.clone(),
        spec: Some(NodeSpec {
            desired_role: NodeRole::Worker.into(),
            ..node.spec().clone()
        }),
        role: NodeRole::Worker.into(),
        certificate: Some(Certificate {
            role: NodeRole::Worker.into(),
            status: Some(IssuanceStatus {
                state: issuance.into(),
                ..IssuanceStatus::default()
            }),
            ..Certificate::default()
        }),
        attachments: node.attachments.clone(),
        vxlan_udp_port: node.vxlan_udp_port,
        ..Node::default()
    };
    match check_outgoing_networks(&sent.attachments) {
        Ok(()) => sent,
        Err(fault) => {
            tracing::error!(%fault, "not sending this node's networks to the Docker Engine because it would fail to \
                 set them up");
            Node {
                attachments: Vec::new(),
                ..sent
            }
        }
    }
}
