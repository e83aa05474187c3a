//! Changes to the cluster's root, as pure functions from one cluster object to the next.

use prost_types::Timestamp;
use time::OffsetDateTime;
use waxseal_ca::{
    BundleDigest, CaKind, CaValidity, CertificateExpiry, IssuerInfo, IssuerRules, JoinTokens,
    PublicKeyDigest, Role, RootAuthority, RootAuthorityError, TOKEN_SECRET_BYTES, TrustBundle,
    rotation::NewRoot,
};

use crate::{
    TRUST_LEVEL,
    objects::{
        Cluster, JoinTokens as TokenTexts, Laggards, PastIssuer, PastRoot, RootCa, RootRotation,
        timestamps::date_time,
    },
    state::feature_level::ISSUERS_LEVEL,
};

/// Maximum number of recorded past roots, which also limits the length of a chain from a past root
/// to the current root.
pub const MAX_PAST_ROOTS: usize = 16;
/// Maximum number of previous issuers recorded under one root. Nodes accept only recorded issuers,
/// so certificates from an evicted issuer are rejected.
const MAX_PAST_ISSUERS: usize = 16;
/// Maximum number of recorded roots from aborted rotations. These roots are rejected by key, so an
/// evicted root would be accepted again. The limit is therefore higher than the number of rotations
/// that an operator would ever abort.
const MAX_PAST_TARGETS: usize = 64;
/// Default time after which certificates from a compromised issuer are rejected, even if some nodes
/// haven't renewed. The operator can set a deadline instead. Rotations use the same default.
pub const COMPROMISED_TIMEOUT: time::Duration = time::Duration::minutes(10);

/// Options for a root rotation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RotationOptions {
    /// What to do with nodes that haven't renewed by the deadline.
    pub laggards: Laggards,
    /// The deadline for nodes to renew, if any.
    pub deadline: Option<Timestamp>,
    /// Maximum number of nodes that renew concurrently, or 0 to let the leader decide.
    pub pace: u32,
    /// True if the key of the root being replaced is compromised.
    pub compromised: bool,
}

/// The secrets for a new root's worker and manager join tokens, in that order.
pub type TokenSecrets = [[u8; TOKEN_SECRET_BYTES]; 2];

/// Returns the root for newly issued certificates. During a rotation, this is the new root.
pub fn signing_root(root: &RootCa) -> &[u8] {
    match &root.root_rotation {
        Some(rotation) => &rotation.ca_cert,
        None => &root.ca_cert,
    }
}

/// Returns PEM that starts with the certificate of the CA that signs node certificates. During a
/// rotation, that is the new root. Otherwise it is the operator's intermediate, if any, or the
/// root.
pub fn signing_certificate(cluster: &Cluster) -> &[u8] {
    let Some(root) = &cluster.root_ca else {
        return &[];
    };
    match (&root.root_rotation, cluster.signing_way.as_slice()) {
        (None, chain) if !chain.is_empty() => chain,
        _ => signing_root(root),
    }
}

/// Returns the subject and key of the CA that signs node certificates, or `None` if that CA is a
/// root that is not valid at `now`.
pub fn signing_issuer(cluster: &Cluster, now: OffsetDateTime) -> Option<IssuerInfo> {
    let pem = signing_certificate(cluster);
    let is_below = cluster.root_ca.as_ref()?.root_rotation.is_none();
    if is_below && !cluster.signing_way.is_empty() {
        return IssuerInfo::all_from_pem(pem).ok()?.into_iter().next();
    }
    let root = TrustBundle::from_pem(pem, now).ok()?;
    Some(root.issuer_info().clone())
}

/// Loads a CA whose key is in the state: the first intermediate in `issuer_chain`, or else the
/// root.
///
/// # Errors
/// Fails if the key doesn't match the certificate, or if the certificate is not valid at `now`.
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

