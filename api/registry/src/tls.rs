//! TLS configuration for a registry: the trusted CAs and the client certificate.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::{parse_x509_certificate, time::ASN1Time};

/// A client certificate chain with its key.
pub(crate) type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

#[derive(Debug)]
struct Verifier {
    provider: Arc<CryptoProvider>,
    /// The verifier for the trusted CAs, or `None` to accept any certificate.
    authorities: Option<Arc<WebPkiServerVerifier>>,
    /// The certificates in the registry's directory. These may include the server certificate
    /// itself, as Docker's registry documentation recommends. `openssl req -x509` marks it as a CA
    /// certificate, which would normally be rejected for a server.
    own: Vec<CertificateDer<'static>>,
}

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
    let verifier = Arc::new(Verifier {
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

/// Checks the name and validity period of a server certificate from the registry's directory.
fn check_pinned_certificate(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
    let time = i64::try_from(now.as_secs()).ok();
    let time = time.and_then(|secs| ASN1Time::from_timestamp(secs).ok());
    let parsed = parse_x509_certificate(certificate);
    match (parsed, time) {
        (Ok((_, parsed)), Some(time)) if parsed.validity().is_valid_at(time) => Ok(()),
        _ => Err(CertificateError::Expired.into()),
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(authorities) = &self.authorities else {
            return Ok(ServerCertVerified::assertion());
        };
        if self.own.iter().any(|own| own == end_entity) {
            return check_pinned_certificate(end_entity, server_name, now)
                .map(|()| ServerCertVerified::assertion());
        }
        authorities.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
