//! Changes of the cluster's root, as pure functions from one cluster object to the next.

use prost_types::Timestamp;
use time::OffsetDateTime;
use waxseal_ca::{
    BundleDigest, IssuerInfo, IssuerRules, JoinTokens, PublicKeyDigest, Role, RootAuthority,
    RootAuthorityError, TOKEN_SECRET_BYTES, TrustBundle, rotation::NewRoot,
};

use crate::{
    objects::{
        Cluster, JoinTokens as TokenTexts, Laggards, PastIssuer, PastRoot, RootCa, RootRotation,
        timestamps::date_time,
    },
    state::feature_level::ISSUERS_LEVEL,
    trust::reclaim::{DEFAULT_RETURN_WINDOW, return_window},
};

/// Limit on the recorded past roots, and thus on the length of a chain from one to the present
/// root.
pub const MAX_PAST_ROOTS: usize = 16;
/// Most former issuers on record below one root. Certificates of an issuer that drops out are
/// refused, because nodes accept only the issuers on record.
const MAX_PAST_ISSUERS: usize = 16;
/// Most roots on record whose rotation was aborted. These are refused by key, so that one that
/// drops out would be accepted again: the limit is higher than the number of rotations that an
/// operator starts and aborts.
const MAX_PAST_TARGETS: usize = 64;
/// Time after which certificates of an issuer with a compromised key are refused, even if nodes
/// have not renewed, unless the operator sets a deadline. A rotation has the same default.
pub const COMPROMISED_END: time::Duration = time::Duration::minutes(10);

/// Options of a rotation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RotationOptions {
    /// The treatment of nodes that have not renewed by the deadline.
    pub laggards: Laggards,
    /// `None` means no deadline.
    pub deadline: Option<Timestamp>,
    /// Most nodes that renew at the same time; 0 leaves the number to the leader.
    pub pace: u32,
    /// The key of the replaced root is compromised.
    pub compromised: bool,
}

/// The secrets of the join tokens for a new root: for workers, for managers.
pub type TokenSecrets = [[u8; TOKEN_SECRET_BYTES]; 2];

/// The root of newly issued certificates: the new root while the root rotates.
pub fn signing_root(root: &RootCa) -> &[u8] {
    match &root.root_rotation {
        Some(rotation) => &rotation.ca_cert,
        None => &root.ca_cert,
    }
}

/// PEM that begins with the certificate of the CA that signs for nodes: the new root while the root
/// rotates, else the operator's intermediate, else the root. Empty if there is none.
pub fn signing_certificate(cluster: &Cluster) -> &[u8] {
    let Some(root) = &cluster.root_ca else {
        return &[];
    };
    match (&root.root_rotation, cluster.signing_way.as_slice()) {
        (None, chain) if !chain.is_empty() => chain,
        _ => signing_root(root),
    }
}

/// Subject and key of the CA that signs for nodes; `None` if that is a root which is not valid at
/// `now`.
pub fn signing_issuer(cluster: &Cluster, now: OffsetDateTime) -> Option<IssuerInfo> {
    let pem = signing_certificate(cluster);
    let is_below = cluster.root_ca.as_ref()?.root_rotation.is_none();
    if is_below && !cluster.signing_way.is_empty() {
        return IssuerInfo::all_from_pem(pem).ok()?.into_iter().next();
    }
    let root = TrustBundle::from_pem(pem, now).ok()?;
    Some(root.issuer_info().clone())
}

/// The CA with a key in the state: a root, or the first intermediate of `issuer_chain` below it.
///
/// # Errors
/// If key and certificate do not belong together, or the certificate is not valid at `now`.
pub fn local_authority(
    root: &[u8],
    issuer_chain: &[u8],
    key: &[u8],
    now: OffsetDateTime,
) -> Result<RootAuthority, RootAuthorityError> {
    match issuer_chain {
        [] => RootAuthority::from_pem(root, key, now),
        chain => RootAuthority::intermediate_from_pem(&[chain, root].concat(), key, now),
    }
}

