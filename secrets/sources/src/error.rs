//! Errors, and the escaping of outside text that they include.

pub use waxseal_cluster::objects::SourceCause as Cause;

/// Maximum number of bytes to show from a reference, a field name, or a setting.
const MAX_QUOTED_BYTES: usize = 128;

/// Error from reading a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct FetchError {
    /// The kind of failure, which determines the fix.
    pub cause: Cause,
    /// What failed, without advice. It's safe to show to a deployer, because it never contains text
    /// from a store or from a program. It may quote a CA's reason for rejecting an order.
    pub message: String,
    /// A program's standard error, or the problem at each of a source's addresses. It can be empty.
    /// Show it only to administrators, and never log it.
    pub detail: String,
    /// True if the store is down, sealed, slow, or rate limited, as opposed to a problem with this
    /// reference or login.
    pub is_unavailable: bool,
}

impl FetchError {
    /// Returns an error for a problem with one reference or login.
    pub fn new(cause: Cause, message: impl Into<String>) -> FetchError {
        FetchError {
            cause,
            message: message.into(),
            detail: String::new(),
            is_unavailable: false,
        }
    }

    /// Returns an error for a store that can't serve any request now.
    pub fn unavailable(cause: Cause, message: impl Into<String>) -> FetchError {
        FetchError {
            is_unavailable: true,
            ..FetchError::new(cause, message)
        }
    }

    pub(crate) fn with_detail(self, detail: String) -> FetchError {
        FetchError { detail, ..self }
    }
}

/// Error for invalid settings. The message states the problem and the fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SettingsError(pub(crate) String);

/// Returns `text` in quotes, escaped and truncated.
pub(crate) fn quoted(text: &str) -> String {
    format!("'{}'", escaped(text, MAX_QUOTED_BYTES))
}

/// Escapes characters that a terminal would interpret or hide, and truncates to about `max_bytes`.
pub(crate) fn escaped(text: &str, max_bytes: usize) -> String {
    let mut shown = String::new();
    for character in text.chars() {
        if shown.len() >= max_bytes {
            shown.push('…');
            break;
        }
        match character {
            '\'' | '"' | '\\' => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }
    shown
}
