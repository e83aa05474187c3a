//! Parses Vault's responses, without I/O. This module is public so that it can be fuzzed.
//!
//! Errors never include text from a response, because any part of it could be a secret. That also
//! rules out the JSON parser's errors, which quote their input.

use std::{collections::BTreeMap, fmt, time::Duration};

use reqwest::header::HeaderValue;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::value::RawValue;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_secrets::MAX_SECRET_BYTES;
use zeroize::Zeroizing;

use crate::error::{Cause, FetchError, quoted};

/// Maximum size of a response. Vault's integrated storage limits an entry to half of this.
pub const MAX_RESPONSE_BYTES: usize = 2 << 20;
/// Maximum length of a token. Batch tokens, which are the longest, have a few hundred bytes.
const MAX_TOKEN_BYTES: usize = 8 << 10;
/// Limit for durations from Vault, so that adding them to a time can't overflow.
const MAX_DURATION: Duration = Duration::from_hours(365 * 24);

/// Phrases in Vault's login errors, and what they indicate. The first match applies, because some
/// errors also repeat the name of a role or claim.
#[rustfmt::skip]
const LOGIN_PROBLEMS: [(&str, Cause, &str); 20] = [
    ("could not be found", Cause::UnknownRole, "the role doesn't exist"),
    ("CIDR restrictions", Cause::AddressNotAllowed, "it doesn't allow the manager's address"),
    ("no known key successfully validated", Cause::UntrustedLoginKey, UNTRUSTED_KEY),
    ("failed to verify id token signature", Cause::UntrustedLoginKey, UNTRUSTED_KEY),
    ("could not load configuration", Cause::UntrustedLoginKey, "the auth method isn't configured"),
    ("unsupported signing algorithm", Cause::UntrustedLoginKey, OTHER_ALGORITHM),
    ("unexpected signature algorithm", Cause::UntrustedLoginKey, OTHER_ALGORITHM),
    ("oidc role_type", Cause::UnknownRole, "the role is for OIDC instead of JWT logins"),
    ("audience claim", Cause::WrongAudience, "the role's bound_audiences doesn't match"),
    ("(aud) claim", Cause::WrongAudience, "the role's bound_audiences doesn't match"),
    ("(iss) claim", Cause::WrongIssuer, "the auth method's bound_issuer doesn't match"),
    ("(sub) claim", Cause::WrongClaims, "the role's bound_subject doesn't match"),
    ("(exp) claim", Cause::ClockSkew, OTHER_CLOCK),
    ("(nbf) claim", Cause::ClockSkew, OTHER_CLOCK),
    ("(iat) claim", Cause::ClockSkew, OTHER_CLOCK),
    ("error validating claims", Cause::WrongClaims, "the role's bound_claims doesn't match"),
    ("not found in token", Cause::WrongClaims, "the role needs a claim that the token lacks"),
    ("invalid role or secret ID", Cause::WrongAppRole, WRONG_APP_ROLE),
    ("invalid role ID", Cause::WrongAppRole, WRONG_APP_ROLE),
    ("invalid secret ID", Cause::WrongAppRole, WRONG_APP_ROLE),
];
const UNTRUSTED_KEY: &str = "it doesn't trust the cluster's login key";
const OTHER_ALGORITHM: &str = "it doesn't accept the login key's algorithm";
const OTHER_CLOCK: &str = "its clock differs from the manager's";
const WRONG_APP_ROLE: &str = "the role ID or secret ID is invalid";

/// A supported kind of secrets engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretsEngine {
    /// The key/value engine without versions.
    Kv1,
    /// The key/value engine with versions.
    Kv2,
    /// The database engine. Only its static roles are read.
    Database,
}

/// The fields that one read returned.
pub struct Fields {
    engine: SecretsEngine,
    /// `None` stands for a value that isn't a string.
    values: BTreeMap<String, Option<Zeroizing<String>>>,
    changes_in: Option<Duration>,
    revision: Revision,
    /// Index of the address that responded.
    pub(super) server: usize,
}