/// Changes the CA that signs for nodes and keeps the root. `chain_pem` leads from the new issuer to
/// the root; if it is empty, the root itself signs. `key_pem` is the issuer's key, and empty with
/// an external CA. A running rotation is aborted.
///
/// If the keys of former issuers are `compromised`, their certificates stay valid until the nodes
/// that are present have renewed, and until the deadline at most.
pub fn change_issuer(
    cluster: &mut Cluster,
    key_pem: &str,
    chain_pem: &str,
    options: RotationOptions,
    now: Timestamp,
) {
    // 1. Remember who has signed until now. A running rotation is aborted first, which records its
    // new root.
    abort_rotation(cluster, now);
    let old = past_issuer(signing_certificate(cluster), now);
    chain_pem.as_bytes().clone_into(&mut cluster.signing_way);
    // Errors of the former external CA no longer matter.
    cluster.signer_trouble = None;
    let root = cluster.root_ca.get_or_insert_default();
    key_pem.as_bytes().clone_into(&mut root.ca_key);
    // 2. The present issuer must not be listed as a former one.
    let after = PublicKeyDigest::of_certificate_pem(signing_certificate(cluster));
    if old.key != after.map_or_else(Vec::new, |key| key.as_bytes().to_vec()) {
        record_issuer(cluster, old);
    }
    forget_issuer(cluster, after);
    // 3. A compromise may be reported later, and applies to all former issuers: nobody knows which
    // keys leaked.
    if options.compromised {
        let end = options.deadline.or_else(|| Some(default_closing_time(now)));
        for past in cluster.past_issuers.iter_mut().filter(|past| !past.closed) {
            past.compromised = true;
            let earlier = past
                .closes_at
                .filter(|at| end.is_none_or(|end| at.seconds < end.seconds));
            past.closes_at = earlier.or(end);
        }
    }
}

fn default_closing_time(now: Timestamp) -> Timestamp {
    let seconds = now.seconds.saturating_add(COMPROMISED_END.whole_seconds());
    Timestamp { seconds, ..now }
}

/// Aborts a running rotation and keeps the present root. Certificates from the cancelled root stay
/// valid until their nodes have renewed.
pub fn abort_rotation(cluster: &mut Cluster, now: Timestamp) {
    let root = cluster.root_ca.as_mut();
    let Some(rotation) = root.and_then(|root| root.root_rotation.take()) else {
        return;
    };
    cluster.signer_trouble = None;
    // Older managers cannot read this record. They have no other issuers either.
    if cluster.feature_level >= ISSUERS_LEVEL {
        let target = PastIssuer {
            target: true,
            ..past_issuer(&rotation.ca_cert, now)
        };
        record_issuer(cluster, target);
    }
}

fn past_issuer(cert_pem: &[u8], now: Timestamp) -> PastIssuer {
    let key = PublicKeyDigest::of_certificate_pem(cert_pem);
    PastIssuer {
        cert: cert_pem.to_vec(),
        key: key.map_or_else(Vec::new, |key| key.as_bytes().to_vec()),
        retired_at: Some(now),
        ..PastIssuer::default()
    }
}

fn record_issuer(cluster: &mut Cluster, issuer: PastIssuer) {
    let key = key_of(&issuer);
    forget_issuer(cluster, key);
    let (is_target, most) = match issuer.target {
        true => (true, MAX_PAST_TARGETS),
        false => (false, MAX_PAST_ISSUERS),
    };
    cluster.past_issuers.push(issuer);
    let alike = |past: &PastIssuer| past.target == is_target;
    let count = cluster
        .past_issuers
        .iter()
        .filter(|past| alike(past))
        .count();
    if count > most
        && let Some(oldest) = cluster.past_issuers.iter().position(alike)
    {
        cluster.past_issuers.remove(oldest);
    }
}

/// Removes a key from the former issuers, because it signs again.
fn forget_issuer(cluster: &mut Cluster, key: Option<PublicKeyDigest>) {
    let is_it = |past: &PastIssuer| key.is_some() && key_of(past) == key;
    cluster.past_issuers.retain(|past| !is_it(past));
}

fn key_of(past: &PastIssuer) -> Option<PublicKeyDigest> {
    match <[u8; 32]>::try_from(past.key.as_slice()) {
        Ok(key) => Some(PublicKeyDigest::from_bytes(key)),
        Err(_) => PublicKeyDigest::of_certificate_pem(&past.cert),
    }
}

/// Progress of nodes in renewing their certificates with the present issuer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    /// Some of the present nodes have not renewed.
    Some,
    /// All present nodes have renewed.
    Present,
    /// All nodes have renewed.
    All,
}

