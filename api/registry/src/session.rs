//! Authenticated requests to one registry.

use reqwest::{Response, StatusCode, Url, header::CONTENT_TYPE};
use serde::Deserialize;
use waxseal_api::{RegistryCredentials, RegistryError, read_json};
use zeroize::{Zeroize, Zeroizing};

use crate::{
    challenge::Challenge,
    endpoint::Endpoint,
    request::{Request, Secret, body, refused},
};

/// The client ID that Docker Engine sends to token servers. Some registries accept only known IDs.
const CLIENT_ID: &str = "docker";
/// Maximum size of a token server's response.
const MAX_TOKEN_BYTES: usize = 256 << 10;

/// The access to request from a token server.
pub(crate) enum Scope<'a> {
    /// No access. Only the credentials are checked.
    Login,
    /// Read access to a repository.
    Pull(&'a str),
}

/// The authorization to send with each request.
enum Authorization {
    None,
    Basic,
    Bearer(Zeroizing<String>),
}

/// An authenticated connection to one registry.
pub(crate) struct Session<'c> {
    endpoint: Endpoint,
    credentials: &'c RegistryCredentials,
    challenge: Option<Challenge>,
    /// The URL that sent the challenge. Only its origin receives the authorization.
    challenger: Url,
    authorization: Authorization,
    /// The identity token that replaces the password, or empty if none was issued.
    identity_token: Zeroizing<String>,
}

#[derive(Default, Deserialize, Zeroize)]
#[serde(default)]
pub(crate) struct Token {
    token: String,
    pub(crate) access_token: String,
    refresh_token: String,
}

impl Token {
    /// Reads a token server's response, and puts the token in `access_token` whichever field it
    /// arrived in. Returns `None` if there is no token.
    pub(crate) fn parse(content: &[u8]) -> Option<Zeroizing<Token>> {
        let mut token = Zeroizing::new(read_json::<Token>(content).ok()?);
        if token.access_token.is_empty() {
            token.access_token = std::mem::take(&mut token.token);
        }
        (!token.access_token.is_empty()).then_some(token)
    }
}

