//! Sends the ACME library's requests, and screens the responses before the library reads them.

use std::{
    pin::Pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http::{
    HeaderMap, Request, Response, StatusCode, Uri,
    header::{DATE, RETRY_AFTER, USER_AGENT},
};
use http_body_util::{BodyExt, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use parking_lot::Mutex;
use reqwest::{Client, Url};
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use tokio::sync::OnceCell;

use crate::{
    FETCH_TIMEOUT,
    error::{Cause, FetchError, SettingsError, quoted},
    https,
};

const MAX_URL_BYTES: usize = 1024;
/// A chain of ten certificates with large keys has about 30 KiB.
const MAX_RESPONSE_BYTES: usize = 256 << 10;
/// No known rate limit lasts longer than a week.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(7 * 24);

/// Clones share one client and one [`LastResponse`].
#[derive(Clone)]
pub(crate) struct Transport(Arc<Shared>);

struct Shared {
    directory: Url,
    roots: Vec<CertificateDer<'static>>,
    client: OnceCell<Client>,
    last: Mutex<LastResponse>,
}

/// The parts of a response that the library doesn't return.
#[derive(Clone, Copy, Default)]
pub(crate) struct LastResponse {
    /// 200 if the last request got no response.
    pub(crate) status: StatusCode,
    pub(crate) retry_after: Option<Duration>,
    /// The CA's clock.
    pub(crate) date: Option<SystemTime>,
}

impl Transport {
    pub(crate) fn new(directory: &str, ca_pem: &str) -> Result<Transport, SettingsError> {
        const FORM: &str = "use the form https://HOST/directory";
        // Don't repeat a URL that could contain a password or a token.
        if directory.contains(['@', '?', '#']) {
            return Err(SettingsError(format!(
                "the directory's URL can't contain a user name, a query, or a fragment; {FORM}"
            )));
        }
        let url = Url::parse(directory).ok().filter(|url| {
            url.scheme() == "https"
                && directory.len() <= MAX_URL_BYTES
                && url.as_str().parse::<Uri>().is_ok()
        });
        let invalid =
            || SettingsError(format!("{} is not an HTTPS URL; {FORM}", quoted(directory)));
        Ok(Transport(Arc::new(Shared {
            directory: url.ok_or_else(invalid)?,
            roots: https::parse_roots(ca_pem)?,
            client: OnceCell::new(),
            last: Mutex::default(),
        })))
    }

    pub(crate) fn directory(&self) -> String {
        self.0.directory.to_string()
    }

    pub(crate) fn last_response(&self) -> LastResponse {
        *self.0.last.lock()
    }

    async fn send(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<BytesResponse, FetchError> {
        *self.0.last.lock() = LastResponse::default();
        let (mut head, body) = request.into_parts();
        // CAs use this header to contact the authors of a faulty client.
        head.headers.remove(USER_AGENT);
        let url = Url::parse(&head.uri.to_string()).ok();
        let Some(url) = url.filter(|url| url.origin() == self.0.directory.origin()) else {
            return Err(FetchError::new(
                Cause::WrongDirectory,
                "the CA returned a URL that is not on the same server as its directory",
            ));
        };
        let client = self.0.client.get_or_try_init(async || {
            let builder = https::client(&self.0.roots, true).await?;
            builder
                .timeout(FETCH_TIMEOUT)
                .build()
                .map_err(|error| https::setup_error(&error))
        });
        let Ok(body) = body.collect().await;
        let request = client
            .await?
            .request(head.method, url.clone())
            .headers(head.headers);
        let failed = |error| {
            let (cause, problem) = https::describe(&error);
            FetchError::unavailable(cause, format!("the CA is unavailable: {problem}"))
        };
        let mut response = request.body(body.to_bytes()).send().await.map_err(failed)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_RESPONSE_BYTES {
                return Err(FetchError::new(
                    Cause::UnexpectedResponse,
                    format!("the CA's response is larger than {MAX_RESPONSE_BYTES} bytes"),
                ));
            }
        }
        let headers = std::mem::take(response.headers_mut());
        self.screen(url == self.0.directory, response.status(), headers, body)
    }

    /// Rejects what isn't ACME, and what would make the library panic: an invalid URL for nonces,
    /// or a delay that overflows.
    pub(crate) fn screen(
        &self,
        is_directory: bool,
        status: StatusCode,
        mut headers: HeaderMap,
        body: Vec<u8>,
    ) -> Result<BytesResponse, FetchError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Directory {
            new_nonce: String,
        }
        let text = |name| headers.get(name)?.to_str().ok();
        let time = |name| httpdate::parse_http_date(text(name)?).ok();
        let date = time(DATE);
        let seconds = text(RETRY_AFTER).and_then(|text| text.parse().ok());
        let retry_after = seconds
            .map(Duration::from_secs)
            .or_else(|| time(RETRY_AFTER)?.duration_since(date?).ok());
        let retry_after = retry_after.map(|delay| delay.min(MAX_RETRY_AFTER));
        *self.0.last.lock() = LastResponse {
            status,
            retry_after,
            date,
        };
        // The library ignores renewal information that lacks this header.
        headers.insert(
            RETRY_AFTER,
            retry_after.unwrap_or(MAX_RETRY_AFTER).as_secs().into(),
        );
        let is_problem =
            || serde_json::from_slice::<Problem>(&body).is_ok() && status.as_u16() >= 400;
        let is_wrong_url = is_directory && status == StatusCode::NOT_FOUND;
        if !status.is_success() && !is_wrong_url && (is_directory || !is_problem()) {
            let message = format!("the CA responded with status {}", status.as_u16());
            return Err(FetchError::unavailable(Cause::UnexpectedResponse, message));
        }
        let directory = || serde_json::from_slice::<Directory>(&body).ok();
        if is_directory
            && directory().is_none_or(|directory| directory.new_nonce.parse::<Uri>().is_err())
        {
            return Err(FetchError::new(
                Cause::WrongDirectory,
                "the URL is not an ACME directory",
            ));
        }
        let mut response = Response::new(Full::new(Bytes::from(body)));
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response.into())
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let transport = self.clone();
        Box::pin(async move {
            transport
                .send(request)
                .await
                .map_err(|error| Error::Other(error.into()))
        })
    }
}