/// Orders the values that one path has had. A field is 0 if the response didn't include it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Revision {
    /// The KV version.
    pub version: u64,
    /// When the value was written or rotated, in microseconds since the Unix epoch.
    pub written_at: i64,
}

/// The result of a login.
pub struct Token {
    pub(super) header: HeaderValue,
    pub(super) lifetime: Duration,
    /// The number of reads that the token allows.
    pub(super) uses: u64,
}

#[derive(Deserialize)]
struct Envelope<T> {
    lease_id: Option<String>,
    lease_duration: Option<u64>,
    data: Option<T>,
}

#[derive(Deserialize)]
struct Versioned<T> {
    data: Option<T>,
    metadata: Option<Metadata>,
}

#[derive(Deserialize)]
struct Metadata {
    version: Option<u64>,
    created_time: Option<String>,
    deletion_time: Option<String>,
    destroyed: Option<bool>,
}

/// Values stay unparsed at first, because a tree of nested JSON can be far larger than its text.
type RawFields<'a> = BTreeMap<String, &'a RawValue>;

impl SecretsEngine {
    /// Parses the response from `sys/internal/ui/mounts/MOUNT`.
    ///
    /// # Errors
    /// Fails if `mount` isn't exactly the path of a supported engine.
    pub fn parse(mount: &str, status: u16, body: &[u8]) -> Result<SecretsEngine, FetchError> {
        #[derive(Deserialize)]
        struct Mount {
            r#type: String,
            path: Option<String>,
            options: Option<Options>,
        }
        #[derive(Deserialize)]
        struct Options {
            version: Option<String>,
        }
        let invalid = |problem: &str| {
            let message = format!("the source's mount {} {problem}", quoted(mount));
            FetchError::new(Cause::WrongMount, message)
        };
        if status != 200 {
            let message = format!(
                "Vault rejected the lookup of mount {} with status {status}",
                quoted(mount)
            );
            return Err(FetchError::new(Cause::UnknownRefusal, message));
        }
        let found: Mount = data(body)?;
        let version = found.options.and_then(|options| options.version);
        let engine = match (found.r#type.as_str(), version.as_deref()) {
            ("kv" | "generic", None | Some("" | "1")) => SecretsEngine::Kv1,
            ("kv" | "generic", Some("2")) => SecretsEngine::Kv2,
            ("database", _) => SecretsEngine::Database,
            _ => return Err(invalid("is an unsupported kind of secrets engine")),
        };
        let path = found.path.as_deref().unwrap_or(mount);
        if path.trim_end_matches('/') != mount {
            return Err(invalid("is a path inside a secrets engine"));
        }
        Ok(engine)
    }
}

