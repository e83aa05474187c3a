//! Sends a request and follows its redirects. This is the only place where credentials are added to
//! a request, and they only go to the origin (scheme, host, and port) that they're meant for.

use std::time::Duration;

use reqwest::{
    Client, RequestBuilder, Response, StatusCode, Url,
    header::{ACCEPT, CONTENT_TYPE, DATE, HeaderMap, LOCATION, RETRY_AFTER},
};
use tokio::time::Instant;
use waxseal_api::RegistryError;
use waxseal_ca::{Clock as _, SystemClock};

use crate::{
    endpoint::{Endpoint, REGISTRY_TIMEOUT},
    error_text,
};

/// Maximum number of requests in a chain of redirects, the same as Docker Engine's.
const MAX_REQUESTS: usize = 10;
/// Maximum number of bytes to read from an error response.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// The credentials to send with a request.
#[derive(Clone, Copy)]
pub(crate) enum Secret<'a> {
    None,
    Basic {
        username: &'a str,
        password: &'a str,
    },
    Bearer(&'a str),
    /// A form with a refresh token, which makes the request a `POST`.
    Form(&'a str),
}

/// A request to a registry or its token server.
pub(crate) struct Request<'a> {
    pub(crate) url: &'a Url,
    /// The `Accept` header, or empty to omit it.
    pub(crate) accept: &'a str,
    pub(crate) secret: Secret<'a>,
    /// Only this URL's origin receives the secret.
    pub(crate) trusted: &'a Url,
}

impl Request<'_> {
    /// Returns the first response that isn't a redirect.
    pub(crate) async fn send(mut self, endpoint: &Endpoint) -> Result<Response, RegistryError> {
        let is_post = matches!(self.secret, Secret::Form(_));
        let method = if is_post { "Post" } else { "Get" };
        let first = self.url;
        let failed = |why: &str| RegistryError::Failed(format!("{method} \"{first}\": {why}"));
        let deadline = Instant::now() + REGISTRY_TIMEOUT;
        let (mut url, mut shown) = (first.clone(), first.clone());
        for _ in 0..MAX_REQUESTS {
            let proxy = endpoint.proxies.for_url(&url);
            if proxy.is_some_and(|proxy| !matches!(proxy.scheme(), "http" | "https")) {
                return Err(failed("only HTTP and HTTPS proxies are supported"));
            }
            let Some(request) = self.build(endpoint.client_for(&url).await?, &url) else {
                return Err(failed(
                    "the token server redirected to a different origin, so the credentials were \
                     not sent",
                ));
            };
            let request = request.timeout(deadline.saturating_duration_since(Instant::now()));
            let sent = request.send().await;
            let response =
                sent.map_err(|error| error_text::unreachable(method, &shown, proxy, &error))?;
            let keeps_body = match response.status() {
                StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND | StatusCode::SEE_OTHER => false,
                StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => true,
                _ => return Ok(response),
            };
            let Some(location) = response.headers().get(LOCATION) else {
                return Ok(response);
            };
            let next = location.to_str().ok().and_then(|text| url.join(text).ok());
            url = next
                .filter(|next| matches!(next.scheme(), "http" | "https"))
                .ok_or_else(|| failed("the redirect location is not an HTTP or HTTPS URL"))?;
            shown = error_text::without_secrets(&url);
            if is_post && !keeps_body {
                self.secret = Secret::None;
            }
        }
        Err(failed(&format!("stopped after {MAX_REQUESTS} redirects")))
    }

    /// Builds the request for one hop. Returns `None` if it would send a form to another origin.
    fn build(&self, client: &Client, url: &Url) -> Option<RequestBuilder> {
        let is_trusted = url.origin() == self.trusted.origin();
        let get = || client.get(url.clone());
        let request = match self.secret {
            Secret::Basic { username, password } if is_trusted => {
                get().basic_auth(username, Some(password))
            }
            Secret::Bearer(token) if is_trusted => get().bearer_auth(token),
            Secret::Form(form) if is_trusted => {
                let post = client.post(url.clone());
                let post = post.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
                post.body(form.to_owned())
            }
            Secret::Form(_) => return None,
            Secret::None | Secret::Basic { .. } | Secret::Bearer(_) => get(),
        };
        Some(if self.accept.is_empty() {
            request
        } else {
            request.header(ACCEPT, self.accept)
        })
    }
}

pub(crate) async fn refused(response: Response) -> RegistryError {
    let status = response.status();
    let delay = retry_after(response.headers());
    let content = body(response, MAX_ERROR_BYTES).await.unwrap_or_default();
    let error = error_text::from_status_and_body(status, &content);
    match delay.filter(|_| status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()) {
        Some(delay) => RegistryError::RetryAfter(error.into(), delay),
        None => error,
    }
}

/// Parses `Retry-After` (RFC 9110, section 10.2.3). A date is compared with the response's own
/// date, if it has one, because the registry's clock may differ from this host's.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    if let Ok(seconds) = text(RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let now = date(DATE).unwrap_or_else(|| SystemClock.now().into());
    date(RETRY_AFTER)?.duration_since(now).ok()
}

/// Reads a response body, failing if it exceeds `limit` bytes.
pub(crate) async fn body(mut response: Response, limit: usize) -> Result<Vec<u8>, RegistryError> {
    let url = error_text::without_secrets(response.url());
    let mut content = Vec::new();
    loop {
        let chunk = response.chunk().await;
        match chunk.map_err(|error| error_text::unreachable("Get", &url, None, &error))? {
            None => return Ok(content),
            Some(chunk) if content.len() + chunk.len() > limit => {
                let text = format!("Get \"{url}\": the response is larger than {limit} bytes");
                return Err(RegistryError::Failed(text));
            }
            Some(chunk) => content.extend_from_slice(&chunk),
        }
    }
}
