//! Records about nodes whose certificates are no longer valid, and the lifetimes of those records.
//!
//! `waxseal_ca::node::reclaim` decides whether a node may rejoin.

use std::time::Duration;

use prost_types::Timestamp;
use time::OffsetDateTime;
use waxseal_ca::{IssuerInfo, node::reclaim::KnownIssuer};

use super::signing_ca::SigningCa;
use crate::{
    CertificateStatus, Record,
    objects::{
        Cluster, Node, PendingReturn, PossibleClone,
        timestamps::{date_time, instant},
    },
    state::{State, replay_levels::TRUST_LEVEL},
};

/// Default rejoin window: a node can rejoin without operator approval for 30 days after its
/// certificate becomes invalid.
///
/// A 90-day certificate has at least a fifth of its lifetime left when renewal is due, so a host
/// has been offline for seven weeks or more when the window closes. That outlasts a repair or a
/// vacation. The cost of a longer window is that a discarded disk stays usable for just as long.
pub const DEFAULT_REJOIN_WINDOW: Duration = Duration::from_hours(30 * 24);
/// Maximum rejoin window: 100 years, which is also the maximum certificate lifetime.
pub const MAX_REJOIN_WINDOW: Duration = Duration::from_hours(100 * 365 * 24);
/// How long after its last request a node is still shown as waiting for approval.
pub const PENDING_REJOIN_LIFETIME: Duration = Duration::from_hours(7 * 24);
/// How long a possible clone is shown after it was last seen.
pub const CLONE_RECORD_LIFETIME: Duration = Duration::from_hours(30 * 24);
/// While a possible clone keeps connecting, its record is refreshed at least this often.
const CLONE_REFRESH_INTERVAL: Duration = Duration::from_mins(20);
/// Maximum number of nodes waiting for approval, chosen so that a person can still review them.
pub const MAX_PENDING_REJOINS: usize = 256;
/// Lifetime of an operator's approval.
pub const APPROVAL_LIFETIME: Duration = Duration::from_hours(24);

/// Returns how long after its certificate becomes invalid a node can rejoin without operator
/// approval. Zero means that approval is always required.
pub fn rejoin_window(cluster: &Cluster) -> Duration {
    let window = cluster.return_window;
    window
        .and_then(|window| Duration::try_from(window).ok())
        .unwrap_or(DEFAULT_REJOIN_WINDOW)
}

/// Returns the node's pending rejoin request, or `None` if it has none or the request has expired.
pub fn pending_rejoin<'n>(node: &'n Node, now: &Timestamp) -> Option<&'n PendingReturn> {
    let life = i64::try_from(PENDING_REJOIN_LIFETIME.as_secs()).unwrap_or(i64::MAX);
    let is_live = |pending: &&PendingReturn| {
        let asked = pending.asked_at.as_ref();
        asked.is_some_and(|asked| asked.seconds.saturating_add(life) > now.seconds)
    };
    node.pending_return.as_ref().filter(is_live)
}

/// Returns true if the node is waiting with a key that the cluster can't verify. An operator must
/// then name both the node and the key.
pub fn has_unverified_key(node: &Node, now: &Timestamp) -> bool {
    pending_rejoin(node, now).is_some_and(|pending| pending.is_unverified)
}

/// Returns the record of another host that presented this node's certificate, unless it expired.
pub fn possible_clone<'n>(node: &'n Node, now: &Timestamp) -> Option<&'n PossibleClone> {
    let life = i64::try_from(CLONE_RECORD_LIFETIME.as_secs()).unwrap_or(i64::MAX);
    let is_live = |clone: &&PossibleClone| {
        let at = clone.at.as_ref();
        at.is_some_and(|at| at.seconds.saturating_add(life) > now.seconds)
    };
    node.possible_clone.as_ref().filter(is_live)
}

/// Returns the nodes that may have been cloned, because another host is presenting their identity.
pub fn active_clones<'s>(state: &'s State, now: &Timestamp) -> impl Iterator<Item = &'s Node> {
    let refresh = i64::try_from(CLONE_REFRESH_INTERVAL.as_secs()).unwrap_or(i64::MAX);
    let since = now.seconds.saturating_sub(refresh);
    state.nodes().map(|node| &**node).filter(move |node| {
        let seen = node.possible_clone.as_ref().and_then(|clone| clone.at);
        seen.is_some_and(|at| at.seconds > since)
    })
}