impl Fields {
    /// Parses the response to a read of `reference`.
    ///
    /// # Errors
    /// Fails if the secret is missing, deleted, or leased, or if the response is malformed.
    pub fn parse(
        engine: SecretsEngine,
        reference: &str,
        status: u16,
        body: &[u8],
    ) -> Result<Fields, FetchError> {
        if status != 200 {
            return Err(read_error(engine, reference, status, body));
        }
        let (mut changes_in, mut revision) = (None, Revision::default());
        let mut raw: RawFields<'_> = match engine {
            SecretsEngine::Database => data(body)?,
            SecretsEngine::Kv1 => {
                // This engine has no leases. The duration says when to read the secret again.
                let envelope = envelope(body)?;
                let secs = envelope.lease_duration.filter(|secs| *secs > 0);
                changes_in = secs.map(|secs| Duration::from_secs(secs).min(MAX_DURATION));
                envelope.data.ok_or_else(malformed)?
            }
            SecretsEngine::Kv2 => {
                let versioned: Versioned<_> = data(body)?;
                if let Some(metadata) = versioned.metadata {
                    revision.version = metadata.version.unwrap_or(0);
                    revision.written_at = metadata.created_time.as_deref().map_or(0, micros);
                }
                versioned.data.ok_or_else(malformed)?
            }
        };
        if engine == SecretsEngine::Database {
            let rotated = raw
                .get("last_vault_rotation")
                .and_then(|value| serde_json::from_str::<String>(value.get()).ok());
            revision.written_at = rotated.as_deref().map_or(0, micros);
            let ttl = raw.get("ttl").and_then(|ttl| ttl.get().parse::<i64>().ok());
            let ttl = ttl.map(|secs| Duration::from_secs(secs.try_into().unwrap_or(0)));
            changes_in = ttl.map(|ttl| ttl.min(MAX_DURATION));
            raw.retain(|name, _| ["username", "password", "rsa_private_key"].contains(&&**name));
        }
        let text = |value: &RawValue| serde_json::from_str(value.get()).ok().map(Zeroizing::new);
        let values = raw.into_iter().map(|(name, value)| (name, text(value)));
        Ok(Fields {
            engine,
            values: values.collect(),
            changes_in,
            revision,
            server: 0,
        })
    }

    /// Returns the revision of these values, or `None` if the response doesn't state one.
    pub fn revision(&self) -> Option<Revision> {
        (self.revision != Revision::default()).then_some(self.revision)
    }

    /// Returns true if the path's earlier values stopped working when these were created.
    pub fn invalidates_earlier(&self) -> bool {
        self.engine == SecretsEngine::Database
    }

    /// Returns a field's value. An empty name selects the only field, or a static role's password.
    ///
    /// # Errors
    /// Fails if the field is missing, ambiguous, empty, too large, or not a string.
    pub fn value(&self, field: &str) -> Result<Zeroizing<Vec<u8>>, FetchError> {
        let field = match (field, self.engine) {
            ("", SecretsEngine::Database) => "password",
            _ => field,
        };
        let (found, shown) = match (field, self.values.len()) {
            ("", 0 | 1) => (self.values.values().next(), "the value".to_owned()),
            ("", count) => {
                let message = format!("the secret has {count} fields in Vault");
                return Err(FetchError::new(Cause::AmbiguousField, message));
            }
            _ => (self.values.get(field), format!("field {}", quoted(field))),
        };
        let (cause, problem) = match found {
            None => (Cause::MissingField, "doesn't exist in Vault"),
            // Vault rounds long numbers, so converting them to text could change a secret.
            Some(None) => (Cause::NotAString, "is not a string in Vault"),
            Some(Some(text)) if text.is_empty() => (Cause::EmptyValue, "is empty in Vault"),
            Some(Some(text)) if text.len() > MAX_SECRET_BYTES => (
                Cause::TooLarge,
                &*format!(
                    "is larger than {MAX_SECRET_BYTES} bytes, which is the limit for a secret"
                ),
            ),
            Some(Some(text)) => return Ok(Zeroizing::new(text.as_bytes().to_vec())),
        };
        Err(FetchError::new(cause, format!("{shown} {problem}")))
    }

    /// Returns when to read again: the `ttl` of a KV version 1 secret, or the time until a static
    /// role's next rotation, which is zero if the rotation is overdue.
    pub fn changes_in(&self) -> Option<Duration> {
        self.changes_in
    }
}

/// Omits the names and the values.
impl fmt::Debug for Fields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fields({} redacted)", self.values.len())
    }
}

impl Token {
    /// Parses the response to a login.
    ///
    /// # Errors
    /// Fails if Vault rejected the login or didn't return a usable token.
    pub fn parse(status: u16, body: &[u8]) -> Result<Token, FetchError> {
        #[derive(Deserialize)]
        struct Response {
            auth: Auth,
        }
        #[derive(Deserialize)]
        struct Auth {
            client_token: String,
            num_uses: Option<u64>,
            lease_duration: Option<u64>,
        }
        if status != 200 {
            return Err(login_error(status, body));
        }
        let Response { auth } = serde_json::from_slice(body).map_err(|_| malformed())?;
        let token = Zeroizing::new(auth.client_token);
        if !(1..=MAX_TOKEN_BYTES).contains(&token.len()) {
            return Err(FetchError::new(
                Cause::NoToken,
                "Vault accepted the login but didn't return a usable token",
            ));
        }
        let mut header = HeaderValue::from_str(&token).map_err(|_| malformed())?;
        header.set_sensitive(true);
        let lifetime = match auth.lease_duration {
            None | Some(0) => MAX_DURATION,
            Some(secs) => Duration::from_secs(secs).min(MAX_DURATION),
        };
        Ok(Token {
            header,
            lifetime,
            uses: auth.num_uses.filter(|uses| *uses > 0).unwrap_or(u64::MAX),
        })
    }
}