/// Changes the CA that signs node certificates, keeps the root, and aborts any rotation in
/// progress. `chain_pem` leads from the new issuer to the root, and is empty if the root itself
/// signs. `key_pem` is the issuer's key, and is empty for an external CA.
///
/// If the keys of previous issuers are `compromised`, their certificates stay valid only until all
/// online nodes have renewed or the deadline passes, whichever comes first.
pub fn change_issuer(
    cluster: &mut Cluster,
    key_pem: &str,
    chain_pem: &str,
    options: RotationOptions,
    now: Timestamp,
) {
    let old = past_issuer(trusted_issuer(cluster), now);
    replace_issuer(cluster, old, key_pem, chain_pem, options, now);
}

/// Returns PEM that starts with the CA that signs unless a rotation is in progress.
fn trusted_issuer(cluster: &Cluster) -> &[u8] {
    match (cluster.signing_way.as_slice(), &cluster.root_ca) {
        ([], Some(root)) => &root.ca_cert,
        (chain, _) => chain,
    }
}

fn replace_issuer(
    cluster: &mut Cluster,
    old: PastIssuer,
    key_pem: &str,
    chain_pem: &str,
    options: RotationOptions,
    now: Timestamp,
) {
    // 1. Abort any rotation, which records that rotation's new root, and install the new issuer.
    abort_rotation(cluster, now);
    chain_pem.as_bytes().clone_into(&mut cluster.signing_way);
    // Errors from the previous external CA no longer matter.
    cluster.signer_trouble = None;
    let root = cluster.root_ca.get_or_insert_default();
    key_pem.as_bytes().clone_into(&mut root.ca_key);
    // 2. The current issuer must not be listed as a previous issuer.
    let after = PublicKeyDigest::of_certificate_pem(signing_certificate(cluster));
    if old.key != after.map_or_else(Vec::new, |key| key.as_bytes().to_vec()) {
        record_issuer(cluster, old);
    }
    forget_issuer(cluster, after);
    // 3. A compromise can be reported after the fact. It applies to all previous issuers, because
    //    there is no way to know which keys leaked.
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
    let seconds = now
        .seconds
        .saturating_add(COMPROMISED_TIMEOUT.whole_seconds());
    Timestamp { seconds, ..now }
}

