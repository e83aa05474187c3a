//! Nodes and their certificates.

use prost::Message;
use prost_types::Timestamp;
use time::OffsetDateTime;
use waxseal_ca::{
    PublicKeyDigest, Purpose, Role, RootAuthority, chain_from_pem, peer_identity, verify_chain,
};
use waxseal_cluster::{
    State, chain_text, is_final, is_waxseal_node, node_name,
    objects::{
        Certificate, CertificateRecord, Cluster, IssuanceState, IssuanceStatus, Membership,
        NetworkAttachment, Node, NodeRole, NodeState,
    },
    plan::{LABEL_NATIVE_TASKS, LABEL_VERSION, PLUGIN_TYPE},
    timestamp, version_of,
};

use super::{Severity, findings::Findings, networks::Networks};
use crate::stock::{Kind, RaftMember, StockState, Store};

/// The oldest Docker Engine that Waxseal is tested with, as major and minor version.
const OLDEST_ENGINE: (u32, u32) = (20, 10);
/// Certificate lifetime if the swarm doesn't set one (swarmkit's default of 90 days).
const DEFAULT_LIFETIME_SECS: i64 = 90 * 24 * 60 * 60;

/// Describes an issued node certificate, given its chain in PEM format. Returns `None` if the chain
/// is malformed. This doesn't verify the signature.
///
/// The issuer is unknown if the chain has only a leaf. [`certificate_from_root`] fills it in.
pub fn certificate(chain_pem: &[u8]) -> Option<Certificate> {
    let identity = peer_identity(&chain_from_pem(chain_pem).ok()?).ok()?;
    let digest = |key: &PublicKeyDigest| key.as_bytes().to_vec();
    let role = match identity.role {
        Role::Manager => NodeRole::Manager,
        Role::Worker => NodeRole::Worker,
    };
    Some(Certificate {
        certificate: chain_pem.to_vec(),
        serial: identity.serial.as_bytes().to_vec(),
        not_before: Some(timestamp(identity.not_before)),
        not_after: Some(timestamp(identity.not_after)),
        public_key_digest: digest(&PublicKeyDigest::of_certificate_pem(chain_pem)?),
        issuer: identity.chain_keys.first().map(digest).unwrap_or_default(),
        ..issued(&identity.node_id, role)
    })
}

/// Like [`certificate`], but records the root as the issuer if the chain has only a leaf.
pub fn certificate_from_root(chain_pem: &[u8], root_pem: &[u8]) -> Option<Certificate> {
    let mut certificate = certificate(chain_pem)?;
    if certificate.issuer.is_empty() {
        let root = PublicKeyDigest::of_certificate_pem(root_pem)?;
        certificate.issuer = root.as_bytes().to_vec();
    }
    Some(certificate)
}

/// Converts a node. `own_chain` is the certificate from the node's disk, or empty if unknown.
pub(super) fn import(
    stock: Node,
    own_chain: &[u8],
    cluster: &Cluster,
    networks: &mut Networks,
    now: OffsetDateTime,
) -> Node {
    let addresses = stock.attachments.iter();
    let addresses = addresses
        .filter_map(|attachment| networks.claim(attachment))
        .collect();
    let mut node = shared_fields(stock);
    // `docker node update` resets the membership, and Docker ignores it.
    let spec = node.spec.get_or_insert_default();
    spec.set_membership(Membership::Accepted);
    // Docker doesn't store the first manager's certificate. It also clears a node's certificate
    // while that node is renewing it.
    let stored = node.certificate.take().unwrap_or_default();
    let root = &cluster.root_ca().ca_cert;
    let chains = [own_chain, &stored.certificate].into_iter();
    let mut known = chains.filter_map(|chain| certificate_from_root(chain, root));
    let known = known.find(|cert| cert.cn == node.id);
    let certificate = known.unwrap_or_else(|| issued(&node.id, node.role()));
    let keys = cluster.network_keys.as_ref().and_then(|it| it.current());
    let meta = node.meta.unwrap_or_default();
    Node {
        addresses,
        first_session_at: meta.created_at.or(Some(timestamp(now))),
        state_since: meta.updated_at,
        certified_until: certificate.not_after.or(Some(latest_expiry(cluster, now))),
        certificate: Some(Certificate {
            csr: stored.csr,
            ..certificate
        }),
        ever_manager: node.role() == NodeRole::Manager,
        network_keys_seen: keys.map_or(0, |keys| keys.time),
        spec_changed: version_of(Some(&meta)),
        ..node
    }
}

