//! Lets a node rejoin with its old key. Covers the signed statement and the manager's decision.
//!
//! A node whose certificate has expired or was issued by a previous root can't authenticate in a
//! TLS handshake, but it still has the key for that certificate. It connects without a client
//! certificate, verifies the manager, and signs a statement with that key. The statement is valid
//! only for this connection, this time, and one new key:
//!
//! | Part of the statement | What it prevents |
//! |---|---|
//! | context string | reusing a signature from another protocol, such as a TLS handshake |
//! | TLS exporter value (RFC 8446 §7.5) | relaying the proof over another connection |
//! | SHA-256 of the new certificate request | obtaining a certificate for a different key |
//! | cluster ID and node ID | using the proof in another cluster or for another node |
//! | time, within 5 minutes of the manager's clock | replaying the proof at another time |
//!
//! The manager calls [`decide_reclaim`], a pure function of the cluster state that returns what to
//! record. If the node also has a valid join token, it calls [`decide_reclaim_with_token`].

use std::fmt;

use rustls::pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use time::{Duration, OffsetDateTime};
use webpki::{EndEntityCert, ring as algorithms};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::node::chain::IssuerInfo;
use crate::node::identity::{IdentityError, NodeIdentity, peer_identity};
use crate::node::key::{KeyError, NodeKey};
use crate::node::role::Role;
use crate::node::root_path::is_signed_by;
use crate::skew::{format_skew_duration, time_text};
use crate::x509::csr::{Csr, CsrError};
use crate::x509::digest::PublicKeyDigest;
use crate::x509::serial::Serial;

/// The TLS exporter label that binds a proof to its connection. RFC 5705 §4 reserves labels that
/// start with `EXPERIMENTAL` for private use.
pub const RECLAIM_EXPORTER_LABEL: &[u8] = b"EXPERIMENTAL waxseal reclaim v1";
/// Maximum difference between the time in a proof and the manager's clock. Kerberos uses the same
/// limit (RFC 4120 §5.2.6), and synchronized clocks differ by far less.
pub const RECLAIM_SKEW: Duration = Duration::minutes(5);
/// How long a node may retry a rejoin with the same certificate from the same address. The response
/// may have been lost if the process that was waiting for it exited.
pub const RECLAIM_RETRY: Duration = Duration::minutes(10);

const CONTEXT: &[u8] = b"waxseal reclaim of a node identity, version 1";
/// Maximum DER size of the old certificate in bytes.
const MAX_CERTIFICATE_BYTES: usize = 4 * 1024;

/// A 32-byte TLS exporter value, known only to the two ends of the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ChannelBinding([u8; 32]);

impl ChannelBinding {
    /// Wraps this connection's exporter value, or the value that a relaying manager reported.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the raw bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for ChannelBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChannelBinding(..)")
    }
}

/// The statement that the old key signs.
#[derive(Debug, Clone, Copy)]
pub struct ReclaimStatement<'a> {
    /// Channel binding of the connection that carries the statement.
    pub binding: &'a ChannelBinding,
    /// The request for the new certificate, exactly as sent.
    pub csr_pem: &'a [u8],
    /// The cluster ID in the old certificate.
    pub cluster_id: &'a str,
    /// The node ID in the old certificate.
    pub node_id: &'a str,
    /// Unix time in seconds, according to the node's clock.
    pub unix_seconds: i64,
}

/// Encodes a statement for signing. Each part has a 4-byte big-endian length prefix.
pub(crate) fn signed_message(parts: &[&[u8]]) -> Vec<u8> {
    let mut message = Vec::new();
    for part in parts {
        let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
        message.extend_from_slice(&length.to_be_bytes());
        message.extend_from_slice(part);
    }
    message
}

impl ReclaimStatement<'_> {
    fn message(&self) -> Vec<u8> {
        let csr: [u8; 32] = Sha256::digest(self.csr_pem).into();
        let seconds = self.unix_seconds.to_be_bytes();
        signed_message(&[
            CONTEXT,
            self.binding.as_bytes(),
            &csr,
            self.cluster_id.as_bytes(),
            self.node_id.as_bytes(),
            &seconds,
        ])
    }

    /// Signs with the old certificate's key. Returns a DER-encoded ECDSA signature that uses
    /// SHA-256 for P-256 and SHA-384 for P-384.
    ///
    /// # Errors
    /// Returns [`KeyError::Signing`] if signing fails.
    pub fn sign(&self, old_key: &NodeKey) -> Result<Vec<u8>, KeyError> {
        old_key.sign(&self.message())
    }

    fn is_signed(&self, signature: &[u8], certificate: &CertificateDer<'_>) -> bool {
        let Ok(certificate) = EndEntityCert::try_from(certificate) else {
            return false;
        };
        let message = self.message();
        [algorithms::ECDSA_P256_SHA256, algorithms::ECDSA_P384_SHA384]
            .into_iter()
            .any(|algorithm| {
                certificate
                    .verify_signature(algorithm, &message, signature)
                    .is_ok()
            })
    }
}

