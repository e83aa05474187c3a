//! Reasons why a connection to a manager can fail, with hints for the operator.

use std::{error::Error as StdError, io};

use rustls::{AlertDescription, CertificateError, OtherError};
use waxseal_ca::{ChainError, tls::describe_handshake_failure};
use waxseal_cluster::trust::admission::Distrust;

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
    #[error("{}; check that the manager is running and unlocked", self.problem())]
    Refused,
    /// The manager didn't respond within the connect timeout.
    #[error("{}; {TIMEOUT_HINT}", self.problem())]
    Timeout,
    /// Another network error.
    #[error("{0}; check the address and the network between the hosts")]
    Network(io::Error),
    /// The manager's certificate has expired or is not yet valid, according to this host's clock.
    #[error("{skew}")]
    Clock {
        /// Describes the direction and size of the clock skew.
        skew: String,
    },
    /// A CA certificate that the manager's certificate depends on has expired.
    #[error("{0}; run `waxseal status` on that manager to see how to replace the certificate")]
    CaExpired(ChainError),
    /// The manager's certificate doesn't chain to a trusted root, or its issuer is not accepted.
    #[error("{}; check that the address belongs to this cluster", self.problem())]
    UnknownIssuer,
    /// The server's certificate is not a manager certificate.
    #[error("{}; check that the address belongs to a manager in this cluster", self.problem())]
    NotAManager,
    /// The manager has a valid certificate, but hasn't proved that the cluster still trusts it.
    #[error("{0}")]
    Distrusted(Distrust),
    /// The manager rejected this node's certificate.
    #[error(
        "{}; the certificate has expired, one of the hosts missed a CA change, or the clocks are \
         out of sync; check `docker node ls` on a manager and compare the clocks",
        self.problem()
    )]
    CertificateRefused {
        /// The TLS alert.
        alert: String,
    },
    /// The manager closed the connection during the handshake.
    #[error("{}; it may be busy, or it may not be a manager", self.problem())]
    Closed,
    /// Another TLS error.
    #[error("{}; check that a manager is listening at that address", self.problem())]
    Tls(io::Error),
    /// TLS setup failed on this side.
    #[error("{0}; this is a bug in waxseal, not a problem with the cluster")]
    Setup(waxseal_ca::TlsError),
    /// The manager does not speak HTTP/2.
    #[error("{}; check the address and port", self.problem())]
    Protocol(Box<dyn StdError + Send + Sync>),
}

const TIMEOUT_HINT: &str =
    "check the address and make sure that a firewall isn't blocking traffic between the hosts";

impl DialError {
    pub(super) fn new(address: &str, cause: Unreachable) -> DialError {
        DialError {
            address: crate::text::peer_text(address),
            cause,
        }
    }

    /// Returns the message without the advice.
    pub fn problem(&self) -> String {
        let (address, cause) = (&self.address, self.cause.problem());
        format!("cannot reach the manager at {address}: {cause}")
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
    fn problem(&self) -> String {
        match self {
            Self::Refused => "connection refused".into(),
            Self::Timeout => "no response within 5 s".into(),
            Self::Network(error) => error.to_string(),
            Self::Clock { skew } => skew.clone(),
            Self::CaExpired(error) => error.to_string(),
            Self::UnknownIssuer => "its certificate was not issued by this cluster's CA".into(),
            Self::NotAManager => "its certificate is not a manager certificate".into(),
            Self::Distrusted(why) => why.to_string(),
            Self::CertificateRefused { alert } => {
                format!("it rejected this node's certificate ({alert})")
            }
            Self::Closed => "it closed the connection during the handshake".into(),
            Self::Tls(error) => format!("the TLS handshake failed: {error}"),
            Self::Setup(error) => error.to_string(),
            Self::Protocol(error) => format!("it did not respond like a manager: {error}"),
        }
    }

    /// Returns a hint for an operator who is joining a node, without the cause.
    pub fn hint(&self) -> &'static str {
        match self {
            Unreachable::Refused => {
                "check that a manager is running there and that the address and port match the \
                 output of `docker swarm join-token worker`"
            }
            Unreachable::Timeout => TIMEOUT_HINT,
            Unreachable::CaExpired(_) => "run `waxseal status` on the manager",
            _ => "check the address and the network between the hosts",
        }
    }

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
