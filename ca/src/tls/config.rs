//! Builds rustls configurations for manager servers and for clients of managers and CAs.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::{
    CipherSuite, ClientConfig, RootCertStore, ServerConfig, SupportedCipherSuite,
    SupportedProtocolVersion,
};

use super::listener::ListenerTls;
use super::live::{ClockTime, LiveResolver, LiveTls};
use super::verify::{ClientVerifier, DangerAcceptAnyServer, ServerVerifier, Trust};
use crate::clock::{Clock, SystemClock};
use crate::x509::root::TrustBundle;

pub(super) const H2: &[u8] = b"h2";
pub(super) const HTTP_1_1: &[u8] = b"http/1.1";

static TLS13_ONLY: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];
static TLS12_TOO: &[&SupportedProtocolVersion] =
    &[&rustls::version::TLS13, &rustls::version::TLS12];

/// Whether a server accepts clients without a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClientCertificates {
    /// A certificate is requested, and verified if sent. Joining nodes don't have one yet.
    #[default]
    Optional,
    /// The handshake fails without a certificate.
    Required,
}

/// Options for a server or client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TlsOptions {
    /// Also allows TLS 1.2, for old Docker Engines. Callers should log when they enable this.
    pub allow_tls12: bool,
    /// Whether client certificates are required. Applies only to servers.
    pub client_certificates: ClientCertificates,
}

/// An error from building a TLS configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The provider does not support the chosen versions.
    #[error("failed to set up TLS; please report this as a bug")]
    Config(#[from] rustls::Error),
}

impl TlsOptions {
    pub(super) fn versions(self) -> &'static [&'static SupportedProtocolVersion] {
        if self.allow_tls12 {
            TLS12_TOO
        } else {
            TLS13_ONLY
        }
    }
}

/// Returns the provider, preferring AES-128 to AES-256 as Go does. The certificates also have
/// 128-bit strength, and this suite uses SHA-256, which CPUs accelerate.
pub(super) fn provider() -> Arc<CryptoProvider> {
    let mut provider = waxseal_key_exchange::provider();
    let is_aes128 =
        |suite: &SupportedCipherSuite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider
        .cipher_suites
        .sort_by_key(|suite| !is_aes128(suite));
    Arc::new(provider)
}

impl ListenerTls {
    /// Builds the configurations for a listener that nodes connect to.
    ///
    /// A client certificate is always verified if one is sent, even when it is optional. The caller
    /// must check the client's cluster and role using [`crate::peer_identity`] and the node table.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn for_nodes(live: &Arc<LiveTls>, options: TlsOptions) -> Result<Self, TlsError> {
        let time = Arc::new(ClockTime(Arc::clone(live.clock())));
        let verifier = Arc::new(ClientVerifier::new(
            Arc::clone(live),
            options.client_certificates,
        ));
        Self::new(|provider| {
            let mut config = ServerConfig::builder_with_details(provider, time.clone())
                .with_protocol_versions(options.versions())?
                .with_client_cert_verifier(verifier.clone())
                .with_cert_resolver(Arc::new(LiveResolver(Arc::clone(live))));
            config.alpn_protocols = vec![H2.to_vec(), HTTP_1_1.to_vec()];
            // A resumed session would skip the verifier.
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            Ok(config)
        })
    }
}

/// Like [`ListenerTls::for_nodes`], but builds a single configuration for all clients. It prefers
/// P-384 to X25519 and P-256.
///
/// # Errors
/// See [`TlsError`].
pub fn server_tls(live: &Arc<LiveTls>, options: TlsOptions) -> Result<Arc<ServerConfig>, TlsError> {
    Ok(ListenerTls::for_nodes(live, options)?.all_groups)
}

/// Builds a client configuration for connecting to managers, using this node's certificate if it
/// has one. When connecting, the caller supplies the server name to verify, either
/// [`crate::MANAGER_SERVER_NAME`] or [`crate::CA_SERVER_NAME`].
///
/// Once this node has a certificate, it rejects managers from other clusters even if they share its
/// root.
///
/// # Errors
/// See [`TlsError`].
pub fn client_tls(live: &Arc<LiveTls>, options: TlsOptions) -> Result<Arc<ClientConfig>, TlsError> {
    let time = Arc::new(ClockTime(Arc::clone(live.clock())));
    let verifier = ServerVerifier::new(Trust::Live(Arc::clone(live)));
    let config = ClientConfig::builder_with_details(provider(), time)
        .with_protocol_versions(options.versions())?
        .dangerous() // The custom verifier reads the current trust bundle and checks root validity.
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(Arc::new(LiveResolver(Arc::clone(live))));
    Ok(finish(config))
}

/// Builds a client configuration for HTTPS to an external CA, using this node's certificate. The CA
/// server's certificate must match its address and be issued by one of `roots`, which may differ
/// from the cluster's. TLS 1.2 is allowed because older cfssl versions support nothing newer.
///
/// # Errors
/// Returns a [`TlsError`], including when rustls rejects a root.
pub fn signer_tls(
    live: &Arc<LiveTls>,
    roots: &[&TrustBundle],
) -> Result<Arc<ClientConfig>, TlsError> {
    let time = Arc::new(ClockTime(Arc::clone(live.clock())));
    let mut pool = RootCertStore::empty();
    for root in roots.iter().flat_map(|bundle| bundle.ders()) {
        pool.add(root.into())?;
    }
    let config = ClientConfig::builder_with_details(provider(), time)
        .with_protocol_versions(TLS12_TOO)?
        .with_root_certificates(pool)
        .with_client_cert_resolver(Arc::new(LiveResolver(Arc::clone(live))));
    let mut config = Arc::unwrap_or_clone(finish(config));
    config.alpn_protocols = vec![HTTP_1_1.to_vec()];
    Ok(Arc::new(config))
}

/// Builds a client configuration for requesting a node's first certificate. It verifies the
/// manager, sends no client certificate, and requires TLS 1.3, which managers have long supported.
///
/// # Errors
/// See [`TlsError`].
pub fn join_tls(
    trust: Arc<TrustBundle>,
    clock: Arc<dyn Clock>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let verifier = ServerVerifier::new(Trust::Fixed(trust));
    let config = ClientConfig::builder_with_details(provider(), Arc::new(ClockTime(clock)))
        .with_protocol_versions(TLS13_ONLY)?
        .dangerous() // The custom verifier checks root validity, which rustls doesn't.
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(finish(config))
}

/// Builds a client configuration for fetching the trust bundle before the node trusts any root. The
/// server is **not verified**, so don't send any secrets, and check the bundle with
/// [`crate::JoinToken::check_bundle`].
///
/// # Errors
/// See [`TlsError`].
pub fn fetch_root_tls() -> Result<Arc<ClientConfig>, TlsError> {
    let time = Arc::new(ClockTime(Arc::new(SystemClock)));
    let config = ClientConfig::builder_with_details(provider(), time)
        .with_protocol_versions(TLS13_ONLY)?
        .dangerous() // nothing is trusted yet; the bundle is checked against the token's digest
        .with_custom_certificate_verifier(Arc::new(DangerAcceptAnyServer))
        .with_no_client_auth();
    Ok(finish(config))
}

fn finish(mut config: ClientConfig) -> Arc<ClientConfig> {
    // These connections carry gRPC.
    config.alpn_protocols = vec![H2.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}
