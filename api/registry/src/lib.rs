//! An image registry client that looks up images and checks credentials.
//!
//! Registry addresses, TLS settings, and certificates come from the same settings and files that
//! Docker Engine uses.

mod certificates;
mod challenge;
mod endpoint;
mod error_text;
#[doc(hidden)]
pub mod fuzz;
mod health_check;
mod local;
mod manifest;
mod proxy;
mod request;
mod session;
mod settings;
#[cfg(test)]
mod tests;
mod tls;

use std::{iter::Peekable, path::PathBuf, vec};

use waxseal_api::{ImageDescription, RegistryCredentials, RegistryError};
use waxseal_cluster::{
    ImageReference, access::LocalRegistries, objects::HealthConfig, plan::ServiceImage,
};

use crate::{
    endpoint::{Endpoint, HUB},
    session::{Scope, Session},
};

pub use local::check_address;
pub use settings::SettingError;
pub use waxseal_api::{JsonError, read_json};

/// The registry certificate directory, the same as Docker Engine's.
const CERTIFICATES: &str = "/etc/docker/certs.d";

/// Registry connection settings, named after dockerd's.
#[derive(Clone, Debug)]
pub struct Registries {
    /// Registries that may use plain HTTP or an untrusted certificate, as `host[:port]` or a
    /// network (`10.0.0.0/8`). Loopback registries are always treated as insecure.
    /// [`Registries::from_settings`] normalizes the entries.
    pub insecure: Vec<String>,
    /// URLs of mirrors, which are tried before Docker Hub.
    pub mirrors: Vec<String>,
    /// A directory with one subdirectory per registry, which contains the registry's CAs (`*.crt`)
    /// and a client certificate and key (`*.cert`, `*.key`).
    pub certificates: PathBuf,
}

impl Default for Registries {
    fn default() -> Registries {
        Registries {
            insecure: Vec::new(),
            mirrors: Vec::new(),
            certificates: CERTIFICATES.into(),
        }
    }
}

impl Registries {
    /// Looks up the digest and platforms of an image.
    ///
    /// # Errors
    /// Returns the [`RegistryError`] from the last mirror or registry that responded, or from the
    /// last one tried if none responded.
    pub async fn describe(
        &self,
        image: &str,
        credentials: &RegistryCredentials,
        local: &LocalRegistries,
    ) -> Result<ImageDescription, RegistryError> {
        let mut pull = self.pull(image, credentials, local).await?;
        loop {
            let session = pull.next_session().await?;
            match manifest::describe(&session, &pull.repository, pull.reference).await {
                Ok(description) => return Ok(description),
                Err(error) => pull.attempts.rejection = Some(error),
            }
        }
    }

    /// Returns the health check of each image variant that matches a platform.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Registries::describe`]. Also fails if no variant matches.
    pub async fn health_checks(
        &self,
        image: &ServiceImage,
        credentials: &RegistryCredentials,
    ) -> Result<Vec<HealthConfig>, RegistryError> {
        if image.image.starts_with("sha256:") {
            let text = "the service refers to its image by ID, which registries don't support";
            return Err(RegistryError::NotFound(text.to_owned()));
        }
        let mut pull = self.pull(&image.image, credentials, &image.local).await?;
        loop {
            let session = pull.next_session().await?;
            match health_check::read(&session, &pull.repository, pull.reference, image).await {
                Ok(checks) => return Ok(checks),
                Err(error) => pull.attempts.rejection = Some(error),
            }
        }
    }

    async fn pull<'a>(
        &self,
        image: &'a str,
        credentials: &'a RegistryCredentials,
        local: &LocalRegistries,
    ) -> Result<Pull<'a>, RegistryError> {
        let invalid = || RegistryError::Failed("invalid reference format".to_owned());
        let image = ImageReference::parse(image).ok_or_else(invalid)?;
        let domain = image.registry();
        let endpoints = self.endpoints(domain, true, local).await?;
        let is_hub = endpoint::is_hub(domain);
        let repository = if is_hub && !image.path.contains('/') {
            format!("library/{}", image.path)
        } else {
            image.path.to_owned()
        };
        Ok(Pull {
            repository,
            reference: image.digest.or(image.tag).unwrap_or("latest"),
            credentials,
            attempts: Attempts::new(endpoints),
        })
    }

    /// Checks credentials with their registry. Returns the identity token that replaces the
    /// password, or an empty string if the registry doesn't issue one.
    ///
    /// # Errors
    /// Returns a [`RegistryError`] if the registry is unreachable or rejects the credentials.
    pub async fn log_in(&self, credentials: &RegistryCredentials) -> Result<String, RegistryError> {
        let address = credentials.serveraddress.as_str();
        let address = address.split_once("://").map_or(address, |(_, rest)| rest);
        let domain = match address.split('/').next().unwrap_or_default() {
            "" => HUB,
            domain => domain,
        };
        let endpoints = self.endpoints(domain, false, &LocalRegistries::Any).await?;
        let mut attempts = Attempts::new(endpoints);
        let Some(mut session) = attempts.next_session(credentials).await else {
            return Err(attempts.error());
        };
        session.authorize(&Scope::Login).await?;
        session.check().await?;
        Ok(session.into_identity_token())
    }
}

/// State for reading one image. Each mirror is tried first, and then the registry.
struct Pull<'a> {
    repository: String,
    reference: &'a str,
    credentials: &'a RegistryCredentials,
    attempts: Attempts,
}

impl<'a> Pull<'a> {
    /// Opens a session with the next endpoint that grants access. Fails if none is left.
    async fn next_session(&mut self) -> Result<Session<'a>, RegistryError> {
        while let Some(mut session) = self.attempts.next_session(self.credentials).await {
            match session.authorize(&Scope::Pull(&self.repository)).await {
                Ok(()) => return Ok(session),
                Err(error) => self.attempts.rejection = Some(error),
            }
        }
        Err(self.attempts.error())
    }
}

/// Tries a registry's endpoints in order.
struct Attempts {
    endpoints: Peekable<vec::IntoIter<Endpoint>>,
    /// The error from the last endpoint that responded.
    rejection: Option<RegistryError>,
    /// The error from the last endpoint that was unreachable.
    unreachable: RegistryError,
}

impl Attempts {
    fn new(endpoints: Vec<Endpoint>) -> Attempts {
        Attempts {
            endpoints: endpoints.into_iter().peekable(),
            rejection: None,
            unreachable: RegistryError::Failed("this registry has no address".to_owned()),
        }
    }

    /// Opens a session with the next endpoint that responds.
    async fn next_session<'c>(
        &mut self,
        credentials: &'c RegistryCredentials,
    ) -> Option<Session<'c>> {
        loop {
            match Session::open(self.endpoints.next()?, credentials).await {
                Ok(session) => {
                    // A registry that supports TLS is never retried without it.
                    self.endpoints.next_if(|next| next.is_plain_fallback);
                    return Some(session);
                }
                Err(error) => self.unreachable = error,
            }
        }
    }

    fn error(&self) -> RegistryError {
        self.rejection.as_ref().unwrap_or(&self.unreachable).clone()
    }
}
