//! Decides how the nodes follow a change of their CA, and whether the change is allowed.

use std::sync::Arc;

use time::OffsetDateTime;
use waxseal_ca::{
    CaKind, CaValidity, IssuerInfo, PublicKeyDigest, TrustBundle, Verdict, Verifier,
    authority::rotation::{Change, ChangeRefusal, CurrentCa, NewRoot, RequestedCa, decide_change},
    judge,
};

use super::{
    change_policy::{self, Request, RotationOptions, default_deadline, open_issuers},
    expiry::node_cas,
    history::{compromised_in_the_past, compromised_issuers},
    root::{
        TokenSecrets, abort_rotation, change_issuer, mark_issuers_compromised, replace_root,
        start_rotation,
    },
    signing_ca::{SigningCa, lists_root, signing_certificate},
};
use crate::{
    RELEASE_0_5_LEVEL, Refusal, is_waxseal_node, node_name,
    objects::{Cluster, KeyRotation, Node, NodeState, nodes::is_uncertified},
    reported_feature_level, timestamp,
};

const SHARED_ROOT: &str = "stock Docker Engines accept a manager certificate from any CA under \
    this intermediate's root, even a replaced one; if the cluster has stock engines, use a root \
    that is dedicated to the cluster";

const REPLACE_FIRST: &str = "nodes need their current certificates to follow this change, so \
    --compromised would disconnect all of them; replace the CA without that flag, and then rotate \
    again with it";

const COMPROMISE_RUNNING: &str = "a rotation is replacing a compromised root; wait for it to \
    finish, or cancel it with `waxseal ca rotate --abort`, make this change without \
    `--compromised`, and then rotate again with that flag";

/// How the nodes get from one CA to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// The root stays, and the nodes renew if the signer changes.
    SameRoot,
    /// The nodes renew with chains that lead to both roots, and then switch roots.
    CrossSigned,
    /// The nodes trust both roots, renew, and then drop the old root.
    Announced,
    /// The root is replaced first, because nodes can't renew under the old root or don't need to.
    Immediate,
}

/// The circumstances of a change.
pub struct Context<'a> {
    /// The cluster object, with any new settings.
    pub cluster: &'a Cluster,
    /// Every node.
    pub nodes: &'a [Arc<Node>],
    /// True if an external CA signs, and this manager's certificate for calling it has expired.
    pub is_locked_out: bool,
    /// The current time.
    pub now: OffsetDateTime,
}

/// A change of the CA, and its consequences.
pub struct CaChange {
    /// How the nodes follow.
    pub method: Method,
    /// The verdict on the new CA.
    pub verdict: Verdict,
    /// Other warnings for the operator.
    pub warnings: Vec<String>,
    /// The nodes that can't follow, with their IDs and names.
    pub must_rejoin: Vec<String>,
    /// The changed cluster object, or the reason that the change is rejected.
    pub outcome: Result<Cluster, Refusal>,
}

/// Decides what a request changes. See [`decide_change`].
///
/// # Errors
/// Returns a [`ChangeRefusal`] if no cluster could use the requested CA.
pub fn decide(
    cluster: &Cluster,
    wanted: &RequestedCa,
    now: OffsetDateTime,
) -> Result<Change, ChangeRefusal> {
    with_current(cluster, |current| decide_change(current, wanted, now))
}

