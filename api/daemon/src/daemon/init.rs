//! Creating a cluster: `swarm init`.

use std::{net::SocketAddr, sync::Arc};

use waxseal_api::{ClusterError, InitRequest};
use waxseal_autolock::{
    UnlockKey,
    key_file::{KeyFile, KeyFileHeader},
};
use waxseal_ca::{
    BundleDigest, CertificateExpiry, Csr, IssuedCertificate, JoinTokens, NodeCredentials, NodeKey,
    NodeProfile, PublicKeyDigest, Role, RootAuthority, Serial, TOKEN_SECRET_BYTES, TrustBundle,
};
use waxseal_cluster::{
    NewCluster as NewClusterObject, RELEASE_0_6_LEVEL, new_cluster,
    objects::{
        Annotations, Availability, Certificate, Cluster, IssuanceState, IssuanceStatus,
        JoinTokens as TokenTexts, ManagerStatus, Membership, Node, NodeRole, NodeSpec, NodeState,
        NodeStatus, Reachability, RootCa,
    },
    random_id, timestamp,
};
use waxseal_manager::{NewCluster, Start, StartError};
use zeroize::Zeroize;

use crate::{
    address::{AddressError, Addresses, Purpose},
    context::DaemonContext,
    error::{AnyError, MemberError, internal},
    files::{
        keys::{Keys, new_raft_keys},
        node_file::{NodeFile, Phase},
    },
    member::{Member, node_runtime::NodeRuntime},
    storage::NodeStorage,
};

/// A validated `swarm init` request.
pub(crate) struct InitPlan {
    addresses: Addresses,
    request: InitRequest,
}

impl InitPlan {
    /// Tries the steps of [`create_cluster`] that depend on the request and leave no trace.
    pub(crate) fn check(&self, context: &DaemonContext) -> Result<(), ClusterError> {
        authority(&self.request, context.clock.now())?;
        check_bind(&self.addresses)
    }
}

/// Opens and closes the port that a first manager would listen on.
pub(crate) fn check_bind(addresses: &Addresses) -> Result<(), ClusterError> {
    let address = addresses.listen().ok_or(MemberError::NoAddress)?;
    let listener = waxseal_wire::listen(address);
    listener.map_err(|source| MemberError::from(StartError::Listen { address, source }))?;
    Ok(())
}

/// Validates the addresses before anything is created.
pub(crate) fn plan(
    context: &DaemonContext,
    request: InitRequest,
) -> Result<InitPlan, ClusterError> {
    let addresses = Addresses::new(
        &request.listen_addr,
        &request.advertise_addr,
        &request.data_path_addr,
        &context.host(&[])?,
    )?;
    addresses.check(Purpose::NewManager)?;
    Ok(InitPlan { addresses, request })
}

/// The first manager of a cluster, with its keys in memory.
pub(crate) struct FirstNode {
    pub(crate) node: Node,
    keys: KeyFile,
    trust: TrustBundle,
    credentials: Arc<NodeCredentials>,
}

/// Creates a cluster and starts its first manager.
pub(crate) async fn create_cluster(
    context: &Arc<DaemonContext>,
    plan: InitPlan,
) -> Result<Member, ClusterError> {
    let authority = authority(&plan.request, context.clock.now())?;
    let unlock_key = plan
        .request
        .auto_lock_managers
        .then(new_unlock_key)
        .transpose()?;
    let created = new_state(context, &plan, &authority, unlock_key.as_ref());
    let (cluster, first) = created.map_err(internal)?;
    let incarnation = cluster.incarnation;
    let start = Start::Bootstrap(Box::new(NewCluster {
        cluster,
        node: first.node.clone(),
    }));
    start_first(
        context,
        &plan.addresses,
        first,
        unlock_key,
        incarnation,
        start,
    )
    .await
}

/// Starts the first manager of a new or restored cluster.
///
/// The initial state is synced to the Raft log before a certificate is written to disk. If the
/// daemon crashes before `node.pb` marks the node as a member, the next start removes everything.
pub(crate) async fn start_first(
    context: &Arc<DaemonContext>,
    addresses: &Addresses,
    first: FirstNode,
    unlock_key: Option<UnlockKey>,
    incarnation: u64,
    start: Start,
) -> Result<Member, ClusterError> {
    // 1. Mark the init as in progress, then write the keys that the log needs.
    let written = write_first_keys(&context.storage, addresses, first, unlock_key, incarnation)?;
    let mut node_file = context.storage.node_file().map_err(internal)?;
    // 2. Write the initial state to the log and start the manager.
    let chain_pem = written.credentials.chain_pem().to_owned();
    let node_runtime = NodeRuntime::new(context, written.keys, written.trust, written.credentials)?;
    node_runtime.start_first(start).await?;
    let mut member = Member::start(node_runtime).await?;
    // 3. Write the certificate, then mark the node as a member.
    let shown = async {
        let keys = member.node_runtime.keys.lock().await;
        keys.save_certificate(&chain_pem).map_err(internal)?;
        node_file.phase = Phase::Member.into();
        let storage = &context.storage;
        storage
            .change_node_file(|file| file.phase = node_file.phase)
            .map_err(internal)
    };
    match shown.await {
        Ok(()) => {
            member.node_file = node_file;
            Ok(member)
        }
        Err(error) => {
            member.stop(true).await;
            Err(error)
        }
    }
}