/// A node's request for a new certificate, authenticated by proof of possession of its old key.
#[derive(Debug, Clone, Copy)]
pub struct ReclaimRequest<'a> {
    /// The node's last leaf certificate in DER format.
    pub certificate: &'a [u8],
    /// The request for the new certificate in PEM format.
    pub csr_pem: &'a [u8],
    /// Unix time in seconds, according to the node's clock.
    pub unix_seconds: i64,
    /// The output of [`ReclaimStatement::sign`].
    pub signature: &'a [u8],
    /// The node's address, without the port.
    pub addr: &'a str,
}

/// One of the cluster's current or previous CAs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownIssuer {
    /// The CA's subject and key.
    pub issuer: IssuerInfo,
    /// When the CA was replaced.
    pub retired_at: Option<OffsetDateTime>,
    /// Whether the operator marked the CA's key as compromised.
    pub compromised: bool,
}

/// A certificate in a node's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownCertificate {
    /// The certificate's serial number.
    pub serial: Serial,
    /// Digest of the certificate's public key.
    pub public_key: PublicKeyDigest,
}

/// A node's most recent rejoin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastReclaim {
    /// Serial number of the certificate that the node presented.
    pub presented: Serial,
    /// Serial number of the certificate that the node was granted.
    pub granted: Serial,
    /// The node's address at the time, without the port.
    pub addr: String,
    /// When the node rejoined.
    pub at: OffsetDateTime,
}

/// The parts of a node's record that a rejoin decision depends on.
#[derive(Debug, Clone)]
pub struct ReclaimRecord {
    /// The role for the node's next certificate.
    pub role: Role,
    /// Whether the node has been admitted.
    pub accepted: bool,
    /// The most recently requested certificate, whether or not it has been signed.
    pub newest: Option<KnownCertificate>,
    /// The certificate from the node's latest session. Equals `newest` once the node has used it.
    pub in_use: Option<KnownCertificate>,
    /// The node's most recent rejoin.
    pub last_reclaim: Option<LastReclaim>,
    /// Digest of an old key that an operator has approved for rejoining.
    pub approved: Option<PublicKeyDigest>,
}

/// The nodes of a cluster.
pub trait ReclaimTable {
    /// Returns a node's record.
    fn node(&self, node_id: &str) -> Option<ReclaimRecord>;
    /// Returns whether a node was removed.
    fn is_removed(&self, node_id: &str) -> bool;
    /// Returns the node whose latest certificate or request uses this key.
    fn node_of_key(&self, key: &PublicKeyDigest) -> Option<String>;
    /// Returns whether an operator revoked a certificate.
    fn is_revoked(&self, serial: &Serial) -> bool;
    /// Returns when the cluster last recovered from a long period with all managers offline.
    fn managed_since(&self) -> Option<OffsetDateTime>;
    /// Returns whether this certificate was issued to the node after its latest session.
    fn is_unused(&self, _node_id: &str, _certificate: &KnownCertificate) -> bool {
        false
    }
    /// Returns whether a recovery from older state may have lost this certificate's record.
    fn may_have_lost(&self, _certificate: &NodeIdentity) -> bool {
        false
    }
    /// Returns whether the cluster has a record of a certificate with this serial number.
    fn has_record(&self, _serial: &Serial) -> bool {
        false
    }
    /// Returns whether a node has no valid certificate because an operator revoked it.
    fn is_node_revoked(&self, _node_id: &str) -> bool {
        false
    }
    /// Returns whether a node has a session.
    fn is_online(&self, _node_id: &str) -> bool {
        false
    }
}

