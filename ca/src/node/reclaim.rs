//! How a node reclaims its identity with an old key: the signed statement, and the manager's
//! decision.
//!
//! A node whose certificate has expired, or was issued by a former root, cannot identify itself in
//! a handshake. It still has the key of its last certificate. It connects without a client
//! certificate, verifies the manager, and signs a statement with that key. The statement is only
//! valid on this connection, at this time and for one new key:
//!
//! | Part of the statement | What it prevents |
//! |---|---|
//! | a context string | a signature made for another protocol, such as a TLS handshake |
//! | exporter of the TLS connection (RFC 8446 §7.5) | relaying the proof over another connection |
//! | SHA-256 of the new certificate request | a certificate for another key |
//! | cluster id, node id | use in another cluster, or for another node |
//! | time, within 5 min of the manager's | use at another time |
//!
//! The manager decides with [`decide_reclaim`], a pure function of the cluster's state that
//! returns what to record.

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
use crate::skew::{duration_text, time_text};
use crate::x509::csr::{Csr, CsrError};
use crate::x509::digest::PublicKeyDigest;
use crate::x509::serial::Serial;

/// Label of the TLS exporter that binds a proof to its connection. RFC 5705 §4 reserves labels
/// that begin with `EXPERIMENTAL` for private use.
pub const RECLAIM_EXPORTER_LABEL: &[u8] = b"EXPERIMENTAL waxseal reclaim v1";
/// Largest difference between the time in a proof and the manager's. Kerberos uses the same
/// (RFC 4120 §5.2.6), and synchronised clocks differ by far less.
pub const RECLAIM_SKEW: Duration = Duration::minutes(5);
/// For how long a node may repeat a reclaim with the same certificate, from the same address: the
/// response may have been lost with the process that waited for it.
pub const RECLAIM_RETRY: Duration = Duration::minutes(10);

/// First part of the signed message.
const CONTEXT: &[u8] = b"waxseal reclaim of a node identity, version 1";
/// Largest certificate that is parsed, in bytes of DER.
const MAX_CERTIFICATE_BYTES: usize = 4 * 1024;

/// 32 bytes from the exporter of a TLS connection, which only its two ends know.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ChannelBinding([u8; 32]);

impl ChannelBinding {
    /// Exporter bytes of this connection, or those that another manager reported for a relayed
    /// call.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The 32 bytes.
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
    /// Binding of the connection that it is sent over.
    pub binding: &'a ChannelBinding,
    /// The request for the new certificate, as sent.
    pub csr_pem: &'a [u8],
    /// Cluster id in the old certificate.
    pub cluster_id: &'a str,
    /// Node id in the old certificate.
    pub node_id: &'a str,
    /// Seconds since 1970 by the node's clock.
    pub unix_seconds: i64,
}

/// The bytes of a signed statement: each part after its length, 4 bytes, big-endian.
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

    /// Signs with the key of the old certificate: ECDSA in DER, with SHA-256 on P-256 and
    /// SHA-384 on P-384.
    ///
    /// # Errors
    /// [`KeyError::Signing`].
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

/// A node's request for a new certificate by proof of possession.
#[derive(Debug, Clone, Copy)]
pub struct ReclaimRequest<'a> {
    /// Its last certificate, the leaf alone, in DER.
    pub certificate: &'a [u8],
    /// The request for the new one, PEM.
    pub csr_pem: &'a [u8],
    /// Seconds since 1970 by its clock.
    pub unix_seconds: i64,
    /// [`ReclaimStatement::sign`].
    pub signature: &'a [u8],
    /// The node's address, without port.
    pub addr: &'a str,
}

/// A current or former CA of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownIssuer {
    /// Subject and key.
    pub issuer: IssuerInfo,
    /// When another CA replaced it.
    pub retired_at: Option<OffsetDateTime>,
    /// The operator declared its key compromised.
    pub compromised: bool,
}

/// A certificate in a node's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownCertificate {
    /// Its serial.
    pub serial: Serial,
    /// Its key.
    pub public_key: PublicKeyDigest,
}

/// The latest return of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastReclaim {
    /// Serial of the certificate that it presented.
    pub presented: Serial,
    /// Serial of the certificate that it was granted.
    pub granted: Serial,
    /// Its address then, without port.
    pub addr: String,
    /// When.
    pub at: OffsetDateTime,
}

/// The parts of a node's record that a return depends on.
#[derive(Debug, Clone)]
pub struct ReclaimRecord {
    /// The role that its next certificate names.
    pub role: Role,
    /// Whether it is admitted.
    pub accepted: bool,
    /// The certificate that it requested last, signed or not.
    pub newest: Option<KnownCertificate>,
    /// The certificate of its latest session, which is the newest unless that was never used.
    pub in_use: Option<KnownCertificate>,
    /// Its latest return.
    pub last_reclaim: Option<LastReclaim>,
    /// The key whose holder an operator has approved.
    pub approved: Option<PublicKeyDigest>,
}

