//! TLS configuration for a registry: the trusted CAs and the client certificate.

use std::sync::Arc;

use rustls::{
    ClientConfig, RootCertStore,
    client::WebPkiServerVerifier,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer},
};
use waxseal_key_exchange::ServerVerifier;

/// A client certificate chain with its key.
pub(crate) type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Creates the TLS configuration for a registry.
///
/// # Errors
/// Fails if the client certificate and key don't match, or if there are no CAs at all.
pub(crate) fn client_config(
    own: Vec<CertificateDer<'static>>,
    identity: Option<Identity>,
    is_insecure: bool,
) -> Result<ClientConfig, String> {
    let provider = Arc::new(waxseal_key_exchange::provider());
    let authorities = if is_insecure {
        None
    } else {
        Some(authorities(&own, &provider)?)
    };
    let verifier = Arc::new(ServerVerifier {
        provider: Arc::clone(&provider),
        authorities,
        own,
    });
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    match identity {
        None => Ok(builder.with_no_client_auth()),
        Some((chain, key)) => builder
            .with_client_auth_cert(chain, key)
            .map_err(|error| error.to_string()),
    }
}

/// Builds a verifier that trusts the system CAs and the CAs in the registry's directory.
fn authorities(
    own: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots.add_parsable_certificates(own.iter().cloned());
    if roots.is_empty() {
        return Err(
            "this host has no CA certificates; install them (Debian: apt-get install \
             ca-certificates)"
                .to_owned(),
        );
    }
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(|error| error.to_string())
}