/// The state that the decision depends on.
#[derive(Clone, Copy)]
pub struct ReclaimView<'a> {
    /// This cluster's ID.
    pub cluster_id: &'a str,
    /// Current and previous issuers.
    pub issuers: &'a [KnownIssuer],
    /// The cluster's nodes.
    pub nodes: &'a dyn ReclaimTable,
    /// How long after its certificate becomes invalid a node can still rejoin without approval.
    pub window: std::time::Duration,
    /// Channel binding of the connection that carried the request.
    pub binding: Option<&'a ChannelBinding>,
}

/// The reason that a node must wait for operator approval.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReclaimWait {
    /// The node was offline for longer than the rejoin window.
    #[error(
    "its certificate has been invalid since {}, and the window for rejoining without approval has \
     passed",
    time_text(*since)
    )]
    OutsideWindow {
        /// When the certificate became invalid.
        since: OffsetDateTime,
    },
    /// Another host has already rejoined with this certificate.
    #[error("a host at {addr} already rejoined with the same certificate at {}", time_text(*at))]
    TakenBefore {
        /// Address of that host.
        addr: String,
        /// When that host rejoined.
        at: OffsetDateTime,
    },
    /// The certificate has no record. It is newer than a recovered state, or it is forged.
    #[error("the cluster has no record of its certificate")]
    Unrecorded,
    /// The node has a join token, but nothing links its key to its ID.
    #[error("the cluster can't verify its previous certificate")]
    Unverified,
}

/// The decision on a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReclaimDecision {
    /// Record the request, then sign the certificate.
    Grant {
        /// The node ID.
        node_id: String,
        /// Serial number of the certificate that the node presented.
        presented: Serial,
        /// Serial of the node's latest certificate, or `presented` if its record has none. Record
        /// the decision only if this hasn't changed.
        expected: Serial,
        /// The verified request.
        csr: Csr,
    },
    /// The same request was already granted, and its certificate has been or will be issued.
    Again {
        /// The node ID.
        node_id: String,
        /// The new key.
        key: PublicKeyDigest,
    },
    /// Record the request for an operator to approve.
    Wait {
        /// The node ID.
        node_id: String,
        /// The certificate that the node presented.
        presented: KnownCertificate,
        /// The reason that approval is required.
        reason: ReclaimWait,
    },
    /// Reject the request.
    Refuse(ReclaimRefusal),
}

/// The reason that a rejoin was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReclaimRefusal {
    /// The proof isn't bound to a connection.
    #[error(
        "the proof is not bound to a TLS 1.3 connection; connect directly to a manager, and \
         upgrade the managers that relay calls"
    )]
    NoBinding,
    /// The clocks are too far apart.
    #[error(
        "this node's clock is {} {} the manager's ({} on this node, {} on the manager), but the \
         maximum difference is 5 min",
        format_skew_duration(*ahead), if ahead.is_negative() { "behind" } else { "ahead of" },
        time_text(*there), time_text(*there - *ahead)
    )]
    Skew {
        /// How far ahead the node's clock is.
        ahead: Duration,
        /// The node's time.
        there: OffsetDateTime,
    },
    /// The certificate can't be parsed.
    #[error("the node's previous certificate cannot be used: {0}")]
    Certificate(#[from] IdentityError),
    /// The certificate belongs to a different cluster.
    #[error("the node's previous certificate belongs to a different cluster")]
    OtherCluster,
    /// The issuer isn't one of this cluster's current or previous CAs.
    #[error("the node's previous certificate was not issued by this cluster")]
    UnknownIssuer,
    /// The issuer's key is compromised.
    #[error(
        "the node's previous certificate cannot be trusted because its CA was marked as \
         compromised"
    )]
    CompromisedIssuer,
    /// The signature was made with a different key or for a different connection or request.
    #[error(
        "the proof's signature does not match the node's previous certificate, this connection, \
         and this request"
    )]
    BadProof,
    /// The request for a new certificate is invalid.
    #[error(transparent)]
    Csr(#[from] CsrError),
    /// The node was removed or never existed.
    #[error("node {node_id} was removed from swarm")]
    Removed {
        /// The node ID.
        node_id: String,
    },
    /// The node hasn't been admitted.
    #[error("node {node_id} has not been admitted to the swarm")]
    NotAccepted {
        /// The node ID.
        node_id: String,
    },
    /// The certificate was revoked.
    #[error("the certificate for node {node_id} was revoked")]
    Revoked {
        /// The node ID.
        node_id: String,
    },
    /// The certificate has been superseded, as happens with a copy or backup of the node's disk.
    #[error(
        "the certificate for node {node_id} has been replaced by a newer one, so this host may be \
         a copy of that node"
    )]
    PossibleClone {
        /// The node ID.
        node_id: String,
        /// Serial number of the certificate that the node presented.
        serial: Serial,
    },
    /// The new key is the same as the old key or belongs to another node.
    #[error("the certificate request uses a key that is already in use; generate a new key")]
    KeyInUse,
    /// A manager's ID was presented with a join token.
    #[error(
        "node {node_id} is a manager, and only workers can rejoin with a token; run `docker swarm \
         leave --force` on that node, then join again"
    )]
    Manager {
        /// The node ID.
        node_id: String,
    },
    /// The caller can't prove that it is the node, and that node has a session.
    #[error(
        "node {node_id} is online with a different certificate; if `waxseal node ls` still shows \
         it as ready in a minute, run `docker swarm leave --force` on this host and join again"
    )]
    Online {
        /// The node ID.
        node_id: String,
    },
}

