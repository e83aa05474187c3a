//! Maps rejections to gRPC statuses, so that all status codes are chosen in one place.

use tonic::{Code, Status, metadata::MetadataValue};
use waxseal_ca::{IssuanceRefusal, node::reclaim::ReclaimRefusal};
use waxseal_cluster::{Refusal, problem::Obstacle};

use crate::text::peer_text;

const REASON_KEY: &str = "waxseal-reason";
/// Holds a message without the advice that [`with_advice`] added.
const PROBLEM_KEY: &str = "waxseal-problem-bin";

/// Why a call was rejected, for the errors that callers act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The caller was removed from the cluster.
    Removed,
    /// The cluster has no record of the caller.
    UnknownNode,
    /// The caller's certificate was revoked or superseded, or its issuer was retired.
    CertificateRetired,
    /// The caller's record has a different role than its certificate.
    RoleChanged,
    /// The caller belongs to the cluster as it was before `--force-new-cluster`.
    OldIncarnation,
    /// The call requires a client certificate.
    NeedsCertificate,
    /// The same call may succeed later, or through another manager.
    TryAgain,
    /// The caller's tasks have secret or config values that the managers lost in a recovery.
    UnsavedValues,
    /// An operator must approve the caller.
    AwaitsApproval,
    /// The certificate's issuer is unknown or compromised, so it can't be used to rejoin.
    UntrustedIssuer,
    /// The caller's clock differs too much from the manager's.
    ClockSkew,
    /// The leader can't connect to the address that the caller advertises.
    NotReachable,
}

/// The status codes and texts that identify a reason if the peer doesn't send one. Docker and older
/// releases don't. Those releases also match these texts, so our messages must keep them.
#[rustfmt::skip]
const FALLBACKS: &[(Reason, Code, &str)] = &[
    (Reason::Removed, Code::PermissionDenied, "was removed from swarm"),
    (Reason::UnknownNode, Code::NotFound, "this cluster has no record of node"),
    (Reason::CertificateRetired, Code::PermissionDenied, "run `docker swarm leave --force`"),
    (Reason::RoleChanged, Code::PermissionDenied, "renew the certificate"),
    (Reason::OldIncarnation, Code::FailedPrecondition, "is of the swarm as it was before"),
    (Reason::NeedsCertificate, Code::Unauthenticated, "needs a node certificate"),
    (Reason::TryAgain, Code::FailedPrecondition, "try again"),
];

impl Reason {
    /// The names that are sent to peers, which must never change.
    const NAMES: &[(Reason, &str)] = &[
        (Reason::Removed, "removed"),
        (Reason::UnknownNode, "unknown-node"),
        (Reason::CertificateRetired, "certificate-retired"),
        (Reason::RoleChanged, "role-changed"),
        (Reason::OldIncarnation, "old-incarnation"),
        (Reason::NeedsCertificate, "needs-certificate"),
        (Reason::TryAgain, "try-again"),
        (Reason::UnsavedValues, "unsaved-values"),
        (Reason::AwaitsApproval, "awaits-approval"),
        (Reason::UntrustedIssuer, "untrusted-issuer"),
        (Reason::ClockSkew, "clock-skew"),
        (Reason::NotReachable, "not-reachable"),
    ];

    /// Adds this reason to a status, replacing any other.
    pub fn attach(self, mut status: Status) -> Status {
        if let Some((_, name)) = Reason::NAMES.iter().find(|(reason, _)| *reason == self) {
            status
                .metadata_mut()
                .insert(REASON_KEY, MetadataValue::from_static(name));
        }
        status
    }

    /// Returns the reason for a status, or `None` if the reason is missing or unrecognized.
    pub fn of(status: &Status) -> Option<Reason> {
        if let Some(sent) = status.metadata().get(REASON_KEY) {
            let known = Reason::NAMES.iter().find(|(_, name)| sent == *name);
            return known.map(|(reason, _)| *reason);
        }
        let mut fallbacks = FALLBACKS.iter();
        let found = fallbacks
            .find(|(_, code, text)| status.code() == *code && status.message().contains(text));
        found.map(|(reason, ..)| *reason)
    }

    /// Returns true if the caller can come back only by joining as a new node.
    pub fn is_final(self) -> bool {
        matches!(
            self,
            Reason::Removed | Reason::UnknownNode | Reason::CertificateRetired
        )
    }
}