/// A manager's keys, which are on disk, and its certificate, which isn't yet.
pub(crate) struct WrittenKeys {
    pub(crate) keys: Keys,
    trust: TrustBundle,
    pub(crate) credentials: Arc<NodeCredentials>,
}

/// Writes `node.pb`, marked as incomplete, and then a manager's keys.
pub(crate) fn write_first_keys(
    storage: &NodeStorage,
    addresses: &Addresses,
    first: FirstNode,
    unlock_key: Option<UnlockKey>,
    incarnation: u64,
) -> Result<WrittenKeys, ClusterError> {
    let header = &first.keys.header;
    let mut node_file = NodeFile {
        manager: true,
        incarnation,
        ..NodeFile::joining(&header.cluster_id, &header.node_id)
    };
    addresses.store(&mut node_file);
    storage.write_node_file(&node_file).map_err(internal)?;
    let disk = &storage.disk;
    let keys =
        Keys::create(disk, &storage.root.swarm(), first.keys, unlock_key).map_err(internal)?;
    keys.save_trust(first.trust.pem()).map_err(internal)?;
    Ok(WrittenKeys {
        keys,
        trust: first.trust,
        credentials: first.credentials,
    })
}

pub(crate) fn new_unlock_key() -> Result<UnlockKey, ClusterError> {
    UnlockKey::generate(|bytes| getrandom::fill(bytes)).map_err(internal)
}

/// Returns a new cluster's CA: a generated root, the operator's root and key, or an intermediate
/// whose root key stays with the operator.
fn authority(
    request: &InitRequest,
    now: time::OffsetDateTime,
) -> Result<RootAuthority, ClusterError> {
    let ca = request.spec.ca_config();
    if ca.signing_ca_cert.is_empty() {
        return RootAuthority::generate(now)
            .map_err(|error| ClusterError::InvalidArgument(error.to_string()));
    }
    RootAuthority::import(&ca.signing_ca_cert, &ca.signing_ca_key, now)
        .map_err(|objection| ClusterError::InvalidArgument(objection.to_string()))
}

fn new_state(
    context: &DaemonContext,
    plan: &InitPlan,
    authority: &RootAuthority,
    unlock_key: Option<&UnlockKey>,
) -> Result<(Cluster, FirstNode), AnyError> {
    let InitPlan { addresses, request } = plan;
    let mut cluster = cluster_object(request, &random_id(getrandom::fill)?, authority, unlock_key)?;
    if let Some(level) = context.config.danger_feature_level {
        cluster.feature_level = level;
    }
    let mut first = first_node(
        context,
        &cluster,
        authority,
        random_id(getrandom::fill)?,
        addresses,
        request.availability,
    )?;
    // The leader allocates the ingress network before this node has a session.
    if cluster.feature_level >= RELEASE_0_6_LEVEL {
        first.node.routes = (context.facts.routes)().unwrap_or_default().routes;
    }
    Ok((cluster, first))
}

/// Generates the keys, certificate, and node record for a cluster's first manager.
pub(crate) fn first_node(
    context: &DaemonContext,
    cluster: &Cluster,
    authority: &RootAuthority,
    node_id: String,
    addresses: &Addresses,
    availability: Availability,
) -> Result<FirstNode, AnyError> {
    let advertise = addresses.advertise().ok_or(AddressError::None)?;
    let now = context.clock.now();
    let trust = TrustBundle::from_pem(authority.cert_pem().as_bytes(), now)?;
    let key = NodeKey::generate()?;
    let key_pem = key.pkcs8_pem();
    let (issued, certificate) = issue_first(context, cluster, authority, &key, &node_id)?;
    let chain_pem = issued.pem + authority.issuer_chain_pem();
    let credentials = NodeCredentials::new(chain_pem.as_bytes(), key, &trust, now)?;
    let raft = new_raft_keys()?;
    let node = node_record(
        availability,
        node_id.clone(),
        raft.raft_id,
        advertise,
        certificate,
    );
    let header = KeyFileHeader {
        cluster_id: cluster.id.clone(),
        node_id,
        kek_epoch: cluster.unlock_key.as_ref().map_or(0, |record| record.epoch),
    };
    Ok(FirstNode {
        node,
        keys: KeyFile::new(header, &key_pem, Some(raft))?,
        trust,
        credentials,
    })
}

