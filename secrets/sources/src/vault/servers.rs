//! Sends a request to the servers of one Vault cluster, with failover.
//!
//! Requests go only to the configured addresses. In particular, proxy variables are ignored:
//! operators set them to reach image registries, and that shouldn't reroute secrets.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use reqwest::{
    Client, RequestBuilder, Url,
    header::{CONTENT_TYPE, HeaderValue, LOCATION, RETRY_AFTER},
};
use rustls::pki_types::CertificateDer;
use tokio::{sync::OnceCell, time::Instant};
use zeroize::Zeroizing;

use super::{
    response::{self, MAX_RESPONSE_BYTES},
    settings::{encode_path, parse_addresses},
};
use crate::{
    FETCH_TIMEOUT,
    error::{Cause, FetchError, SettingsError},
    https::{self, describe},
};

/// Delays between attempts while a server is catching up or is upgrading a mount.
const CATCH_UP_MILLIS: [u64; 5] = [100, 200, 400, 800, 1600];

/// Limit for a server's `Retry-After` header, in seconds.
const MAX_RETRY_AFTER_SECS: u64 = 300;

const RATE_LIMITED: &str = "the server is limiting the rate of requests (status 429)";

/// Phrases in the errors of a standby that can't forward a request.
const NO_ACTIVE_SERVER: [&str; 2] = ["active cluster node not found", "no active Vault instance"];

pub(super) struct Servers {
    addresses: Vec<Url>,
    /// Index of the address to try first.
    preferred: AtomicUsize,
    /// The certificates that the source trusts. If there are none, it trusts the host's CAs.
    roots: Vec<CertificateDer<'static>>,
    /// No request is sent before this time, because a server asked for a pause.
    paused_until: Mutex<Option<Instant>>,
    /// Created on first use, because it may read the host's CAs from disk.
    client: OnceCell<Client>,
    /// Time limit for one request to one address.
    request_timeout: Duration,
}

pub(super) struct Request<'a> {
    /// The path below `/v1/`, not yet encoded. Its parts must have passed `check_path`.
    pub(super) path: &'a str,
    pub(super) namespace: &'a str,
    pub(super) credential: Credential<'a>,
    /// Index of the address to try first, instead of the address that worked last.
    pub(super) first: Option<usize>,
}

