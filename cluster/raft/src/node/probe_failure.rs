//! Distinguishes an unreachable manager from a manager that rejects the call.

use tonic::{Code, Status};
use waxseal_cluster::connection_error_text;
use waxseal_wire::{Reason, Unreachable, peer_text};

use crate::{PeerError, error::MembershipError};

/// Why a call to a specific manager failed.
#[derive(Debug)]
pub(super) enum ProbeFailure {
    /// The address may be wrong.
    Unreachable(String),
    /// The manager responded, so another address wouldn't help.
    Rejected(String),
}

impl ProbeFailure {
    pub(super) fn into_error(self, addr: &str, from: &str) -> MembershipError {
        let (addr, from) = (peer_text(addr), from.to_owned());
        match self {
            ProbeFailure::Unreachable(reason) => {
                let reason = peer_text(&reason);
                MembershipError::Unreachable { addr, from, reason }
            }
            ProbeFailure::Rejected(reason) => {
                let reason = peer_text(&reason);
                MembershipError::Rejected { addr, from, reason }
            }
        }
    }
}

impl From<PeerError> for ProbeFailure {
    fn from(error: PeerError) -> ProbeFailure {
        match &error {
            PeerError::Refused(_) => ProbeFailure::Rejected(error.to_string()),
            PeerError::Dial(dial)
                if matches!(
                    dial.cause,
                    Unreachable::CertificateRefused { .. }
                        | Unreachable::Clock { .. }
                        | Unreachable::CaExpired(_)
                ) =>
            {
                ProbeFailure::Rejected(dial.cause.to_string())
            }
            _ => ProbeFailure::Unreachable(connection_error_text(&error)),
        }
    }
}

impl From<Status> for ProbeFailure {
    fn from(status: Status) -> ProbeFailure {
        let reason = status.message().to_owned();
        match status.code() {
            Code::PermissionDenied | Code::Unauthenticated | Code::FailedPrecondition => {
                ProbeFailure::Rejected(reason)
            }
            _ if Reason::of(&status).is_some() => ProbeFailure::Rejected(reason),
            _ => ProbeFailure::Unreachable(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use waxseal_wire::DialError;

    use super::*;

    fn blames_address(failure: impl Into<ProbeFailure>) -> bool {
        let error = failure.into().into_error("m2:2377", "m1:2377");
        matches!(error, MembershipError::Unreachable { .. })
    }

    fn dial(cause: Unreachable) -> PeerError {
        let address = "m2:2377".to_owned();
        PeerError::Dial(Arc::new(DialError { address, cause }))
    }

    #[test]
    fn a_rejection_is_not_blamed_on_the_address() {
        assert!(!blames_address(Status::permission_denied("only managers")));
        let waiting = Reason::AwaitsApproval.attach(Status::unavailable("no record"));
        assert!(!blames_address(waiting));
        let alert = "bad certificate".to_owned();
        assert!(!blames_address(dial(Unreachable::CertificateRefused {
            alert
        })));

        assert!(blames_address(Status::unavailable("connection lost")));
        assert!(blames_address(dial(Unreachable::Refused)));
        assert!(blames_address(dial(Unreachable::UnknownIssuer)));
    }
}
