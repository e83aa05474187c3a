//! The settings of a Vault source, and the rules for addresses and paths.

use std::net::IpAddr;

use reqwest::Url;
use zeroize::Zeroizing;

use crate::error::{SettingsError, quoted};

/// Maximum number of addresses. Vault clusters rarely have more than five servers.
const MAX_ADDRESSES: usize = 8;
/// Maximum length of an address, a path, a role, or a secret ID.
const MAX_TEXT_BYTES: usize = 1024;

/// How to reach a Vault or OpenBao server and log in to it.
pub struct VaultSettings {
    /// URLs of the servers of one Vault cluster, such as `https://vault.example:8200`.
    pub addresses: Vec<String>,
    /// The only CA certificates to trust, in PEM. If empty, the host's CAs are trusted.
    pub ca_pem: String,
    /// The namespace, or empty for the root namespace.
    pub namespace: String,
    /// Path of the KV or database secrets engine.
    pub mount: String,
    /// Path of the auth method, without `auth/`. If empty, it's `jwt` or `approle`.
    pub auth_mount: String,
    /// The auth method and its credentials.
    pub login: Login,
}

/// A method of logging in to Vault.
pub enum Login {
    /// Logs in with a short-lived token that the cluster signs.
    Jwt {
        /// Name of the role in the JWT auth method.
        role: String,
    },
    /// Logs in with stored credentials.
    AppRole {
        /// The role ID, which is different from the role's name.
        role_id: String,
        /// The secret ID.
        secret_id: Zeroizing<String>,
    },
}

impl Login {
    pub(super) fn check(&self) -> Result<(), SettingsError> {
        let check = |what: &str, text: &str| {
            if (1..=MAX_TEXT_BYTES).contains(&text.len()) && !text.contains(char::is_control) {
                return Ok(());
            }
            Err(SettingsError(format!(
                "the {what} is invalid; it must be a single line of 1 to {MAX_TEXT_BYTES} bytes"
            )))
        };
        match self {
            Login::Jwt { role } => check("JWT role", role),
            Login::AppRole { role_id, secret_id } => {
                check("role ID", role_id).and(check("secret ID", secret_id))
            }
        }
    }

    pub(super) fn default_mount(&self) -> &'static str {
        match self {
            Login::Jwt { .. } => "jwt",
            Login::AppRole { .. } => "approle",
        }
    }
}

pub(crate) fn parse_addresses(addresses: &[String]) -> Result<Vec<Url>, SettingsError> {
    if !(1..=MAX_ADDRESSES).contains(&addresses.len()) {
        return Err(SettingsError(format!(
            "the source has {} Vault addresses; specify 1 to {MAX_ADDRESSES}",
            addresses.len()
        )));
    }
    addresses.iter().map(|text| parse_address(text)).collect()
}

fn parse_address(text: &str) -> Result<Url, SettingsError> {
    const FORM: &str = "use the form https://HOST:PORT";
    // Don't repeat an address that could contain a password or a token.
    if text.contains(['@', '?', '#']) {
        return Err(SettingsError(format!(
            "a Vault address can't contain a user name, a query, or a fragment; {FORM}"
        )));
    }
    let invalid = |problem: &str| {
        let text = quoted(text);
        SettingsError(format!("the Vault address {text} {problem}; {FORM}"))
    };
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && text.len() <= MAX_TEXT_BYTES)
        .ok_or_else(|| invalid("is not an HTTPS URL"))?;
    if url.path() != "/" {
        return Err(invalid("has a path"));
    }
    if url.scheme() == "http" && !is_loopback(&url) {
        return Err(invalid(
            "would send secrets unencrypted, which is only allowed on the loopback interface",
        ));
    }
    Ok(url)
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Validates a mount or namespace, and removes the outer slashes that Vault's own tools accept.
pub(crate) fn parse_path_setting(what: &str, text: &str) -> Result<String, SettingsError> {
    let path = text.trim_matches('/');
    let checked = if path.bytes().all(|byte| byte.is_ascii_graphic()) {
        check_path(path)
    } else {
        Err("contains spaces or special characters")
    };
    checked.map(|()| path.to_owned()).map_err(|problem| {
        let text = quoted(text);
        SettingsError(format!(
            "the {what} {text} {problem}; use the path that Vault shows for it"
        ))
    })
}

/// Checks that a relative path stays below the path that it's appended to.
pub(super) fn check_path(path: &str) -> Result<(), &'static str> {
    if path.is_empty() {
        Err("is empty")
    } else if path.len() > MAX_TEXT_BYTES {
        Err("is too long")
    } else if path.contains(char::is_control) {
        Err("contains a control character")
    } else if path.split('/').any(str::is_empty) {
        Err("has a leading, trailing, or double slash")
    } else if path.split('/').any(|part| matches!(part, "." | "..")) {
        Err("contains a '.' or '..' segment")
    } else {
        Ok(())
    }
}

/// Percent-encodes everything except slashes and the unreserved characters of RFC 3986.
pub(crate) fn encode_path(path: &str) -> String {
    let mut encoded = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}
