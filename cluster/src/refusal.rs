//! The error for a command that is rejected.

/// Why a command was refused; the state is as it was.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// No object of that kind has this id.
    #[error("{kind} {id} not found")]
    NotFound {
        /// `node`, `secret`, …
        kind: &'static str,
        /// The id that was looked for.
        id: String,
    },
    /// The name is taken (names are compared without regard to case).
    #[error("{}{name} already exists", name_taken_prefix(kind))]
    NameTaken {
        /// `secret`, `config`, `service`; also `node` and `task` for an id that is taken.
        kind: &'static str,
        /// The name asked for.
        name: String,
    },
    /// The object changed since it was read.
    #[error("update out of sequence")]
    Stale,
    /// A secret or config that services use.
    #[error("{kind} '{name}' is in use by the following {}: {}", if services.len() == 1 { "service" } else { "services" }, services.join(", "))]
    InUse {
        /// `secret`, `config`.
        kind: &'static str,
        /// Its name.
        name: String,
        /// Names of the services, sorted.
        services: Vec<String>,
    },
    /// Only labels of a secret or config may change.
    #[error(
        "only updates to Labels are allowed; for new data there are `waxseal secret update` and `waxseal \
         config update`"
    )]
    OnlyLabels,
    /// The object breaks a rule of its kind.
    #[error("{reason}")]
    Invalid {
        /// The rule, in the words that a client sees.
        reason: String,
    },
    /// The current state does not allow the command.
    #[error("{reason}")]
    Precondition {
        /// The reason, in the words that a client sees.
        reason: String,
    },
    /// A limit is reached; a later attempt may succeed.
    #[error("{reason}")]
    Exhausted {
        /// The limit and how long to wait, in the words that a client sees.
        reason: String,
    },
    /// The feature is not supported, nor does the Docker Engine support it.
    #[error("{reason}")]
    Unimplemented {
        /// The missing feature, in the words that a client sees.
        reason: String,
    },
    /// The command's format is newer than this binary.
    #[error("command format {found} is newer than this binary, which reads up to {supported}")]
    TooNew {
        /// The format found.
        found: u32,
        /// The newest format that this binary reads.
        supported: u32,
    },
}

impl Refusal {
    /// An object breaks a rule of its kind.
    pub fn invalid(reason: impl Into<String>) -> Refusal {
        Refusal::Invalid {
            reason: reason.into(),
        }
    }

    /// The current state does not allow the command.
    pub fn precondition(reason: impl Into<String>) -> Refusal {
        Refusal::Precondition {
            reason: reason.into(),
        }
    }

    pub(crate) fn not_found(kind: &'static str, id: &str) -> Refusal {
        Refusal::NotFound {
            kind,
            id: id.to_owned(),
        }
    }

    /// A command without a part that its kind must have.
    pub(crate) fn missing(part: impl std::fmt::Display) -> Refusal {
        Refusal::Invalid {
            reason: format!("malformed command: {part} is missing"),
        }
    }
}

/// The Docker Engine has different texts for services and networks.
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
