//! Stable names for the errors that clients act on.

/// The cause of an error response. It is sent in a header, because Docker's error body is fixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorReason {
    /// The manager needs the unlock key.
    Locked,
    NoLeader,
    /// The cluster was re-created without this manager.
    ManagerLeftBehind,
    /// The join token is missing or invalid.
    JoinTokenInvalid,
    /// The manager's root certificate doesn't match the join token.
    JoinRootMismatch,
    /// A joining node can't connect to any manager.
    JoinUnreachable,
}

impl ErrorReason {
    /// The name of the response header.
    pub const HEADER: &str = "waxseal-reason";

    /// Returns the header's value.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Locked => "locked",
            Self::NoLeader => "no_leader",
            Self::ManagerLeftBehind => "manager_left_behind",
            Self::JoinTokenInvalid => "join_token_invalid",
            Self::JoinRootMismatch => "join_root_mismatch",
            Self::JoinUnreachable => "join_unreachable",
        }
    }

    /// Parses the header's value. Returns `None` for a reason that a newer daemon added.
    pub fn parse(value: &str) -> Option<ErrorReason> {
        let all = [
            Self::Locked,
            Self::NoLeader,
            Self::ManagerLeftBehind,
            Self::JoinTokenInvalid,
            Self::JoinRootMismatch,
            Self::JoinUnreachable,
        ];
        all.into_iter().find(|reason| reason.as_str() == value)
    }
}