/// Returns true if a response has Vault's format. A gateway's JSON error says nothing about Vault.
pub(super) fn is_from_vault(status: u16, body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Shape {
        errors: Option<Vec<IgnoredAny>>,
        data: Option<IgnoredAny>,
        request_id: Option<IgnoredAny>,
    }
    body.trim_ascii_start().starts_with(b"{")
        && serde_json::from_slice(body).is_ok_and(|it: Shape| {
            status == 200 || it.errors.is_some() || it.data.is_some() || it.request_id.is_some()
        })
}

/// Returns true if an error response contains `phrase`, ignoring case.
pub(super) fn mentions(body: &[u8], phrase: &str) -> bool {
    let mut windows = body.windows(phrase.len());
    windows.any(|window| window.eq_ignore_ascii_case(phrase.as_bytes()))
}

/// Converts a time to microseconds since the Unix epoch, or to 0 if it is invalid.
fn micros(text: &str) -> i64 {
    let nanos =
        OffsetDateTime::parse(text, &Rfc3339).map_or(0, OffsetDateTime::unix_timestamp_nanos);
    i64::try_from(nanos / 1000).unwrap_or(0).max(0)
}

fn data<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, FetchError> {
    envelope(body)?.data.ok_or_else(malformed)
}

fn envelope<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<Envelope<T>, FetchError> {
    let envelope: Envelope<T> = serde_json::from_slice(body).map_err(|_| malformed())?;
    if envelope
        .lease_id
        .as_ref()
        .is_some_and(|lease| !lease.is_empty())
    {
        return Err(FetchError::new(
            Cause::Leased,
            "Vault returned a secret with a lease, but dynamic secrets are not supported",
        ));
    }
    Ok(envelope)
}

fn malformed() -> FetchError {
    FetchError::unavailable(
        Cause::UnexpectedResponse,
        "Vault's response (status 200) doesn't have the expected format",
    )
}

fn read_error(engine: SecretsEngine, reference: &str, status: u16, body: &[u8]) -> FetchError {
    let metadata = data::<Versioned<IgnoredAny>>(body).ok();
    let metadata = metadata.and_then(|versioned| versioned.metadata);
    let reference = quoted(reference);
    let is_database = engine == SecretsEngine::Database;
    let (cause, message) = match (status, metadata) {
        (400 | 404, _) if is_database && (status == 404 || mentions(body, "unknown role")) => (
            Cause::MissingDatabaseRole,
            format!("Vault has no static database role {reference}"),
        ),
        (404, Some(version)) if version.destroyed == Some(true) => (
            Cause::Destroyed,
            format!("the latest version of {reference} was destroyed in Vault"),
        ),
        (
            404,
            Some(Metadata {
                deletion_time: Some(at),
                ..
            }),
        ) if !at.is_empty() => (
            Cause::Deleted,
            format!("the latest version of {reference} was deleted in Vault"),
        ),
        (404, _) => (
            Cause::MissingPath,
            format!("{reference} doesn't exist in Vault"),
        ),
        _ => (
            Cause::UnknownRefusal,
            format!("Vault rejected the request for {reference} with status {status}"),
        ),
    };
    FetchError::new(cause, message)
}

fn login_error(status: u16, body: &[u8]) -> FetchError {
    let message = format!("Vault rejected the login with status {status}");
    let mut known = LOGIN_PROBLEMS.iter();
    match known.find(|(phrase, ..)| mentions(body, phrase)) {
        Some((_, cause, reason)) => FetchError::new(*cause, format!("{message}, because {reason}")),
        None => FetchError::new(Cause::LoginDenied, message),
    }
}
