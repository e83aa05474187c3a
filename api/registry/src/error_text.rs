//! Converts failed requests to errors. Scripts match on Docker Engine's error messages, so this
//! module uses the same text where there is one and appends a hint.

use std::{error::Error, io};

use reqwest::{StatusCode, Url};
use serde::Deserialize;
use waxseal_api::{RegistryError, read_json};

/// Maximum number of characters to show from a registry's error message.
const MAX_TEXT_CHARS: usize = 256;
/// Maximum number of a response's errors to repeat. Registries rarely send more than one.
const MAX_ERRORS: usize = 4;

/// Builds the error for a request that got no response.
pub(crate) fn unreachable(
    method: &str,
    url: &Url,
    proxy: Option<&Url>,
    error: &reqwest::Error,
) -> RegistryError {
    RegistryError::Failed(format!("{method} \"{url}\": {}", reason(url, proxy, error)))
}

/// Removes the parts of a URL that can grant access, such as the signature of a download link.
pub(crate) fn without_secrets(url: &Url) -> Url {
    let mut url = url.clone();
    url.set_query(None);
    // These setters fail only for URLs that can't contain credentials.
    let _ = (url.set_username(""), url.set_password(None));
    url
}

/// Returns `host[:port]`, as used in image references and directory names.
pub(crate) fn authority(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    match url.port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    }
}

fn reason(url: &Url, proxy: Option<&Url>, error: &reqwest::Error) -> String {
    let dialed = proxy.unwrap_or(url);
    let host = dialed.host_str().unwrap_or_default();
    let dial = proxy.map_or("dial tcp", |_| "proxyconnect tcp: dial tcp");
    let registry = authority(url);
    if error.is_timeout() {
        let exceeded = "(Client.Timeout exceeded while awaiting headers)";
        return format!("net/http: request canceled while waiting for connection {exceeded}");
    }
    let mut source: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(cause) = source {
        if let Some(tls) = cause.downcast_ref() {
            return tls_reason(&registry, tls);
        }
        let Some(io) = cause.downcast_ref::<io::Error>() else {
            source = cause.source();
            continue;
        };
        let said = match io.kind() {
            io::ErrorKind::ConnectionRefused => "connection refused",
            io::ErrorKind::NetworkUnreachable => "network is unreachable",
            io::ErrorKind::HostUnreachable => "no route to host",
            _ => "",
        };
        if !said.is_empty() {
            let port = dialed.port_or_known_default().unwrap_or_default();
            return format!("{dial} {host}:{port}: connect: {said}");
        }
        source = match io.get_ref() {
            Some(inner) => Some(inner),
            None => io.source(),
        };
    }
    if error.is_dns() {
        return format!("{dial}: lookup {host}: no such host");
    }
    innermost(error)
}

fn tls_reason(registry: &str, error: &rustls::Error) -> String {
    use rustls::{CertificateError, Error};
    let own = |what: &str| {
        format!(
            "{what}; save the registry's CA certificate as /etc/docker/certs.d/{registry}/ca.crt \
             on the managers, or start them with --insecure-registry {registry}"
        )
    };
    match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            own("x509: certificate signed by unknown authority")
        }
        Error::InvalidCertificate(why) => match waxseal_key_exchange::describe_unsupported(why) {
            Some(text) => format!("x509: {text}"),
            None => format!("x509: {why}"),
        },
        Error::InvalidMessage(_) => format!(
            "http: server gave HTTP response to HTTPS client; if the registry doesn't use TLS, \
             start the managers with --insecure-registry {registry}"
        ),
        other => other.to_string(),
    }
}

/// Returns the root cause's message. The wrapping errors only add where it happened.
pub(crate) fn innermost(error: &dyn Error) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

/// The body of an error response, as defined by the Distribution specification.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Errors {
    errors: Vec<ErrorEntry>,
    /// The error message from a token server, which doesn't send a list.
    details: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorEntry {
    code: String,
    message: String,
}

pub(crate) fn from_status_and_body(status: StatusCode, content: &[u8]) -> RegistryError {
    let errors: Errors = read_json(content).unwrap_or_default();
    let shown = errors.errors.iter().take(MAX_ERRORS);
    let texts: Vec<String> = shown.map(ErrorEntry::text).collect();
    let said = match texts.as_slice() {
        [] if !errors.details.is_empty() => {
            format!("unauthorized: {}", sanitize_text(&errors.details))
        }
        [] => String::new(),
        [one] => one.clone(),
        several => format!("errors: {}", several.join("; ")),
    };
    let or = |fallback: &str| {
        if said.is_empty() {
            fallback.to_owned()
        } else {
            said.clone()
        }
    };
    match status {
        StatusCode::UNAUTHORIZED => {
            RegistryError::Unauthorized(or("unauthorized: authentication required"))
        }
        StatusCode::FORBIDDEN => RegistryError::Denied(or("denied: access is not allowed")),
        StatusCode::NOT_FOUND => RegistryError::NotFound(or("manifest unknown: manifest unknown")),
        StatusCode::TOO_MANY_REQUESTS => RegistryError::TooManyRequests(or("toomanyrequests")),
        other => {
            let unexpected = format!("received unexpected HTTP status: {other}");
            RegistryError::Failed(if said.is_empty() {
                unexpected
            } else if other.is_client_error() {
                said
            } else {
                format!("{unexpected}: {said}")
            })
        }
    }
}

impl ErrorEntry {
    fn text(&self) -> String {
        let code = self.code.to_lowercase().replace('_', " ");
        sanitize_text(&format!("{code}: {}", self.message))
    }
}

/// Sanitizes text from a registry for logs and terminals.
pub(crate) fn sanitize_text(text: &str) -> String {
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    printable.take(MAX_TEXT_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_have_the_engines_words() {
        let of = |status: u16, body: &str| {
            from_status_and_body(StatusCode::from_u16(status).unwrap(), body.as_bytes())
        };
        let unknown = r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
        for (status, body, expected) in [
            (
                404,
                unknown,
                RegistryError::NotFound("manifest unknown: manifest unknown".to_owned()),
            ),
            (
                401,
                r#"{"details":"incorrect username or password"}"#,
                RegistryError::Unauthorized(
                    "unauthorized: incorrect username or password".to_owned(),
                ),
            ),
            (
                500,
                "oops",
                RegistryError::Failed(
                    "received unexpected HTTP status: 500 Internal Server Error".to_owned(),
                ),
            ),
            (
                503,
                r#"{"errors":[{"code":"UNKNOWN","message":"unknown error"}]}"#,
                RegistryError::Failed(
                    "received unexpected HTTP status: 503 Service Unavailable: unknown: unknown error"
                        .to_owned(),
                ),
            ),
            (
                400,
                r#"{"errors":[{"code":"NAME_INVALID","message":null}],"details":null}"#,
                RegistryError::Failed("name invalid: ".to_owned()),
            ),
            (
                502,
                r#"{"errors":null}"#,
                RegistryError::Failed(
                    "received unexpected HTTP status: 502 Bad Gateway".to_owned(),
                ),
            ),
            (
                429,
                "{\"errors\":[{\"code\":\"TOOMANYREQUESTS\",\"message\":\"slow\\u001b[1m\"}]}",
                RegistryError::TooManyRequests("toomanyrequests: slow [1m".to_owned()),
            ),
        ] {
            assert_eq!(of(status, body), expected);
        }
    }
}
