//! Client for an external CA that signs in place of this manager, and the checks on its answers.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rustls::ClientConfig;
use time::OffsetDateTime;
use waxseal_ca::{
    CfsslError, Csr, ExternalCertificateError, ExternalIssuer, IssuedCertificate, IssuerInfo,
    LiveTls, NodeProfile, TlsError, TrustBundle, TrustError,
    cfssl::{node_request, read_response},
    signer_tls,
};
use waxseal_cluster::url_without_credentials;
use waxseal_wire::peer_text;

use super::endpoint::{post, reach};

/// Reason why an external CA signed nothing. The first texts are the ones that users of the
/// protocol know.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExternalError {
    /// No external CA is configured for the root that signs.
    #[error(
        "no external CA URLs; give the address of one that has the root's key with `docker swarm \
         update --external-ca`"
    )]
    NoUrls,
    /// No address answered in time.
    #[error("unable to perform certificate signing request: {url}: {problem}")]
    Transport {
        /// The address.
        url: String,
        /// The cause.
        problem: String,
    },
    /// The answer was incomplete or too long.
    #[error("unable to read CSR response body: {problem}")]
    Body {
        /// The cause.
        problem: String,
    },
    /// The CA answered with an error.
    #[error(transparent)]
    Protocol(#[from] CfsslError),
    /// The certificate that it signed is not acceptable.
    #[error(transparent)]
    Certificate(#[from] ExternalCertificateError),
    /// The recorded request is not valid.
    #[error("the recorded certificate request is not valid PEM")]
    Request,
    /// The request has a subject or attributes, which the CA would have to interpret.
    #[error(
        "the certificate request has more than a key, which the external CA would have to \
         interpret; create one with an empty subject and no extensions"
    )]
    MoreThanAKey,
}

impl ExternalError {
    /// Returns true if a retry cannot help.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            ExternalError::NoUrls
            | ExternalError::Transport { .. }
            | ExternalError::Body { .. } => false,
            ExternalError::Protocol(error) => error.is_final(),
            ExternalError::Certificate(_)
            | ExternalError::Request
            | ExternalError::MoreThanAKey => true,
        }
    }

    /// Returns true if the CA, or a proxy, answered: the error may then be about the request.
    pub(super) fn is_answer(&self) -> bool {
        matches!(self, ExternalError::Protocol(_))
    }
}

/// Reason why an external CA cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExternalConfigError {
    /// The certificate of the CA that is to sign is not valid.
    #[error("the external CA's certificate cannot be used")]
    Certificate(#[from] TrustError),
    /// The roots for verifying its server are not valid.
    #[error("the external CA cannot be called")]
    Tls(#[from] TlsError),
}

/// Client for the external CAs that have the key of one root.
pub struct ExternalSigner {
    urls: Vec<String>,
    issuer: ExternalIssuer,
    tls: Arc<ClientConfig>,
}

impl ExternalSigner {
    /// Creates a client for the CA that has the key of `wanted`; its servers are verified against
    /// `trusted`.
    ///
    /// # Errors
    /// See [`ExternalConfigError`].
    pub(crate) fn new(
        urls: Vec<String>,
        wanted: &[u8],
        trusted: &[&[u8]],
        live: &Arc<LiveTls>,
        now: OffsetDateTime,
    ) -> Result<ExternalSigner, ExternalConfigError> {
        let bundles = trusted
            .iter()
            .map(|pem| TrustBundle::from_pem(pem, now))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(ExternalSigner {
            urls,
            issuer: ExternalIssuer::from_pem(wanted, now)?,
            tls: signer_tls(live, &bundles.iter().collect::<Vec<_>>())?,
        })
    }

    /// Addresses of the CA, in the order in which they are tried.
    pub(super) fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Subject and key of the CA that signs.
    pub(crate) fn issuer_info(&self) -> &IssuerInfo {
        self.issuer.issuer_info()
    }

    /// Requests a node's certificate, and accepts it if it matches the profile.
    ///
    /// # Errors
    /// See [`ExternalError`].
    pub(crate) async fn issue(
        &self,
        profile: &NodeProfile,
        csr_pem: &[u8],
        csr: &Csr,
        now: OffsetDateTime,
    ) -> Result<IssuedCertificate, ExternalError> {
        if !csr.has_only_key() {
            return Err(ExternalError::MoreThanAKey);
        }
        let csr_pem = std::str::from_utf8(csr_pem).map_err(|_| ExternalError::Request)?;
        let body = Bytes::from(node_request(csr_pem, profile));
        self.ask(&body, |pem| self.issuer.accept_leaf(pem, profile, csr, now))
            .await
    }

    /// Requests the cross-signing of a new root, and accepts the result if it is that root; returns
    /// PEM.
    ///
    /// # Errors
    /// See [`ExternalError`].
    pub fn cross_sign<'a>(
        &'a self,
        request: String,
        root: &'a IssuerInfo,
        now: OffsetDateTime,
    ) -> BoxFuture<'a, Result<String, ExternalError>> {
        Box::pin(async move {
            let body = Bytes::from(request);
            self.ask(&body, |pem| self.issuer.accept_cross_signed(pem, root, now))
                .await
        })
    }

    /// Tries one address after the other until one gives an answer that `accept` takes. If all
    /// fail, a refusal is reported rather than an unreachable address.
    async fn ask<T>(
        &self,
        body: &Bytes,
        accept: impl Fn(&str) -> Result<T, ExternalCertificateError>,
    ) -> Result<T, ExternalError> {
        let mut last = ExternalError::NoUrls;
        for url in &self.urls {
            let answer = post(&self.tls, url, body.clone()).await;
            let taken = answer.and_then(|(status, body)| {
                let pem = read_response(status, &body)?;
                Ok(accept(&pem)?)
            });
            match taken {
                Ok(taken) => return Ok(taken),
                Err(_) if last.is_final() => {}
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Returns true if one of the addresses accepts a connection and its server's certificate is
    /// from the wanted root. No request is sent.
    pub fn is_reachable(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            for url in &self.urls {
                match reach(&self.tls, url).await {
                    Ok(()) => return true,
                    Err(problem) => {
                        let (url, problem) = (url_without_credentials(url), peer_text(&problem));
                        tracing::info!(%url, %problem, "the external CA is not reachable");
                    }
                }
            }
            false
        })
    }
}