/// Decides whether a node that proves possession of its old key gets a new certificate.
pub fn decide_reclaim(
    request: &ReclaimRequest<'_>,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> ReclaimDecision {
    match decide(request, view, now) {
        Ok(decision) => decision,
        Err(refusal) => ReclaimDecision::Refuse(refusal),
    }
}

/// Decides whether to readmit a worker that also has a valid join token. The caller must have
/// checked the token.
///
/// Returns `None` if the cluster recognizes the worker's key, so that the worker can continue like
/// any other. The token doesn't prove which node this is, so any other key needs approval.
pub fn decide_reclaim_with_token(
    request: &ReclaimRequest<'_>,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> Option<ReclaimDecision> {
    decide_with_token(request, view, now)
        .unwrap_or_else(|refusal| Some(ReclaimDecision::Refuse(refusal)))
}

fn decide_with_token(
    request: &ReclaimRequest<'_>,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> Result<Option<ReclaimDecision>, ReclaimRefusal> {
    let (identity, presented) = check_proof(request, view, now)?;
    let (nodes, node_id) = (view.nodes, identity.node_id.clone());
    // 1. A token doesn't override a removal or a revocation, and it never admits a manager.
    let record = eligible_record(&identity, view)?;
    if nodes.is_node_revoked(&node_id) {
        return Err(ReclaimRefusal::Revoked { node_id });
    }
    if identity.role == Role::Manager || record.iter().any(|record| record.role == Role::Manager) {
        return Err(ReclaimRefusal::Manager { node_id });
    }
    // 2. A recorded certificate from a trusted issuer needs nothing else.
    let is_current = (record.iter()).any(|record| is_current(record, &node_id, &presented, view));
    if is_current && find_issuer(request.certificate, view.issuers).is_ok() {
        return Ok(None);
    }
    // 3. Never replace the certificate of a node that is online. An approved key may have opened
    //    that session itself.
    let newest = record.as_ref().and_then(|record| record.newest);
    let is_approved = record.is_some_and(|record| record.approved == Some(presented.public_key));
    match (nodes.is_online(&node_id), is_approved) {
        (true, false) => return Err(ReclaimRefusal::Online { node_id }),
        (true, true) if newest.is_some() => return Ok(None),
        _ => {}
    }
    if !is_current && nodes.has_record(&presented.serial) {
        return Err(possible_clone(&identity));
    }
    // 4. Issue a certificate once an operator has approved the old key.
    let csr = check_new_key(request, &node_id, &presented, view)?;
    let key = csr.public_key_digest();
    Ok(Some(if newest.is_some_and(|cert| cert.public_key == key) {
        ReclaimDecision::Again { node_id, key }
    } else if is_approved {
        ReclaimDecision::Grant {
            node_id,
            presented: presented.serial,
            expected: newest.unwrap_or(presented).serial,
            csr,
        }
    } else {
        ReclaimDecision::Wait {
            node_id,
            presented,
            reason: ReclaimWait::Unverified,
        }
    }))
}

