//! Decides how the nodes follow a change of their CA, and whether the change is allowed.

use std::sync::Arc;

use time::OffsetDateTime;
use waxseal_ca::{
    CaChain, CaValidity, PublicKeyDigest, Signer, TrustBundle, Verdict, Verifier,
    authority::rotation::{
        Change, ChangeRefusal, CrossSignature, CurrentCa, NewRoot, NoCrossSignature, RequestedCa,
        UnsignedRoot, decide_change,
    },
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
    PREVIOUS_RELEASE, Refusal, is_outdated, is_waxseal_node, node_name,
    objects::{Cluster, KeyRotation, Node, NodeState, nodes::is_uncertified},
    timestamp,
};

const SHARED_ROOT: &str = "stock Docker Engines accept a manager certificate from any CA under \
    this intermediate's root, even a replaced one; if the cluster has stock engines, use a root \
    that is dedicated to the cluster";

const PENDING_SIGNATURE: &str = "this plan assumes that the external CA cross-signs the new root; \
    if it doesn't, offline Docker Engines can't follow";

/// Rejects `--compromised` while the current CA has expired or has locked the managers out.
const REPLACE_FIRST: &str = "nodes need their current certificates to follow this change, so \
    --compromised would disconnect all of them; replace the CA without that flag, and then rotate \
    again with it";

const COMPROMISE_RUNNING: &str = "a rotation is replacing a compromised root; wait for it to \
    finish, or cancel it with `waxseal ca rotate --abort`, make this change without \
    `--compromised`, and then rotate again with that flag";

/// How the nodes get from one CA to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Method {
    /// The root stays, and the nodes renew if the signer changes.
    SameRoot,
    /// The nodes renew with chains that lead to both roots, and then switch roots.
    CrossSigned,
    /// The old root can't cross-sign the new one, for this reason. The nodes trust both roots,
    /// renew, and then drop the old root. A stock engine that is offline can't follow.
    Announced(NoCrossSignature),
    /// The root is replaced before any node renews, for this reason. A stock engine can follow only
    /// if the reason is [`ImmediateCause::SameSubjectAndKey`].
    Immediate(ImmediateCause),
}

/// The reason that the nodes can't renew under the old root, or don't need to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImmediateCause {
    /// Each root verifies the other's certificates.
    #[error("the new root has the same subject and key as the current root")]
    SameSubjectAndKey,
    /// A certificate in the current chain has expired.
    #[error("the current CA has expired")]
    Expired,
    /// The external CA that has the current root's key no longer accepts the managers.
    #[error("the managers' certificates for calling the external CA have expired")]
    LockedOut,
    /// The operator is returning to an intermediate after a restore, and every node can follow.
    #[error("the current root is a placeholder that a restore generated")]
    Placeholder,
}

impl Method {
    /// Returns the reason that a new root lacks a cross-signature that would have been useful.
    pub fn reason(&self) -> Option<String> {
        match self {
            Method::SameRoot
            | Method::CrossSigned
            | Method::Immediate(ImmediateCause::SameSubjectAndKey) => None,
            Method::Announced(reason) => Some(reason.to_string()),
            Method::Immediate(cause) => Some(cause.to_string()),
        }
    }
}

/// The circumstances of a change.
pub struct Context<'a> {
    /// The cluster object, with any new settings.
    cluster: &'a Cluster,
    /// The chain of the CA that signs unless a rotation is in progress.
    current: CaChain,
    /// The chain that the rotation in progress is installing.
    target: Option<CaChain>,
    nodes: &'a [Arc<Node>],
    is_locked_out: bool,
    now: OffsetDateTime,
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
        key_pem: current.key.unwrap_or_default(),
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
    let shared_root = ca.has_intermediate().then(|| SHARED_ROOT.to_owned());
    objections.chain(shared_root).collect()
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