/// Aborts a rotation in progress and keeps the current root. Certificates from the canceled root
/// stay valid until their nodes have renewed.
pub fn abort_rotation(cluster: &mut Cluster, now: Timestamp) {
    let root = cluster.root_ca.as_mut();
    let Some(rotation) = root.and_then(|root| root.root_rotation.take()) else {
        return;
    };
    cluster.signer_trouble = None;
    // Older managers can't read this record, and they don't support other issuers anyway.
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
    let (is_target, most) = if issuer.target {
        (true, MAX_PAST_TARGETS)
    } else {
        (false, MAX_PAST_ISSUERS)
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

/// Removes a key from the previous issuers because it is signing again.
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

/// How many nodes have renewed their certificates with the current issuer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    /// Some online nodes have not renewed.
    Some,
    /// All online nodes have renewed.
    Present,
    /// All nodes have renewed.
    All,
}

/// Stops accepting previous issuers whose certificates are no longer needed and, if `now` is given,
/// issuers whose deadline has passed. Returns `None` if nothing changes.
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

/// Returns when a previous issuer stops being accepted even if nodes haven't renewed, if ever.
pub fn closing_time(past: &PastIssuer) -> Option<OffsetDateTime> {
    let time = |at: &Option<_>| at.as_ref().and_then(date_time);
    let retired = time(&past.retired_at).filter(|_| past.compromised);
    time(&past.closes_at).or_else(|| retired.map(|at| at + COMPROMISED_TIMEOUT))
}

/// Returns this cluster's rules for accepting issuers.
pub fn issuer_rules(cluster: &Cluster) -> IssuerRules {
    IssuerRules {
        only: pinned_issuers(cluster),
        refused: refused_issuers(cluster),
    }
}

/// Returns the lifetime of new node certificates. The configured value is clamped to the allowed
/// range, because a cluster whose state predates the range check must keep running.
pub fn node_certificate_expiry(cluster: &Cluster) -> CertificateExpiry {
    const HOUR: std::time::Duration = std::time::Duration::from_secs(60 * 60);
    let settings = cluster.spec.as_ref().and_then(|it| it.ca_config.as_ref());
    settings
        .and_then(|it| std::time::Duration::try_from(it.node_cert_expiry?).ok())
        .filter(|it| !it.is_zero())
        .and_then(|it| CertificateExpiry::new(it.clamp(HOUR, HOUR * 24 * 365 * 100)).ok())
        .unwrap_or_default()
}

/// Returns the allowlist of issuer keys, for when other CAs under the trusted root could also sign.
/// It contains the operator's intermediate, previous issuers under the same root, and the new root
/// during a rotation.
///
/// Returns `None` if only the root has ever signed. A node that is offline during a rotation
/// doesn't have the new root yet, so it must not be restricted to the previous issuers.
fn pinned_issuers(cluster: &Cluster) -> Option<Vec<PublicKeyDigest>> {
    let has_others = cluster.past_issuers.iter().any(|past| !past.target);
    if cluster.signing_way.is_empty() && !has_others {
        return None;
    }

    let past = cluster.past_issuers.iter().filter(|past| !past.closed);
    let own = [trusted_issuer(cluster), signing_certificate(cluster)].into_iter();
    let own = own.filter_map(PublicKeyDigest::of_certificate_pem);
    let mut keys: Vec<PublicKeyDigest> = own.chain(past.filter_map(key_of)).collect();
    keys.dedup();
    Some(keys)
}

/// Returns the keys that the trusted root has cross-signed but that must not issue certificates.
/// These are the roots of aborted rotations and, if the cluster went back to an earlier root, the
/// roots in between.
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

/// Returns true if certificates from a previous issuer are no longer accepted.
pub fn is_closed_issuer(cluster: &Cluster, key: &PublicKeyDigest) -> bool {
    let past = |past: &PastIssuer| past.closed && key_of(past).as_ref() == Some(key);
    cluster.past_issuers.iter().any(past)
}

/// Returns true if only recorded certificates are accepted from a previous issuer, because the
/// cluster no longer controls its key.
pub fn requires_certificate_record(cluster: &Cluster, key: &PublicKeyDigest) -> bool {
    let past = |past: &PastIssuer| {
        (past.closed || past.target || past.compromised) && key_of(past).as_ref() == Some(key)
    };
    cluster.past_issuers.iter().any(past)
}

/// Starts a rotation, replacing any in progress. The issuer changes immediately. The trusted root
/// and the join tokens change when the rotation finishes.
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

/// Replaces the root at once, without cross-signing. Waxseal nodes follow through the trust
/// history. Other nodes can follow only if the new root [extends](extends_root) the old one.
pub fn replace_root(
    cluster: &mut Cluster,
    authority: &RootAuthority,
    secrets: &TokenSecrets,
    options: RotationOptions,
    now: Timestamp,
) {
    let keeps_key = extends_root(cluster, authority);
    let (key, chain) = (authority.key_pem(), authority.issuer_chain_pem());
    let old_issuer = past_issuer(trusted_issuer(cluster), now);
    let old_cert = install_root(cluster, authority.cert_pem().as_bytes().to_vec(), secrets);
    replace_issuer(cluster, old_issuer, &key, chain, options, now);
    if !keeps_key {
        retire_root(cluster, old_cert, Vec::new(), options.compromised, now);
    }
    if let Some(settings) = cluster.spec.as_mut().and_then(|it| it.ca_config.as_mut()) {
        settings.external_cas.clear();
    }
}

/// Replaces a restored CA that can't sign. Records the old CA so that nodes can rejoin.
pub(crate) fn replace_unusable_root(cluster: &mut Cluster, root: RootCa, now: Timestamp) {
    abort_rotation(cluster, now);
    let intermediate = std::mem::take(&mut cluster.signing_way);
    if !intermediate.is_empty() {
        record_issuer(cluster, past_issuer(&intermediate, now));
    }
    if let Some(old) = cluster.root_ca.replace(root) {
        retire_root(cluster, old.ca_cert.clone(), Vec::new(), false, now);
    }
}

/// Returns true if a CA's root has the same subject and key as the cluster's root.
pub fn extends_root(cluster: &Cluster, authority: &RootAuthority) -> bool {
    let roots = cluster
        .root_ca
        .as_ref()
        .and_then(|it| IssuerInfo::all_from_pem(&it.ca_cert).ok());
    roots.is_some_and(|roots| roots.contains(authority.trust().issuer_info()))
}

/// Returns the validity of the trusted root.
pub fn root_validity(cluster: &Cluster) -> Option<CaValidity> {
    let roots = CaValidity::all_from_pem(CaKind::Root, &cluster.root_ca.as_ref()?.ca_cert);
    roots.into_iter().min_by_key(|root| root.not_after)
}

/// Finishes a rotation by switching the trusted root and the join tokens. Returns `None` if no
/// rotation is in progress.
pub fn finish_rotation(
    cluster: &Cluster,
    secrets: &TokenSecrets,
    now: Timestamp,
) -> Option<Cluster> {
    let mut new = cluster.clone();
    let root = new.root_ca.as_mut()?;
    let rotation = root.root_rotation.take()?;
    root.ca_key = rotation.ca_key;
    let old_cert = install_root(&mut new, rotation.ca_cert, secrets);
    retire_root(
        &mut new,
        old_cert,
        rotation.cross_signed_ca_cert,
        rotation.compromised,
        now,
    );
    Some(new)
}

/// Switches the trusted root and the join tokens, and returns the previous root.
fn install_root(cluster: &mut Cluster, cert: Vec<u8>, secrets: &TokenSecrets) -> Vec<u8> {
    let digest = BundleDigest::of(&cert);
    let tokens = JoinTokens::generate(digest, &secrets[0], &secrets[1]);
    let text = |role| tokens.token(role).expose_text().to_owned();
    cluster.signer_trouble = None;
    let root = cluster.root_ca.get_or_insert_default();
    root.ca_cert_hash = digest.to_string();
    root.join_tokens = Some(TokenTexts {
        worker: text(Role::Worker),
        manager: text(Role::Manager),
    });
    std::mem::replace(&mut root.ca_cert, cert)
}

/// Records a replaced root and its issuers, so that nodes with their certificates can rejoin.
fn retire_root(
    cluster: &mut Cluster,
    ca_cert: Vec<u8>,
    cross_signed: Vec<u8>,
    compromised: bool,
    now: Timestamp,
) {
    // Keep rejecting the roots of aborted rotations, because the root that cross-signed them may
    // become the cluster's root again.
    let mut issuers: Vec<_> = cluster
        .past_issuers
        .extract_if(.., |it| !it.target)
        .collect();
    for past in &mut cluster.past_issuers {
        past.closed = true;
    }
    for issuer in &mut issuers {
        issuer.compromised |= compromised;
    }
    if cluster.feature_level < TRUST_LEVEL {
        issuers.clear();
    }
    cluster.past_roots.push(PastRoot {
        ca_cert,
        cross_signed,
        since: cluster.root_since,
        retired_at: Some(now),
        compromised,
        issuers,
    });
    if compromised {
        // Anyone with the compromised key could also have signed other chains that lead to that
        // root.
        for past in &mut cluster.past_roots {
            past.cross_signed.clear();
        }
    }
    let over = cluster.past_roots.len().saturating_sub(MAX_PAST_ROOTS);
    cluster.past_roots.drain(..over);
    cluster.root_since = Some(now);
}

#[cfg(test)]
#[path = "root_tests.rs"]
mod tests;
