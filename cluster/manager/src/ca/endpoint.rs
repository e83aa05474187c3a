//! Parses an external CA's URL and sends individual requests to it.

use std::{io, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{HeaderValue, Request, Uri, header};
use http_body_util::Full;
use rustls::{CertificateError, ClientConfig, Error as TlsError, pki_types::ServerName};
use tokio::{io::AsyncReadExt, net::TcpStream, time::Instant};
use tokio_rustls::{TlsConnector, client::TlsStream};
use waxseal_ca::{authority::cfssl::MAX_RESPONSE_BYTES, tls::describe_unsupported};
use waxseal_cluster::{
    SignerProbe,
    objects::{ExternalCa, signer_trouble::Cause},
};
use waxseal_net::{connect_tcp, http1};
use waxseal_wire::peer_text;
use zeroize::Zeroizing;

use super::external::ExternalError;

/// Timeout for a request to one address, including the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// In TLS 1.3, a server rejects a client's certificate one round trip after the handshake.
const ALERT_TIMEOUT: Duration = Duration::from_millis(300);
const HTTPS_PORT: u16 = 443;

/// An external CA's address. Credentials in the URL are sent only to that CA, using basic
/// authentication.
pub(super) struct Endpoint {
    host: String,
    port: u16,
    /// The host, plus the port if the URL has one.
    authority: String,
    path: String,
    authorization: Option<HeaderValue>,
}

impl Endpoint {
    /// Parses a URL. Errors don't include the URL because it may contain a password.
    pub(super) fn parse(url: &str) -> Result<Endpoint, String> {
        let uri: Uri = url.parse().map_err(|error| format!("{error}"))?;
        if uri.scheme_str() != Some("https") {
            return Err("invalid HTTP scheme".to_owned());
        }
        let authority = uri.authority().ok_or("the URL has no host")?.as_str();
        let (credentials, authority) = match authority.rsplit_once('@') {
            Some((credentials, authority)) => (Some(credentials), authority),
            None => (None, authority),
        };
        let host = uri.host().ok_or("the URL has no host")?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Ok(Endpoint {
            host: host.to_owned(),
            port: uri.port_u16().unwrap_or(HTTPS_PORT),
            authority: authority.to_owned(),
            path: uri
                .path_and_query()
                .map_or("/", |path| path.as_str())
                .to_owned(),
            authorization: credentials.map(basic).transpose()?,
        })
    }

    async fn connect(&self, tls: &Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
        let stream = connect_tcp(&self.host, self.port).await?;
        // Disable Nagle's algorithm because messages are small and each waits for a response.
        let _ = stream.set_nodelay(true);
        TlsConnector::from(Arc::clone(tls))
            .connect(name, stream)
            .await
    }

    pub(super) fn request(&self, body: Bytes) -> Result<Request<Full<Bytes>>, http::Error> {
        let mut request = Request::post(&self.path)
            .header(header::HOST, &self.authority)
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        request.body(Full::new(body))
    }
}

/// Builds the `Authorization` header from a URL's `user:password`.
fn basic(credentials: &str) -> Result<HeaderValue, String> {
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let mut plain = Zeroizing::new(Vec::with_capacity(credentials.len() + 1));
    unescape(user, &mut plain);
    plain.push(b':');
    unescape(password, &mut plain);
    let value = Zeroizing::new(format!(
        "Basic {}",
        *Zeroizing::new(STANDARD.encode(&*plain))
    ));
    let mut value = HeaderValue::from_str(&value).map_err(|error| error.to_string())?;
    value.set_sensitive(true);
    Ok(value)
}

/// Percent-decodes part of a URL and appends it to `plain`. Invalid escapes are left unchanged.
fn unescape(part: &str, plain: &mut Vec<u8>) {
    let mut rest = part.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        let digits = after.get(..2).filter(|_| byte == b'%');
        let digits = digits.and_then(|digits| str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(escaped) => {
                plain.push(escaped);
                rest = &after[2..];
            }
            None => {
                plain.push(byte);
                rest = after;
            }
        }
    }
}

