//! The client for Vault and OpenBao. It reads KV secrets and static database roles from one mount.

pub mod response;
mod servers;
mod session;
pub(crate) mod settings;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use response::{Fields, SecretsEngine, Token};
use serde_json::json;
use servers::{Credential, Reply, Request, Servers};
use session::{Sessions, SharedSession};
use settings::{Login, VaultSettings, check_path, parse_path_setting};
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::{
    FETCH_TIMEOUT,
    error::{Cause, FetchError, SettingsError, quoted},
};

/// A child namespace that doesn't exist, for detecting servers that ignore namespaces.
const MISSING_NAMESPACE: &str = "waxseal-namespace-check";

/// Delays before a denied mount lookup is repeated. An OpenBao standby handles that request itself,
/// and denies it until the standby has learned about a new token.
const NEW_TOKEN_MILLIS: [u64; 2] = [100, 400];

/// Signs a login token for the subject of a read.
type Sign<'a> = &'a (dyn Fn() -> Option<Zeroizing<String>> + Sync + 'a);

/// A client for one version of a source's settings. It caches tokens and the kind of engine.
pub struct Vault {
    servers: Servers,
    namespace: String,
    mount: String,
    login_path: String,
    login: Login,
    sessions: Sessions,
    engine: Mutex<Option<SecretsEngine>>,
    timeout: Duration,
}

/// The reason that a read with one token failed.
enum Failure {
    /// Vault responded with status 403, so another token may work.
    Denied {
        is_invalid_token: bool,
        /// The path of the denied request.
        path: String,
    },
    Other(FetchError),
}

impl From<FetchError> for Failure {
    fn from(error: FetchError) -> Failure {
        Failure::Other(error)
    }
}

impl Vault {
    /// Validates the settings, without any I/O.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn new(settings: VaultSettings) -> Result<Vault, SettingsError> {
        let servers = Servers::new(&settings.addresses, &settings.ca_pem)?;
        settings.login.check()?;
        let auth_mount = match settings.auth_mount.as_str() {
            "" => settings.login.default_mount().to_owned(),
            path => parse_path_setting("auth mount", path)?,
        };
        let auth_mount = auth_mount.trim_prefix("auth/");
        Ok(Vault {
            servers,
            namespace: match settings.namespace.as_str() {
                "" => String::new(),
                path => parse_path_setting("namespace", path)?,
            },
            mount: parse_path_setting("mount", &settings.mount)?,
            login_path: format!("auth/{auth_mount}/login"),
            login: settings.login,
            sessions: Sessions::default(),
            engine: Mutex::new(None),
            timeout: FETCH_TIMEOUT,
        })
    }

    /// Reads a path below a KV mount, or a static database role by its name. This takes at most 30
    /// seconds.
    ///
    /// With JWT logins, each `subject` has its own Vault token, and `sign` is called whenever that
    /// subject has to log in. AppRole logins use neither argument.
    ///
    /// # Errors
    /// Fails if the reference is invalid, or if Vault is unavailable or doesn't return the secret.
    pub async fn read(
        &self,
        reference: &str,
        subject: &str,
        sign: &(dyn Fn() -> Option<Zeroizing<String>> + Sync),
    ) -> Result<Fields, FetchError> {
        self.read_from(None, reference, subject, sign).await
    }

    /// Repeats a read at each address that didn't return `known`. Failed reads are omitted, as are
    /// reads that take longer than `limit`. The returned flag is true if no read timed out.
    pub async fn read_elsewhere(
        &self,
        known: &Fields,
        (reference, subject): (&str, &str),
        sign: &(dyn Fn() -> Option<Zeroizing<String>> + Sync),
        limit: Duration,
    ) -> (Vec<Fields>, bool) {
        let (mut found, mut is_complete) = (Vec::new(), true);
        for server in self.servers.others(known.server) {
            let reading = self.read_from(Some(server), reference, subject, sign);
            match tokio::time::timeout(limit, reading).await {
                Ok(result) => found.extend(result),
                Err(_elapsed) => is_complete = false,
            }
        }
        (found, is_complete)
    }

    /// Makes later reads start with the server that returned these fields.
    pub fn prefer_server_of(&self, fields: &Fields) {
        self.servers.prefer(fields.server);
    }

    async fn read_from(
        &self,
        first: Option<usize>,
        reference: &str,
        subject: &str,
        sign: Sign<'_>,
    ) -> Result<Fields, FetchError> {
        check_path(reference).map_err(|problem| {
            let message = format!("the reference {} {problem}", quoted(reference));
            FetchError::new(Cause::InvalidReference, message)
        })?;
        let reading = async {
            let was_detected = self.engine.lock().is_some();
            match self.log_in_and_read(first, reference, subject, sign).await {
                // The mount may have been replaced or upgraded to KV version 2.
                Err(error) if was_detected && !error.is_unavailable => {
                    *self.engine.lock() = None;
                    self.log_in_and_read(first, reference, subject, sign).await
                }
                result => result,
            }
        };
        let result = tokio::time::timeout(self.timeout, reading).await;
        let result = result.map_err(|_elapsed| {
            FetchError::unavailable(
                Cause::Unreachable,
                format!(
                    "Vault is unavailable: it did not respond within {} s",
                    self.timeout.as_secs()
                ),
            )
        })?;
        if result.is_err() {
            *self.engine.lock() = None;
        }
        result
    }

    async fn log_in_and_read(
        &self,
        first: Option<usize>,
        reference: &str,
        subject: &str,
        sign: Sign<'_>,
    ) -> Result<Fields, FetchError> {
        let started = Instant::now();
        let session = self.sessions.for_subject(match self.login {
            Login::Jwt { .. } => subject,
            Login::AppRole { .. } => "",
        });
        let mut may_retry = true;
        let (is_invalid, path) = loop {
            let token = self.token(&session, started, first, sign).await?;
            let (is_invalid, path) = match self.read_with(&token, first, reference).await {
                Ok(fields) => return Ok(fields),
                Err(Failure::Other(error)) => return Err(error),
                Err(Failure::Denied {
                    is_invalid_token,
                    path,
                }) => (is_invalid_token, path),
            };
            let mut session = session.lock().await;
            if !session.record_denial(&token, started, is_invalid) || !may_retry {
                break (is_invalid, path);
            }
            may_retry = false;
        };
        let reader = match self.login {
            Login::Jwt { .. } => format!("subject {}", quoted(subject)),
            Login::AppRole { .. } => "the source's AppRole".to_owned(),
        };
        let (cause, what) = if is_invalid {
            let message = "Vault rejected a token that it had just issued (status 403)";
            return Err(FetchError::new(Cause::TokenRejected, message));
        } else if path == self.lookup_path() {
            (Cause::MountDenied, format!("mount {}", quoted(&self.mount)))
        } else {
            (Cause::PathDenied, format!("path {}", quoted(&path)))
        };
        let message = format!("Vault denied access to {what} for {reader} (status 403)");
        Err(FetchError::new(cause, message))
    }

    fn lookup_path(&self) -> String {
        format!("sys/internal/ui/mounts/{}", self.mount)
    }

    async fn token(
        &self,
        session: &SharedSession,
        started: Instant,
        first: Option<usize>,
        sign: Sign<'_>,
    ) -> Result<Arc<Token>, FetchError> {
        let mut session = session.lock().await;
        if let Some(result) = session.cached(started) {
            return result;
        }
        let risks_lockout = matches!(self.login, Login::AppRole { .. });
        session.record_login(
            Instant::now(),
            self.log_in(first, sign).await,
            risks_lockout,
        )
    }

    async fn log_in(&self, first: Option<usize>, sign: Sign<'_>) -> Result<Token, FetchError> {
        let body = match &self.login {
            Login::AppRole { role_id, secret_id } => {
                json!({ "role_id": role_id, "secret_id": secret_id.as_str() })
            }
            Login::Jwt { role } => {
                let jwt = sign().ok_or_else(|| {
                    FetchError::new(Cause::NoLoginKey, "failed to sign a login token for Vault")
                })?;
                json!({ "role": role, "jwt": jwt.as_str() })
            }
        };
        let body = Zeroizing::new(body.to_string());
        let request = Request {
            path: &self.login_path,
            namespace: &self.namespace,
            credential: Credential::Login(body.as_bytes()),
            first,
        };
        let reply = self.servers.send(&request).await?;
        Token::parse(reply.status, &reply.body)
    }

    async fn read_with(
        &self,
        token: &Token,
        first: Option<usize>,
        reference: &str,
    ) -> Result<Fields, Failure> {
        let known = *self.engine.lock();
        // After an upgrade, reading these references as KV version 1 would succeed with other data.
        let is_kv2_route = matches!(
            reference.split('/').next(),
            Some("config" | "data" | "metadata" | "subkeys")
        );
        let engine = match known {
            Some(engine) if engine != SecretsEngine::Kv1 || !is_kv2_route => engine,
            _ => self.detect_engine(token).await?,
        };
        let mount = &self.mount;
        let path = match engine {
            SecretsEngine::Kv1 => format!("{mount}/{reference}"),
            SecretsEngine::Kv2 => format!("{mount}/data/{reference}"),
            SecretsEngine::Database if reference.contains('/') => {
                return Err(Failure::Other(FetchError::new(
                    Cause::InvalidReference,
                    format!(
                        "{} is a path, not the name of a database role",
                        quoted(reference)
                    ),
                )));
            }
            SecretsEngine::Database => format!("{mount}/static-creds/{reference}"),
        };
        let reply = self.get(token, first, &self.namespace, &path).await?;
        let mut fields = Fields::parse(engine, reference, reply.status, &reply.body)?;
        fields.server = reply.server;
        Ok(fields)
    }

    /// Looks up the mount. Any token that can read something in the mount may do this.
    async fn detect_engine(&self, token: &Token) -> Result<SecretsEngine, Failure> {
        let path = self.lookup_path();
        if !self.namespace.is_empty() {
            // Vault Community Edition ignores the namespace and serves the root's data. If the
            // token is the reason that this request fails, the lookup below fails too.
            let missing = format!("{}/{MISSING_NAMESPACE}", self.namespace);
            match self.get(token, None, &missing, &path).await {
                Ok(reply) if reply.status == 200 => {
                    return Err(Failure::Other(FetchError::new(
                        Cause::NamespaceIgnored,
                        format!(
                            "this Vault server ignores namespaces, so it would read from the root \
                         namespace instead of {}",
                            quoted(&self.namespace)
                        ),
                    )));
                }
                Err(Failure::Other(error)) => return Err(error.into()),
                Ok(_) | Err(Failure::Denied { .. }) => {}
            }
        }
        let mut delays = NEW_TOKEN_MILLIS.into_iter();
        let reply = loop {
            match (
                self.get(token, None, &self.namespace, &path).await,
                delays.next(),
            ) {
                (
                    Err(Failure::Denied {
                        is_invalid_token: false,
                        ..
                    }),
                    Some(millis),
                ) => {
                    tokio::time::sleep(Duration::from_millis(millis)).await;
                }
                (reply, _) => break reply?,
            }
        };
        let engine = SecretsEngine::parse(&self.mount, reply.status, &reply.body)?;
        *self.engine.lock() = Some(engine);
        Ok(engine)
    }

    async fn get(
        &self,
        token: &Token,
        first: Option<usize>,
        namespace: &str,
        path: &str,
    ) -> Result<Reply, Failure> {
        let request = Request {
            path,
            namespace,
            credential: Credential::Token(&token.header),
            first,
        };
        let reply = self.servers.send(&request).await?;
        if reply.status == 403 {
            let is_invalid_token = response::mentions(&reply.body, "invalid token");
            let path = path.to_owned();
            return Err(Failure::Denied {
                is_invalid_token,
                path,
            });
        }
        Ok(reply)
    }
}

#[cfg(test)]
mod mock;
#[cfg(test)]
mod tests;
