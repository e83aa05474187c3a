//! Request and response types of Waxseal's own API, `/waxseal/v1`, and [`docker`]'s objects.
//!
//! The server and its clients share these types, and the OpenAPI document is derived from them, so
//! their doc comments are also the API reference. This crate performs no I/O.
//!
//! A client and a daemon can have different versions, so the types follow two rules:
//!
//! - A response accepts missing and unknown fields. States and kinds are strings, or enums with an
//!   `Other` variant, so that a newer daemon can add values.
//! - A request to `/waxseal/v1` rejects unknown fields. Leave out a new field while it has its
//!   default value, or an older daemon will reject every request.

#![expect(
    missing_docs,
    reason = "a field has a comment only if its name doesn't explain it"
)]

#[macro_use]
mod string_enum;

mod access;
pub mod addresses;
pub mod backup;
pub mod ca;
pub mod certificates;
pub mod docker;
pub mod dry_run;
pub mod findings;
pub mod join_tokens;
pub mod managers;
pub mod networks;
pub mod nodes;
mod reason;
pub mod sources;
pub mod status;
pub mod takeover;
pub mod unlock;
mod values;
pub mod versions;
mod vocabulary;
mod warning;

pub use access::{audit, identity, keys, stacks, users};
pub use reason::ErrorReason;
pub use values::{Base64, Concealed, DateTime, LINE_ENDS};
pub use vocabulary::{UnknownValue, check_vocabulary};
pub use warning::{Warning, WarningCode};

/// Maximum request body size. The CLI sends up to twice the config size limit, which is 2.7 MB in
/// base64, and leaves it to the daemon to reject oversized data.
pub const MAX_BODY_BYTES: usize = 4 << 20;

/// The body of an error response: a problem document (RFC 9457).
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct ProblemDetails {
    /// Always `about:blank`.
    pub r#type: String,
    /// Name of the HTTP status.
    pub title: String,
    /// HTTP status code.
    pub status: u16,
    /// A description of the error, often followed by the fix.
    pub detail: String,
    /// The fix, which `detail` repeats after a semicolon. Empty if there is no fix, and omitted if
    /// the daemon has only the full text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}
