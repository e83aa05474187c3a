//! Requests certificates from a manager when joining and renewing.

use std::{sync::Arc, time::Duration};

use time::OffsetDateTime;
use tokio::time as timer;
use tonic::{Code, Request, Status};
use tracing::{debug, info};
use waxseal_ca::{
    ChainError, CredentialsError, KeyError, NodeCredentials, NodeKey, Purpose, TrustBundle,
    chain_from_pem, verify_chain,
};
use waxseal_cluster::{
    objects::{Availability, IssuanceState},
    problem::Obstacle,
};
use waxseal_wire::{
    ManagerChannel, Reason, announce_features, engine_text, obstacle_in, peer_text, problem_text,
    swarmkit::{IssueNodeCertificateRequest, NodeCertificateStatusRequest},
};

use crate::{backoff::poll_delay, random::random};

/// Timeout for a single call to the certificate authority.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a certificate before logging the delay.
const SLOW_SIGNING: Duration = Duration::from_secs(5);

/// An error from requesting a certificate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateError {
    /// The manager rejected the request, and retrying won't help.
    #[error("{}", engine_text(.0))]
    Refused(Status),
    /// The manager is temporarily unavailable.
    #[error("{}", engine_text(.0))]
    Unavailable(Status),
    /// The manager failed to sign the certificate.
    #[error("the manager could not sign the certificate: {reason}")]
    NotSigned {
        /// The reason that the manager reported.
        reason: String,
    },
    /// This node has since sent another request, and the response belongs to that request.
    #[error("the manager responded to a different certificate request from this node")]
    Superseded,
    /// The manager's response is missing a required field.
    #[error("the manager's response has no {missing}")]
    Incomplete {
        /// The missing field.
        missing: &'static str,
    },
    /// Key generation failed.
    #[error("failed to generate a key: {0}")]
    Key(#[from] KeyError),
    /// This node cannot use the issued certificate.
    #[error("the certificate that the manager issued cannot be used: {0}")]
    Unusable(#[from] CredentialsError),
}

impl CertificateError {
    pub(crate) fn obstacle(&self) -> Obstacle {
        match self {
            CertificateError::Refused(status) | CertificateError::Unavailable(status) => {
                obstacle_in(status)
            }
            CertificateError::Unusable(CredentialsError::Chain(
                ChainError::NotValidYet { .. }
                | ChainError::Expired { .. }
                | ChainError::NoValidRoot { .. },
            )) => Obstacle::Clock,
            CertificateError::NotSigned { .. } | CertificateError::Unusable(_) => {
                Obstacle::NotSigned
            }
            _ => Obstacle::Other,
        }
    }

    /// Returns the message for a node that has already joined. Unlike a join error, it doesn't have
    /// to match Docker's message.
    pub(crate) fn text(&self) -> String {
        match self {
            CertificateError::Refused(status) | CertificateError::Unavailable(status) => {
                problem_text(status)
            }
            error => error.to_string(),
        }
    }

    /// Returns true if the same request may succeed later or on another manager.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            CertificateError::Unavailable(_) | CertificateError::Superseded => true,
            // Renewals are accepted for any role, so a role error must refer to the manager that
            // relayed the request, which may have just been demoted.
            CertificateError::Refused(status) => matches!(
                Reason::of(status),
                Some(Reason::RoleChanged | Reason::TryAgain)
            ),
            _ => false,
        }
    }

    fn from_status(status: Status) -> CertificateError {
        match status.code() {
            Code::InvalidArgument
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::FailedPrecondition
            | Code::Unimplemented
            | Code::AlreadyExists
            | Code::OutOfRange
            | Code::NotFound => CertificateError::Refused(status),
            _ => CertificateError::Unavailable(status),
        }
    }
}

pub(crate) struct PreparedRequest {
    key: NodeKey,
    csr_pem: String,
}

impl PreparedRequest {
    /// Generates a new key and request. Keys are never reused across certificates.
    pub(crate) fn new() -> Result<PreparedRequest, CertificateError> {
        let key = NodeKey::generate()?;
        let csr_pem = key.csr_pem()?;
        Ok(PreparedRequest { key, csr_pem })
    }

    pub(crate) fn csr_pem(&self) -> &str {
        &self.csr_pem
    }

