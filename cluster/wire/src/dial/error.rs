//! Reasons why a connection to a manager can fail.

use std::{error::Error as StdError, io};

use rustls::{AlertDescription, CertificateError, OtherError};
use waxseal_ca::{ChainError, tls::describe_handshake_failure};
use waxseal_cluster::{problem::Obstacle, trust::admission::Distrust};

use super::first_byte::copy_error;

/// A manager could not be reached.
#[derive(Debug, thiserror::Error)]
#[error("cannot reach the manager at {address}: {cause}")]
pub struct DialError {
    /// `host:port`, as given by the caller.
    pub address: String,
    /// The cause of the failure.
    pub cause: Unreachable,
}

/// The cause of a failed connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Unreachable {
    /// Nothing is listening at the address.
    #[error("connection refused")]
    Refused,
    /// The manager didn't respond within the connect timeout.
    #[error("no response within 5 s")]
    Timeout,
    /// Another network error.
    #[error("{0}")]
    Network(io::Error),
    /// The manager's certificate has expired or is not yet valid, according to this host's clock.
    #[error("{skew}")]
    Clock {
        /// Describes the direction and size of the clock skew.
        skew: String,
    },
    /// A CA certificate that the manager's certificate depends on has expired.
    #[error("{0}")]
    CaExpired(ChainError),
    /// The manager's certificate doesn't chain to a trusted root, or its issuer is not accepted.
    #[error("its certificate was not issued by this cluster's CA")]
    UnknownIssuer,
    /// The server's certificate is not a manager certificate.
    #[error("its certificate is not a manager certificate")]
    NotAManager,
    /// The manager has a valid certificate, but hasn't proved that the cluster still trusts it.
    #[error("{0}")]
    Distrusted(Distrust),
    /// The manager rejected this node's certificate.
    #[error("it rejected this node's certificate ({alert})")]
    CertificateRefused {
        /// The TLS alert.
        alert: String,
    },
    /// The manager closed the connection during the handshake.
    #[error("it closed the connection during the handshake")]
    Closed,
    /// Another TLS error.
    #[error("the TLS handshake failed: {0}")]
    Tls(io::Error),
    /// TLS setup failed on this side.
    #[error("failed to set up TLS on this node: {0}")]
    Setup(waxseal_ca::TlsError),
    /// The manager does not speak HTTP/2.
    #[error("it did not respond like a manager: {0}")]
    Protocol(Box<dyn StdError + Send + Sync>),
}

impl DialError {
    pub(super) fn new(address: &str, cause: Unreachable) -> DialError {
        DialError {
            address: crate::text::peer_text(address),
            cause,
        }
    }

    /// Classifies the failure for a node that is already a member.
    pub fn obstacle(&self) -> Obstacle {
        match self.cause {
            Unreachable::Refused
            | Unreachable::Timeout
            | Unreachable::Network(_)
            | Unreachable::Closed
            | Unreachable::Distrusted(Distrust::NoResponse) => Obstacle::Unreachable,
            Unreachable::Clock { .. } => Obstacle::Clock,
            Unreachable::CaExpired(_) => Obstacle::CaExpired,
            Unreachable::CertificateRefused { .. } => Obstacle::NeedsCertificate,
            Unreachable::Distrusted(Distrust::Outdated) => Obstacle::Untrusted,
            Unreachable::UnknownIssuer
            | Unreachable::NotAManager
            | Unreachable::Distrusted(Distrust::Unlisted)
            | Unreachable::Tls(_)
            | Unreachable::Protocol(_) => Obstacle::WrongServer,
            Unreachable::Setup(_) => Obstacle::Other,
        }
    }

    /// Returns true if a certificate was rejected, in which case retrying won't help until
    /// something changes on either side.
    pub fn is_certificate_failure(&self) -> bool {
        matches!(
            self.cause,
            Unreachable::Clock { .. }
                | Unreachable::CaExpired(_)
                | Unreachable::UnknownIssuer
                | Unreachable::NotAManager
                | Unreachable::CertificateRefused { .. }
        )
    }
}

impl Unreachable {
    pub(super) fn tcp(error: io::Error) -> Unreachable {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Unreachable::Refused,
            io::ErrorKind::TimedOut => Unreachable::Timeout,
            _ => Unreachable::Network(error),
        }
    }

    pub(super) fn tls(error: io::Error) -> Unreachable {
        match tls_cause(&error) {
            Some(rustls::Error::InvalidCertificate(cause)) => Self::certificate(cause, &error),
            Some(rustls::Error::AlertReceived(alert)) if blames_certificate(*alert) => {
                Unreachable::CertificateRefused {
                    alert: format!("{alert:?}"),
                }
            }
            None if is_disconnect(&error) => Unreachable::Closed,
            _ => Unreachable::Tls(error),
        }
    }

    /// Classifies the reason why this node rejected the manager's certificate.
    fn certificate(cause: &CertificateError, error: &io::Error) -> Unreachable {
        let described = tls_cause(error).and_then(describe_handshake_failure);
        match (cause, described) {
            (CertificateError::NotValidYetContext { .. }, Some(skew))
            | (CertificateError::ExpiredContext { .. }, Some(skew)) => Unreachable::Clock { skew },
            (CertificateError::UnknownIssuer | CertificateError::BadSignature, _) => {
                Unreachable::UnknownIssuer
            }
            (
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
                _,
            ) => Unreachable::NotAManager,
            (CertificateError::Other(OtherError(other)), described) => {
                match (other.downcast_ref::<ChainError>(), described) {
                    (Some(ChainError::NotAManager(_)), _) => Unreachable::NotAManager,
                    (
                        Some(
                            ChainError::OtherCluster { .. }
                            | ChainError::ForeignIssuer
                            | ChainError::FormerIssuer,
                        ),
                        _,
                    ) => Unreachable::UnknownIssuer,
                    (Some(expired @ ChainError::CaExpired { .. }), _) => {
                        Unreachable::CaExpired(expired.clone())
                    }
                    (Some(ChainError::NoValidRoot { .. }), Some(skew)) => {
                        Unreachable::Clock { skew }
                    }
                    _ => Unreachable::Tls(copy_error(error)),
                }
            }
            _ => Unreachable::Tls(copy_error(error)),
        }
    }
}

/// Returns the TLS error underlying a connection error, if there is one.
fn tls_cause<'e>(error: &'e (dyn StdError + 'static)) -> Option<&'e rustls::Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(tls) = error.downcast_ref::<rustls::Error>() {
            return Some(tls);
        }
        // `io::Error` omits the error that it wraps from its source chain.
        if let Some(inner) = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
            && let Some(tls) = inner.downcast_ref::<rustls::Error>()
        {
            return Some(tls);
        }
        next = error.source();
    }
    None
}

fn blames_certificate(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            // Sent when the certificate was signed by a different root with the same name.
            | AlertDescription::DecryptError
            | AlertDescription::AccessDenied
            | AlertDescription::CertificateRequired
    )
}

fn is_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionAborted
    )
}
