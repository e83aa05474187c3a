//! What the API asks of registries of images: what a name stands for, and whether
//! credentials are accepted. The daemon answers through [`Registry`].

use async_trait::async_trait;
use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use zeroize::Zeroizing;

use crate::json::{
    common::LINE_ENDS,
    decode::{DecodeError, Rest, decode},
};

/// Clients write the header with and without padding.
const LENIENT: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);

/// Queries image registries.
#[async_trait]
pub trait Registry: Send + Sync {
    /// The description of an image in its registry.
    async fn describe_image(
        &self,
        image: String,
        credentials: RegistryCredentials,
    ) -> Result<ImageDescription, RegistryError>;
    /// Checks credentials with a registry. Returns the identity token that replaces them, if the
    /// registry issues one.
    async fn log_in(&self, credentials: RegistryCredentials) -> Result<String, RegistryError>;
}

/// Why JSON was not taken. What stands in it is not repeated: it may be a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JsonError {
    /// It has nothing but white space.
    #[error("it is empty")]
    Empty,
    /// Not JSON.
    #[error("line {line} is no JSON")]
    Syntax {
        /// Which, from 1.
        line: usize,
    },
    /// A value of another kind than expected, in the words of Docker's programs.
    #[error("{0}")]
    Kind(String),
}

/// Reads JSON as Docker's programs do: names of fields match without regard to case, and `null`
/// leaves a field as it is by default.
///
/// # Errors
/// [`JsonError`].
pub fn read_json<'de, T: Deserialize<'de>>(text: &'de [u8]) -> Result<T, JsonError> {
    decode(text, Rest::Ignored).map_err(|error| {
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

/// A user of a registry, as `docker login` sends it (`AuthConfig`). The process's allocator
/// wipes what is freed.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "lowercase")]
pub struct RegistryCredentials {
    /// Name of the user.
    pub username: String,
    /// The password.
    pub password: String,
    /// `user:password` in base64, where old clients put it.
    auth: String,
    /// Stands for user and password; a registry gives it at the login.
    pub identitytoken: String,
    /// A token for the registry itself, sent as it is.
    pub registrytoken: String,
    /// `host[:port]` or an old URL; empty means Docker Hub.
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
    /// Those of the header `X-Registry-Auth`: JSON in base64. What cannot be read counts as
    /// none, as it does for a Docker Engine.
    #[must_use]
    pub fn from_header(text: &str) -> RegistryCredentials {
        let decoded = URL_SAFE.decode(text).or_else(|_| STANDARD.decode(text));
        let decoded = Zeroizing::new(decoded.unwrap_or_default());
        let credentials = read_json::<RegistryCredentials>(&decoded);
        credentials.unwrap_or_default().normalized()
    }

    /// Takes user and password out of the combined field if they stand there alone.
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

    /// Whether they name nobody.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.username.is_empty() && self.identitytoken.is_empty() && self.registrytoken.is_empty()
    }
}

/// What an image's name stands for (`DistributionInspect`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "Distribution")]
pub struct ImageDescription {
    /// The manifest.
    pub descriptor: ImageDescriptor,
    /// What it runs on; `null` if the registry does not say.
    pub platforms: Option<Vec<Platform>>,
}

/// An OCI descriptor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ImageDescriptor {
    /// Media type of the manifest.
    pub media_type: String,
    /// Its digest, `sha256:…`.
    pub digest: String,
    /// Its length in bytes.
    pub size: u64,
}

/// An OCI platform.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ImagePlatform")]
pub struct Platform {
    /// `amd64`, …
    pub architecture: String,
    /// `linux`, …
    pub os: String,
    /// Version of the system, for Windows.
    #[serde(rename = "os.version", skip_serializing_if = "String::is_empty")]
    pub os_version: String,
    /// What the system has to offer, for Windows.
    #[serde(rename = "os.features", skip_serializing_if = "Vec::is_empty")]
    pub os_features: Vec<String>,
    /// `v7`, …
    #[serde(skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

/// Why a registry did not answer as asked. The texts are for the client and hold no
/// credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// There is no such image.
    #[error("{0}")]
    NotFound(String),
    /// The credentials are wrong or missing.
    #[error("{0}")]
    Unauthorized(String),
    /// The user may not do that.
    #[error("{0}")]
    Denied(String),
    /// The registry's limit is reached.
    #[error("{0}")]
    TooManyRequests(String),
    /// It could not be reached, or its answer is not understood.
    #[error("{0}")]
    Failed(String),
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
        // docker-py writes the names that credential helpers use.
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
            assert_eq!(refused(text), "line 2 is no JSON");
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
