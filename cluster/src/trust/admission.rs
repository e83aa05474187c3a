//! Decides which peers a node talks to.
//!
//! [`admit`] decides whether a manager accepts, delays, or rejects a call. The gRPC errors describe
//! its result, and `waxseal node returns` and the findings list the same [`blockers`].
//! [`admit_manager`] decides in the other direction.

use std::sync::Arc;

use time::OffsetDateTime;
use waxseal_ca::{NodeIdentity, PublicKeyDigest, Role, TrustFloor, node::reclaim::KnownIssuer};

use super::{
    floor::has_former_manager,
    history::{self, VerifiedTrust},
    rejoin::{is_approved, known_issuers, pending_rejoin},
};
use crate::{
    CertificateStatus, Record, State, awaits_approval, awaits_own_engine, is_closed_issuer,
    objects::{CertificateOrigin, Cluster, Node, NodeRole},
    requires_certificate_record, timestamp,
};

/// Allows for clock skew and rounding when comparing the start times of two certificates.
const ISSUER_CLOCK_MARGIN_SECS: i64 = 5 * 60;

/// The decision on a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The peer may proceed.
    Accept,
    /// The peer may be accepted later, without a new identity.
    Wait(Blocker),
    /// The peer isn't accepted with this certificate.
    Reject(Rejection),
}

/// Why a peer must wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocker {
    /// An operator must approve the node's key.
    KeyApproval,
    /// The node's record comes from a backup, and an operator must approve the node.
    Restored,
    /// The node's tasks have secret or config values that the managers have lost.
    UnsavedValues,
    /// The peer looks like the engine of a manager that was taken over, but this state may be
    /// outdated.
    MovingEngine,
}

/// Why a peer is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The certificate belongs to a different cluster, which may share this cluster's root.
    OtherCluster,
    /// The node was removed.
    Removed,
    /// The cluster has no record of the node.
    UnknownNode,
    /// The certificate's issuer is no longer accepted.
    RetiredIssuer,
    /// The certificate's serial number was issued to another node.
    ForeignSerial,
    /// The certificate was revoked.
    Revoked,
    /// The node uses a newer certificate.
    Superseded,
    /// The certificate has expired, which can happen while its connection is open.
    Expired,
    /// The peer is the engine of a manager that was taken over, and may only be redirected.
    MovingEngine,
    /// The node's record has the other role.
    RoleChanged,
    /// Only managers may make the call.
    NotAManager,
}

/// What the peer wants to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Open a connection. Each call on that connection is decided separately.
    Connect,
    /// Replace or give up its certificate, which may have an outdated role.
    Certificate,
    /// Act as a node.
    Member,
    /// Act as a manager toward the leader.
    Manager,
    /// Make a Raft call to a manager whose state may be outdated.
    Raft,
    /// Receive this manager's calls.
    Serve,
}

/// A peer with a verified certificate, and what this manager knows about it beyond its own state.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    /// The identity in the certificate.
    pub identity: &'a NodeIdentity,
    /// The certificate's key, which is needed only if the certificate has no record.
    pub key: Option<PublicKeyDigest>,
    /// True if the certificate is this manager's own, or if another manager has vouched for it in
    /// the trust history.
    pub is_vouched_for: bool,
    /// Whether a newer state lists the node as a manager, or `None` if no newer state is known.
    pub is_newer_manager: Option<bool>,
    /// True if this state may lack the peer's records, and nothing can prove whether it does.
    pub may_be_missed: bool,
}

impl<'a> From<&'a NodeIdentity> for Peer<'a> {
    fn from(identity: &'a NodeIdentity) -> Peer<'a> {
        Peer {
            identity,
            key: None,
            is_vouched_for: false,
            is_newer_manager: None,
            may_be_missed: false,
        }
    }
}

/// Decides whether a manager of this cluster accepts a call from a peer.
pub fn admit(
    state: &State,
    cluster_id: &str,
    peer: Peer<'_>,
    call: Call,
    now: OffsetDateTime,
) -> Admission {
    let checked = check(state, cluster_id, peer, call, now);
    checked.err().unwrap_or(Admission::Accept)
}

