//! Verifies peer certificates in TLS handshakes and explains handshake failures to operators.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::EndEntityCert;

use super::config::ClientCertificates;
use super::live::LiveTls;
use crate::node::chain::{ChainError, Purpose, unix_time, verify_chain, wall_time};
use crate::node::identity::{IdentityError, NodeIdentity};
use crate::node::role::Role;
use crate::skew::describe_validity_skew;
use crate::x509::root::TrustBundle;

/// Handshake signature algorithms, which include everything that ring can verify.
pub(super) static HANDSHAKE: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| waxseal_key_exchange::classical_provider().signature_verification_algorithms);

/// Methods shared by all verifiers. They check that the certificate's key signed the handshake.
macro_rules! handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, cert, dss, &HANDSHAKE)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, cert, dss, &HANDSHAKE)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            HANDSHAKE.supported_schemes()
        }
    };
}
pub(super) use handshake_signatures;

/// Verifies a client's chain against the current trust bundle.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    live: Arc<LiveTls>,
    certificates: ClientCertificates,
}

impl ClientVerifier {
    pub(super) fn new(live: Arc<LiveTls>, certificates: ClientCertificates) -> Self {
        Self { live, certificates }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.certificates == ClientCertificates::Required
    }

    /// Returns no acceptable CA names because the trust bundle can change, and Docker Engine sends
    /// a certificate only if this list is empty or contains its exact issuer.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = whole_chain(end_entity, intermediates);
        let verified = self.live.verify_peer(&chain, Purpose::Client);
        verified.map_err(|error| match error {
            // A client learns the reason only from the alert.
            ChainError::CaExpired { ca, now } => {
                let not_after = ca.not_after;
                to_rustls(ChainError::Expired { not_after, now })
            }
            other => to_rustls(other),
        })?;
        Ok(ClientCertVerified::assertion())
    }

    handshake_signatures!();
}

/// The source of a client's trust bundle.
#[derive(Debug)]
pub(super) enum Trust {
    Live(Arc<LiveTls>),
    Fixed(Arc<TrustBundle>),
}

/// Verifies a manager's chain, server name, and role. If this node has a certificate, also checks
/// that the manager is in the same cluster.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    trust: Trust,
}

impl ServerVerifier {
    pub(super) fn new(trust: Trust) -> Self {
        Self { trust }
    }

    fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<NodeIdentity, ChainError> {
        match &self.trust {
            Trust::Live(live) => live.verify_peer(chain, Purpose::Server),
            Trust::Fixed(trust) => {
                Ok(verify_chain(chain, trust, wall_time(now), Purpose::Server)?.identity)
            }
        }
    }

    /// Checks that the server is a manager in this node's cluster, which TLS alone doesn't verify.
    fn check_identity(&self, server: &NodeIdentity) -> Result<(), ChainError> {
        if server.role != Role::Manager {
            return Err(ChainError::NotAManager(server.role));
        }
        let own = match &self.trust {
            Trust::Live(live) => live.credentials(),
            Trust::Fixed(_) => None,
        };
        match own {
            Some(own) if own.identity().cluster_id != server.cluster_id => {
                Err(ChainError::OtherCluster {
                    found: server.cluster_id.clone(),
                })
            }
            _ => Ok(()),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = whole_chain(end_entity, intermediates);
        let server = self.verify(&chain, now).map_err(to_rustls)?;
        EndEntityCert::try_from(end_entity)
            .and_then(|leaf| leaf.verify_is_valid_for_subject_name(server_name))
            .map_err(|_| CertificateError::NotValidForName)?;
        self.check_identity(&server).map_err(to_rustls)?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_signatures!();
}

/// Accepts any server. Used only to fetch the trust bundle, whose digest is then compared with the
/// digest in the join token.
#[derive(Debug)]
pub(super) struct DangerAcceptAnyServer;

impl ServerCertVerifier for DangerAcceptAnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    handshake_signatures!();
}

fn whole_chain<'a>(
    end_entity: &'a CertificateDer<'_>,
    intermediates: &'a [CertificateDer<'_>],
) -> Vec<CertificateDer<'a>> {
    let ders = std::iter::once(end_entity.as_ref()).chain(intermediates.iter().map(AsRef::as_ref));
    ders.map(CertificateDer::from).collect()
}

/// Converts to the matching rustls error so that the peer receives the right alert.
fn to_rustls(error: ChainError) -> Error {
    let refusal = match error {
        ChainError::Expired { not_after, now } => CertificateError::ExpiredContext {
            time: unix_time(now),
            not_after: unix_time(not_after),
        },
        ChainError::NotValidYet { not_before, now } => CertificateError::NotValidYetContext {
            time: unix_time(now),
            not_before: unix_time(not_before),
        },
        ChainError::UnknownIssuer => CertificateError::UnknownIssuer,
        ChainError::BadSignature => CertificateError::BadSignature,
        ChainError::WrongPurpose => CertificateError::InvalidPurpose,
        ChainError::Identity(IdentityError::Malformed) => CertificateError::BadEncoding,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    Error::InvalidCertificate(refusal)
}

/// Explains a handshake failure to the operator in cases where the rustls message isn't helpful,
/// such as clock skew, a different cluster, or an expired certificate on this node.
pub fn describe_handshake_failure(error: &Error) -> Option<String> {
    use rustls::AlertDescription as Alert;
    let refusal = match error {
        Error::InvalidCertificate(refusal) => refusal,
        Error::AlertReceived(Alert::CertificateExpired) => {
            return Some(
                "the manager rejected this node's certificate as expired or not yet valid; run \
                 `waxseal status` to see whether a certificate in its chain has expired, and if \
                 none has, check the clocks on both hosts"
                    .to_owned(),
            );
        }
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            return Some(
                "the manager rejected this node's certificate because it does not belong to the \
                 manager's cluster; run `docker swarm leave` on this node and join again"
                    .to_owned(),
            );
        }
        _ => return None,
    };
    match refusal {
        CertificateError::NotValidYetContext { time, not_before } => {
            let not_before = wall_time(*not_before);
            describe_validity_skew(wall_time(*time), not_before, not_before)
        }
        CertificateError::ExpiredContext { time, not_after } => {
            let not_after = wall_time(*not_after);
            describe_validity_skew(wall_time(*time), not_after, not_after)
        }
        CertificateError::UnknownIssuer => Some(ChainError::UnknownIssuer.to_string()),
        CertificateError::BadSignature => Some(ChainError::BadSignature.to_string()),
        CertificateError::Other(other) => Some(other.0.to_string()),
        _ => None,
    }
}
