//! The messages of the engine's session: its node, its networks and their keys.
//!
//! The cluster's own root, managers and roles never reach the engine.

use std::{net::IpAddr, time::Duration};

use tokio::time::Instant;
use waxseal_cluster::{
    objects::{Certificate, IssuanceState, IssuanceStatus, Node, NodeRole, NodeSpec},
    plan::check_outgoing_networks,
};
use waxseal_wire::swarmkit::{SessionMessage, WeightedPeer};

use crate::{
    context::{FromCluster, GateContext},
    dispatcher::session::Certified,
};

/// Time after which the message about the routing mesh is repeated: an engine that sets it up
/// sometimes misses its own address, and any later message mends that.
const REPEAT_AFTER: Duration = Duration::from_secs(5);
/// A label by which the repeated message differs, as engines ignore equal ones.
const REPEAT_LABEL: &str = "waxseal.gate";
/// Interval between checks whether the host has the engine's address.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The messages of one session.
pub(crate) struct SessionNews {
    certified: Certified,
    session_id: String,
    managers: Vec<WeightedPeer>,
    root_ca: Vec<u8>,
    last: Option<SessionMessage>,
    /// The id of the ingress network in the last message.
    mesh: Option<String>,
    wake_at: Option<Instant>,
    repeats: u32,
}

/// A message to send.
pub(crate) struct Next {
    pub(crate) message: SessionMessage,
    /// The number of the key set in it.
    pub(crate) keys: Option<u64>,
}

impl SessionNews {
    pub(crate) fn new(
        session_id: String,
        certified: Certified,
        context: &GateContext,
    ) -> SessionNews {
        // The former roots first, as the engine has them: another text would end its session.
        let mut root_ca = match certified {
            Certified::Here => Vec::new(),
            Certified::Before => context.former_roots(),
        };
        root_ca.extend_from_slice(context.certificates.root_pem().as_bytes());
        SessionNews {
            certified,
            session_id,
            managers: context.managers(),
            root_ca,
            last: None,
            mesh: None,
            wake_at: None,
            repeats: 0,
        }
    }

    /// The next message; `None` if the engine knows everything. `given` is the number of the key set
    /// that it has, `listen` the address of its gossip.
    pub(crate) fn next(
        &mut self,
        cluster: &FromCluster,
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
            self.note_mesh(&node);
            if self.repeats > 0 {
                let spec = node.spec.get_or_insert_default();
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert(REPEAT_LABEL.to_owned(), self.repeats.to_string());
            }
            message.node = Some(node);
            keys = cluster.keys.next(given);
            // With the first keys the engine opens the port of its gossip, and it tries that once.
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

    /// Plans to repeat the message after another routing mesh came.
    fn note_mesh(&mut self, node: &Node) {
        let mesh = node.attachments.iter().find_map(|attachment| {
            let network = attachment.network.as_ref()?;
            let is_ingress = network.spec.as_ref().is_some_and(|spec| spec.ingress);
            is_ingress.then(|| network.id.clone())
        });
        if mesh.is_some() && mesh != self.mesh {
            self.wake_at = Some(Instant::now() + REPEAT_AFTER);
        }
        self.mesh = mesh;
    }

    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Notes that the time of [`SessionNews::wake_at`] has come.
    pub(crate) fn wake(&mut self) {
        self.wake_at = None;
        if self.mesh.is_some() {
            self.repeats += 1;
        }
    }
}

/// Returns true if this host has the address that the engine listens on: it may come up later.
fn has_address(listen: Option<IpAddr>) -> bool {
    listen.is_none_or(|address| std::net::UdpSocket::bind((address, 0)).is_ok())
}

/// The node as its engine may see it: always a worker whose certificate was issued. With the role of
/// a manager it would ask for a manager's certificate for ever.
fn for_engine(node: &Node, certified: Certified) -> Node {
    let issuance = match certified {
        Certified::Here => IssuanceState::Issued,
        // It then asks the gate for a certificate.
        Certified::Before => IssuanceState::Rotate,
    };
    let spec = node.spec.clone().unwrap_or_default();
    let sent = Node {
        id: node.id.clone(),
        spec: Some(NodeSpec {
            desired_role: NodeRole::Worker.into(),
            ..spec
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
            tracing::error!(%fault, "networks not sent: the Docker Engine would fail on them");
            Node {
                attachments: Vec::new(),
                ..sent
            }
        }
    }
}
