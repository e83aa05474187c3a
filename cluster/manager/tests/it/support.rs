//! A manager on an in-memory disk, and credentials for nodes.

use std::{net::Ipv4Addr, path::PathBuf, sync::Arc, time::Duration};

use time::OffsetDateTime;
use tokio_stream::StreamExt;
use tonic::{Status, Streaming};
use waxseal_autolock::{
    Owner,
    keys::{Dek, DekRing},
};
use waxseal_ca::{
    CertificateExpiry, Csr, JoinTokens, LiveTls, NodeCredentials, NodeKey, NodeProfile, Role,
    RootAuthority, TrustBundle, test_util::ManualClock, x509::serial::Serial,
};
use waxseal_cluster::{
    NewCluster as NewClusterObject, default_cluster_spec, new_cluster,
    objects::{
        Annotations, CreateNode, CreateSecret, JoinTokens as TokenTexts, Membership, Node,
        NodeRole, NodeSpec, RootCa, Secret, SecretSpec, command::Op,
    },
};
use waxseal_manager::{
    ChangeFeed, Manager, ManagerConfig, NewCluster, ProposeError, Start, StartError, component,
};
use waxseal_sources::Programs;
use waxseal_test_disk::DangerSimDisk;
use waxseal_wire::{
    Credentials, ManagerChannel,
    swarmkit::{SessionMessage, SessionRequest},
};

pub(crate) const CLUSTER: &str = "clusterclusterclusterclus";
pub(crate) const DEADLINE: Duration = Duration::from_secs(15);
/// Time within which every manager disconnects callers that are no longer members.
pub(crate) const CUT_OFF: Duration = Duration::from_secs(1);

/// Returns true if a call failed because its connection closed before a response arrived. A call
/// that hadn't been sent yet is reported as canceled.
pub(crate) fn is_cut(code: tonic::Code) -> bool {
    use tonic::Code;
    matches!(code, Code::Unknown | Code::Unavailable | Code::Cancelled)
}

/// The state that outlives a manager: its disk, its root, and the clock.
pub(crate) struct World {
    pub(crate) disk: Arc<DangerSimDisk>,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) root: RootAuthority,
    pub(crate) tokens: JoinTokens,
    /// Feature level of the manager, if it differs from this binary's.
    pub(crate) level: Option<u32>,
    deks: DekRing,
}

pub(crate) fn dek(byte: u8) -> Dek {
    let filled = Dek::generate(|bytes| {
        bytes.fill(byte);
        Ok::<_, ()>(())
    });
    filled.unwrap()
}

impl World {
    pub(crate) fn new() -> World {
        World::at(OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap())
    }

    /// Creates a world whose clock is set to one minute after `now`.
    pub(crate) fn at(now: OffsetDateTime) -> World {
        let root = RootAuthority::generate(now).unwrap();
        World {
            disk: Arc::new(DangerSimDisk::new(1)),
            clock: Arc::new(ManualClock::at(now + Duration::from_secs(60))),
            tokens: JoinTokens::generate(root.trust().digest(), &[1; 16], &[2; 16]),
            root,
            level: None,
            deks: DekRing::new(dek(1), []),
        }
    }

    pub(crate) fn retire(&mut self, current: Dek, retired: Dek) {
        self.deks = DekRing::new(current, [retired]);
    }

    /// Creates a cluster with a record for the worker `w1`, and returns its manager.
    pub(crate) async fn found(&self) -> Manager {
        let new = NewCluster {
            cluster: self.cluster(),
            node: node("manager", NodeRole::Manager),
        };
        let manager = self.start(Start::Bootstrap(Box::new(new))).await.unwrap();
        add_worker(&manager, "w1").await;
        manager
    }

    pub(crate) async fn start(&self, start: Start) -> Result<Manager, StartError> {
        let config = self.config("manager", 7, 0);
        Manager::start_on(self.disk.clone(), config, start).await
    }

    /// Returns the configuration for a manager of this cluster on a local port.
    pub(crate) fn config(&self, node_id: &str, raft_id: u64, port: u16) -> ManagerConfig {
        let credentials = self.credentials(node_id, Role::Manager);
        let advertise_addr = match port {
            0 => "192.0.2.1:2377".to_owned(),
            port => format!("127.0.0.1:{port}"),
        };
        ManagerConfig {
            owner: Owner {
                cluster_id: CLUSTER.into(),
                node_id: node_id.into(),
                raft_id,
            },
            deks: self.deks.clone(),
            dir: PathBuf::from("/sim"),
            listen: (Ipv4Addr::LOCALHOST, port).into(),
            advertise_addr,
            private_addr: None,
            tls: self.live(self.root.trust(), credentials),
            clock: self.clock.clone(),
            changes: ChangeFeed::new(64),
            allow_tls12: false,
            danger_certificate_expiry: None,
            danger_feature_level: self.level,
            recover_log: false,
            programs: Programs::default(),
            unlock_test: Default::default(),
            images: Arc::new(|_, _| {
                Box::pin(async {
                    Err(waxseal_manager::ImageError::Permanent(
                        "there is no registry".into(),
                    ))
                })
            }),
        }
    }

