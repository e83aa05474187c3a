//! Image registry operations that the API needs: resolving image names and checking credentials.
//! The daemon provides them by implementing [`Registry`].

use std::time::Duration;

use async_trait::async_trait;
use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use waxseal_cluster::access::LocalRegistries;
use zeroize::Zeroizing;

use crate::json::{
    common::LINE_ENDS,
    decode::{DecodeError, TrailingBytes, decode},
};

/// Clients encode the header both with and without padding.
const LENIENT: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);

/// Queries image registries.
#[async_trait]
pub trait Registry: Send + Sync {
    /// Looks up an image in its registry.
    async fn describe_image(
        &self,
        image: String,
        credentials: RegistryCredentials,
        local: LocalRegistries,
    ) -> Result<ImageDescription, RegistryError>;
    /// Fails if a registry, given as `host[:port]`, has a local address that `local` doesn't allow.
    /// It doesn't connect to the registry.
    async fn check_address(
        &self,
        registry: String,
        local: LocalRegistries,
    ) -> Result<(), RegistryError>;
    /// Checks credentials with a registry. Returns the identity token that replaces them, if the
    /// registry issues one.
    async fn log_in(&self, credentials: RegistryCredentials) -> Result<String, RegistryError>;
}

/// A JSON parse error. It never quotes the input, which may contain a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JsonError {
    /// The input is empty or only whitespace.
    #[error("it is empty")]
    Empty,
    /// The input is not valid JSON.
    #[error("invalid JSON on line {line}")]
    Syntax {
        /// The line number, starting at 1.
        line: usize,
    },
    /// A value has the wrong type. The message matches Docker's.
    #[error("{0}")]
    Kind(String),
}

/// Parses JSON the way Docker does: field names are case-insensitive, and `null` leaves a field at
/// its default.
///
/// # Errors
/// Returns a [`JsonError`] if the input is empty, malformed, or has a value of the wrong type.
pub fn read_json<'de, T: Deserialize<'de>>(text: &'de [u8]) -> Result<T, JsonError> {
    decode(text, TrailingBytes::Ignored).map_err(|error| {
        if error == DecodeError::Empty {
            return JsonError::Empty;
        }
        let mut json = serde_json::Deserializer::from_slice(text);
        match IgnoredAny::deserialize(&mut json) {
            Err(error) => JsonError::Syntax { line: error.line() },
            Ok(_) => JsonError::Kind(error.to_string()),
        }
    })
}

/// Registry credentials, as sent by `docker login` (`AuthConfig`). The process's allocator wipes
/// them when they are freed.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "lowercase")]
pub struct RegistryCredentials {
    /// The username.
    pub username: String,
    /// The password.
    pub password: String,
    /// `user:password` in base64, as sent by older clients.
    auth: String,
    /// A token that the registry issues at login to replace the username and password.
    pub identitytoken: String,
    /// A bearer token that is sent to the registry unchanged.
    pub registrytoken: String,
    /// `host[:port]` or a legacy URL. Empty means Docker Hub.
    pub serveraddress: String,
}

impl std::fmt::Debug for RegistryCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryCredentials")
            .field("serveraddress", &self.serveraddress)
            .finish_non_exhaustive()
    }
}

impl RegistryCredentials {
    /// Parses the `X-Registry-Auth` header, which is base64-encoded JSON. As in Docker Engine, a
    /// malformed header is treated as no credentials.
    #[must_use]
    pub fn from_header(text: &str) -> RegistryCredentials {
        let decoded = URL_SAFE.decode(text).or_else(|_| STANDARD.decode(text));
        let decoded = Zeroizing::new(decoded.unwrap_or_default());
        let credentials = read_json::<RegistryCredentials>(&decoded);
        credentials.unwrap_or_default().normalized()
    }

    /// Extracts the username and password from `auth` if they aren't set separately.
    pub(crate) fn normalized(mut self) -> RegistryCredentials {
        if self.username.is_empty() && !self.auth.is_empty() {
            let joined = Zeroizing::new(self.auth.replace(LINE_ENDS, ""));
            let decoded = Zeroizing::new(STANDARD.decode(&*joined).unwrap_or_default());
            if let Some((user, password)) = str::from_utf8(&decoded)
                .ok()
                .and_then(|text| text.split_once(':'))
            {
                user.clone_into(&mut self.username);
                password
                    .trim_end_matches('\0')
                    .clone_into(&mut self.password);
            }
        }
        self
    }

    /// Returns true if there is no username or token.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.username.is_empty() && self.identitytoken.is_empty() && self.registrytoken.is_empty()
    }
}

/// The result of resolving an image name (`DistributionInspect`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "Distribution")]
pub struct ImageDescription {
    /// The manifest's descriptor.
    pub descriptor: ImageDescriptor,
    /// The supported platforms, or `null` if the registry doesn't report them.
    pub platforms: Option<Vec<Platform>>,
}