/// Returns true if only an external CA has the current root's key, and that CA rejects this manager
/// because the manager's certificate has expired.
pub fn is_locked_out(
    cluster: &Cluster,
    own_expiry: Option<OffsetDateTime>,
    now: OffsetDateTime,
) -> bool {
    SigningCa::current(cluster).key.is_none() && own_expiry.is_some_and(|end| now > end)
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
    if current.key.is_none() && current.external_urls(cluster).is_empty() {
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

impl<'a> Context<'a> {
    /// Parses the cluster's CAs. `nodes` lists every node. `own_expiry` is when this manager's
    /// certificate expires.
    ///
    /// # Errors
    /// Returns [`ChangeRefusal::UnreadableCurrent`].
    pub fn new(
        cluster: &'a Cluster,
        nodes: &'a [Arc<Node>],
        own_expiry: Option<OffsetDateTime>,
        now: OffsetDateTime,
    ) -> Result<Context<'a>, ChangeRefusal> {
        let (current, target) = with_current(cluster, |stored| stored.chains())?;
        Ok(Context {
            cluster,
            current,
            target,
            nodes,
            is_locked_out: is_locked_out(cluster, own_expiry, now),
            now,
        })
    }

    /// Plans a change. `secrets` are for new join tokens.
    pub fn plan(&self, mut change: Change, request: Request, secrets: &TokenSecrets) -> CaChange {
        if let Change::Rotate(new) | Change::RotateOnceSigned(UnsignedRoot { new, .. }) =
            &mut change
            && lists_root(&self.cluster.trusted_roots(), new.root_pem().as_bytes())
        {
            new.cross_signature = CrossSignature::Unavailable(NoCrossSignature::AlreadyAnnounced);
        }
        let chain = change.ca().map_or(&self.current, |ca| &ca.chain);
        let new_root = change.new_root();
        // A leaked key stays compromised, regardless of which CA replaces it. The only exception is
        // after a canceled rotation, when the operator can replace an unusable CA first.
        let has_other_signer = chain.signer().validity.key != self.current.signer().validity.key;
        let is_inherited = (new_root.is_some() || has_other_signer)
            && is_signer_leaked(self.cluster)
            && (self.target.is_some() || !self.is_unusable());
        let compromised = request.compromised || is_inherited;
        let method = self.method(&change, compromised);
        let must_rejoin = new_root.map_or_default(|_| self.must_rejoin(&method));
        let is_replaced = method != Method::SameRoot || has_other_signer;
        let verdict = chain.verdict(self.now);
        let outcome = (self.check_outdated(&change, &method, request))
            .and_then(|()| self.check_keys(chain, is_replaced, compromised))
            .and_then(|()| self.check_engines(&verdict))
            .and_then(|()| self.check_stranded(&must_rejoin, &method, request))
            .and_then(|()| self.apply(&change, &method, compromised, secrets))
            .and_then(|new| self.set_options(new, request));
        let is_pending = new_root.is_some_and(|new| new.cross_signature == CrossSignature::Pending);
        let warnings = [
            chain.has_intermediate().then(|| SHARED_ROOT.to_owned()),
            self.expiring_root(&method),
            is_pending.then(|| PENDING_SIGNATURE.to_owned()),
            // Unlike the other reasons, this one may be temporary.
            (method.reason())
                .filter(|_| matches!(method, Method::Announced(NoCrossSignature::ExternalCa(_)))),
        ];
        CaChange {
            method,
            warnings: warnings.into_iter().flatten().collect(),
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
            Some(rotation) => rotation.compromised = true,
            None if open_issuers(self.cluster).all(|past| past.target) => {
                return Err(Refusal::precondition(
                    "the last rotation was canceled, so no key is being replaced",
                )
                .hint("run the command again without --running"));
            }
            None => mark_issuers_compromised(&mut new),
        }
        if request.compromised && self.cluster.rotation().is_none_or(|it| !it.compromised) {
            let chain = self.target.as_ref().unwrap_or(&self.current);
            self.check_keys(chain, self.target.is_some(), true)?;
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

    fn method(&self, change: &Change, compromised: bool) -> Method {
        let new = match change {
            Change::Nothing | Change::KeepRoot(_) => return Method::SameRoot,
            Change::Continue(_) if self.cluster.rotation().is_some_and(|it| it.is_announced()) => {
                return Method::Announced(NoCrossSignature::AlreadyAnnounced);
            }
            Change::Continue(_) => return Method::CrossSigned,
            Change::Rotate(new) | Change::RotateOnceSigned(UnsignedRoot { new, .. }) => new,
        };
        match (self.immediate_cause(new, compromised), &new.cross_signature) {
            (Some(cause), _) => Method::Immediate(cause),
            (None, CrossSignature::Signed(_) | CrossSignature::Pending) => Method::CrossSigned,
            (None, CrossSignature::Unavailable(reason)) => Method::Announced(reason.clone()),
        }
    }

    fn immediate_cause(&self, new: &NewRoot, compromised: bool) -> Option<ImmediateCause> {
        let restored_at = self.cluster.restoration.as_ref().map(|it| it.at);
        let replaces_placeholder = restored_at == Some(self.cluster.root_since)
            && self.target.is_none()
            && new.ca.chain.has_intermediate()
            && !compromised
            && self
                .must_rejoin(&Method::Immediate(ImmediateCause::Placeholder))
                .is_empty();
        if new.ca.chain.extends(&self.current) {
            Some(ImmediateCause::SameSubjectAndKey)
        } else if self.has_expired() {
            Some(ImmediateCause::Expired)
        } else if self.is_locked_out {
            Some(ImmediateCause::LockedOut)
        } else {
            replaces_placeholder.then_some(ImmediateCause::Placeholder)
        }
    }

    fn expiring_root(&self, method: &Method) -> Option<String> {
        let root = &self.current.root().validity;
        (matches!(method, Method::Announced(_)) && root.needs_replacement(self.now)).then(|| {
            format!(
                "the current root {}; a stock Docker Engine that is stopped while it trusts both \
                 roots must start before then, or join again",
                root.expiration_text(self.now)
            )
        })
    }

    fn has_expired(&self) -> bool {
        self.current.has_expired(self.now)
    }

    /// A stock engine has no trust history, so it learns a root only from a session.
    fn must_rejoin(&self, method: &Method) -> Vec<String> {
        self.names(|node| {
            let misses = match method {
                Method::SameRoot | Method::CrossSigned => false,
                Method::Announced(_) => node.status().state() != NodeState::Ready,
                Method::Immediate(cause) => *cause != ImmediateCause::SameSubjectAndKey,
            };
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

    /// Workers before 0.5.0 can follow a routine, cross-signed rotation. Any other new CA could
    /// lock them out, and their tasks would then start elsewhere while the originals keep running.
    fn check_outdated(
        &self,
        change: &Change,
        method: &Method,
        request: Request,
    ) -> Result<(), Refusal> {
        let is_safe = match change {
            Change::Nothing | Change::Continue(_) => true,
            Change::KeepRoot(ca) => ca.chain == self.current,
            Change::Rotate(_) | Change::RotateOnceSigned(_) => {
                request.is_routine && *method == Method::CrossSigned
            }
        };
        let nodes = self.names(is_outdated);
        if is_safe || self.may_strand(&nodes, request) {
            return Ok(());
        }
        let reason = method.reason().map_or_default(|it| format!("; {it}"));
        Err(Refusal::precondition(format!(
            "this change could lock out the workers that run a Waxseal version before \
             {PREVIOUS_RELEASE}: {}{reason}",
            nodes.join(", ")
        ))
        .hint("upgrade those workers, remove them, or add --leave-behind to `waxseal ca rotate`"))
    }

    /// Checks that the nodes can follow with `--compromised`, and that the new chain has no leaked
    /// key. Unless the current signing key `is_replaced`, the flag refers only to earlier keys.
    fn check_keys(
        &self,
        chain: &CaChain,
        is_replaced: bool,
        compromised: bool,
    ) -> Result<(), Refusal> {
        if compromised && self.is_unusable() {
            return Err(Refusal::precondition(match self.cluster.rotation() {
                Some(running) if running.compromised => COMPROMISE_RUNNING,
                _ => REPLACE_FIRST,
            }));
        }
        let canceled = <[u8; 32]>::try_from(&self.cluster.leaked_signer[..]);
        let earlier =
            compromised_in_the_past(self.cluster).chain(canceled.map(PublicKeyDigest::from_bytes));
        let earlier = earlier.filter(|key| self.current.validities().all(|ca| ca.key != *key));
        let current = (compromised && is_replaced).then_some(self.current.signer().validity.key);
        let leaked = Vec::from_iter(earlier.chain(current));
        match chain.validities().find(|ca| leaked.contains(&ca.key)) {
            None => Ok(()),
            Some(CaValidity { subject, .. }) => Err(Refusal::invalid(format!(
                "the key of the CA certificate {subject:?} is marked as compromised, or would be \
                 after this change"
            ))
            .hint("use a chain without that key")),
        }
    }

    /// Returns true if the nodes can't renew with their current certificates.
    fn is_unusable(&self) -> bool {
        let cas = node_cas(self.cluster);
        self.is_locked_out || cas.iter().any(|ca| ca.validity.has_expired(self.now))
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

    fn check_stranded(
        &self,
        nodes: &[String],
        method: &Method,
        request: Request,
    ) -> Result<(), Refusal> {
        if self.may_strand(nodes, request) {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "the new root can't be cross-signed, so these nodes would have to join again: {}; {}",
            nodes.join(", "),
            method.reason().unwrap_or_default()
        ))
        .hint(
            "start the ones that are offline, remove them, or add --leave-behind to `waxseal ca \
             rotate`",
        ))
    }

    fn check_can_call(&self, signer: &Signer) -> Result<(), Refusal> {
        if matches!(signer, Signer::External) && (self.has_expired() || self.is_locked_out) {
            return Err(Refusal::precondition(
                "the managers have no valid certificates with which to call an external CA",
            )
            .hint("first run `waxseal ca rotate --generate`, and then run this command again"));
        }
        Ok(())
    }

    fn apply(
        &self,
        change: &Change,
        method: &Method,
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
            Change::KeepRoot(ca) => change_issuer(&mut cluster, ca, compromised, now),
            Change::Continue(ca) => {
                let root = cluster.root_ca.as_mut();
                if let Some(rotation) = root.and_then(|root| root.root_rotation.as_mut()) {
                    rotation.ca_key = ca.signer.stored_key().to_vec();
                    rotation.compromised |= compromised;
                }
            }
            Change::Rotate(new) | Change::RotateOnceSigned(UnsignedRoot { new, .. }) => {
                if let Method::Immediate(cause) = *method {
                    self.check_can_call(&new.ca.signer)?;
                    let keeps_key = cause == ImmediateCause::SameSubjectAndKey;
                    replace_root(&mut cluster, &new.ca, keeps_key, secrets, compromised, now);
                } else {
                    start_rotation(&mut cluster, new, options, now);
                }
            }
        }
        if let (Method::Announced(_), Err(error)) = (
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

#[cfg(test)]
#[path = "ca_change_tests.rs"]
mod tests;