/// Returns the record of an imported node's certificate, if the certificate is known.
pub(super) fn record(node: &Node) -> Option<CertificateRecord> {
    let certificate = node.certificate();
    Some(CertificateRecord {
        not_after: Some(certificate.not_after?),
        not_before: certificate.not_before,
        requested_at: certificate.not_before,
        serial: certificate.serial.clone(),
        node_id: node.id.clone(),
        role: certificate.role,
        public_key_digest: certificate.public_key_digest.clone(),
        issuer: certificate.issuer.clone(),
        ..CertificateRecord::default()
    })
}

pub(super) fn export(node: &Node, state: &State) -> Node {
    // Docker releases a node's address in a network as soon as its last task there has ended.
    let is_needed = |attachment: &NetworkAttachment| {
        let network = attachment.network.as_deref();
        network
            .filter(|network| !network.is_removed)
            .is_some_and(|network| {
                let live = state.tasks_of_node(&node.id).filter(|task| !is_final(task));
                let mut addresses = live.flat_map(|task| &task.addresses);
                network.spec().ingress || addresses.any(|address| address.network_id == network.id)
            })
    };
    let mut stock = shared_fields(node.clone());
    stock.attachments = state.attachments_of_node(node);
    stock.attachments.retain(is_needed);
    stock.vxlan_udp_port = state.cluster().map_or(0, |cluster| cluster.data_path_port);
    if node.role() == NodeRole::Manager && is_waxseal_node(node) {
        // The engine's certificate outlasts this one. If the node is removed, Docker bans it only
        // until its recorded certificate expires, or permanently if there is none.
        stock.certificate = Some(issued(&node.id, node.role()));
    }
    // A manager's node passes to its Docker Engine. Waxseal workers stay as they are.
    let engine = stock.description.as_mut().and_then(|it| it.engine.as_mut());
    if let Some(engine) = engine.filter(|_| node.role() == NodeRole::Manager) {
        engine.plugins.retain(|plugin| plugin.r#type != PLUGIN_TYPE);
        engine.labels.remove(LABEL_NATIVE_TASKS);
        engine.labels.remove(LABEL_VERSION);
    }
    stock
}

/// Cancels the promotions and demotions that a stopped manager can no longer finish.
pub fn cancel_role_changes(store: &mut Store, members: &[RaftMember]) {
    let settled = store.objects(Kind::Node).filter_map(|(id, bytes)| {
        let stored = Node::decode(bytes).ok()?;
        let mut node = stored.clone();
        if members.iter().any(|member| member.node_id == id) {
            node.set_role(NodeRole::Manager);
        }
        node.spec.as_mut()?.desired_role = node.role;
        (node != stored).then(|| (id.to_owned(), node.encode_to_vec()))
    });
    for (id, bytes) in Vec::from_iter(settled) {
        store.insert(Kind::Node, id, bytes.into());
    }
}

/// Checks an imported node's role, engine, and certificate.
pub(super) fn check(
    node: &Node,
    stock: &StockState,
    authority: Option<&RootAuthority>,
    now: OffsetDateTime,
    findings: &mut Findings,
) {
    let is_member = stock.members.iter().any(|member| member.node_id == node.id);
    if is_changing_role(node) || (is_member && node.role() != NodeRole::Manager) {
        let problem = "the node is being promoted or demoted";
        let fix = "wait for the change to finish, or undo it with `docker node promote` or \
                   `docker node demote`";
        findings.block("role-change", &label(node), problem, fix);
    }
    check_engine(node, findings);
    if let Some(authority) = authority {
        check_certificate(node, authority, now, findings);
    }
}

pub(super) fn label(node: &Node) -> String {
    match node_name(node) {
        "" => format!("node {}", node.id),
        name => format!("node {name}"),
    }
}

pub(super) fn is_ready(node: &Node) -> bool {
    node.status().state() == NodeState::Ready
}

pub(super) fn is_changing_role(node: &Node) -> bool {
    node.spec().desired_role != node.role
}

/// Returns the major and minor version of a node's Docker Engine.
pub(super) fn engine_release(node: &Node) -> Option<(u32, u32)> {
    let (major, minor, _) = node.engine_release()?;
    Some((major, minor))
}

fn engine_version(node: &Node) -> &str {
    &node.description().engine().engine_version
}

/// Keeps the fields that Docker and Waxseal both store.
fn shared_fields(node: Node) -> Node {
    let certificate = node.certificate.map(|cert| Certificate {
        role: cert.role,
        csr: cert.csr,
        status: cert.status,
        certificate: cert.certificate,
        cn: cert.cn,
        ..Certificate::default()
    });
    Node {
        id: node.id,
        meta: node.meta,
        spec: node.spec,
        description: node.description,
        status: node.status,
        certificate,
        role: node.role,
        ..Node::default()
    }
}

fn issued(node_id: &str, role: NodeRole) -> Certificate {
    Certificate {
        role: role.into(),
        cn: node_id.to_owned(),
        status: Some(IssuanceStatus {
            state: IssuanceState::Issued.into(),
            err: String::new(),
        }),
        ..Certificate::default()
    }
}

/// Returns when a certificate would expire if it were issued now.
fn latest_expiry(cluster: &Cluster, now: OffsetDateTime) -> Timestamp {
    let lifetime = cluster.spec().ca_config().node_cert_expiry;
    let lifetime = lifetime.map_or(0, |span| span.seconds);
    let lifetime = lifetime.max(DEFAULT_LIFETIME_SECS);
    timestamp(now.saturating_add(time::Duration::seconds(lifetime)))
}

fn check_engine(node: &Node, findings: &mut Findings) {
    if !is_waxseal_node(node) && engine_release(node).is_some_and(|release| release < OLDEST_ENGINE)
    {
        let (version, (major, minor)) = (engine_version(node), OLDEST_ENGINE);
        let problem = format!(
            "the node runs Docker Engine {version}, but Waxseal requires {major}.{minor} or later"
        );
        let severity = Severity::blocker_if(is_ready(node));
        let fix = "upgrade Docker Engine on the node";
        findings.add(severity, "engine-version", &label(node), &problem, fix);
    }
    let platform = node.description().platform();
    if !platform.os.eq_ignore_ascii_case("windows") {
        return;
    }
    if node.role() == NodeRole::Manager {
        let problem = "Waxseal managers can't run on Windows";
        let fix = format!("run `docker node demote {}`", node.id);
        findings.block("windows", &label(node), problem, &fix);
    } else {
        let problem = "Waxseal hasn't been tested with Windows workers";
        findings.notice("windows", &label(node), problem, "");
    }
}

fn check_certificate(
    node: &Node,
    authority: &RootAuthority,
    now: OffsetDateTime,
    findings: &mut Findings,
) {
    let Some(known) = node.certificate.as_ref() else {
        return;
    };
    let Ok(chain) = chain_from_pem(&known.certificate) else {
        return;
    };
    let Err(error) = verify_chain(&chain, authority.trust(), now, Purpose::Client) else {
        return;
    };
    // Docker rejects an expired certificate too, so the move doesn't make that worse.
    let is_expired = known
        .not_after
        .is_some_and(|at| at.seconds < now.unix_timestamp());
    let severity = Severity::blocker_if(is_ready(node) && !is_expired);
    let error = chain_text(&error);
    let problem = format!("Waxseal will reject the node's certificate: {error}");
    let fix = "check the clocks; if they are correct, run `docker swarm leave` on the node, join \
               it again, and remove its old record with `docker node rm`";
    findings.add(severity, "node-certificate", &label(node), &problem, fix);
}