/// Signs the first manager's certificate and creates its record.
fn issue_first(
    context: &DaemonContext,
    cluster: &Cluster,
    authority: &RootAuthority,
    key: &NodeKey,
    node_id: &str,
) -> Result<(IssuedCertificate, Certificate), AnyError> {
    let csr_pem = key.csr_pem()?;
    let csr = Csr::parse(csr_pem.as_bytes())?;
    let mut random = [0u8; 20];
    getrandom::fill(&mut random)?;
    let serial = Serial::from_random(random)?;
    let settings = cluster.spec().ca_config();
    let configured = settings
        .node_cert_expiry
        .and_then(|expiry| std::time::Duration::try_from(expiry).ok())
        .filter(|expiry| !expiry.is_zero());
    let expiry = match (context.config.danger_certificate_expiry, configured) {
        (Some(expiry), _) => expiry,
        (None, Some(configured)) => CertificateExpiry::new(configured)?,
        (None, None) => CertificateExpiry::DEFAULT,
    };
    let profile = NodeProfile {
        cluster_id: cluster.id.clone(),
        node_id: node_id.to_owned(),
        role: Role::Manager,
        expiry,
    };
    let issued = authority.issue(&profile, &csr, serial, context.clock.now())?;
    let certificate = Certificate {
        role: NodeRole::Manager.into(),
        csr: csr_pem.into_bytes(),
        status: Some(IssuanceStatus {
            state: IssuanceState::Issued.into(),
            err: String::new(),
        }),
        certificate: (issued.pem.clone() + authority.issuer_chain_pem()).into_bytes(),
        cn: node_id.to_owned(),
        serial: serial.as_bytes().to_vec(),
        not_after: Some(timestamp(issued.identity.not_after)),
        public_key_digest: key.public_key_digest().as_bytes().to_vec(),
        issuer: PublicKeyDigest::of_spki(&authority.issuer_info().public_key_der)
            .as_bytes()
            .to_vec(),
        not_before: Some(timestamp(issued.identity.not_before)),
        ..Certificate::default()
    };
    Ok((issued, certificate))
}

fn cluster_object(
    request: &InitRequest,
    cluster_id: &str,
    authority: &RootAuthority,
    unlock_key: Option<&UnlockKey>,
) -> Result<Cluster, AnyError> {
    let digest = BundleDigest::of(authority.cert_pem().as_bytes());
    // Store the operator's signing certificate and key only in `root_ca`, not also in the spec.
    let mut spec = request.spec.clone();
    let forced = spec.ca_config().force_rotate;
    if let Some(settings) = &mut spec.ca_config {
        settings.signing_ca_cert.clear();
        settings.signing_ca_key.zeroize();
    }
    let mut cluster = new_cluster(NewClusterObject {
        id: cluster_id.to_owned(),
        root_ca: RootCa {
            ca_key: authority.key_pem().as_bytes().to_vec(),
            ca_cert: authority.cert_pem().as_bytes().to_vec(),
            ca_cert_hash: digest.to_string(),
            join_tokens: Some(new_tokens(authority)?),
            root_rotation: None,
            // Match the spec's counter, so that an update with the same spec doesn't force a
            // rotation.
            last_forced_rotation: forced,
        },
        spec,
        unlock_key: unlock_key.map(|key| key.expose_bytes().to_vec()),
    });
    cluster.issuer_chain = authority.issuer_chain_pem().as_bytes().to_vec();
    cluster
        .default_addr_pool
        .clone_from(&request.default_addr_pool);
    cluster.subnet_size = request.subnet_size;
    cluster.data_path_port = request.data_path_port;
    Ok(cluster)
}

/// Generates both join tokens for a root.
pub(crate) fn new_tokens(authority: &RootAuthority) -> Result<TokenTexts, AnyError> {
    let (mut worker, mut manager) = ([0u8; TOKEN_SECRET_BYTES], [0u8; TOKEN_SECRET_BYTES]);
    getrandom::fill(&mut worker)?;
    getrandom::fill(&mut manager)?;
    let digest = BundleDigest::of(authority.cert_pem().as_bytes());
    let tokens = JoinTokens::generate(digest, &worker, &manager);
    let text = |role| tokens.token(role).expose_text().to_owned();
    Ok(TokenTexts {
        worker: text(Role::Worker),
        manager: text(Role::Manager),
    })
}

fn node_record(
    availability: Availability,
    node_id: String,
    raft_id: u64,
    advertise: SocketAddr,
    certificate: Certificate,
) -> Node {
    Node {
        id: node_id,
        spec: Some(NodeSpec {
            annotations: Some(Annotations::default()),
            desired_role: NodeRole::Manager.into(),
            membership: Membership::Accepted.into(),
            availability: availability.into(),
        }),
        status: Some(NodeStatus {
            state: NodeState::Unknown.into(),
            message: String::new(),
            addr: advertise.ip().to_string(),
        }),
        manager_status: Some(ManagerStatus {
            raft_id,
            addr: advertise.to_string(),
            leader: true,
            reachability: Reachability::Reachable.into(),
        }),
        certificate: Some(certificate),
        role: NodeRole::Manager.into(),
        ..Node::default()
    }
}