/// The nodes of a cluster.
pub trait ReclaimTable {
    /// A node's record.
    fn node(&self, node_id: &str) -> Option<ReclaimRecord>;
    /// Whether a node was removed.
    fn is_removed(&self, node_id: &str) -> bool;
    /// The node whose newest certificate or request has this key.
    fn node_of_key(&self, key: &PublicKeyDigest) -> Option<String>;
    /// Whether an operator revoked a certificate.
    fn is_revoked(&self, serial: &Serial) -> bool;
    /// When the managers came back, if all of them were down for long: no node could return before.
    fn managed_since(&self) -> Option<OffsetDateTime>;
}

/// The state that the decision depends on.
#[derive(Clone, Copy)]
pub struct ReclaimView<'a> {
    /// Id of this cluster.
    pub cluster_id: &'a str,
    /// Current and former issuers.
    pub issuers: &'a [KnownIssuer],
    /// The nodes.
    pub nodes: &'a dyn ReclaimTable,
    /// For how long after its certificate became invalid a node returns without approval.
    pub window: std::time::Duration,
    /// Binding of the connection that the request came over.
    pub binding: Option<&'a ChannelBinding>,
}

/// Why a node waits for an operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReclaimWait {
    /// Away for longer than the window.
    #[error(
    "its certificate is invalid since {}, and the time to return without approval has passed",
    time_text(*since)
    )]
    OutsideWindow {
        /// When it became invalid.
        since: OffsetDateTime,
    },
    /// Another host already returned with this certificate.
    #[error("a host at {addr} already returned with its certificate at {}", time_text(*at))]
    TakenBefore {
        /// Address of that host.
        addr: String,
        /// When.
        at: OffsetDateTime,
    },
}

/// The decision on a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReclaimDecision {
    /// Record, then sign.
    Grant {
        /// The node.
        node_id: String,
        /// Serial of the certificate that it presented.
        presented: Serial,
        /// The newest serial on record. It must be unchanged when this decision is recorded.
        expected: Serial,
        /// The verified request.
        csr: Csr,
    },
    /// The same request was granted before; its certificate is issued or about to be.
    Again {
        /// The node.
        node_id: String,
        /// The new key.
        key: PublicKeyDigest,
    },
    /// Record it for an operator to approve.
    Wait {
        /// The node.
        node_id: String,
        /// The certificate that it presented.
        presented: KnownCertificate,
        /// Why.
        reason: ReclaimWait,
    },
    /// Refuse.
    Refuse(ReclaimRefusal),
}

/// Why a return is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReclaimRefusal {
    /// Nothing binds the proof to a connection.
    #[error(
        "the proof is bound to no TLS 1.3 connection; connect to a manager directly, and update \
         the managers that relay calls"
    )]
    NoBinding,
    /// The clocks disagree.
    #[error(
        "this node's clock is {} {} the manager's ({} here, {} there), and at most 5 min is \
         tolerated; set the clock of the host that is wrong",
        duration_text(*ahead), if ahead.is_negative() { "behind" } else { "ahead of" },
        time_text(*there), time_text(*there - *ahead)
    )]
    Skew {
        /// By how much the node is ahead.
        ahead: Duration,
        /// The node's time.
        there: OffsetDateTime,
    },
    /// The certificate cannot be read.
    #[error("the node's former certificate cannot be used: {0}")]
    Certificate(#[from] IdentityError),
    /// It is of another cluster.
    #[error(
        "the node's former certificate is of another cluster; run `docker swarm leave --force` on \
         the node, then join it with a token of this cluster"
    )]
    OtherCluster,
    /// Its issuer is neither a current nor a former CA of this cluster.
    #[error(
        "the node's former certificate was not issued by this cluster; run `docker swarm leave \
         --force` on the node, then join it with a token of this cluster"
    )]
    UnknownIssuer,
    /// Its issuer's key is compromised.
    #[error(
        "the root that issued the node's former certificate was declared compromised, so that it \
         proves nothing; run `docker swarm leave --force` on the node, then join it with a token"
    )]
    CompromisedIssuer,
    /// The signature is wrong: another key, another connection, another request.
    #[error(
        "the proof is not signed by the key of the node's former certificate for this connection \
         and request"
    )]
    BadProof,
    /// The request for a new certificate is not acceptable.
    #[error(transparent)]
    Csr(#[from] CsrError),
    /// The node was removed, or never existed.
    #[error(
        "node {node_id} was removed from swarm; run `docker swarm leave --force` on that node, \
         then join with a token to come back as a new node"
    )]
    Removed {
        /// Which.
        node_id: String,
    },
    /// The node is not admitted.
    #[error("node {node_id} is not admitted to the swarm")]
    NotAccepted {
        /// Which.
        node_id: String,
    },
    /// The certificate was revoked.
    #[error(
        "the certificate of node {node_id} was revoked; run `docker swarm leave --force` on that \
         node, then join with a token"
    )]
    Revoked {
        /// Which.
        node_id: String,
    },
    /// An older certificate, as from a copy or backup of the node's disk.
    #[error(
        "the certificate of node {node_id} was replaced by a newer one since, so that this host \
         may be a copy of that node; run `docker swarm leave --force` on the one that is not \
         wanted, then join it with a token"
    )]
    PossibleClone {
        /// Which.
        node_id: String,
        /// Serial of the certificate that it presented.
        serial: Serial,
    },
    /// The new key is the old one, or belongs to another node.
    #[error("the new certificate is asked for with a key that is in use; make a new key")]
    KeyInUse,
}