/// Returns true if an operator has approved the holder of this key to rejoin as this node.
pub fn is_approved(node: &Node, public_key_digest: &[u8], now: &Timestamp) -> bool {
    node.return_approval.as_ref().is_some_and(|approval| {
        let counts = |until| instant(until) > instant(now);
        approval.public_key_digest == public_key_digest
            && approval.until.as_ref().is_some_and(counts)
    })
}

/// Returns true if a node may rejoin with this certificate. It must be the node's newest
/// certificate or, if the node hasn't used that one yet, the certificate from its latest session.
pub fn may_rejoin_with(node: &Node, serial: &[u8]) -> bool {
    let newest = node.certificate.as_ref().map(|newest| &newest.serial);
    let in_use = node.in_use.as_ref().map(|in_use| &in_use.serial);
    !serial.is_empty()
        && [newest, in_use]
            .into_iter()
            .flatten()
            .any(|known| known == serial)
}

/// Returns the key digest of a certificate that was issued after the node's latest session. The
/// node still has that certificate if it renewed again right away and the response was lost.
pub fn unused_key(state: &State, node_id: &str, serial: &[u8]) -> Option<[u8; 32]> {
    let record = state
        .certificate(serial)
        .filter(|_| state.feature_level() >= TRUST_LEVEL)?;
    (*record.node_id == *node_id && record.used_at == 0 && record.superseded_at == 0)
        .then_some(record.public_key)
}

/// Returns true if a certificate has no record, and a restore or a forced new cluster could be the
/// reason. A node can rejoin with such a certificate only if an operator approves its key.
pub fn may_have_lost_record(state: &State, serial: &[u8]) -> bool {
    state.feature_level() >= TRUST_LEVEL
        && state
            .cluster()
            .is_some_and(|cluster| cluster.history_gap.is_some())
        && state.certificate(serial).is_none()
}

/// Returns true if a node has no valid certificate because an operator revoked it.
pub fn is_revoked(state: &State, node: &Node, now: OffsetDateTime) -> bool {
    let newest = node.certificate.as_ref();
    let newest = newest.and_then(|newest| state.certificate(&newest.serial));
    let standing = |record: &Record| record.status_at(now.unix_timestamp());
    newest.is_some_and(|newest| standing(newest) == CertificateStatus::Revoked)
        && !state
            .certificates_of(&node.id)
            .any(|record| standing(record) == CertificateStatus::Valid)
}

/// Returns the cluster's issuers: the current root, the next root during a rotation, and all
/// previous issuers.
pub fn known_issuers(cluster: &Cluster) -> Vec<KnownIssuer> {
    let current = |issuer| KnownIssuer {
        issuer,
        retired_at: None,
        compromised: false,
    };
    // If the operator supplied the root, accept only the intermediate that this cluster signs with.
    let cas = [Some(SigningCa::current(cluster)), SigningCa::next(cluster)];
    let in_use = cas.into_iter().flatten().flat_map(|ca| {
        let issuers = parse_known_issuers(ca.certificate(), current);
        issuers.into_iter().take(1)
    });
    let past = cluster.past_roots.iter().flat_map(|past| {
        let retired_at = past.retired_at.as_ref().and_then(date_time);
        parse_known_issuers(&past.ca_cert, move |issuer| KnownIssuer {
            issuer,
            retired_at,
            compromised: past.compromised,
        })
    });
    let earlier = cluster.past_roots.iter().flat_map(|past| &past.issuers);
    let below = cluster.past_issuers.iter().chain(earlier).flat_map(|past| {
        let retired_at = past.retired_at.as_ref().and_then(date_time);
        let issuers = parse_known_issuers(&past.cert, move |issuer| KnownIssuer {
            issuer,
            retired_at,
            compromised: past.compromised,
        });
        issuers.into_iter().take(1)
    });
    in_use.chain(below).chain(past).collect()
}

/// Returns one issuer per certificate, or none if the PEM can't be parsed.
fn parse_known_issuers(
    pem: &[u8],
    as_known: impl Fn(IssuerInfo) -> KnownIssuer,
) -> Vec<KnownIssuer> {
    let issuers = IssuerInfo::all_from_pem(pem).unwrap_or_default();
    issuers.into_iter().map(as_known).collect()
}
