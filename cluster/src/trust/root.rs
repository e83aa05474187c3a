//! Changes to the cluster's root, as pure functions from one cluster object to the next.

use prost_types::Timestamp;
use time::OffsetDateTime;
use waxseal_ca::{
    BundleDigest, CaKind, CaValidity, CertificateExpiry, IssuerRules, JoinToken, JoinTokens,
    NodeCa, PublicKeyDigest, Role, Signer, TOKEN_SECRET_BYTES, authority::rotation::NewRoot,
};

use super::{
    change_policy::RotationOptions,
    signing_ca::{SigningCa, signing_certificate},
};
use crate::{
    objects::{Cluster, JoinTokens as TokenTexts, PastIssuer, PastRoot, RootCa, RootRotation},
    state::replay_levels::{RELEASE_0_4_LEVEL, TRUST_LEVEL},
    timestamp,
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

/// The secrets for a new root's worker and manager join tokens, in that order.
pub type TokenSecrets = [[u8; TOKEN_SECRET_BYTES]; 2];

/// Changes the CA that signs node certificates, keeps the root, and aborts any rotation in
/// progress.
///
/// The previous issuer's certificates stay valid until [`finish_rotation`].
pub fn change_issuer(cluster: &mut Cluster, ca: &NodeCa, compromised: bool, now: Timestamp) {
    let old = past_issuer(trusted_issuer(cluster), now);
    replace_issuer(cluster, old, ca, compromised, now);
}

/// Returns PEM that starts with the CA that signs unless a rotation is in progress.
fn trusted_issuer(cluster: &Cluster) -> &[u8] {
    SigningCa::current(cluster).certificate()
}

fn replace_issuer(
    cluster: &mut Cluster,
    old: PastIssuer,
    ca: &NodeCa,
    compromised: bool,
    now: Timestamp,
) {
    // 1. Abort any rotation, which records that rotation's new root, and install the new issuer.
    abort_rotation(cluster, now);
    cluster.issuer_chain = ca.chain.issuer_chain_pem().into();
    // Errors from the previous external CA no longer matter.
    cluster.signer_trouble = None;
    let root = cluster.root_ca.get_or_insert_default();
    ca.signer.stored_key().clone_into(&mut root.ca_key);
    // 2. The current issuer must not be listed as a previous issuer.
    let after = ca.chain.signer().validity.key;
    if old.key != after.as_bytes() {
        record_issuer(cluster, old);
    }
    forget_issuer(cluster, Some(after));
    if compromised {
        mark_issuers_compromised(cluster);
    }
}

/// Marks all previous issuers that are still accepted as compromised, because there is no way to
/// know which of their keys leaked.
pub(super) fn mark_issuers_compromised(cluster: &mut Cluster) {
    for past in cluster.past_issuers.iter_mut().filter(|past| !past.closed) {
        past.compromised = true;
    }
}

/// Aborts a rotation in progress and keeps the current root. Certificates from the canceled root
/// stay valid until their nodes have renewed.
pub fn abort_rotation(cluster: &mut Cluster, now: Timestamp) {
    let root = cluster.root_ca.as_mut();
    let Some(rotation) = root.and_then(|root| root.root_rotation.take()) else {
        return;
    };
    cluster.signer_trouble = None;
    // If both roots have certified the same intermediate, only the other root is withdrawn.
    let key = PublicKeyDigest::of_certificate_pem;
    let (root, chain) = (&rotation.ca_cert, &rotation.issuer_chain);
    let has_own_signer = !chain.is_empty() && key(chain) != key(trusted_issuer(cluster));
    let mut target = past_issuer(if has_own_signer { chain } else { root }, now);
    target.target = true;
    if rotation.is_announced() || !chain.is_empty() {
        target.root.clone_from(root);
    }
    if rotation.is_announced() {
        target.is_announced = true;
        target.closes_at = announcement_end(&target);
        target.closed = target.closes_at.is_some_and(|at| at.seconds <= now.seconds);
    }
    record_issuer(cluster, target);
    pin_join_tokens(cluster);
}

/// Makes the join tokens pin the roots that nodes trust now, and keeps their secrets.
pub(crate) fn pin_join_tokens(cluster: &mut Cluster) {
    let digest = BundleDigest::of(&cluster.trusted_roots());
    let has_level = cluster.feature_level >= RELEASE_0_4_LEVEL;
    let Some(root) = cluster.root_ca.as_mut().filter(|_| has_level) else {
        return;
    };
    root.ca_cert_hash = digest.to_string();
    for text in root
        .join_tokens
        .iter_mut()
        .flat_map(|tokens| [&mut tokens.worker, &mut tokens.manager])
    {
        if let Ok(token) = JoinToken::parse(text) {
            token.for_bundle(digest).expose_text().clone_into(text);
        }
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

/// Returns when the announced root of an aborted rotation must be withdrawn, because nodes reject a
/// bundle that has an expired root.
pub(super) fn announcement_end(past: &PastIssuer) -> Option<Timestamp> {
    let root = past.is_announced.then_some(&past.root)?;
    let root = CaValidity::all_from_pem(CaKind::Root, root).pop()?;
    Some(timestamp(root.not_after - time::Duration::DAY))
}

/// Withdraws the announced roots that are about to expire. Returns `None` if there are none.
pub fn withdraw_expiring_roots(cluster: &Cluster, now: OffsetDateTime) -> Option<Cluster> {
    close(cluster, |past| {
        announcement_end(past).is_some_and(|end| end.seconds <= now.unix_timestamp())
    })
}

fn close(cluster: &Cluster, is_over: impl Fn(&PastIssuer) -> bool) -> Option<Cluster> {
    let is_due = |past: &PastIssuer| !past.closed && is_over(past);
    let mut new = (cluster.past_issuers.iter().any(is_due)).then(|| cluster.clone())?;
    for past in &mut new.past_issuers {
        past.closed |= is_due(past);
    }
    pin_join_tokens(&mut new);
    Some(new)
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
    const HOUR: std::time::Duration = std::time::Duration::from_hours(1);
    let expiry = cluster.spec().ca_config().node_cert_expiry;
    expiry
        .and_then(|expiry| std::time::Duration::try_from(expiry).ok())
        .filter(|expiry| !expiry.is_zero())
        .and_then(|expiry| CertificateExpiry::new(expiry.clamp(HOUR, HOUR * 24 * 365 * 100)).ok())
        .unwrap_or_default()
}

/// Returns the allowlist of issuer keys, for when other CAs under the trusted root could also sign.
/// It contains the operator's intermediate, previous issuers under the same root, and the new root
/// during a rotation.
///
/// Returns `None` if only the root has ever signed. A node that is offline during a rotation
/// doesn't have the new root yet, so it must not be restricted to the previous issuers.
fn pinned_issuers(cluster: &Cluster) -> Option<Vec<PublicKeyDigest>> {
    let is_other = |past: &PastIssuer| !past.target || !(past.closed || past.root.is_empty());
    let cas = [SigningCa::current(cluster), SigningCa::of(cluster)];
    if !cas.iter().any(|ca| ca.has_intermediate()) && !cluster.past_issuers.iter().any(is_other) {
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
    let key = PublicKeyDigest::of_certificate_pem;
    let targets = cluster.past_issuers.iter().filter(|past| past.target);
    let closed = targets.clone().filter(|past| past.closed);
    let mut keys = Vec::from_iter(closed.flat_map(|it| [key_of(it), key(&it.root)]).flatten());
    if keys.is_empty() && cluster.past_roots.is_empty() {
        return keys;
    }
    let current = key(SigningCa::current(cluster).root);
    let former = Vec::from_iter(cluster.past_roots.iter().map(|past| key(&past.ca_cert)));
    if let Some(before) = former.iter().rposition(|past| *past == current) {
        keys.extend(former.into_iter().skip(before + 1).flatten());
    }
    // A CA that the cluster uses again is no longer refused.
    let open = targets.filter(|past| !past.closed).map(|past| &*past.root);
    let own = [SigningCa::current(cluster), SigningCa::of(cluster)];
    let own = own.into_iter().flat_map(|ca| [ca.root, ca.certificate()]);
    let in_use = Vec::from_iter(own.chain(open).filter_map(key));
    keys.retain(|key| !in_use.contains(key));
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

/// Starts a rotation, replacing any in progress. The issuer changes immediately. When the rotation
/// finishes, nodes stop trusting the current root, and the join tokens get new secrets.
pub fn start_rotation(
    cluster: &mut Cluster,
    new: &NewRoot,
    options: RotationOptions,
    now: Timestamp,
) {
    abort_rotation(cluster, now);
    forget_issuer(cluster, Some(new.ca.chain.signer().validity.key));
    let root = cluster.root_ca.get_or_insert_default();
    root.root_rotation = Some(RootRotation {
        ca_cert: new.root_pem().into(),
        issuer_chain: new.issuer_chain_pem().into(),
        ca_key: new.ca.signer.stored_key().to_vec(),
        cross_signed_ca_cert: new.cross_signature.stored_pem().into(),
        started_at: Some(now),
        deadline: options.deadline,
        laggards: options.laggards.into(),
        pace: options.pace,
        compromised: options.compromised,
    });
    pin_join_tokens(cluster);
}

/// Replaces the root immediately, without cross-signing. Waxseal nodes follow through the trust
/// history. Other nodes can follow only if the new root keeps the old root's key (`keeps_key`) and
/// subject.
pub(crate) fn replace_root(
    cluster: &mut Cluster,
    new: &NodeCa,
    keeps_key: bool,
    secrets: &TokenSecrets,
    compromised: bool,
    now: Timestamp,
) {
    let old_issuer = past_issuer(trusted_issuer(cluster), now);
    let old_cert = install_root(cluster, new.chain.root_pem().into(), secrets);
    replace_issuer(cluster, old_issuer, new, compromised, now);
    if !keeps_key {
        retire_root(cluster, old_cert, Vec::new(), compromised, now);
    }
    let settings = cluster.spec.as_mut().and_then(|it| it.ca_config.as_mut());
    if let Some(settings) = settings.filter(|_| matches!(new.signer, Signer::Local(_))) {
        settings.external_cas.clear();
    }
    pin_join_tokens(cluster);
}

/// Replaces a restored CA that can't sign. Records the old CA so that nodes can rejoin.
pub(crate) fn replace_unusable_root(cluster: &mut Cluster, root: RootCa, now: Timestamp) {
    abort_rotation(cluster, now);
    let intermediate = std::mem::take(&mut cluster.issuer_chain);
    if !intermediate.is_empty() {
        record_issuer(cluster, past_issuer(&intermediate, now));
    }
    if let Some(old) = cluster.root_ca.replace(root) {
        retire_root(cluster, old.ca_cert.clone(), Vec::new(), false, now);
    }
}

/// Finishes any CA change, so that only the new issuer is accepted. A root rotation also switches
/// the trusted root and the join tokens. Returns `None` if no change is in progress.
pub fn finish_rotation(
    cluster: &Cluster,
    secrets: &TokenSecrets,
    now: Timestamp,
) -> Option<Cluster> {
    if cluster.rotation().is_none() {
        return close(cluster, |_| true);
    }
    let mut new = cluster.clone();
    let root = new.root_ca.as_mut()?;
    let rotation = root.root_rotation.take()?;
    root.ca_key = rotation.ca_key;
    let intermediate = std::mem::replace(&mut new.issuer_chain, rotation.issuer_chain);
    if !intermediate.is_empty() {
        record_issuer(&mut new, past_issuer(&intermediate, now));
    }
    let old_cert = install_root(&mut new, rotation.ca_cert, secrets);
    // An external CA without a certificate signs for whichever root is current, so pin it to the
    // old root.
    let settings = new.spec.iter_mut().flat_map(|spec| &mut spec.ca_config);
    for ca in settings.flat_map(|config| &mut config.external_cas) {
        if ca.ca_cert.trim_ascii().is_empty() {
            ca.ca_cert.clone_from(&old_cert);
        }
    }
    let (cross_signed, compromised) = (rotation.cross_signed_ca_cert, rotation.compromised);
    retire_root(&mut new, old_cert, cross_signed, compromised, now);
    // The cluster never had the key of a root above an intermediate, so it may return to that root.
    if let Some(past) = new.past_roots.last_mut() {
        past.compromised &= intermediate.is_empty();
    }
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
        .extract_if(.., |issuer| !issuer.target)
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