/// Decides whether a node gets a new certificate by proof of possession.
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

fn decide(
    request: &ReclaimRequest<'_>,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> Result<ReclaimDecision, ReclaimRefusal> {
    // 1. Cheap checks: the connection, the time, the cluster that the certificate names.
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
    // 2. The proof, before an answer depends on the cluster's records.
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
    // 3. The issuer, which must be on the cluster's record.
    let (issuer, old_key) = issuer_of(&leaf, view.issuers)?;
    if issuer.compromised {
        return Err(ReclaimRefusal::CompromisedIssuer);
    }
    let presented = KnownCertificate {
        serial: identity.serial,
        public_key: old_key,
    };
    // 4. The node's current record.
    let record = record_of(&identity, view)?;
    let Some(newest) = record.newest else {
        return Err(possible_clone(&identity));
    };
    if newest != presented && record.in_use != Some(presented) {
        return Err(possible_clone(&identity));
    }
    // 5. The new key.
    let csr = Csr::parse(request.csr_pem)?;
    let new_key = csr.public_key_digest();
    let holder = view.nodes.node_of_key(&new_key);
    if new_key == old_key || holder.is_some_and(|holder| holder != identity.node_id) {
        return Err(ReclaimRefusal::KeyInUse);
    }
    let former = record
        .last_reclaim
        .filter(|former| former.presented == presented.serial && newest != presented);
    if newest.public_key == new_key && former.is_some() {
        return Ok(ReclaimDecision::Again {
            node_id: identity.node_id,
            key: new_key,
        });
    }
    // 6. Within the window no approval is needed.
    let reason = match former {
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

fn check_time(unix_seconds: i64, now: OffsetDateTime) -> Result<(), ReclaimRefusal> {
    let there =
        OffsetDateTime::from_unix_timestamp(unix_seconds).map_err(|_| ReclaimRefusal::BadProof)?;
    let ahead = there - now;
    if ahead.unsigned_abs() > RECLAIM_SKEW.unsigned_abs() {
        return Err(ReclaimRefusal::Skew { ahead, there });
    }
    Ok(())
}

/// The recorded issuer that signed this certificate, and the key that it certifies.
fn issuer_of<'i>(
    leaf: &CertificateDer<'_>,
    issuers: &'i [KnownIssuer],
) -> Result<(&'i KnownIssuer, PublicKeyDigest), ReclaimRefusal> {
    let Ok(([], certificate)) = X509Certificate::from_der(leaf) else {
        return Err(IdentityError::Malformed.into());
    };
    let key = PublicKeyDigest::of_spki(certificate.public_key().raw);
    let signed = |known: &&KnownIssuer| is_signed_by(&certificate, &known.issuer);
    // A root that was in use twice has two records. It is compromised if either says so.
    let mut found = issuers.iter().filter(signed);
    let first = found.next().ok_or(ReclaimRefusal::UnknownIssuer)?;
    Ok((found.find(|known| known.compromised).unwrap_or(first), key))
}

fn record_of(
    identity: &NodeIdentity,
    view: &ReclaimView<'_>,
) -> Result<ReclaimRecord, ReclaimRefusal> {
    let node_id = || identity.node_id.clone();
    if view.nodes.is_removed(&identity.node_id) {
        return Err(ReclaimRefusal::Removed { node_id: node_id() });
    }
    let record = view
        .nodes
        .node(&identity.node_id)
        .ok_or_else(|| ReclaimRefusal::Removed { node_id: node_id() })?;
    if !record.accepted {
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

/// Whether this is probably the same host, whose response was lost.
fn is_retry(former: &LastReclaim, addr: &str, now: OffsetDateTime) -> bool {
    former.addr == addr && (now - former.at).unsigned_abs() <= RECLAIM_RETRY.unsigned_abs()
}

fn outside_window(
    identity: &NodeIdentity,
    issuer: &KnownIssuer,
    view: &ReclaimView<'_>,
    now: OffsetDateTime,
) -> Option<ReclaimWait> {
    // A certificate that is still valid needs no window: the node could renew with it as well.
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