/// Checks that the caller has the key of the certificate that it presents, whoever issued it.
fn check_proof(
    request: &ReclaimRequest<'_>,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> Result<(NodeIdentity, KnownCertificate), ReclaimRefusal> {
    // Run the cheap checks first: the channel binding, the time, and the cluster ID.
    let binding = view.binding.ok_or(ReclaimRefusal::NoBinding)?;
    check_time(request.unix_seconds, now)?;
    if request.certificate.len() > MAX_CERTIFICATE_BYTES {
        return Err(IdentityError::Malformed.into());
    }
    let leaf = CertificateDer::from(request.certificate);
    let identity = peer_identity(std::slice::from_ref(&leaf))?;
    if identity.cluster_id != view.cluster_id {
        return Err(ReclaimRefusal::OtherCluster);
    }
    let statement = ReclaimStatement {
        binding,
        csr_pem: request.csr_pem,
        cluster_id: &identity.cluster_id,
        node_id: &identity.node_id,
        unix_seconds: request.unix_seconds,
    };
    if !statement.is_signed(request.signature, &leaf) {
        return Err(ReclaimRefusal::BadProof);
    }
    let presented = known_certificate(&identity, &leaf)?;
    Ok((identity, presented))
}

fn known_certificate(
    identity: &NodeIdentity,
    leaf: &CertificateDer<'_>,
) -> Result<KnownCertificate, IdentityError> {
    let key = PublicKeyDigest::of_certificate_der(leaf);
    Ok(KnownCertificate {
        serial: identity.serial,
        public_key: key.map_err(|_| IdentityError::Malformed)?,
    })
}

fn decide(
    request: &ReclaimRequest<'_>,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> Result<ReclaimDecision, ReclaimRefusal> {
    // 1. Verify the proof first, so that an unauthenticated caller learns nothing about any node.
    let (identity, presented) = check_proof(request, view, now)?;
    // 2. The issuer must be one of the cluster's known CAs.
    let issuer = find_issuer(request.certificate, view.issuers)?;
    // 3. Check the node's current record.
    let (record, newest, is_unrecorded) = check_record(&identity, &presented, view)?;
    // 4. Check the new key.
    let csr = check_new_key(request, &identity.node_id, &presented, view)?;
    let (old_key, new_key) = (presented.public_key, csr.public_key_digest());
    let former = record
        .last_reclaim
        .filter(|former| former.presented == presented.serial && newest != presented);
    if newest.public_key == new_key && former.is_some() {
        return Ok(ReclaimDecision::Again {
            node_id: identity.node_id,
            key: new_key,
        });
    }
    // 5. No approval is needed within the rejoin window.
    let reason = match former {
        _ if is_unrecorded => Some(ReclaimWait::Unrecorded),
        Some(former) if is_retry(&former, request.addr, now) => None,
        Some(LastReclaim { addr, at, .. }) => Some(ReclaimWait::TakenBefore { addr, at }),
        None => outside_window(&identity, issuer, view, now),
    };
    match reason {
        Some(reason) if record.approved != Some(old_key) => Ok(ReclaimDecision::Wait {
            node_id: identity.node_id,
            presented,
            reason,
        }),
        _ => Ok(ReclaimDecision::Grant {
            node_id: identity.node_id,
            presented: presented.serial,
            expected: newest.serial,
            csr,
        }),
    }
}

/// Predicts the result of [`decide_reclaim`] for the first request with this certificate, assuming
/// that the node proves it has the key. Returns `None` if the request would be granted.
///
/// # Errors
/// Returns the reason that the request would be rejected.
pub fn foresee_reclaim(
    certificate: &CertificateDer<'_>,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> Result<Option<ReclaimWait>, ReclaimRefusal> {
    let identity = peer_identity(std::slice::from_ref(certificate))?;
    let presented = known_certificate(&identity, certificate)?;
    let issuer = find_issuer(certificate, view.issuers)?;
    let (record, _, is_unrecorded) = check_record(&identity, &presented, view)?;
    let reason = (is_unrecorded.then_some(ReclaimWait::Unrecorded))
        .or_else(|| outside_window(&identity, issuer, view, now));
    Ok(reason.filter(|_| record.approved != Some(presented.public_key)))
}

/// Returns the node's record, its newest certificate, and whether the presented certificate is
/// unrecorded.
fn check_record(
    identity: &NodeIdentity,
    presented: &KnownCertificate,
    view: &ReclaimView<'_>,
) -> Result<(ReclaimRecord, KnownCertificate, bool), ReclaimRefusal> {
    let Some(record) = eligible_record(identity, view)? else {
        let node_id = identity.node_id.clone();
        return Err(ReclaimRefusal::Removed { node_id });
    };
    let newest = record.newest.ok_or_else(|| possible_clone(identity))?;
    let is_unrecorded = !is_current(&record, &identity.node_id, presented, view);
    if is_unrecorded && !view.nodes.may_have_lost(identity) {
        return Err(possible_clone(identity));
    }
    Ok((record, newest, is_unrecorded))
}