impl<'c> Session<'c> {
    /// Probes the registry for the authentication it requires, without sending credentials.
    pub(crate) async fn open(
        endpoint: Endpoint,
        credentials: &'c RegistryCredentials,
    ) -> Result<Session<'c>, RegistryError> {
        let mut session = Session {
            challenge: None,
            challenger: endpoint.url.clone(),
            endpoint,
            credentials,
            authorization: Authorization::None,
            identity_token: Zeroizing::new(credentials.identitytoken.clone()),
        };
        let response = session.call(&session.url("/v2/"), "").await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            session.challenge = Challenge::from_headers(response.headers());
            session.challenger = response.url().clone();
        }
        Ok(session)
    }

    /// Responds to the registry's challenge, fetching a token if necessary.
    pub(crate) async fn authorize(&mut self, scope: &Scope<'_>) -> Result<(), RegistryError> {
        let Some(challenge) = self.challenge.take() else {
            return Ok(());
        };
        let url = self.url("/v2/");
        // A redirect target must not receive the credentials or choose where they are sent.
        let anonymous = RegistryCredentials::default();
        let credentials = if self.challenger.origin() == url.origin() {
            self.credentials
        } else if matches!(scope, Scope::Pull(_)) {
            &anonymous
        } else {
            return Err(RegistryError::Failed(format!(
                "{url} redirects to {}, so the credentials were not sent; log in to that registry \
                 instead",
                self.challenger.origin().ascii_serialization()
            )));
        };
        self.authorization = match challenge {
            Challenge::Basic if !has_password(credentials) => {
                let text = format!("Get \"{url}\": no basic auth credentials");
                return Err(RegistryError::Unauthorized(text));
            }
            Challenge::Basic => Authorization::Basic,
            Challenge::Bearer { .. } if !credentials.registrytoken.is_empty() => {
                Authorization::Bearer(Zeroizing::new(credentials.registrytoken.clone()))
            }
            Challenge::Bearer { realm, service } => {
                Authorization::Bearer(self.token(credentials, &realm, &service, scope).await?)
            }
        };
        Ok(())
    }

    pub(crate) async fn check(&self) -> Result<(), RegistryError> {
        let url = self.url("/v2/");
        let response = self.call(&url, "").await?;
        let status = response.status();
        let failed = format!("login attempt to {url} failed with status: {status}");
        match status {
            StatusCode::OK => Ok(()),
            StatusCode::UNAUTHORIZED => Err(RegistryError::Unauthorized(failed)),
            _ => Err(RegistryError::Failed(failed)),
        }
    }

    /// Fetches a document of at most `limit` bytes. Returns its media type and content.
    pub(crate) async fn get(
        &self,
        path: &str,
        accept: &str,
        limit: usize,
    ) -> Result<(String, Vec<u8>), RegistryError> {
        let url = self.url(path);
        let response = self.call(&url, accept).await?;
        if !response.status().is_success() {
            return Err(refused(response).await);
        }
        let media_type = response.headers().get(CONTENT_TYPE);
        let media_type = media_type.and_then(|value| value.to_str().ok());
        let media_type = media_type.unwrap_or_default().split(';').next();
        let media_type = media_type.unwrap_or_default().trim().to_owned();
        let content = body(response, limit).await?;
        Ok((media_type, content))
    }

    pub(crate) fn into_identity_token(mut self) -> String {
        std::mem::take(&mut *self.identity_token)
    }

    async fn call(&self, url: &Url, accept: &str) -> Result<Response, RegistryError> {
        let secret = match &self.authorization {
            Authorization::None => Secret::None,
            Authorization::Basic => basic(self.credentials),
            Authorization::Bearer(token) => Secret::Bearer(token),
        };
        let request = Request {
            url,
            accept,
            secret,
            trusted: &self.challenger,
        };
        request.send(&self.endpoint).await
    }

    async fn token(
        &mut self,
        credentials: &RegistryCredentials,
        realm: &str,
        service: &str,
        scope: &Scope<'_>,
    ) -> Result<Zeroizing<String>, RegistryError> {
        let wrong = |why: &str| {
            RegistryError::Failed(format!(
                "the token server for registry {} {why}",
                self.endpoint.url
            ))
        };
        let mut url = Url::parse(realm).map_err(|_| wrong("has an invalid URL"))?;
        let is_plain = url.scheme() != "https";
        if is_plain && self.endpoint.url.scheme() == "https" && !credentials.is_anonymous() {
            return Err(wrong("does not use TLS, so the credentials were not sent"));
        }
        let pull = match scope {
            Scope::Login => None,
            Scope::Pull(repository) => Some(format!("repository:{repository}:pull")),
        };
        let mut form = Url::parse("form:").map_err(|_| wrong("has an invalid URL"))?;
        let secret = if credentials.identitytoken.is_empty() {
            let mut query = url.query_pairs_mut();
            if !service.is_empty() {
                query.append_pair("service", service);
            }
            if let Some(pull) = &pull {
                query.append_pair("scope", pull);
            } else {
                query.append_pair("offline_token", "true");
                query.append_pair("client_id", CLIENT_ID);
            }
            if has_password(credentials) {
                query.append_pair("account", &credentials.username);
            }
            basic(credentials)
        } else {
            form.query_pairs_mut()
                .append_pair("grant_type", "refresh_token")
                .append_pair("refresh_token", &credentials.identitytoken)
                .append_pair("service", service)
                .append_pair("client_id", CLIENT_ID)
                .append_pair("scope", pull.as_deref().unwrap_or_default());
            Secret::Form(form.query().unwrap_or_default())
        };
        let request = Request {
            url: &url,
            accept: "",
            secret,
            trusted: &url,
        };
        let response = request.send(&self.endpoint).await?;
        if !response.status().is_success() {
            return Err(refused(response).await);
        }
        let content = Zeroizing::new(body(response, MAX_TOKEN_BYTES).await?);
        let mut token = Token::parse(&content).ok_or_else(|| wrong("did not send a token"))?;
        if !token.refresh_token.is_empty() {
            self.identity_token = Zeroizing::new(std::mem::take(&mut token.refresh_token));
        }
        Ok(Zeroizing::new(std::mem::take(&mut token.access_token)))
    }

    fn url(&self, path: &str) -> Url {
        let mut url = self.endpoint.url.clone();
        let base = url.path().trim_end_matches('/').to_owned();
        url.set_path(&format!("{base}{path}"));
        url
    }
}

fn has_password(credentials: &RegistryCredentials) -> bool {
    !credentials.username.is_empty() && !credentials.password.is_empty()
}

fn basic(credentials: &RegistryCredentials) -> Secret<'_> {
    if has_password(credentials) {
        Secret::Basic {
            username: &credentials.username,
            password: &credentials.password,
        }
    } else {
        Secret::None
    }
}