fn check(
    state: &State,
    cluster_id: &str,
    peer: Peer<'_>,
    call: Call,
    now: OffsetDateTime,
) -> Result<(), Admission> {
    let reject = |applies: bool, rejection| require(!applies, Admission::Reject(rejection));
    let wait = |applies: bool, blocker| require(!applies, Admission::Wait(blocker));
    let identity = peer.identity;
    let node = state.node(&identity.node_id);
    let is_moving = is_moving_engine(state, identity);
    let has_record = state.certificate(identity.serial.as_bytes()).is_some();
    // 1. Nothing overrides a removal or a revocation. A removed manager still receives the entries
    //    that remove it. Only a command drops an expired ban, so a joining manager's old state can
    //    still list one for a node that has since rejoined and become its leader.
    let is_foreign = identity.cluster_id != cluster_id;
    reject(is_foreign && call != Call::Connect, Rejection::OtherCluster)?;
    let is_removed = state.bans.holds(&identity.node_id, &timestamp(now));
    reject(is_removed && call != Call::Serve, Rejection::Removed)?;
    if (has_record || !peer.is_vouched_for) && !(is_moving && call == Call::Connect) {
        check_certificate(state, identity, now).map_err(Admission::Reject)?;
    }
    if call == Call::Connect {
        return reject(
            node.is_none() && !peer.may_be_missed,
            Rejection::UnknownNode,
        );
    }
    reject(
        now > identity.not_after && call != Call::Serve,
        Rejection::Expired,
    )?;
    // 2. A former manager can sign a certificate for any node, but it can't create the record.
    let is_known = |(node, key): (&Arc<Node>, PublicKeyDigest)| {
        is_approved(node, key.as_bytes(), &timestamp(now))
            || has_imported_key(state, identity, &key, now)
    };
    let may_be_forged = !has_record
        && !peer.is_vouched_for
        && has_former_manager(state)
        && !node.zip(peer.key).is_some_and(is_known);
    // 3. Between managers, this state may be older than the peer's certificate or promotion.
    if matches!(call, Call::Raft | Call::Serve) {
        let is_recorded_manager = node.is_none_or(|node| node.role() == NodeRole::Manager);
        reject(identity.role != Role::Manager, Rejection::NotAManager)?;
        if !has_record && (peer.is_vouched_for || peer.may_be_missed) {
            return Ok(());
        }
        wait(is_moving && !has_record, Blocker::MovingEngine)?;
        wait(may_be_forged, Blocker::KeyApproval)?;
        let is_manager = peer.is_newer_manager.unwrap_or(is_recorded_manager);
        return reject(!is_manager && call == Call::Raft, Rejection::RoleChanged);
    }
    // 4. Otherwise, the node's record decides, so role changes take effect immediately.
    reject(is_moving && !has_record, Rejection::MovingEngine)?;
    let node = node.ok_or(Admission::Reject(Rejection::UnknownNode))?;
    wait(may_be_forged, Blocker::KeyApproval)?;
    wait(awaits_approval(node), Blocker::Restored)?;
    let has_other_role = role_of(node.role()) != identity.role;
    reject(
        has_other_role && call != Call::Certificate,
        Rejection::RoleChanged,
    )?;
    let is_worker = identity.role == Role::Worker;
    reject(is_worker && call == Call::Manager, Rejection::NotAManager)
}

/// Returns true if the node has a valid certificate from Docker's managers with this key and role.
/// Docker can sign one request twice, and store only the certificate that the node didn't receive.
fn has_imported_key(
    state: &State,
    identity: &NodeIdentity,
    key: &PublicKeyDigest,
    now: OffsetDateTime,
) -> bool {
    state.certificates_of(&identity.node_id).any(|record| {
        record.origin == CertificateOrigin::Unknown
            && record.public_key == *key.as_bytes()
            && role_of(record.role) == identity.role
            && record.status_at(now.unix_timestamp()) == CertificateStatus::Valid
            && !has_retired_issuer(state, record)
    })
}

