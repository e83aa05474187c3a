//! A node's current certificate and trust bundle. Every TLS handshake reads them from here so that
//! they can be replaced at run time.

use std::sync::{Arc, Weak};

use arc_swap::{ArcSwap, ArcSwapOption};
use rustls::SignatureScheme;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;

use crate::clock::Clock;
use crate::node::chain::{ChainError, IssuerRules, NodeCredentials, VerifiedChain, unix_time};
use crate::node::identity::NodeIdentity;
use crate::node::{
    chain::{Purpose, verify_path},
    history::{Checkpoint, TrustFloor},
    identity::peer_identity,
};
use crate::x509::root::TrustBundle;
use crate::{PublicKeyDigest, Role};

/// Recognizes managers by their recorded keys, so that they can elect a leader even if their
/// certificates have expired or come from different CAs.
pub trait ManagerKeys: Send + Sync {
    /// Returns true if the cluster issued this serial number for this key to a node that is still a
    /// manager. Nothing in `claimed` has been verified.
    fn recognizes(&self, claimed: &NodeIdentity, key: &PublicKeyDigest) -> bool;

    /// Returns true if the cluster issued this serial number for a different key, to a node of
    /// either role. Someone with a leaked CA key could copy a valid certificate's serial number.
    fn is_forged(&self, _claimed: &NodeIdentity, _key: &PublicKeyDigest) -> bool {
        false
    }
}

/// A node's credentials and trust bundle. They can be replaced while connections are open, and
/// every configuration reads them on each handshake.
#[derive(Debug)]
pub struct LiveTls {
    credentials: ArcSwapOption<NodeCredentials>,
    /// Presented while `credentials` are expired or not yet valid.
    fallback: ArcSwapOption<NodeCredentials>,
    trust: ArcSwap<TrustBundle>,
    issuers: ArcSwap<IssuerRules>,
    checkpoint: ArcSwapOption<Checkpoint>,
    floor: ArcSwap<TrustFloor>,
    manager_keys: ArcSwapOption<Weak<dyn ManagerKeys>>,
    clock: Arc<dyn Clock>,
}

impl LiveTls {
    /// Creates an instance from a trust bundle and the node's credentials, if it has any yet.
    pub fn new(
        trust: Arc<TrustBundle>,
        credentials: Option<Arc<NodeCredentials>>,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        Arc::new(Self {
            credentials: ArcSwapOption::new(credentials),
            fallback: ArcSwapOption::empty(),
            trust: ArcSwap::new(trust),
            issuers: ArcSwap::default(),
            checkpoint: ArcSwapOption::empty(),
            floor: ArcSwap::default(),
            manager_keys: ArcSwapOption::empty(),
            clock,
        })
    }

    /// Presents these credentials in all future handshakes. If the previous credentials are still
    /// valid, they become the fallback in case the new ones were signed while the clock was wrong.
    /// See [`LiveTls::set_fallback`].
    pub fn swap_identity(&self, credentials: Arc<NodeCredentials>) {
        let (role, now) = (credentials.identity().role, self.clock.now());
        let former = self.credentials.swap(Some(credentials));
        match former.filter(|former| former.identity().role == role) {
            Some(former) if former.is_valid_at(&self.trust(), now) => {
                self.fallback.store(Some(former))
            }
            Some(_) => {}
            // Credentials for a different role must not be presented.
            None => self.fallback.store(None),
        }
    }

    /// Sets the credentials to present while the node's own are expired or not yet valid. They are
    /// kept only in memory and don't affect [`LiveTls::identity`].
    pub fn set_fallback(&self, credentials: Arc<NodeCredentials>) {
        self.fallback.store(Some(credentials));
    }

    /// Returns whether the certificate that this node presents is currently valid.
    pub fn has_valid_certificate(&self) -> bool {
        let now = self.clock.now();
        let presented = self.presented();
        presented.is_some_and(|presented| presented.is_valid_at(&self.trust(), now))
    }

    /// Verifies all future handshakes against this bundle.
    pub fn swap_trust(&self, trust: Arc<TrustBundle>) {
        self.trust.store(trust);
    }

    /// Applies these issuer rules to all future handshakes.
    pub fn set_issuer_rules(&self, rules: IssuerRules) {
        self.issuers.store(Arc::new(rules));
    }

    /// Returns the current issuer rules.
    pub fn issuer_rules(&self) -> Arc<IssuerRules> {
        self.issuers.load_full()
    }

