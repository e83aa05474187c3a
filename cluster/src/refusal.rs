//! The error for a command that is rejected.

/// The reason why a command was rejected. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// No object of this kind has the given ID.
    #[error("{kind} {id} not found")]
    NotFound {
        /// The kind of object, such as `node` or `secret`.
        kind: &'static str,
        /// The requested ID.
        id: String,
    },
    /// The name is already in use. Names are compared case-insensitively.
    #[error("{}{name} already exists", name_taken_prefix(kind))]
    NameTaken {
        /// `secret`, `config`, or `service`, or `node` or `task` if an ID is already in use.
        kind: &'static str,
        /// The requested name.
        name: String,
    },
    /// The object changed since it was read.
    #[error("update out of sequence")]
    Stale,
    /// The secret or config is in use by services.
    #[error("{kind} '{name}' is in use by the following {}: {}", if services.len() == 1 { "service" } else { "services" }, services.join(", "))]
    InUse {
        /// `secret` or `config`.
        kind: &'static str,
        /// Name of the secret or config.
        name: String,
        /// Names of the services, sorted.
        services: Vec<String>,
    },
    /// Only the labels of a secret or config can be updated.
    #[error(
        "only updates to Labels are allowed; to change the data, use `waxseal secret update` or \
         `waxseal config update`"
    )]
    OnlyLabels,
    /// The object failed validation.
    #[error("{reason}")]
    Invalid {
        /// The message shown to the client.
        reason: RefusalMessage,
    },
    /// The current state does not allow the command.
    #[error("{reason}")]
    Precondition {
        /// The message shown to the client.
        reason: RefusalMessage,
    },
    /// The client's role, a stack's confinement, or a use policy forbids the command.
    #[error("{reason}")]
    Denied {
        /// The message shown to the client, including the grant that would allow the command.
        reason: RefusalMessage,
    },
    /// A limit has been reached. A later attempt may succeed.
    #[error("{reason}")]
    Exhausted {
        /// The message shown to the client, including the limit and how long to wait.
        reason: String,
    },
    /// Neither Waxseal nor Docker Engine supports the feature.
    #[error("{reason}")]
    Unimplemented {
        /// The message shown to the client.
        reason: String,
    },
    /// The command's format is newer than this binary supports.
    #[error("command format {found} is newer than this binary supports (up to format {supported})")]
    TooNew {
        /// The command's format.
        found: u32,
        /// The newest format that this binary can read.
        supported: u32,
    },
}

/// The text of a rejection, with its hint as a separate value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct RefusalMessage {
    /// The full text. A hint follows the problem, after a semicolon.
    pub text: String,
    /// The hint at the end of `text`. `None` if it is unknown, as for an error from a library.
    pub hint: Option<String>,
}

impl<T: Into<String>> From<T> for RefusalMessage {
    fn from(text: T) -> RefusalMessage {
        let text = text.into();
        RefusalMessage { text, hint: None }
    }
}

impl Refusal {
    /// Appends the fix to the message, and keeps it as a separate value. Applies only to errors
    /// from [`Self::invalid`], [`Self::precondition`], and [`Self::denied`].
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Refusal {
        use Refusal::{Denied, Invalid, Precondition};
        if let Invalid { reason } | Precondition { reason } | Denied { reason } = &mut self {
            let hint = reason.hint.insert(hint.into());
            reason.text = format!("{}; {hint}", reason.text);
        }
        self
    }

    /// Returns the hint at the end of the message. It is empty if the message has no hint, and
    /// `None` if that is unknown.
    pub fn known_hint(&self) -> Option<&str> {
        match self {
            Refusal::Invalid { reason }
            | Refusal::Precondition { reason }
            | Refusal::Denied { reason } => reason.hint.as_deref(),
            Refusal::NotFound { .. } | Refusal::NameTaken { .. } => Some(""),
            _ => None,
        }
    }

    /// Creates an error for an object that failed validation.
    pub fn invalid(reason: impl Into<RefusalMessage>) -> Refusal {
        Refusal::Invalid {
            reason: reason.into(),
        }
    }

    /// Creates an error for a command that the current state doesn't allow.
    pub fn precondition(reason: impl Into<RefusalMessage>) -> Refusal {
        Refusal::Precondition {
            reason: reason.into(),
        }
    }

    /// Creates an error for a command that the access rules forbid.
    pub fn denied(reason: impl Into<RefusalMessage>) -> Refusal {
        Refusal::Denied {
            reason: reason.into(),
        }
    }

    pub(crate) fn not_found(kind: &'static str, id: &str) -> Refusal {
        Refusal::NotFound {
            kind,
            id: id.to_owned(),
        }
    }

    /// Creates an error for a command that lacks a required field.
    pub(crate) fn missing(part: impl std::fmt::Display) -> Refusal {
        Refusal::invalid(format!("malformed command: {part} is missing"))
    }
}

/// Docker Engine words this error differently for services and networks.
fn name_taken_prefix(kind: &str) -> String {
    match kind {
        "service" => "name conflicts with an existing object: service ".to_owned(),
        "network" => "network with name ".to_owned(),
        _ => format!("{kind} "),
    }
}

impl From<waxseal_secrets::ObjectError> for Refusal {
    fn from(error: waxseal_secrets::ObjectError) -> Refusal {
        match error {
            waxseal_secrets::ObjectError::OnlyLabels => Refusal::OnlyLabels,
            other => Refusal::invalid(other.to_string()),
        }
    }
}

impl From<waxseal_secrets::ReferenceError> for Refusal {
    fn from(error: waxseal_secrets::ReferenceError) -> Refusal {
        Refusal::invalid(error.to_string())
    }
}
