//! A client for an external CA that signs on this manager's behalf, including response validation.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rustls::ClientConfig;
use time::OffsetDateTime;
use waxseal_ca::{
    CfsslError, Csr, ExternalCertificateError, ExternalIssuer, IssuedCertificate, IssuerInfo,
    LiveTls, NodeProfile, TrustBundle,
    authority::cfssl::{node_request, read_response},
    signer_tls,
};
use waxseal_cluster::{
    SignerProbe,
    objects::{ExternalCa, signer_trouble::Cause},
};

use super::endpoint::{post, probe};
use crate::error::ExternalConfigError;

/// An error from signing with an external CA. The first few messages use the wording that users of
/// the protocol expect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExternalError {
    /// No external CA is configured for the signing root.
    #[error("no external CA URLs")]
    NoUrls,
    /// No address responded in time.
    #[error("unable to perform certificate signing request: {url}: {problem}")]
    Transport {
        /// The CA's URL.
        url: String,
        /// The kind of failure.
        cause: Cause,
        /// The underlying error.
        problem: String,
    },
    /// The response was incomplete or too large.
    #[error("unable to read CSR response body: {problem}")]
    Body {
        /// The underlying error.
        problem: String,
    },
    /// The CA returned an error.
    #[error(transparent)]
    Protocol(#[from] CfsslError),
    /// The signed certificate was rejected.
    #[error(transparent)]
    Certificate(#[from] ExternalCertificateError),
    /// The recorded request is not valid.
    #[error("the recorded certificate request is not valid PEM")]
    Request,
    /// The request has a subject or attributes, which the CA would have to interpret.
    #[error(
        "the certificate request contains more than a key, which the external CA would have to \
         interpret; create a request with an empty subject and no extensions"
    )]
    MoreThanAKey,
}

impl ExternalError {
    /// Returns true if retrying won't help.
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

    /// Classifies an error that is worth retrying.
    pub(super) fn cause(&self) -> Cause {
        match self {
            ExternalError::NoUrls => Cause::NoUrls,
            ExternalError::Transport { cause, .. } => *cause,
            ExternalError::Body { .. } | ExternalError::Protocol(_) => Cause::UnexpectedResponse,
            ExternalError::Certificate(_)
            | ExternalError::Request
            | ExternalError::MoreThanAKey => Cause::Unclassified,
        }
    }

    /// Returns true if the CA or a proxy responded, so the error may be specific to the request.
    pub(super) fn is_response(&self) -> bool {
        matches!(self, ExternalError::Protocol(_))
    }
}

/// A client for the external CAs that hold one root's key.
pub struct ExternalSigner {
    urls: Vec<String>,
    issuer: ExternalIssuer,
    tls: Arc<ClientConfig>,
}

impl ExternalSigner {
    /// Creates a client for the CA that holds the key for the certificate `wanted`. The CA's
    /// servers are verified against the roots in `trusted`.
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

    pub(super) fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Requests a node certificate and accepts it if it matches the profile.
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

    /// Asks the CA to cross-sign a new root, and returns the PEM result if it matches that root.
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

    /// Tries each address in turn until a response passes `accept`. If all fail, a rejection is
    /// reported in preference to an unreachable address.
    async fn ask<T>(
        &self,
        body: &Bytes,
        accept: impl Fn(&str) -> Result<T, ExternalCertificateError>,
    ) -> Result<T, ExternalError> {
        let mut last = ExternalError::NoUrls;
        for url in &self.urls {
            let response = post(&self.tls, url, body.clone()).await;
            let taken = response.and_then(|(status, body)| {
                let pem = read_response(status, &body).map_err(|error| without_echo(error, url))?;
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

    /// Checks whether any address presents a server certificate from the expected root, without
    /// sending a request. If all addresses fail, reports a rejected certificate over other errors.
    pub fn probe(&self) -> BoxFuture<'_, SignerProbe> {
        Box::pin(async move {
            let mut result = SignerProbe::Unreachable(ExternalError::NoUrls.to_string());
            for url in &self.urls {
                match (probe(&self.tls, url).await, &result) {
                    (SignerProbe::Reachable, _) => return SignerProbe::Reachable,
                    (_, SignerProbe::Untrusted(_) | SignerProbe::RejectsClient) => {}
                    (failure, _) => result = failure,
                }
            }
            result
        })
    }
}

/// Removes the server's own text from an error if the URL has credentials or a query. Servers and
/// proxies repeat parts of a request in many encodings, so searching the text isn't enough.
fn without_echo(mut error: CfsslError, url: &str) -> CfsslError {
    if let CfsslError::Status { body: text, .. }
    | CfsslError::Json { problem: text }
    | CfsslError::Refused { errors: text } = &mut error
        && ExternalCa::masked_url(url) != url
    {
        "the response is hidden because it could repeat the URL's credentials; see the CA's log"
            .clone_into(text);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_cannot_repeat_the_credentials() {
        for (status, body) in [
            (404, "Cannot POST /sign?marker"),
            (200, r#"{"success":"marker"}"#),
            (400, r#"{"errors":[{"code":1,"message":"marker"}]}"#),
        ] {
            let error = || read_response(status, body.as_bytes()).unwrap_err();
            for (url, is_shown) in [
                ("https://a/sign", true),
                ("https://a/sign?marker", false),
                ("https://u:marker@a/sign", false),
            ] {
                let shown = without_echo(error(), url);
                assert_eq!(shown.to_string().contains("marker"), is_shown, "{shown}");
                assert_eq!(shown.is_final(), error().is_final());
            }
        }
    }
}
