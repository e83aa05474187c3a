//! The current certificate and trust bundle of a node. Every TLS handshake reads them here, so that
//! they can be replaced at run time.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use rustls::SignatureScheme;
use rustls::pki_types::UnixTime;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;

use crate::clock::Clock;
use crate::node::chain::{ChainError, IssuerRules, NodeCredentials, VerifiedChain, unix_time};
use crate::node::identity::NodeIdentity;
use crate::x509::root::TrustBundle;

/// A node's credentials and trust. They can be replaced while connections are open, and every
/// configuration reads them at each handshake.
#[derive(Debug)]
pub struct LiveTls {
    credentials: ArcSwapOption<NodeCredentials>,
    /// Presented while `credentials` are not valid by the clock.
    fallback: ArcSwapOption<NodeCredentials>,
    trust: ArcSwap<TrustBundle>,
    issuers: ArcSwap<IssuerRules>,
    clock: Arc<dyn Clock>,
}

impl LiveTls {
    /// Starts with a trust bundle and, if the node has them already, its credentials.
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
            clock,
        })
    }

    /// Presents these credentials from the next handshake on. Former ones that are still valid
    /// become the fallback, in case these were signed while the clock was wrong: see
    /// [`LiveTls::set_fallback`].
    pub fn swap_identity(&self, credentials: Arc<NodeCredentials>) {
        let (role, now) = (credentials.identity().role, self.clock.now());
        let former = self.credentials.swap(Some(credentials));
        match former.filter(|former| former.identity().role == role) {
            Some(former) if former.identity().is_valid_at(now) => self.fallback.store(Some(former)),
            Some(_) => {}
            // Credentials of another role must not be presented.
            None => self.fallback.store(None),
        }
    }

    /// Presents these credentials while the node's own are not valid by the clock. They are kept in
    /// memory only, and do not change [`LiveTls::identity`].
    pub fn set_fallback(&self, credentials: Arc<NodeCredentials>) {
        self.fallback.store(Some(credentials));
    }

    /// Whether the certificate that is presented is valid by the clock.
    pub fn has_valid_certificate(&self) -> bool {
        let now = self.clock.now();
        let presented = self.presented();
        presented.is_some_and(|presented| presented.identity().is_valid_at(now))
    }

    /// Verifies against this bundle from the next handshake on.
    pub fn swap_trust(&self, trust: Arc<TrustBundle>) {
        self.trust.store(trust);
    }

    /// Accepts only leaves that these rules allow, from the next handshake on.
    pub fn set_issuer_rules(&self, rules: IssuerRules) {
        self.issuers.store(Arc::new(rules));
    }

    /// The current rules for issuers.
    pub fn issuer_rules(&self) -> Arc<IssuerRules> {
        self.issuers.load_full()
    }

    /// Checks that the rules accept the issuer of a verified chain.
    ///
    /// # Errors
    /// [`ChainError::ForeignIssuer`] and [`ChainError::FormerIssuer`].
    pub fn check_issuer(&self, verified: &VerifiedChain) -> Result<(), ChainError> {
        self.issuers.load().check(&verified.issuer)
    }

    /// This node's identity, once it has credentials.
    pub fn identity(&self) -> Option<NodeIdentity> {
        self.credentials
            .load()
            .as_ref()
            .map(|credentials| credentials.identity().clone())
    }

    /// The credentials, once the node has them.
    pub fn credentials(&self) -> Option<Arc<NodeCredentials>> {
        self.credentials.load_full()
    }

    /// The trust bundle.
    pub fn trust(&self) -> Arc<TrustBundle> {
        self.trust.load_full()
    }

    /// The clock that decides validity.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    fn presented(&self) -> Option<Arc<NodeCredentials>> {
        let own = self.credentials.load_full()?;
        let now = self.clock.now();
        if own.identity().is_valid_at(now) {
            return Some(own);
        }
        let fallback = self.fallback.load_full();
        let fallback = fallback.filter(|fallback| fallback.identity().is_valid_at(now));
        Some(fallback.unwrap_or(own))
    }

    fn certified(&self) -> Option<Arc<CertifiedKey>> {
        let presented = self.presented()?;
        Some(Arc::clone(presented.certified()))
    }
}

/// Presents the current chain and key, on either side of a connection.
#[derive(Debug)]
pub(super) struct LiveResolver(pub(super) Arc<LiveTls>);

impl ResolvesServerCert for LiveResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.certified()
    }
}

impl rustls::client::ResolvesClientCert for LiveResolver {
    /// Ignores the root hints: a node has only one chain, and a server that refuses it gives a
    /// better error than one that gets none.
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.certified()
    }

    fn has_certs(&self) -> bool {
        self.0.credentials.load().is_some()
    }
}

/// A [`Clock`] for rustls.
#[derive(Debug)]
pub struct ClockTime(pub Arc<dyn Clock>);

impl TimeProvider for ClockTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.now()))
    }
}