/// Closes former issuers below the root whose certificates no node needs any longer, and those
/// whose closing time has come at `now`; without `now` the latter wait. `None` if there are none to
/// close.
pub fn close_issuers(
    cluster: &Cluster,
    renewed: Renewed,
    now: Option<OffsetDateTime>,
) -> Option<Cluster> {
    let is_over = |past: &PastIssuer| {
        let needed = match renewed {
            Renewed::Some => true,
            Renewed::Present => !past.compromised,
            Renewed::All => false,
        };
        let ended = closing_time(past).is_some_and(|at| now.is_some_and(|now| now >= at));
        !past.closed && (!needed || ended)
    };
    if !cluster.past_issuers.iter().any(is_over) {
        return None;
    }
    let mut new = cluster.clone();
    for past in new.past_issuers.iter_mut().filter(|past| is_over(past)) {
        past.closed = true;
    }
    Some(new)
}

/// The time when a former issuer closes even if nodes have not renewed, if there is one.
pub fn closing_time(past: &PastIssuer) -> Option<OffsetDateTime> {
    let time = |at: &Option<_>| at.as_ref().and_then(date_time);
    let retired = time(&past.retired_at).filter(|_| past.compromised);
    time(&past.closes_at).or_else(|| retired.map(|at| at + COMPROMISED_END))
}

/// The rules for accepting issuers in this cluster.
pub fn issuer_rules(cluster: &Cluster) -> IssuerRules {
    IssuerRules {
        only: pinned_issuers(cluster),
        refused: refused_issuers(cluster),
    }
}

/// The only issuer keys that are accepted, if other CAs below the trusted root could sign too:
/// those of the operator's intermediate, of former issuers below the same root, and of the new root
/// during a rotation.
///
/// `None` if the root itself signs and always has. A node that is away during a rotation does not
/// know the new root yet, so it must not be told to accept only the former issuers.
fn pinned_issuers(cluster: &Cluster) -> Option<Vec<PublicKeyDigest>> {
    let has_others = cluster.past_issuers.iter().any(|past| !past.target);
    if cluster.signing_way.is_empty() && !has_others {
        return None;
    }
    let below: &[u8] = match (cluster.signing_way.as_slice(), &cluster.root_ca) {
        ([], Some(root)) => &root.ca_cert,
        (chain, _) => chain,
    };
    let past = cluster.past_issuers.iter().filter(|past| !past.closed);
    let own = [below, signing_certificate(cluster)].into_iter();
    let own = own.filter_map(PublicKeyDigest::of_certificate_pem);
    let mut keys: Vec<PublicKeyDigest> = own.chain(past.filter_map(key_of)).collect();
    keys.dedup();
    Some(keys)
}

/// Keys that the trusted root has cross-signed, but that must not issue certificates: those of
/// aborted rotations and, if the cluster returned to an earlier root, those of the roots in
/// between.
fn refused_issuers(cluster: &Cluster) -> Vec<PublicKeyDigest> {
    let Some(root) = &cluster.root_ca else {
        return Vec::new();
    };
    let closed = |past: &&PastIssuer| past.target && past.closed;
    let closed = cluster.past_issuers.iter().filter(closed);
    let mut keys: Vec<_> = closed.filter_map(key_of).collect();
    if cluster.past_roots.is_empty() {
        return keys;
    }
    let key = PublicKeyDigest::of_certificate_pem;
    let (present, signs) = (key(&root.ca_cert), key(signing_root(root)));
    let former: Vec<_> = cluster
        .past_roots
        .iter()
        .map(|past| key(&past.ca_cert))
        .collect();
    if let Some(before) = former.iter().rposition(|past| *past == present) {
        let since = former.into_iter().skip(before + 1);
        keys.extend(since.filter(|past| *past != signs).flatten());
    }
    keys
}

/// Returns true if certificates of a former issuer are no longer accepted.
pub fn is_closed_issuer(cluster: &Cluster, key: &PublicKeyDigest) -> bool {
    let past = |past: &PastIssuer| past.closed && key_of(past).as_ref() == Some(key);
    cluster.past_issuers.iter().any(past)
}