/// Returns whether the cluster has recorded this certificate, and the node hasn't replaced it.
fn is_current(
    record: &ReclaimRecord,
    node_id: &str,
    presented: &KnownCertificate,
    view: &ReclaimView<'_>,
) -> bool {
    [record.newest, record.in_use].contains(&Some(*presented))
        || view.nodes.is_unused(node_id, presented)
}

fn check_new_key(
    request: &ReclaimRequest<'_>,
    node_id: &str,
    presented: &KnownCertificate,
    view: &ReclaimView<'_>,
) -> Result<Csr, ReclaimRefusal> {
    let csr = Csr::parse(request.csr_pem)?;
    let key = csr.public_key_digest();
    let holder = view.nodes.node_of_key(&key);
    if key == presented.public_key || holder.is_some_and(|holder| holder != node_id) {
        return Err(ReclaimRefusal::KeyInUse);
    }
    Ok(csr)
}

fn check_time(unix_seconds: i64, now: OffsetDateTime) -> Result<(), ReclaimRefusal> {
    let there =
        OffsetDateTime::from_unix_timestamp(unix_seconds).map_err(|_| ReclaimRefusal::BadProof)?;
    let ahead = there - now;
    if ahead.unsigned_abs() > RECLAIM_SKEW.unsigned_abs() {
        return Err(ReclaimRefusal::Skew { ahead, there });
    }
    Ok(())
}

/// Returns the known issuer that signed this certificate, unless it is compromised.
fn find_issuer<'i>(
    leaf: &[u8],
    issuers: &'i [KnownIssuer],
) -> Result<&'i KnownIssuer, ReclaimRefusal> {
    let Ok(([], certificate)) = X509Certificate::from_der(leaf) else {
        return Err(IdentityError::Malformed.into());
    };
    let signed = |known: &&KnownIssuer| is_signed_by(&certificate, &known.issuer);
    // A root that was used twice has two records. It is compromised if either record is marked.
    let mut found = issuers.iter().filter(signed);
    let first = found.next().ok_or(ReclaimRefusal::UnknownIssuer)?;
    if first.compromised || found.any(|known| known.compromised) {
        return Err(ReclaimRefusal::CompromisedIssuer);
    }
    Ok(first)
}

/// Returns the node's record, or `None` if the cluster doesn't know the node.
fn eligible_record(
    identity: &NodeIdentity,
    view: &ReclaimView<'_>,
) -> Result<Option<ReclaimRecord>, ReclaimRefusal> {
    let node_id = || identity.node_id.clone();
    if view.nodes.is_removed(&identity.node_id) {
        return Err(ReclaimRefusal::Removed { node_id: node_id() });
    }
    let record = view.nodes.node(&identity.node_id);
    if record.as_ref().is_some_and(|record| !record.accepted) {
        return Err(ReclaimRefusal::NotAccepted { node_id: node_id() });
    }
    if view.nodes.is_revoked(&identity.serial) {
        return Err(ReclaimRefusal::Revoked { node_id: node_id() });
    }
    Ok(record)
}

fn possible_clone(identity: &NodeIdentity) -> ReclaimRefusal {
    ReclaimRefusal::PossibleClone {
        node_id: identity.node_id.clone(),
        serial: identity.serial,
    }
}

/// Returns whether this is probably the same host retrying after a lost response.
fn is_retry(former: &LastReclaim, addr: &str, now: OffsetDateTime) -> bool {
    former.addr == addr && (now - former.at).unsigned_abs() <= RECLAIM_RETRY.unsigned_abs()
}

fn outside_window(
    identity: &NodeIdentity,
    issuer: &KnownIssuer,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> Option<ReclaimWait> {
    // The window doesn't apply to a valid certificate, since the node could simply renew it.
    let expired = (identity.not_after < now).then_some(identity.not_after);
    let since = [expired, issuer.retired_at].into_iter().flatten().min()?;
    let window = view.window;
    let could_return = view.nodes.managed_since().map_or(since, |at| at.max(since));
    let away = (now - could_return).max(Duration::ZERO).unsigned_abs();
    let waits = window.is_zero() || away > window;
    waits.then_some(ReclaimWait::OutsideWindow { since })
}

#[cfg(test)]
#[path = "reclaim_tests.rs"]
mod tests;