/// Connects to an address without sending a request.
pub(super) async fn probe(tls: &Arc<ClientConfig>, url: &str) -> SignerProbe {
    let connected = tokio::time::timeout(REQUEST_TIMEOUT, async {
        let endpoint = Endpoint::parse(url).map_err(io::Error::other)?;
        endpoint.connect(tls).await
    });
    let (error, is_connected) = match connected.await {
        Ok(Ok(mut stream)) => match tokio::time::timeout(ALERT_TIMEOUT, stream.read_u8()).await {
            Ok(Err(error)) => (error, true),
            _ => return SignerProbe::Reachable,
        },
        Ok(Err(error)) => (error, false),
        Err(_) => return SignerProbe::Unreachable(timeout_message()),
    };
    SignerProbe::Untrusted(
        match error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(TlsError::AlertReceived(_)) if is_connected => return SignerProbe::RejectsClient,
            Some(TlsError::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => "its certificate wasn't issued by the root that it signs with".to_owned(),
            Some(TlsError::InvalidCertificate(error)) => describe_unsupported(error)
                .map_or_else(|| peer_text(&error.to_string()), str::to_owned),
            _ if is_connected => return SignerProbe::Reachable,
            _ => return SignerProbe::Unreachable(peer_text(&error.to_string())),
        },
    )
}

/// Sends one `POST` request and returns the response's status and body.
pub(super) async fn post(
    tls: &Arc<ClientConfig>,
    url: &str,
    body: Bytes,
) -> Result<(u16, Bytes), ExternalError> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let classified = |cause, problem: String| ExternalError::Transport {
        cause,
        url: peer_text(&ExternalCa::masked_url(url)),
        problem: peer_text(&problem),
    };
    let failed = |problem| classified(Cause::Unclassified, problem);
    let responded = tokio::time::timeout_at(deadline, async {
        let endpoint = Endpoint::parse(url).map_err(failed)?;
        let request = endpoint.request(body);
        let request = request.map_err(|error| failed(error.to_string()))?;
        let stream = endpoint.connect(tls).await;
        let stream = stream.map_err(|error| {
            let cause = match error.get_ref().and_then(|error| error.downcast_ref()) {
                Some(TlsError::InvalidCertificate(_)) => Cause::Untrusted,
                Some(_) => Cause::Unclassified,
                None => Cause::Unreachable,
            };
            classified(cause, error.to_string())
        })?;
        let response = http1::send_once(stream, request).await;
        let response = response.map_err(|error| failed(error.to_string()))?;
        let status = response.status().as_u16();
        let body = http1::read_body(response.into_body(), MAX_RESPONSE_BYTES).await;
        let body = body.map_err(|error| ExternalError::Body {
            problem: peer_text(&error.to_string()),
        })?;
        Ok((status, body))
    });
    responded
        .await
        .map_err(|_| classified(Cause::Unreachable, timeout_message()))?
}

fn timeout_message() -> String {
    format!("no response within {} s", REQUEST_TIMEOUT.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_urls_than_https_are_refused_without_showing_the_password() {
        for url in [
            "http://u:hunter2@ca.example/sign",
            "u:hunter2@ca.example",
            "https://u:hunter2@",
            "https://u:hunter2@ca example",
        ] {
            let Err(refused) = Endpoint::parse(url) else {
                panic!("{url} is taken");
            };
            assert!(!refused.contains("hunter2"), "{refused}");
        }
    }

    #[test]
    fn credentials_go_into_the_authorization_alone() {
        let endpoint = Endpoint::parse("https://jo%40x:a%3Ab%2@[::1]:8443/sign?x=1").unwrap();
        assert_eq!((endpoint.host.as_str(), endpoint.port), ("::1", 8443));
        let request = endpoint.request(Bytes::new()).unwrap();
        assert_eq!(request.headers()[header::HOST], "[::1]:8443");
        assert_eq!(request.uri(), "/sign?x=1");
        let expected = format!("Basic {}", STANDARD.encode("jo@x:a:b%2"));
        assert_eq!(request.headers()[header::AUTHORIZATION], expected);
        assert!(!format!("{request:?}").contains(&expected));
        let open = Endpoint::parse("https://ca.example/sign").unwrap();
        let request = open.request(Bytes::new()).unwrap();
        assert_eq!(request.headers()[header::HOST], "ca.example");
        assert!(!request.headers().contains_key(header::AUTHORIZATION));
        let named = Endpoint::parse("https://jo@ca.example").unwrap();
        let expected = format!("Basic {}", STANDARD.encode("jo:"));
        assert_eq!(named.authorization.unwrap(), expected);
    }
}