/// Returns true if certificates of a former issuer are accepted only if they are on record, because
/// the cluster no longer controls its key.
pub fn signs_on_record_only(cluster: &Cluster, key: &PublicKeyDigest) -> bool {
    let past = |past: &PastIssuer| {
        (past.closed || past.target || past.compromised) && key_of(past).as_ref() == Some(key)
    };
    cluster.past_issuers.iter().any(past)
}

/// Starts a rotation, in place of a running one. The issuer changes now; trust and join tokens
/// change when the rotation finishes.
pub fn start_rotation(
    cluster: &mut Cluster,
    new: &NewRoot,
    options: RotationOptions,
    now: Timestamp,
) {
    abort_rotation(cluster, now);
    let key = PublicKeyDigest::of_certificate_pem(new.cert_pem.as_bytes());
    forget_issuer(cluster, key);
    let root = cluster.root_ca.get_or_insert_default();
    root.root_rotation = Some(RootRotation {
        ca_cert: new.cert_pem.as_bytes().to_vec(),
        ca_key: new.key_pem.as_bytes().to_vec(),
        cross_signed_ca_cert: new.cross_signed_pem.as_bytes().to_vec(),
        started_at: Some(now),
        deadline: options.deadline,
        laggards: options.laggards.into(),
        pace: options.pace,
        compromised: options.compromised,
    });
}

/// Returns true if the cross-signed certificate that leads from a former root to its successor is
/// still kept: for the return window, but at least for the default one. A shorter window only lets
/// an operator decide earlier.
pub fn leads_on(past: &PastRoot, cluster: &Cluster, now: OffsetDateTime) -> bool {
    let window = return_window(cluster).max(DEFAULT_RETURN_WINDOW);
    let retired_at = past.retired_at.as_ref().and_then(date_time);
    retired_at.is_none_or(|at| (now - at).max(time::Duration::ZERO).unsigned_abs() <= window)
}

/// Drops cross-signed certificates that are no longer kept, as [`leads_on`] decides. `None` if
/// there are none to drop.
pub fn forget_ways(cluster: &Cluster, now: OffsetDateTime) -> Option<Cluster> {
    let is_over = |past: &PastRoot| !past.cross_signed.is_empty() && !leads_on(past, cluster, now);
    if !cluster.past_roots.iter().any(is_over) {
        return None;
    }
    let mut new = cluster.clone();
    for past in new.past_roots.iter_mut().filter(|past| is_over(past)) {
        past.cross_signed.clear();
    }
    Some(new)
}

/// Finishes a rotation: trust and join tokens change too. `None` if no rotation runs.
pub fn finish_rotation(
    cluster: &Cluster,
    secrets: &TokenSecrets,
    now: Timestamp,
) -> Option<Cluster> {
    let mut new = cluster.clone();
    let root = new.root_ca.as_mut()?;
    let rotation = root.root_rotation.take()?;
    let digest = BundleDigest::of(&rotation.ca_cert);
    let tokens = JoinTokens::generate(digest, &secrets[0], &secrets[1]);
    let text = |role| tokens.token(role).expose_text().to_owned();
    let old_cert = std::mem::replace(&mut root.ca_cert, rotation.ca_cert);
    root.ca_key = rotation.ca_key;
    root.ca_cert_hash = digest.to_string();
    root.join_tokens = Some(TokenTexts {
        worker: text(Role::Worker),
        manager: text(Role::Manager),
    });
    new.past_roots.push(PastRoot {
        ca_cert: old_cert,
        cross_signed: rotation.cross_signed_ca_cert,
        since: new.root_since,
        retired_at: Some(now),
        compromised: rotation.compromised,
    });
    if rotation.compromised {
        // The holder of that root's key could have signed other chains up to it, too.
        for past in &mut new.past_roots {
            past.cross_signed.clear();
        }
    }
    new.signer_trouble = None;
    // Issuers below the replaced root are no longer accepted anyway. Roots that it cross-signed
    // stay on record, because it may become the cluster's root again.
    new.past_issuers.retain(|past| past.target);
    for past in &mut new.past_issuers {
        past.closed = true;
    }
    let over = new.past_roots.len().saturating_sub(MAX_PAST_ROOTS);
    new.past_roots.drain(..over);
    new.root_since = Some(now);
    Some(new)
}

#[cfg(test)]
#[path = "root_tests.rs"]
mod tests;