    /// Requests the certificate and waits until it is issued. If the request is repeated, Waxseal
    /// managers return the same node ID and certificate.
    ///
    /// # Errors
    /// See [`CertificateError`]. The chain is checked separately by [`IssuedChain::check`].
    pub(crate) async fn issue(
        &self,
        channel: &ManagerChannel,
        token: &str,
        availability: Availability,
    ) -> Result<IssuedChain, CertificateError> {
        let request = IssueNodeCertificateRequest {
            csr: self.csr_pem.clone().into_bytes(),
            token: token.as_bytes().to_vec(),
            availability: availability.into(),
            ..Default::default()
        };
        let mut node_ca = channel.node_ca();
        let response = call_with_timeout(request, |mut request| {
            announce_features(&mut request);
            node_ca.issue_node_certificate(request)
        });
        let node_id = response
            .await
            .map_err(CertificateError::from_status)?
            .node_id;
        let chain_pem = self.wait(channel, &node_id).await?;
        Ok(IssuedChain { chain_pem })
    }

    /// Polls until the certificate is issued. The manager may delay each response (long polling).
    async fn wait(
        &self,
        channel: &ManagerChannel,
        node_id: &str,
    ) -> Result<Vec<u8>, CertificateError> {
        let begin = timer::Instant::now();
        let mut is_logged = false;
        for polls in 0u32.. {
            timer::sleep(poll_delay(polls, random())).await;
            let request = NodeCertificateStatusRequest {
                node_id: node_id.to_owned(),
            };
            let mut node_ca = channel.node_ca();
            let response =
                call_with_timeout(request, |request| node_ca.node_certificate_status(request));
            let response = match response.await {
                Ok(response) => response,
                // The call timed out, or the manager has too many open calls.
                Err(status) if must_poll_again(&status) => continue,
                Err(status) => return Err(CertificateError::from_status(status)),
            };
            let missing = |missing| CertificateError::Incomplete { missing };
            let status = response.status.ok_or_else(|| missing("status"))?;
            match status.state() {
                IssuanceState::Issued | IssuanceState::Rotate => {
                    let certificate = response.certificate.ok_or_else(|| missing("certificate"))?;
                    if certificate.csr != self.csr_pem.as_bytes() {
                        return Err(CertificateError::Superseded);
                    }
                    return Ok(certificate.certificate);
                }
                IssuanceState::Failed => {
                    return Err(CertificateError::NotSigned {
                        reason: peer_text(&status.err),
                    });
                }
                _ if !is_logged && begin.elapsed() >= SLOW_SIGNING => {
                    is_logged = true;
                    info!(
                        "the cluster's CA has not signed this node's certificate yet; run \
                         `waxseal ca status` on a manager to check for problems"
                    );
                }
                state => debug!(?state, "the certificate has not been issued yet"),
            }
        }
        Err(CertificateError::Superseded)
    }
}

/// Returns true if the certificate may still be issued, so the call should be retried.
fn must_poll_again(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::DeadlineExceeded | Code::ResourceExhausted
    )
}

/// An issued certificate chain that hasn't been checked yet.
pub(crate) struct IssuedChain {
    chain_pem: Vec<u8>,
}

impl IssuedChain {
    pub(crate) fn new(chain_pem: Vec<u8>) -> IssuedChain {
        IssuedChain { chain_pem }
    }

    /// Returns true if the chain verifies against these roots.
    pub(crate) fn chains_to(&self, trust: &TrustBundle, now: OffsetDateTime) -> bool {
        chain_from_pem(&self.chain_pem)
            .is_ok_and(|chain| verify_chain(&chain, trust, now, Purpose::Client).is_ok())
    }

    /// Checks the chain against the trust bundle and the request's key.
    ///
    /// # Errors
    /// Returns `Unusable` with the check that failed.
    pub(crate) fn check(
        self,
        request: PreparedRequest,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Arc<NodeCredentials>, CertificateError> {
        let PreparedRequest { key, .. } = request;
        Ok(NodeCredentials::new(&self.chain_pem, key, trust, now)?)
    }
}

/// Makes a call with a timeout of [`CALL_TIMEOUT`], which is also sent to the manager.
pub(crate) async fn call_with_timeout<M, T, F>(
    message: M,
    send: impl FnOnce(Request<M>) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    match timer::timeout(CALL_TIMEOUT, send(request)).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(Status::deadline_exceeded("no response within 5 s")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_for_the_role_is_retried_with_another_manager() {
        let denied = |text| CertificateError::from_status(Status::permission_denied(text));
        assert!(!denied("node n was removed from swarm").is_temporary());
        let role = "the certificate says swarm-manager, the node's record says swarm-worker; \
                    renew the certificate";
        assert!(denied(role).is_temporary());
        let unauthenticated = CertificateError::from_status(Status::unauthenticated(role));
        assert!(!unauthenticated.is_temporary());
        assert!(CertificateError::from_status(Status::unavailable("no leader")).is_temporary());
    }
}