    /// Checks that the rules accept the issuer of a verified chain.
    ///
    /// # Errors
    /// Returns [`ChainError::ForeignIssuer`] or [`ChainError::FormerIssuer`].
    pub fn check_issuer(&self, verified: &VerifiedChain) -> Result<(), ChainError> {
        self.issuers.load().check(&verified.issuer)
    }

    /// Returns the latest point in the trust history that this node has seen.
    pub fn checkpoint(&self) -> Option<Arc<Checkpoint>> {
        self.checkpoint.load_full()
    }

    /// Replaces this node's position in the trust history.
    pub fn set_checkpoint(&self, checkpoint: Checkpoint) {
        self.checkpoint.store(Some(Arc::new(checkpoint)));
    }

    /// Returns what this node knows about the trust that its cluster has withdrawn.
    pub fn floor(&self) -> Arc<TrustFloor> {
        self.floor.load_full()
    }

    /// Replaces this node's floor. Handshakes don't check it, because the check requires a call to
    /// the manager.
    pub fn set_floor(&self, floor: TrustFloor) {
        self.floor.store(Arc::new(floor));
    }

    /// Also accepts the managers that `keys` recognizes, for as long as `keys` exists.
    pub fn set_manager_keys(&self, keys: Weak<dyn ManagerKeys>) {
        self.manager_keys.store(Some(Arc::new(keys)));
    }

    /// Verifies a peer's chain against the trust bundle and the issuer rules, or else recognizes
    /// the peer as a manager by its key. The handshake must prove that the peer holds that key.
    ///
    /// # Errors
    /// Returns the reason that the chain was rejected.
    pub fn verify_peer(
        &self,
        chain: &[CertificateDer<'_>],
        purpose: Purpose,
    ) -> Result<NodeIdentity, ChainError> {
        let (trust, rules) = (self.trust(), self.issuer_rules());
        let verified = verify_path(chain, &trust, &rules.refused, self.clock.now(), purpose)
            .and_then(|verified| self.check_issuer(&verified).map(|()| verified.identity));
        let Some(keys) = self
            .manager_keys
            .load()
            .as_ref()
            .and_then(|keys| keys.upgrade())
        else {
            return verified;
        };
        let Some(leaf) = chain.first() else {
            return verified;
        };
        let key = PublicKeyDigest::of_certificate_der(leaf)?;
        match verified {
            Ok(identity) if keys.is_forged(&identity, &key) => Err(ChainError::CopiedSerial),
            Ok(identity) => Ok(identity),
            Err(error) => peer_identity(chain)
                .ok()
                .filter(|claimed| claimed.role == Role::Manager && keys.recognizes(claimed, &key))
                .ok_or(error),
        }
    }

    /// Returns this node's identity, if it has credentials.
    pub fn identity(&self) -> Option<NodeIdentity> {
        self.credentials
            .load()
            .as_ref()
            .map(|credentials| credentials.identity().clone())
    }

    /// Returns this node's credentials, if it has any.
    pub fn credentials(&self) -> Option<Arc<NodeCredentials>> {
        self.credentials.load_full()
    }

    /// Returns the trust bundle.
    pub fn trust(&self) -> Arc<TrustBundle> {
        self.trust.load_full()
    }

    /// Returns the clock used for validity checks.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Returns the credentials that a handshake would present now.
    pub fn presented(&self) -> Option<Arc<NodeCredentials>> {
        let own = self.credentials.load_full()?;
        let now = self.clock.now();
        if own.is_valid_at(&self.trust(), now) {
            return Some(own);
        }
        let fallback = self.fallback.load_full();
        let fallback = fallback.filter(|fallback| fallback.is_valid_at(&self.trust(), now));
        Some(fallback.unwrap_or(own))
    }

    fn certified(&self) -> Option<Arc<CertifiedKey>> {
        let presented = self.presented()?;
        Some(Arc::clone(presented.certified()))
    }
}

/// Presents the current chain and key on either side of a connection.
#[derive(Debug)]
pub(super) struct LiveResolver(pub(super) Arc<LiveTls>);

impl ResolvesServerCert for LiveResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.certified()
    }
}

impl rustls::client::ResolvesClientCert for LiveResolver {
    /// Ignores the server's list of acceptable CAs. A node has only one chain, and a server reports
    /// a clearer error for a rejected chain than for a missing one.
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.certified()
    }

    fn has_certs(&self) -> bool {
        self.0.credentials.load().is_some()
    }
}

/// Adapts a [`Clock`] for rustls.
#[derive(Debug)]
pub struct ClockTime(pub Arc<dyn Clock>);

impl TimeProvider for ClockTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.now()))
    }
}