/// Classifies a manager's response to this node.
pub fn obstacle_in(status: &Status) -> Obstacle {
    match (Reason::of(status), status.code()) {
        (Some(reason), _) if reason.is_final() => Obstacle::Rejected,
        (Some(Reason::UntrustedIssuer), _) => Obstacle::UntrustedIssuer,
        (Some(Reason::AwaitsApproval | Reason::UnsavedValues), _) => Obstacle::AwaitsApproval,
        (Some(Reason::RoleChanged), _) => Obstacle::NeedsCertificate,
        (Some(Reason::ClockSkew), _) => Obstacle::Clock,
        (None, Code::Unavailable | Code::DeadlineExceeded) => Obstacle::Unreachable,
        _ => Obstacle::Other,
    }
}

/// Appends advice for a stock engine, which shows nothing but the message. A Waxseal node reads the
/// message with [`problem_text`], and takes the fix from its own catalog.
pub fn with_advice(status: Status, advice: &str) -> Status {
    let mut metadata = status.metadata().clone();
    let problem = MetadataValue::from_bytes(status.message().as_bytes());
    metadata.insert_bin(PROBLEM_KEY, problem);
    let message = format!("{}; {advice}", status.message());
    Status::with_metadata(status.code(), message, metadata)
}

/// Returns a peer's message without the advice for stock engines, escaped and truncated.
pub fn problem_text(status: &Status) -> String {
    let problem = status.metadata().get_bin(PROBLEM_KEY);
    match problem.and_then(|value| value.to_bytes().ok()) {
        Some(bytes) => peer_text(&String::from_utf8_lossy(&bytes)),
        None if status.message().is_empty() => status.code().description().to_lowercase(),
        None => peer_text(status.message()),
    }
}

/// Returns the status for a node that has a certificate from this cluster but no record in it.
pub fn unknown_node_status(node_id: &str) -> Status {
    let status = Status::not_found(format!(
        "node not registered: this cluster has no record of node {node_id}, possibly because it \
         was restored from an older backup"
    ));
    let advice = "run `docker swarm leave --force` on that node, then join it again";
    with_advice(Reason::UnknownNode.attach(status), advice)
}

/// Returns the status for a rejected command.
pub fn refusal_status(refusal: &Refusal) -> Status {
    let code = match refusal {
        Refusal::NotFound { .. } => Code::NotFound,
        Refusal::NameTaken { .. } => Code::AlreadyExists,
        Refusal::Stale => Code::Aborted,
        Refusal::InUse { .. } | Refusal::Precondition { .. } => Code::FailedPrecondition,
        Refusal::Exhausted { .. } => Code::ResourceExhausted,
        Refusal::Denied { .. } => Code::PermissionDenied,
        Refusal::OnlyLabels | Refusal::Invalid { .. } => Code::InvalidArgument,
        Refusal::Unimplemented { .. } | Refusal::TooNew { .. } => Code::Unimplemented,
        _ => Code::Unknown,
    };
    Status::new(code, refusal.to_string())
}

/// Returns the status for a rejected certificate request.
///
/// An invalid token gets swarmkit's message, which clients recognize. The hint after it is always
/// the same, so that it doesn't reveal whether the token was ever valid.
pub fn issuance_status(refusal: &IssuanceRefusal) -> Status {
    let rejected = |reason: Reason, code| {
        let advice =
            "run `docker swarm leave` on that node, then use a token to join it as a new node";
        with_advice(
            reason.attach(Status::new(code, refusal.to_string())),
            advice,
        )
    };
    let code = match refusal {
        IssuanceRefusal::Token(_) => {
            return Status::invalid_argument(
                "A valid join token is necessary to join this cluster; the token may have been \
                 replaced (removing or revoking a manager replaces the manager token), so get the \
                 current one with `docker swarm join-token` on a manager",
            );
        }
        IssuanceRefusal::Csr(_) => Code::InvalidArgument,
        IssuanceRefusal::OtherCluster => {
            return rejected(Reason::CertificateRetired, Code::PermissionDenied);
        }
        IssuanceRefusal::NodeRemoved { .. } => {
            return rejected(Reason::Removed, Code::PermissionDenied);
        }
        IssuanceRefusal::UnknownNode { .. } => {
            return rejected(Reason::UnknownNode, Code::NotFound);
        }
        IssuanceRefusal::CertificateNotValid => {
            let status = Reason::ClockSkew.attach(Status::unauthenticated(refusal.to_string()));
            let advice = "check the clocks on both hosts, or run `docker swarm leave` on that node and join again";
            return with_advice(status, advice);
        }
        IssuanceRefusal::ForgedRole { .. } => Code::PermissionDenied,
        IssuanceRefusal::KeyInUse => Code::AlreadyExists,
        IssuanceRefusal::ManagersNotAllowed => Code::FailedPrecondition,
        _ => Code::Unknown,
    };
    Status::new(code, refusal.to_string())
}

