//! Verifies external servers, such as registries and Vault, whose certificates may be self-signed.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::{parse_x509_certificate, time::ASN1Time};

/// Accepts a server certificate that a trusted CA signed, or that the operator supplied.
#[derive(Debug)]
pub struct ServerVerifier {
    /// Supplies the signature algorithms.
    pub provider: Arc<CryptoProvider>,
    /// The verifier for the trusted CAs, or `None` to accept any certificate.
    pub authorities: Option<Arc<WebPkiServerVerifier>>,
    /// The operator's certificates, which may include the server certificate itself.
    /// `openssl req -x509` marks it as a CA certificate, which is normally rejected for a server.
    pub own: Vec<CertificateDer<'static>>,
}

/// Checks the name and validity period of a server certificate that the operator supplied.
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

impl ServerCertVerifier for ServerVerifier {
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