/// An OCI descriptor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ImageDescriptor {
    /// The manifest's media type.
    pub media_type: String,
    /// The manifest's digest, such as `sha256:…`.
    pub digest: String,
    /// The manifest's size in bytes.
    pub size: u64,
}

/// An OCI platform.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ImagePlatform")]
pub struct Platform {
    /// The CPU architecture, such as `amd64`.
    pub architecture: String,
    /// The operating system, such as `linux`.
    pub os: String,
    /// The operating system version, used for Windows.
    #[serde(rename = "os.version", skip_serializing_if = "String::is_empty")]
    pub os_version: String,
    /// The required operating system features, used for Windows.
    #[serde(rename = "os.features", skip_serializing_if = "Vec::is_empty")]
    pub os_features: Vec<String>,
    /// The CPU variant, such as `v7`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

/// Error from a registry request. The messages are meant for the client and contain no credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// The image doesn't exist.
    #[error("{0}")]
    NotFound(String),
    /// The credentials are wrong or missing.
    #[error("{0}")]
    Unauthorized(String),
    /// The user doesn't have permission.
    #[error("{0}")]
    Denied(String),
    /// The registry's rate limit was reached.
    #[error("{0}")]
    TooManyRequests(String),
    /// The registry is unreachable or sent an invalid response.
    #[error("{0}")]
    Failed(String),
    /// The registry sent this error with a `Retry-After` header. The delay has no upper limit.
    #[error("{0}")]
    RetryAfter(Box<RegistryError>, Duration),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_credentials_are_none() {
        for text in ["", "not base64", "e30", "eyJ1c2VybmFtZSI6", "W10=", "MQ"] {
            assert!(
                RegistryCredentials::from_header(text).is_anonymous(),
                "{text}"
            );
        }
    }

    #[test]
    fn credentials_are_read_in_each_form_that_clients_send() {
        let json = r#"{"username":"u","password":"p>?","email":"","serveraddress":"r"}"#;
        let old = r#"{"auth":"dTpwPj8="}"#;
        for text in [
            URL_SAFE.encode(json),
            STANDARD.encode(json),
            URL_SAFE.encode(json).trim_end_matches('=').to_owned(),
            URL_SAFE.encode(old),
        ] {
            let read = RegistryCredentials::from_header(&text);
            assert_eq!((&*read.username, &*read.password), ("u", "p>?"), "{text}");
        }
        // docker-py uses the same field names as credential helpers.
        for text in [
            r#"{"ServerAddress":"r","Username":"u","Password":"p>?"}"#,
            r#"{"username":"u","password":"p>?","identitytoken":null,"email":null,"auth":null}"#,
            r#"{"AUTH":"dTpw\r\nPj8=\n"}"#,
        ] {
            let read = RegistryCredentials::from_header(&URL_SAFE.encode(text));
            assert_eq!((&*read.username, &*read.password), ("u", "p>?"), "{text}");
        }
        let token = r#"{"ServerAddress":"r","IdentityToken":"t"}"#;
        let token = RegistryCredentials::from_header(&URL_SAFE.encode(token));
        assert_eq!(token.identitytoken, "t");
        let token = RegistryCredentials::from_header(&URL_SAFE.encode(r#"{"registrytoken":"t"}"#));
        assert!(!token.is_anonymous());
        assert_eq!(
            format!(
                "{:?}",
                RegistryCredentials::from_header(&URL_SAFE.encode(json))
            ),
            r#"RegistryCredentials { serveraddress: "r", .. }"#
        );
    }

    #[test]
    fn json_that_is_not_taken_is_not_repeated() {
        let refused = |text: &str| match read_json::<RegistryCredentials>(text.as_bytes()) {
            Ok(_) => panic!("{text} is taken"),
            Err(error) => error.to_string(),
        };
        assert_eq!(refused(" \n"), "it is empty");
        for text in ["\nsecret", "\n{\"auth\": secret", "\n{\"auth\": \"secret"] {
            assert_eq!(refused(text), "invalid JSON on line 2");
        }
        for text in [
            "\"secret\"",
            "[\"secret\"]",
            r#"{"auth": {"secret": 1}}"#,
            r#"{"auth": 12345}"#,
        ] {
            let refused = refused(text);
            assert!(refused.starts_with("json: cannot unmarshal "), "{refused}");
            assert!(
                !refused.contains("secret") && !refused.contains("12345"),
                "{refused}"
            );
        }
    }

    #[test]
    fn a_null_in_a_platform_is_nothing() {
        let text = br#"{"architecture":"arm","os":"linux","os.version":null,"os.features":null,"variant":null}"#;
        let platform = Platform {
            architecture: "arm".to_owned(),
            os: "linux".to_owned(),
            ..Platform::default()
        };
        assert_eq!(read_json::<Platform>(text), Ok(platform));
    }
}
