//! The HTTPS client that sources use, and the explanations of its connection errors.

use std::{
    error::Error,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use reqwest::{Client, ClientBuilder, redirect::Policy};
use rustls::{
    CertificateError, ClientConfig, RootCertStore,
    client::WebPkiServerVerifier,
    pki_types::{CertificateDer, pem::PemObject},
};
use waxseal_key_exchange::{ServerVerifier, describe_unsupported};

use crate::error::{Cause, FetchError, SettingsError};

/// Maximum size of the CA certificates, which are stored in the cluster's state.
const MAX_CA_BYTES: usize = 64 << 10;

/// Prepares a client that doesn't follow redirects. It trusts the certificates in `own`, or the
/// host's CAs if there are none.
pub(crate) async fn client(
    own: &[CertificateDer<'static>],
    uses_tls: bool,
) -> Result<ClientBuilder, FetchError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(own.iter().cloned());
    if roots.is_empty() && uses_tls {
        let loading = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs);
        roots.add_parsable_certificates(loading.await.map_err(|error| setup_error(&error))?.certs);
    }
    let provider = Arc::new(waxseal_key_exchange::provider());
    let tls = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| setup_error(&error))?;
    let tls = if own.is_empty() {
        tls.with_root_certificates(roots)
    } else {
        let authorities =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
        let authorities = Some(authorities.build().map_err(|error| setup_error(&error))?);
        tls.dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerVerifier {
                provider,
                authorities,
                own: own.to_vec(),
            }))
    };
    let tls = tls.with_no_client_auth();
    // Plain HTTP is allowed for this name, so DNS must not decide where it leads.
    let loopback = [
        SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        SocketAddr::from((Ipv6Addr::LOCALHOST, 0)),
    ];
    Ok(Client::builder()
        .http1_only()
        .redirect(Policy::none())
        .resolve_to_addrs("localhost", &loopback)
        .user_agent(concat!("waxseal/", env!("CARGO_PKG_VERSION")))
        .tls_backend_preconfigured(tls))
}

pub(crate) fn setup_error(error: &dyn Error) -> FetchError {
    FetchError::unavailable(
        Cause::Unclassified,
        format!("failed to set up TLS for the source: {error}"),
    )
}

/// Parses a source's CA certificates. The text is empty if the source trusts the host's CAs.
pub(crate) fn parse_roots(pem: &str) -> Result<Vec<CertificateDer<'static>>, SettingsError> {
    let invalid = |problem: &str| {
        SettingsError(format!(
            "the CA certificate file {problem}; specify a PEM file that contains only the \
             certificates of the CA that signed the server's certificate"
        ))
    };
    if pem.len() > MAX_CA_BYTES {
        return Err(invalid(&format!("is larger than {MAX_CA_BYTES} bytes")));
    }
    // The API returns this text, so it must not hold a key.
    if pem.contains("PRIVATE KEY") {
        return Err(invalid("contains a private key"));
    }
    let mut roots = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let valid = certificate
            .ok()
            .filter(|der| RootCertStore::empty().add(der.clone()).is_ok());
        roots.push(valid.ok_or_else(|| invalid("contains a damaged certificate"))?);
    }
    if roots.is_empty() && !pem.is_empty() {
        return Err(invalid("doesn't contain a certificate"));
    }
    Ok(roots)
}

/// Classifies a failed connection without repeating any text from the server.
pub(crate) fn describe(error: &reqwest::Error) -> (Cause, String) {
    if error.is_timeout() {
        return (Cause::Unreachable, "it did not respond in time".to_owned());
    }
    let mut next: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(source) = next {
        if let Some(tls) = source.downcast_ref() {
            let (cause, problem) = describe_tls(tls);
            return (cause, problem.to_owned());
        }
        next = match source.downcast_ref::<io::Error>() {
            Some(io) if io.raw_os_error().is_some() => {
                return (Cause::Unreachable, io.kind().to_string());
            }
            // `io::Error::source` skips the error that it wraps.
            Some(io) => io.get_ref().map(|inner| inner as &(dyn Error + 'static)),
            None => source.source(),
        };
    }
    if error.is_connect() {
        let problem = "its name could not be resolved, or it closed the connection";
        (Cause::Unreachable, problem.to_owned())
    } else {
        let problem = "its response is incomplete or is not HTTP";
        (Cause::UnexpectedResponse, problem.to_owned())
    }
}

fn describe_tls(error: &rustls::Error) -> (Cause, &'static str) {
    use CertificateError::{
        Expired, ExpiredContext, NotValidForNameContext, NotValidYetContext, UnknownIssuer,
    };
    let rustls::Error::InvalidCertificate(error) = error else {
        return (Cause::HandshakeFailed, "the TLS handshake failed");
    };
    match error {
        UnknownIssuer => (
            Cause::UntrustedCertificate,
            "its certificate is signed by an unknown CA",
        ),
        NotValidForNameContext { .. } => (
            Cause::WrongServerName,
            "its certificate is for another name",
        ),
        Expired | ExpiredContext { .. } | NotValidYetContext { .. } => (
            Cause::ExpiredCertificate,
            "its certificate has expired or isn't valid yet",
        ),
        _ if describe_unsupported(error).is_some() => (
            Cause::UnsupportedSignature,
            "its certificate chain uses an unsupported signature algorithm",
        ),
        _ => (
            Cause::UntrustedCertificate,
            "its certificate can't be verified",
        ),
    }
}