    pub(crate) fn cluster(&self) -> waxseal_cluster::objects::Cluster {
        let text = |role| self.tokens.token(role).expose_text().to_owned();
        new_cluster(NewClusterObject {
            id: CLUSTER.into(),
            root_ca: RootCa {
                ca_key: self.root.key_pem().as_bytes().to_vec(),
                ca_cert: self.root.cert_pem().into(),
                join_tokens: Some(TokenTexts {
                    worker: text(Role::Worker),
                    manager: text(Role::Manager),
                }),
                ..RootCa::default()
            },
            spec: default_cluster_spec(),
            unlock_key: None,
        })
    }

    pub(crate) fn credentials(&self, node_id: &str, role: Role) -> Arc<NodeCredentials> {
        self.issue(CLUSTER, node_id, role, CertificateExpiry::DEFAULT)
    }

    pub(crate) fn issue(
        &self,
        cluster_id: &str,
        node_id: &str,
        role: Role,
        expiry: CertificateExpiry,
    ) -> Arc<NodeCredentials> {
        // Managers reject a second key under a serial number that they have seen.
        let mut serial = [7; 20];
        getrandom::fill(&mut serial[1..]).unwrap();
        self.issue_with_serial(cluster_id, node_id, role, expiry, serial)
    }

    pub(crate) fn issue_with_serial(
        &self,
        cluster_id: &str,
        node_id: &str,
        role: Role,
        expiry: CertificateExpiry,
        serial: [u8; 20],
    ) -> Arc<NodeCredentials> {
        use waxseal_ca::Clock;
        let now = self.clock.now();
        let key = NodeKey::generate().unwrap();
        let csr = Csr::parse(key.csr_pem().unwrap().as_bytes()).unwrap();
        let profile = NodeProfile {
            cluster_id: cluster_id.into(),
            node_id: node_id.into(),
            role,
            expiry,
        };
        let serial = Serial::from_random(serial).unwrap();
        let issued = self.root.issue(&profile, &csr, serial, now).unwrap();
        NodeCredentials::new(issued.pem.as_bytes(), key, self.root.trust(), now).unwrap()
    }

    pub(crate) fn live(
        &self,
        trust: &TrustBundle,
        credentials: Arc<NodeCredentials>,
    ) -> Arc<LiveTls> {
        LiveTls::new(
            Arc::new(trust.clone()),
            Some(credentials),
            self.clock.clone(),
        )
    }

    pub(crate) async fn dial(
        &self,
        manager: &Manager,
        credentials: Arc<NodeCredentials>,
    ) -> ManagerChannel {
        let address = manager.address().unwrap().to_string();
        let live = self.live(self.root.trust(), credentials);
        ManagerChannel::dial(&address, Credentials::Member(&live))
            .await
            .unwrap()
    }

    pub(crate) async fn worker(&self, manager: &Manager, node_id: &str) -> ManagerChannel {
        let credentials = self.credentials(node_id, Role::Worker);
        self.dial(manager, credentials).await
    }

    pub(crate) async fn joiner(&self, manager: &Manager) -> ManagerChannel {
        let address = manager.address().unwrap().to_string();
        let trust = Arc::new(self.root.trust().clone());
        let clock: Arc<dyn waxseal_ca::Clock> = self.clock.clone();
        let credentials = Credentials::Join {
            trust: &trust,
            clock: &clock,
        };
        ManagerChannel::dial(&address, credentials).await.unwrap()
    }
}

pub(crate) fn node(id: &str, role: NodeRole) -> Node {
    Node {
        id: id.into(),
        role: role.into(),
        spec: Some(NodeSpec {
            annotations: Some(Annotations::default()),
            desired_role: role.into(),
            membership: Membership::Accepted.into(),
            ..NodeSpec::default()
        }),
        ..Node::default()
    }
}

pub(crate) async fn add_worker(manager: &Manager, id: &str) {
    add_node(manager, id, NodeRole::Worker).await;
}

pub(crate) async fn add_node(manager: &Manager, id: &str, role: NodeRole) {
    let node = Some(node(id, role));
    let created = manager.propose(
        component("test"),
        Op::CreateNode(Box::new(CreateNode { node })),
    );
    created.await.unwrap();
}

pub(crate) async fn create_secret(
    manager: &Manager,
    id: &str,
    bytes: usize,
) -> Result<(), ProposeError> {
    let op = secret_creation(id, id, bytes);
    manager.propose(component("test"), op).await.map(drop)
}

pub(crate) fn secret_creation(id: &str, name: &str, bytes: usize) -> Op {
    let spec = SecretSpec {
        annotations: Some(Annotations {
            name: name.into(),
            ..Annotations::default()
        }),
        data: vec![7; bytes],
        ..SecretSpec::default()
    };
    let secret = Some(Secret {
        id: id.into(),
        spec: Some(spec),
        ..Secret::default()
    });
    Op::CreateSecret(CreateSecret { secret })
}

/// Opens a session, and returns its stream and first message.
pub(crate) async fn open_session(
    channel: &ManagerChannel,
) -> Result<(Streaming<SessionMessage>, SessionMessage), Status> {
    let mut dispatcher = channel.dispatcher();
    let response = dispatcher.session(SessionRequest::default()).await?;
    let mut messages = response.into_inner();
    let first = messages.next().await.unwrap()?;
    Ok((messages, first))
}

pub(crate) async fn wait_until(is_done: impl Fn() -> bool) {
    let waiting = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(DEADLINE, waiting).await.unwrap();
}