fn require(is_met: bool, otherwise: Admission) -> Result<(), Admission> {
    if is_met { Ok(()) } else { Err(otherwise) }
}

/// Why a node doesn't talk to a manager that has a valid certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Distrust {
    /// The manager didn't respond to the request for its history.
    #[error("it didn't send the cluster's trust history")]
    NoResponse,
    /// The manager's history lacks this node's floor. The node can't tell why.
    #[error(
        "its records are older than this node's, so it is catching up or is no longer a manager"
    )]
    Outdated,
    /// The history is current, but it doesn't vouch for the manager's key.
    #[error("the cluster's managers don't list its key, so it may be a former manager")]
    Unlisted,
}

/// Decides whether a node with this floor talks to the manager that presented `key`. `proof` is the
/// summary that the manager sent, if it verifies from the floor.
///
/// # Errors
/// Returns the reason that the node must try another manager.
pub fn admit_manager(
    floor: &TrustFloor,
    key: Option<&PublicKeyDigest>,
    proof: Option<&VerifiedTrust>,
) -> Result<(), Distrust> {
    let Some(floor) = &floor.link else {
        return Ok(());
    };
    let proof = proof.filter(|trust| trust.checkpoint.number >= floor.number);
    let summary = &proof.ok_or(Distrust::Outdated)?.summary;
    // Anyone can fetch a current summary, so it must name the key that this connection's peer
    // presented.
    let managers = summary.managers.iter().chain(&summary.signer);
    let mut listed = managers.flat_map(|manager| &manager.keys);
    let is_listed =
        listed.any(|manager_key| key.is_some_and(|key| manager_key.digest == key.as_bytes()));
    is_listed.ok_or(Distrust::Unlisted)
}

/// Returns the reasons for blocking a node that only an operator can resolve.
pub fn blockers(state: &State, node: &Node, now: OffsetDateTime) -> Vec<Blocker> {
    let now = timestamp(now);
    let pending = pending_rejoin(node, &now);
    let needs_key =
        pending.is_some_and(|pending| !is_approved(node, &pending.public_key_digest, &now));
    let has_unsaved = node.is_blocked() && !state.unsaved().is_released(node);
    let blockers = [
        needs_key.then_some(Blocker::KeyApproval),
        awaits_approval(node).then_some(Blocker::Restored),
        has_unsaved.then_some(Blocker::UnsavedValues),
    ];
    blockers.into_iter().flatten().collect()
}

/// Checks a certificate against its record. Without a record, only its chain can be checked.
fn check_certificate(
    state: &State,
    identity: &NodeIdentity,
    now: OffsetDateTime,
) -> Result<(), Rejection> {
    match state.certificate(identity.serial.as_bytes()) {
        Some(record) if *record.node_id != *identity.node_id => Err(Rejection::ForeignSerial),
        Some(record) => check_record(state, record, now),
        None => {
            let is_doubtful = |key| {
                let cluster = state.cluster();
                cluster.is_some_and(|cluster| requires_certificate_record(cluster, key))
            };
            if identity.chain_keys.iter().any(is_doubtful) {
                return Err(Rejection::RetiredIssuer);
            }
            Ok(())
        }
    }
}

/// Returns a function that gives a recorded certificate's status for lists. A certificate is valid
/// only if the managers would accept it, which takes more than its own record.
pub fn certificate_statuses(
    state: &State,
    now: OffsetDateTime,
) -> impl Fn(&Record) -> CertificateStatus {
    // A handshake rejects these, unless it recognizes a manager by its key.
    let issuers = state
        .cluster()
        .map_or_else(Vec::new, |cluster| past_root_issuers(cluster));
    move |record| {
        let status = record.status_at(now.unix_timestamp());
        let issuer = record.issuer.as_deref();
        let has_past_root = issuers.iter().any(|key| issuer == Some(key.as_bytes()));
        match status {
            CertificateStatus::Valid if state.is_banned(&record.node_id) => {
                CertificateStatus::Revoked
            }
            CertificateStatus::Valid
                if check_record(state, record, now).is_err()
                    || has_past_root && !is_manager_key(state, record, now) =>
            {
                CertificateStatus::Superseded
            }
            CertificateStatus::Valid if now.unix_timestamp() < record.not_before => {
                CertificateStatus::NotYetValid
            }
            status => status,
        }
    }
}