/// Returns the status for a rejected rejoin request.
pub fn rejoin_status(refusal: &ReclaimRefusal) -> Status {
    let code = match refusal {
        ReclaimRefusal::NoBinding => Code::FailedPrecondition,
        ReclaimRefusal::Skew { .. } => {
            return Reason::ClockSkew.attach(Status::failed_precondition(refusal.to_string()));
        }
        ReclaimRefusal::OtherCluster
        | ReclaimRefusal::Revoked { .. }
        | ReclaimRefusal::PossibleClone { .. } => {
            return Reason::CertificateRetired
                .attach(Status::permission_denied(refusal.to_string()));
        }
        ReclaimRefusal::Certificate(_) | ReclaimRefusal::Csr(_) => Code::InvalidArgument,
        ReclaimRefusal::BadProof => Code::Unauthenticated,
        ReclaimRefusal::KeyInUse => Code::AlreadyExists,
        ReclaimRefusal::Removed { .. } => {
            return Reason::Removed.attach(Status::permission_denied(refusal.to_string()));
        }
        ReclaimRefusal::CompromisedIssuer | ReclaimRefusal::UnknownIssuer => {
            return Reason::UntrustedIssuer.attach(Status::permission_denied(refusal.to_string()));
        }
        _ => Code::PermissionDenied,
    };
    Status::new(code, refusal.to_string())
}

/// Formats a status the way Docker does: `rpc error: code = … desc = …`.
///
/// The peer's message is escaped and truncated.
pub fn engine_text(status: &Status) -> String {
    format!(
        "rpc error: code = {:?} desc = {}",
        status.code(),
        peer_text(status.message())
    )
}

#[cfg(test)]
mod tests {
    use waxseal_ca::TokenError;

    use super::*;

    #[test]
    fn a_bad_token_gets_swarmkits_text_and_a_hint() {
        let status = issuance_status(&IssuanceRefusal::Token(TokenError::WrongSecret));
        assert_eq!(
            engine_text(&status),
            "rpc error: code = InvalidArgument desc = A valid join token is necessary to join \
             this cluster; the token may have been replaced (removing or revoking a manager \
             replaces the manager token), so get the current one with `docker swarm join-token` \
             on a manager"
        );
    }

    #[test]
    fn a_reason_crosses_the_wire_and_overrides_the_text() {
        for (reason, _) in Reason::NAMES {
            let sent = reason.attach(Status::permission_denied("node a was removed from swarm"));
            let received = Status::from_header_map(sent.into_http::<()>().headers()).unwrap();
            assert_eq!(Reason::of(&received), Some(*reason));
        }
    }

    #[test]
    fn the_text_counts_only_with_its_code_and_without_a_reason() {
        let text = "node a was removed from swarm";
        let mut status = Status::permission_denied(text);
        assert_eq!(Reason::of(&status), Some(Reason::Removed));
        assert_eq!(Reason::of(&Status::unavailable(text)), None);
        status
            .metadata_mut()
            .insert(REASON_KEY, MetadataValue::from_static("newer"));
        assert_eq!(Reason::of(&status), None);
    }

    #[test]
    fn only_a_stock_engine_sees_the_advice() {
        let sent = with_advice(Reason::Removed.attach(Status::not_found("a; b\n")), "do c");
        let received = Status::from_header_map(sent.into_http::<()>().headers()).unwrap();
        assert_eq!(received.message(), "a; b\n; do c");
        assert_eq!(problem_text(&received), "a; b\\n");
        assert_eq!(obstacle_in(&received), Obstacle::Rejected);
    }

    #[test]
    fn text_from_a_peer_is_escaped() {
        let status = Status::new(Code::Internal, "a\nb");
        assert_eq!(
            engine_text(&status),
            "rpc error: code = Internal desc = a\\nb"
        );
    }
}