pub(super) enum Credential<'a> {
    /// The token for a `GET` request.
    Token(&'a HeaderValue),
    /// The JSON body of a login, which is a `POST` request.
    Login(&'a [u8]),
}

/// A response from a working server.
pub(super) struct Reply {
    /// Index of the address that responded.
    pub(super) server: usize,
    pub(super) status: u16,
    pub(super) body: Zeroizing<Vec<u8>>,
}

/// The reason that one address didn't produce a [`Reply`].
enum Miss {
    /// The server named the configured address with this index.
    Redirect(usize),
    /// Another server may work. With [`Cause::CatchingUp`], the same server may work in a moment.
    Unavailable(Cause, String),
    /// Another server wouldn't help.
    Final(FetchError),
}

impl Servers {
    pub(super) fn new(addresses: &[String], ca_pem: &str) -> Result<Servers, SettingsError> {
        let addresses = parse_addresses(addresses)?;
        // Leave enough time to try every address, even if all but one of them hang.
        let shares = u32::try_from(addresses.len() + 1).unwrap_or(u32::MAX);
        Ok(Servers {
            addresses,
            preferred: AtomicUsize::new(0),
            roots: https::parse_roots(ca_pem)?,
            paused_until: Mutex::new(None),
            client: OnceCell::new(),
            request_timeout: FETCH_TIMEOUT / shares.max(3),
        })
    }

    /// Makes later requests start with this address.
    pub(super) fn prefer(&self, server: usize) {
        self.preferred.store(server, Ordering::Relaxed);
    }

    /// Returns the indexes of all addresses except this one.
    pub(super) fn others(&self, server: usize) -> impl Iterator<Item = usize> {
        (0..self.addresses.len()).filter(move |index| *index != server)
    }

    /// Sends a request, and repeats it for about three seconds while the servers are catching up.
    pub(super) async fn send(&self, request: &Request<'_>) -> Result<Reply, FetchError> {
        if self
            .paused_until
            .lock()
            .is_some_and(|until| Instant::now() < until)
        {
            return Err(FetchError::unavailable(Cause::RateLimited, RATE_LIMITED));
        }
        let mut delays = CATCH_UP_MILLIS.into_iter();
        loop {
            let mut is_catching_up = false;
            let result = self.try_each(request, &mut is_catching_up).await;
            match delays.next().filter(|_| result.is_err() && is_catching_up) {
                Some(millis) => tokio::time::sleep(Duration::from_millis(millis)).await,
                None => return result,
            }
        }
    }

    /// Tries each address at most once, starting with the address that worked last.
    async fn try_each(
        &self,
        request: &Request<'_>,
        is_catching_up: &mut bool,
    ) -> Result<Reply, FetchError> {
        let client = self.client.get_or_try_init(|| self.build_client()).await?;
        let mut untried: VecDeque<usize> = (0..self.addresses.len()).collect();
        let preferred = self.preferred.load(Ordering::Relaxed);
        untried.rotate_left(request.first.unwrap_or(preferred));
        let mut problems = Vec::new();
        while let Some(index) = untried.pop_front() {
            let address = &self.addresses[index];
            match self.exchange(index, build(client, address, request)).await {
                Ok(reply) => {
                    if request.first.is_none() && index != preferred {
                        self.prefer(index);
                    }
                    return Ok(reply);
                }
                Err(Miss::Final(error)) => return Err(error),
                Err(Miss::Unavailable(cause, problem)) => {
                    *is_catching_up |= cause == Cause::CatchingUp;
                    problems.push((index, cause, problem));
                }
                // Only the server changes. The location's path is never used.
                Err(Miss::Redirect(target)) => {
                    if let Some(position) = untried.iter().position(|other| *other == target) {
                        untried.rotate_left(position);
                    } else {
                        let problem = "it redirected to an address that was already tried";
                        problems.push((index, Cause::NoActiveServer, problem.to_owned()));
                    }
                }
            }
        }
        Err(self.all_failed(&problems))
    }

    async fn exchange(&self, server: usize, request: RequestBuilder) -> Result<Reply, Miss> {
        let failed = |error| {
            let (cause, problem) = describe(&error);
            Miss::Unavailable(cause, problem)
        };
        let sent = request.timeout(self.request_timeout).send().await;
        let mut response = sent.map_err(failed)?;
        let status = response.status().as_u16();
        if response.status().is_redirection() {
            return Err(self.redirect(response.headers().get(LOCATION)));
        }
        // The daemon's allocator wipes the copies that are left when this buffer grows.
        let mut body = Zeroizing::new(Vec::new());
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(Miss::Final(FetchError::new(
                    Cause::TooLarge,
                    format!("Vault's response is larger than {MAX_RESPONSE_BYTES} bytes"),
                )));
            }
            body.extend_from_slice(&chunk);
        }
        let unavailable = |cause, problem: &str| {
            Err(Miss::Unavailable(
                cause,
                format!("{problem} (status {status})"),
            ))
        };
        match status {
            429 => {
                let secs = response
                    .headers()
                    .get(RETRY_AFTER)
                    .and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
                *self.paused_until.lock() = secs.map(|secs| {
                    Instant::now() + Duration::from_secs(secs.min(MAX_RETRY_AFTER_SECS))
                });
                Err(Miss::Final(FetchError::unavailable(
                    Cause::RateLimited,
                    RATE_LIMITED,
                )))
            }
            400 if body.starts_with(b"Client sent an HTTP request to an HTTPS server") => {
                unavailable(Cause::NeedsTls, "it requires TLS")
            }
            _ if !response::is_from_vault(status, &body) => unavailable(
                Cause::UnexpectedResponse,
                "its response is not in Vault's format",
            ),
            400 if response::mentions(&body, "non-versioned to versioned") => unavailable(
                Cause::CatchingUp,
                "it is upgrading the mount to KV version 2",
            ),
            412 => unavailable(Cause::CatchingUp, "it is behind the active server"),
            503 if response::mentions(&body, "is sealed") => {
                unavailable(Cause::Sealed, "it is sealed")
            }
            500..
                if NO_ACTIVE_SERVER
                    .iter()
                    .any(|it| response::mentions(&body, it)) =>
            {
                unavailable(
                    Cause::NoActiveServer,
                    "it is a standby without an active server",
                )
            }
            500 if response::mentions(&body, "not an allowed role") => {
                Err(Miss::Final(FetchError::new(
                    Cause::DatabaseRoleNotAllowed,
                    "Vault's database connection doesn't allow this role",
                )))
            }
            // Statuses 472 and 473 come from secondaries and standbys.
            472 | 473 | 500.. => unavailable(Cause::UnknownRefusal, "it reported an error"),
            _ => Ok(Reply {
                server,
                status,
                body,
            }),
        }
    }

    fn redirect(&self, location: Option<&HeaderValue>) -> Miss {
        let target = location.and_then(|value| Url::parse(value.to_str().ok()?).ok());
        let is_target = |address: &Url| {
            let target = target.as_ref();
            target.is_some_and(|target| target.origin() == address.origin())
        };
        match self.addresses.iter().position(is_target) {
            Some(index) => Miss::Redirect(index),
            None => Miss::Unavailable(
                Cause::UnlistedRedirect,
                "it redirected to an address that the source doesn't list".to_owned(),
            ),
        }
    }

    /// Reports the first problem to everyone, and the addresses only to administrators.
    fn all_failed(&self, problems: &[(usize, Cause, String)]) -> FetchError {
        let first = problems.first();
        let (cause, first) = first.map_or((Cause::Unclassified, ""), |(_, cause, it)| (*cause, it));
        let each = problems.iter().map(|(index, _, problem)| {
            let address = self.addresses[*index].origin().ascii_serialization();
            format!("{address}: {problem}")
        });
        FetchError::unavailable(cause, format!("Vault is unavailable: {first}"))
            .with_detail(each.collect::<Vec<_>>().join("; "))
    }

    async fn build_client(&self) -> Result<Client, FetchError> {
        let uses_tls = self.addresses.iter().any(|url| url.scheme() == "https");
        let builder = https::client(&self.roots, uses_tls).await?;
        builder
            .no_proxy()
            .build()
            .map_err(|error| https::setup_error(&error))
    }
}

fn build(client: &Client, address: &Url, request: &Request<'_>) -> RequestBuilder {
    let url = format!("{address}v1/{}", encode_path(request.path));
    let builder = match request.credential {
        Credential::Token(token) => client.get(url).header("X-Vault-Token", token),
        Credential::Login(body) => client
            .post(url)
            .header(CONTENT_TYPE, "application/json")
            .body(body.to_vec()),
    };
    // Vault Proxy can be configured to require this header.
    let builder = builder.header("X-Vault-Request", "true");
    match request.namespace {
        "" => builder,
        namespace => builder.header("X-Vault-Namespace", namespace.as_bytes()),
    }
}