/// Returns the keys of the past roots and their intermediates, except those that are in use again.
fn past_root_issuers(cluster: &Cluster) -> Vec<PublicKeyDigest> {
    let key = |issuer: &KnownIssuer| PublicKeyDigest::of_spki(&issuer.issuer.public_key_der);
    let (past, current): (Vec<_>, Vec<_>) =
        (known_issuers(cluster).into_iter()).partition(|issuer| issuer.retired_at.is_some());
    let is_under_root = |past: &PublicKeyDigest| {
        cluster
            .past_issuers
            .iter()
            .any(|issuer| issuer.key == past.as_bytes())
            || current.iter().any(|issuer| key(issuer) == *past)
    };
    past.iter()
        .map(key)
        .filter(|key| !is_under_root(key))
        .collect()
}

fn is_manager_key(state: &State, record: &Record, now: OffsetDateTime) -> bool {
    let keys = history::manager_keys(state, &record.node_id, now);
    keys.iter().any(|key| key.key.serial == record.serial)
}

/// Checks that a certificate wasn't revoked or superseded, and that its issuer is still accepted.
fn check_record(state: &State, record: &Record, now: OffsetDateTime) -> Result<(), Rejection> {
    // The quorum may need a manager that hasn't renewed yet, unless its issuer is compromised.
    if has_retired_issuer(state, record) && !is_manager_key(state, record, now) {
        return Err(Rejection::RetiredIssuer);
    }
    match record.status_at(now.unix_timestamp()) {
        CertificateStatus::Revoked => Err(Rejection::Revoked),
        CertificateStatus::Superseded => Err(Rejection::Superseded),
        // A manager can be recognized by the key of an expired certificate.
        CertificateStatus::Requested
        | CertificateStatus::NotYetValid
        | CertificateStatus::Valid
        | CertificateStatus::Expired => Ok(()),
    }
}

fn has_retired_issuer(state: &State, record: &Record) -> bool {
    let issuer = record.issuer.as_deref().and_then(|key| key.try_into().ok());
    let issuer = issuer.map(PublicKeyDigest::from_bytes);
    (state.cluster().zip(issuer)).is_some_and(|(cluster, key)| is_closed_issuer(cluster, &key))
}

/// Returns true if a certificate has no record and isn't older than the node's recorded ones, so it
/// may have been issued in a log entry that this state lacks.
pub fn may_have_missed_certificate(state: &State, identity: &NodeIdentity) -> bool {
    let start = identity.not_before.unix_timestamp();
    let mut records = state.certificates_of(&identity.node_id);
    let newest = records.rfind(|record| record.not_before != 0);
    let is_older =
        newest.is_some_and(|record| start + ISSUER_CLOCK_MARGIN_SECS < record.not_before);
    !is_older && state.certificate(identity.serial.as_bytes()).is_none()
}

/// Returns true for the Docker Engine of a stock manager that was taken over, until it has moved to
/// the gate on its host. It shares its node ID with the daemon there, whose certificates are always
/// recorded with their origin. It may connect, but only to be redirected.
pub fn is_moving_engine(state: &State, identity: &NodeIdentity) -> bool {
    let node = state.node(&identity.node_id);
    let is_stock = || {
        let record = state.certificate(identity.serial.as_bytes());
        record.is_none_or(|record| record.origin == CertificateOrigin::Unknown)
    };
    node.is_some_and(|node| awaits_own_engine(node)) && is_stock()
}

/// Converts a node record's role to a certificate's role.
pub fn role_of(role: NodeRole) -> Role {
    match role {
        NodeRole::Worker => Role::Worker,
        NodeRole::Manager => Role::Manager,
    }
}