fn with_current<T>(cluster: &Cluster, read: impl FnOnce(&CurrentCa<'_>) -> T) -> T {
    let current = SigningCa::current(cluster);
    let next = SigningCa::next(cluster).map(SigningCa::chain_pem);
    read(&CurrentCa {
        cert_pem: current.root,
        key_pem: current.key,
        issuer_chain_pem: current.issuer_chain,
        target_pem: next.as_deref(),
        forced: cluster.root_ca().last_forced_rotation,
    })
}

/// Returns the warnings for an installed CA.
pub fn warnings(ca: SigningCa<'_>, now: OffsetDateTime) -> Vec<String> {
    let objections = ca.verdict(now).objections.into_iter().map(|objection| {
        let from = Verifier::ALL
            .iter()
            .filter(|verifier| objection.is_from(**verifier));
        let names = Vec::from_iter(from.map(|verifier| verifier.name())).join(" and by ");
        format!("this CA's certificates would be rejected by {names}: {objection}")
    });
    objections.chain(shared_root(&ca.chain_pem())).collect()
}

fn shared_root(chain_pem: &[u8]) -> Option<String> {
    (keys_in(chain_pem).len() > 1).then(|| SHARED_ROOT.to_owned())
}

/// Returns the program with which a node verifies certificates, once the node has reported it.
pub fn verifier_of(node: &Node) -> Option<Verifier> {
    node.description.as_ref()?;
    Some(if is_waxseal_node(node) {
        Verifier::Waxseal
    } else {
        Verifier::Docker
    })
}

/// Returns true if the operator has reported that the currently trusted key is compromised.
pub fn is_signer_leaked(cluster: &Cluster) -> bool {
    // `rotate-keys --compromised` retires the operator's own CA, but can't replace it.
    let ledger = (cluster.key_ledger.iter()).filter(|it| it.rotation() == KeyRotation::Compromised);
    let mut leaked = (ledger.flat_map(|it| &it.retired)).chain([&cluster.leaked_signer]);
    cluster.rotation().is_some_and(|it| it.compromised)
        || signer_key(cluster).is_some_and(|key| leaked.any(|it| it == key.as_bytes()))
}

fn signer_key(cluster: &Cluster) -> Option<PublicKeyDigest> {
    PublicKeyDigest::of_certificate_pem(SigningCa::current(cluster).certificate())
}

/// Records that the signing key has leaked, in case this change canceled the rotation that was
/// replacing it.
fn remember_leak(old: &Cluster, new: &mut Cluster) {
    if let Some(key) = signer_key(old).filter(|_| is_signer_leaked(old)) {
        new.leaked_signer = key.as_bytes().into();
    }
}

/// Cancels the root rotation.
///
/// # Errors
/// Fails if nothing could sign under the current root.
pub fn cancel(cluster: &Cluster, now: OffsetDateTime) -> Result<Cluster, Refusal> {
    let current = SigningCa::current(cluster);
    if current.key.is_empty() && current.external_urls(cluster).is_empty() {
        return Err(Refusal::precondition(
            "the current root's external CA is no longer configured, so nothing could sign node \
             certificates",
        )
        .hint(
            "instead of --abort, cancel the rotation with `waxseal ca rotate --cert ROOT \
             --external-ca-url URL`",
        ));
    }
    let mut new = cluster.clone();
    abort_rotation(&mut new, timestamp(now));
    remember_leak(cluster, &mut new);
    let options = inherited_options(cluster, &new, now);
    change_policy::store(&mut new, options);
    Ok(new)
}

fn keeps_signer(old: &Cluster, new: &Cluster) -> bool {
    new.rotation().is_none() && signer_key(new) == signer_key(old)
}

/// Returns the options that `new` inherits from the change that was in progress in `old`.
fn inherited_options(old: &Cluster, new: &Cluster, now: OffsetDateTime) -> RotationOptions {
    // A canceled rotation loses its options, unless they also apply to a leaked issuer.
    let is_canceled = old.rotation().is_some()
        && keeps_signer(old, new)
        && !open_issuers(new).any(|past| past.compromised);
    let running = change_policy::running(old).filter(|_| !is_canceled);
    let mut options = running.map(|it| it.options).unwrap_or_default();
    // A deadline that has passed would give the nodes no time to switch to another CA.
    let has_passed = options
        .deadline
        .is_some_and(|at| at.seconds <= now.unix_timestamp());
    if has_passed && signing_certificate(old) != signing_certificate(new) {
        options.deadline = Some(default_deadline(now));
    }
    options
}

/// Checks that a new CA's chain has no leaked key. If `has_leaked` is true, the current signing key
/// is also treated as leaked.
fn check_leaked_keys(cluster: &Cluster, chain: &[u8], has_leaked: bool) -> Result<(), Refusal> {
    let current = keys_in(&SigningCa::current(cluster).chain_pem());
    let canceled =
        <[u8; 32]>::try_from(&cluster.leaked_signer[..]).map(PublicKeyDigest::from_bytes);
    let earlier = compromised_in_the_past(cluster).chain(canceled);
    let earlier = earlier.filter(|key| !current.contains(key));
    let leaked = Vec::from_iter(earlier.chain(current.first().copied().filter(|_| has_leaked)));
    let new = CaValidity::all_from_pem(CaKind::Root, chain);
    match new.iter().find(|ca| leaked.contains(&ca.key)) {
        None => Ok(()),
        Some(CaValidity { subject, .. }) => Err(Refusal::invalid(format!(
            "the key of the CA certificate {subject:?} is marked as compromised, or would be \
             after this change"
        ))
        .hint("use a chain without that key")),
    }
}

impl Context<'_> {
    /// Plans a change. `secrets` are for new join tokens.
    pub fn plan(&self, mut change: Change, request: Request, secrets: &TokenSecrets) -> CaChange {
        let (cluster, running) = (self.cluster, self.cluster.rotation());
        let chain = with_current(cluster, |current| change.cert_pem(current));
        // A leaked key stays compromised, regardless of which CA replaces it. The only exception is
        // after a canceled rotation, when the operator can replace an unusable CA first.
        let is_replaced = matches!(change, Change::Rotate(_)) || self.has_other_signer(&chain);
        let is_inherited =
            is_replaced && is_signer_leaked(cluster) && (running.is_some() || !self.is_unusable());
        let compromised = request.compromised || is_inherited;
        // Certificates from an earlier attempt may depend on the root staying announced.
        let is_listed = |root: &[u8]| lists_root(&cluster.trusted_roots(), root);
        change = match change {
            Change::Rotate(mut new) if is_listed(new.root_pem().as_bytes()) => {
                new.cross_signed_pem.clear();
                Change::Rotate(new)
            }
            Change::RotateOnceSigned(new) if is_listed(&chain) => {
                Change::Rotate(Box::new(new.signed(String::new())))
            }
            other => other,
        };
        let method = match &change {
            Change::Nothing | Change::KeepRoot { .. } => Method::SameRoot,
            Change::Continue { .. } if running.is_some_and(|rotation| rotation.is_announced()) => {
                Method::Announced
            }
            Change::Continue { .. } | Change::RotateOnceSigned(_) => Method::CrossSigned,
            Change::Rotate(new) => self.method(new, compromised),
        };
        let verdict = judge(&chain, &[], self.now);
        let must_rejoin = match &change {
            Change::Rotate(new) if !self.extends_root(new) => self.must_rejoin(method),
            _ => Vec::new(),
        };
        let outcome = (self.check_outdated(&change, method, request))
            .and_then(|()| self.check_keys(&chain, method, compromised))
            .and_then(|()| self.check_engines(&verdict))
            .and_then(|()| self.check_stranded(&must_rejoin, request))
            .and_then(|()| self.apply(change, method, compromised, secrets))
            .and_then(|new| self.set_options(new, request));
        CaChange {
            method,
            warnings: Vec::from_iter(
                shared_root(&chain)
                    .into_iter()
                    .chain(self.expiring_root(method)),
            ),
            verdict,
            must_rejoin,
            outcome,
        }
    }

    /// Changes only the options of the change in progress.
    ///
    /// # Errors
    /// Fails if there is no such change, or if an option can't take effect.
    pub fn adjust(&self, request: Request) -> Result<Cluster, Refusal> {
        let mut new = self.cluster.clone();
        if change_policy::running(&new).is_none() {
            return Err(Refusal::precondition("no root rotation is in progress")
                .hint("see `waxseal ca status`"));
        }
        let root = new.root_ca.as_mut();
        match root.and_then(|root| root.root_rotation.as_mut()) {
            _ if !request.compromised => {}
            Some(rotation) => {
                check_leaked_keys(self.cluster, &SigningCa::of(self.cluster).chain_pem(), true)?;
                rotation.compromised = true;
            }
            None if open_issuers(self.cluster).all(|past| past.target) => {
                return Err(Refusal::precondition(
                    "the last rotation was canceled, so no key is being replaced",
                )
                .hint("run the command again without --running"));
            }
            None => mark_issuers_compromised(&mut new),
        }
        self.set_options(new, request)
    }

    /// Sets the options on a changed cluster object, and rejects options that would have no effect.
    fn set_options(&self, mut new: Cluster, request: Request) -> Result<Cluster, Refusal> {
        let old = self.cluster;
        remember_leak(old, &mut new);
        let known = Vec::from_iter(compromised_issuers(old));
        let is_new_leak = old.rotation().is_none_or(|it| !it.compromised)
            && compromised_issuers(&new).any(|key| !known.contains(&key));
        let current = inherited_options(old, &new, self.now);
        let options = request.carry_over(current, is_new_leak, self.now);
        change_policy::store(&mut new, options);
        let stored = change_policy::running(&new).map(|it| it.options);
        let keeps_leak = keeps_signer(old, &new) && (stored.is_none() || is_signer_leaked(old));
        match stored {
            _ if request.compromised && keeps_leak => Err(Refusal::precondition(
                "--compromised has no effect, because the same key would keep signing",
            )
            .hint("if that key has leaked, run the command again with a CA that has a new key")),
            None if request.has_options() => Err(Refusal::precondition(
                "--deadline, --laggards, and --pace have no effect, because this change doesn't \
                 wait for any nodes",
            )
            .hint("run the command again without those flags")),
            _ => Ok(new),
        }
    }

    fn method(&self, new: &NewRoot, compromised: bool) -> Method {
        // A root that a restore generated is only a placeholder for the operator's own CA.
        let restored_at = self.cluster.restoration.as_ref().map(|it| it.at);
        let replaces_stand_in = restored_at == Some(self.cluster.root_since)
            && self.cluster.rotation().is_none()
            && !new.issuer_chain_pem().is_empty()
            && !compromised
            && self.must_rejoin(Method::Immediate).is_empty();
        if self.has_expired() || self.is_locked_out || replaces_stand_in || self.extends_root(new) {
            Method::Immediate
        } else if new.cross_signed_pem.is_empty() {
            Method::Announced
        } else {
            Method::CrossSigned
        }
    }

    fn expiring_root(&self, method: Method) -> Option<String> {
        let root =
            CaValidity::all_from_pem(CaKind::Root, SigningCa::current(self.cluster).root).pop()?;
        (method == Method::Announced && root.needs_replacement(self.now)).then(|| {
            format!(
                "the current root {}; a stock Docker Engine that is stopped while it trusts both \
                 roots must start before then, or join again",
                root.expiration_text(self.now)
            )
        })
    }

    fn has_expired(&self) -> bool {
        SigningCa::current(self.cluster).has_expired(self.now)
    }

    fn extends_root(&self, new: &NewRoot) -> bool {
        super::root::extends_root(self.cluster, new)
    }

    /// A stock engine has no trust history, so it learns a root only from a session.
    fn must_rejoin(&self, method: Method) -> Vec<String> {
        self.names(|node| {
            let is_online = node.status().state() == NodeState::Ready;
            let misses = method == Method::Immediate || (method == Method::Announced && !is_online);
            let end = node.certified_until.map(|at| at.seconds);
            let is_valid = end.is_none_or(|end| self.now.unix_timestamp() <= end);
            misses && is_valid && !is_waxseal_node(node) && !is_uncertified(node)
        })
    }

    fn names(&self, is_wanted: impl Fn(&Node) -> bool) -> Vec<String> {
        let nodes = self.nodes.iter().filter(|node| is_wanted(node));
        let names = nodes.map(|node| format!("{} ({})", node.id, node_name(node)));
        names.collect()
    }

    /// Workers before 0.5.0 can follow a routine, cross-signed rotation. Any other new CA could lock
    /// them out, and their tasks would then start elsewhere while the originals keep running.
    fn check_outdated(
        &self,
        change: &Change,
        method: Method,
        request: Request,
    ) -> Result<(), Refusal> {
        let is_safe = match change {
            Change::Nothing | Change::Continue { .. } => true,
            Change::KeepRoot {
                issuer_chain_pem, ..
            } => issuer_chain_pem.as_bytes() == self.cluster.issuer_chain,
            Change::Rotate(_) | Change::RotateOnceSigned(_) => {
                request.is_routine && method == Method::CrossSigned
            }
        };
        let is_outdated = |level| level < RELEASE_0_5_LEVEL;
        let nodes = self.names(|node| reported_feature_level(node).is_some_and(is_outdated));
        if is_safe || self.may_strand(&nodes, request) {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "this change could lock out the workers that run a Waxseal version before 0.5.0: {}",
            nodes.join(", ")
        ))
        .hint("upgrade those workers, remove them, or add --leave-behind to `waxseal ca rotate`"))
    }

    /// Checks that the new chain has no leaked key, and that nodes can follow with `--compromised`.
    fn check_keys(&self, chain: &[u8], method: Method, compromised: bool) -> Result<(), Refusal> {
        if compromised && self.is_unusable() {
            return Err(Refusal::precondition(match self.cluster.rotation() {
                Some(running) if running.compromised => COMPROMISE_RUNNING,
                _ => REPLACE_FIRST,
            }));
        }
        // If the signer doesn't change, the flag means that earlier signers' keys have leaked.
        let is_replaced = method != Method::SameRoot || self.has_other_signer(chain);
        check_leaked_keys(self.cluster, chain, compromised && is_replaced)
    }

    /// Returns true if the nodes can't renew with their current certificates.
    fn is_unusable(&self) -> bool {
        let cas = node_cas(self.cluster);
        self.is_locked_out || cas.iter().any(|ca| ca.validity.has_expired(self.now))
    }

    fn has_other_signer(&self, chain: &[u8]) -> bool {
        PublicKeyDigest::of_certificate_pem(chain) != signer_key(self.cluster)
    }

    fn check_engines(&self, verdict: &Verdict) -> Result<(), Refusal> {
        let engines = self.names(|node| verifier_of(node) == Some(Verifier::Docker));
        match verdict.require(Verifier::Docker) {
            Err(objection) if !engines.is_empty() => Err(Refusal::invalid(format!(
                "{} would reject this CA, which affects {}: {objection}",
                Verifier::Docker.name(),
                engines.join(", ")
            ))),
            _ => Ok(()),
        }
    }

    /// An expired CA has already disconnected every node, so replacing it makes nothing worse.
    fn may_strand(&self, nodes: &[String], request: Request) -> bool {
        nodes.is_empty() || request.leaves_behind || self.has_expired()
    }

    fn check_stranded(&self, nodes: &[String], request: Request) -> Result<(), Refusal> {
        if self.may_strand(nodes, request) {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "the new root can't be cross-signed, so these nodes would have to join again: {}",
            nodes.join(", ")
        ))
        .hint(
            "start the ones that are offline, remove them, or add --leave-behind to `waxseal ca \
             rotate`",
        ))
    }

    fn apply(
        &self,
        change: Change,
        method: Method,
        compromised: bool,
        secrets: &TokenSecrets,
    ) -> Result<Cluster, Refusal> {
        let (mut cluster, now) = (self.cluster.clone(), timestamp(self.now));
        let options = RotationOptions {
            compromised,
            ..RotationOptions::default()
        };
        match change {
            Change::Nothing => {}
            // Only a preview lacks the signature.
            Change::RotateOnceSigned(new) => {
                start_rotation(&mut cluster, &new.signed(String::new()), options, now);
            }
            Change::KeepRoot {
                key_pem,
                issuer_chain_pem,
            } => change_issuer(&mut cluster, &key_pem, &issuer_chain_pem, compromised, now),
            Change::Continue { key_pem } => {
                let root = cluster.root_ca.as_mut();
                if let Some(rotation) = root.and_then(|root| root.root_rotation.as_mut()) {
                    rotation.ca_key = key_pem.as_bytes().to_vec();
                    rotation.compromised |= compromised;
                }
            }
            Change::Rotate(new) if method != Method::Immediate => {
                start_rotation(&mut cluster, &new, options, now);
            }
            Change::Rotate(new)
                if new.key_pem.is_empty() && (self.has_expired() || self.is_locked_out) =>
            {
                return Err(Refusal::precondition(
                    "the managers have no valid certificates with which to call an external CA",
                )
                .hint(
                    "first run `waxseal ca rotate --generate`, and then run this command again",
                ));
            }
            Change::Rotate(new) => replace_root(&mut cluster, &new, secrets, compromised, now),
        }
        if let (Method::Announced, Err(error)) = (
            method,
            TrustBundle::from_pem(&cluster.trusted_roots(), self.now),
        ) {
            return Err(Refusal::precondition(format!(
                "nodes can't trust the old and the new roots at the same time: {error}"
            )));
        }
        // Any signing error came from the previous CA.
        cluster.signer_trouble = None;
        Ok(cluster)
    }
}

fn keys_in(chain_pem: &[u8]) -> Vec<PublicKeyDigest> {
    let certificates = IssuerInfo::all_from_pem(chain_pem).unwrap_or_default();
    let keys = certificates
        .iter()
        .map(|issuer| PublicKeyDigest::of_spki(&issuer.public_key_der));
    keys.collect()
}

#[cfg(test)]
#[path = "ca_change_tests.rs"]
mod tests;
