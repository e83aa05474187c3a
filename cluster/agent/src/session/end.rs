//! The reasons that a session ends, and what each one means for this node.

use tonic::{Code, Status};
use waxseal_cluster::problem::Obstacle;
use waxseal_wire::{
    DialError, Reason, Unreachable, assignments::SequenceError, obstacle_in, problem_text,
};

/// The reason that a session ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionEnd {
    #[error("no manager addresses are known")]
    NoManager,
    #[error(transparent)]
    Unreachable(#[from] DialError),
    #[error("the manager did not respond within 5 s")]
    Silent,
    #[error("{}", problem_text(.status))]
    Call { call: &'static str, status: Status },
    #[error("the manager closed {0}")]
    Ended(&'static str),
    #[error(transparent)]
    Chain(#[from] SequenceError),
    #[error("this node needs a certificate from the cluster's new root")]
    MissedRoot,
    /// The session must restart because the certificate, root, cluster, or description changed.
    #[error("{0}")]
    Renewed(&'static str),
}

impl SessionEnd {
    pub(super) fn obstacle(&self) -> Obstacle {
        match self {
            SessionEnd::NoManager => Obstacle::NoManager,
            SessionEnd::Unreachable(error) => error.obstacle(),
            SessionEnd::Silent | SessionEnd::Ended(_) => Obstacle::Unreachable,
            _ if self.is_duplicate_session() => Obstacle::IdentityInUse,
            SessionEnd::Call { status, .. } => obstacle_in(status),
            SessionEnd::MissedRoot => Obstacle::NeedsCertificate,
            SessionEnd::Chain(_) | SessionEnd::Renewed(_) => Obstacle::Other,
        }
    }

    /// Returns the name of the call that failed, for the log.
    pub(super) fn call(&self) -> Option<&'static str> {
        match self {
            SessionEnd::Call { call, .. } => Some(call),
            _ => None,
        }
    }

    pub(super) fn reason(&self) -> Option<Reason> {
        match self {
            SessionEnd::Call { status, .. } => Reason::of(status),
            _ => None,
        }
    }

    /// Returns true if the managers no longer accept this node as a member.
    pub(super) fn is_refusal(&self) -> bool {
        match self {
            SessionEnd::Unreachable(error) => {
                matches!(error.cause, Unreachable::CertificateRefused { .. })
            }
            SessionEnd::Call { status, .. } => match self.reason() {
                Some(reason) => reason.is_final(),
                None => matches!(
                    status.code(),
                    Code::PermissionDenied | Code::Unauthenticated
                ),
            },
            _ => false,
        }
    }

    /// Returns true if either side rejected the other's certificate.
    pub(super) fn is_certificate_failure(&self) -> bool {
        matches!(self, SessionEnd::Unreachable(error) if error.is_certificate_failure())
    }

    /// Returns true if the managers have recorded a different role for this node. They still accept
    /// its current certificate for a renewal, which applies the new role.
    pub(super) fn is_role_change(&self) -> bool {
        self.reason() == Some(Reason::RoleChanged)
    }

    /// Returns true if another host has a session with this node's identity.
    fn is_duplicate_session(&self) -> bool {
        matches!(self, SessionEnd::Call { status, .. } if status.code() == Code::AlreadyExists)
    }

    /// Returns true if this node rejected a manager that the cluster may no longer trust.
    fn is_distrust(&self) -> bool {
        matches!(self, SessionEnd::Unreachable(it) if matches!(it.cause, Unreachable::Distrusted(_)))
    }

    /// Returns true if a manager is running, but either side declined the session. Unlike a
    /// connection error, the reason tells the operator what to do.
    pub(super) fn is_declined(&self) -> bool {
        let waits = matches!(
            self.reason(),
            Some(Reason::UnsavedValues | Reason::AwaitsApproval)
        );
        waits || self.is_refusal() || self.is_duplicate_session() || self.is_distrust()
    }

    /// Returns true if a verified manager reported that this node was removed.
    pub(super) fn is_removal(&self) -> bool {
        self.reason() == Some(Reason::Removed)
    }
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::trust::admission::Distrust;

    use super::*;

    #[test]
    fn a_distrusted_manager_is_not_an_outage() {
        let end = SessionEnd::Unreachable(DialError {
            address: "m:2377".to_owned(),
            cause: Unreachable::Distrusted(Distrust::Outdated),
        });
        assert!(end.is_declined() && !end.is_refusal());
        assert!(!SessionEnd::Silent.is_declined());
    }

    #[test]
    fn an_unknown_node_is_rejected_and_keeps_its_tasks() {
        let end = |status| SessionEnd::Call {
            call: "Session",
            status,
        };
        let unknown = end(waxseal_wire::unknown_node_status(&"n".repeat(25)));
        assert!(unknown.is_refusal() && !unknown.is_removal());
        assert_eq!(unknown.obstacle(), Obstacle::Rejected);
        assert!(unknown.to_string().ends_with("from an older backup"));
        // A Docker manager responds this way when only the session has ended.
        assert!(!end(Status::not_found("node not registered")).is_refusal());
    }
}
