//! A small Engine API client that opens one connection per request.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header, response::Parts};
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::UnixStream,
    sync::Mutex,
    time::timeout,
};
use waxseal_api_types::{
    Concealed, ProblemDetails, UnknownValue,
    dry_run::{DryRunRequest, DryRunStep},
};
use waxseal_net::http1;

use crate::{
    dry_run::{Coverage, Journal},
    error::Error,
    reason,
    socket::Socket,
    tls,
};

/// Connection timeout. A socket accepts immediately unless its daemon is hung.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Response timeout. A join takes up to 20 s, and unlocking or stopping tasks may take longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum response size, enough for tens of thousands of services.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

const REGISTRY_AUTH: &str = "x-registry-auth";
/// The fixed text of the response to an unknown route, which has no other marker.
const NO_ROUTE: &str = "page not found";

/// A request body that can be streamed.
pub type StreamingBody = BoxBody<Bytes, io::Error>;

/// A Unix socket or TLS connection.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A client for the daemon at one socket.
#[derive(Clone, Debug)]
pub struct Client {
    socket: Socket,
    /// The directory with the TLS files, if it isn't chosen by Docker's environment variables.
    tls_dir: Option<PathBuf>,
    /// True once the daemon has acknowledged a change.
    has_changed: Arc<AtomicBool>,
    dry_run: Option<Arc<Mutex<Journal>>>,
}

/// An Engine API error (`{"message": …}`) or a `/waxseal/v1` problem document.
#[derive(Default, Deserialize)]
struct ErrorBody {
    #[serde(default)]
    message: String,
    #[serde(flatten)]
    problem: ProblemDetails,
}

impl Client {
    /// Creates a client. It connects when it sends a request.
    pub fn new(socket: Socket) -> Client {
        Client {
            socket,
            tls_dir: None,
            has_changed: Arc::default(),
            dry_run: None,
        }
    }

    /// Uses `ca.pem`, `cert.pem`, and `key.pem` from `dir` for TCP, and ignores `DOCKER_TLS_VERIFY`
    /// and `DOCKER_CERT_PATH`.
    #[must_use]
    pub fn with_tls_dir(mut self, dir: PathBuf) -> Client {
        self.tls_dir = Some(dir);
        self
    }

    /// Makes this client unable to change anything. The daemon tries its changes on a copy of the
    /// state instead, and its later reads see that copy.
    #[must_use]
    pub fn with_dry_run(mut self) -> Client {
        self.dry_run = Some(Arc::default());
        self
    }

    /// Returns a client that sends its requests as they are, for a route that has its own preview.
    #[must_use]
    pub fn without_dry_run(&self) -> Client {
        Client {
            dry_run: None,
            has_changed: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns true if this client only tries its changes.
    pub fn is_dry_run(&self) -> bool {
        self.dry_run.is_some()
    }

    /// Returns how much of the dry run the daemon has checked so far.
    pub async fn coverage(&self) -> Coverage {
        match &self.dry_run {
            Some(journal) => journal.lock().await.coverage,
            None => Coverage::Complete,
        }
    }

    /// Returns true if the daemon is on this host.
    pub fn is_local(&self) -> bool {
        matches!(self.socket, Socket::Unix(_))
    }

    /// Returns the response if it is successful, or else its error.
    pub(crate) async fn successful(
        &self,
        path: &str,
        response: http::Response<Incoming>,
    ) -> Result<http::Response<Incoming>, Error> {
        if response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        Err(self.rejection(path, &head, &self.collect_body(body).await?))
    }

    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
        credentials: Option<HeaderValue>,
    ) -> Result<Bytes, Error> {
        let is_read = method.is_safe();
        if let Some(journal) = &self.dry_run {
            let step = DryRunStep {
                method: method.to_string(),
                path: path.to_owned(),
                body: Concealed(
                    String::from_utf8_lossy(body.as_deref().unwrap_or_default())
                        .into_owned()
                        .into(),
                ),
            };
            match Box::pin(self.try_step(journal, step, is_read)).await? {
                Some(reply) => return Ok(reply),
                None if !is_read => return Ok(Bytes::from_static(b"null")),
                None => {}
            }
        }
        let error = match self.exchange(method, path, body, credentials).await {
            Ok((head, reply)) if head.status.is_success() => {
                self.has_changed.fetch_or(!is_read, Ordering::Relaxed);
                return Ok(reply);
            }
            Ok((head, reply)) if head.status.is_client_error() => {
                return Err(self.rejection(path, &head, &reply));
            }
            Ok((head, reply)) => self.rejection(path, &head, &reply),
            Err(error) => error,
        };
        // Many commands read an object after changing it. If that read fails, report that the
        // change itself succeeded.
        if is_read && self.has_changed.load(Ordering::Relaxed) {
            return Err(Error::AfterChange(Box::new(error)));
        }
        Err(error)
    }

    /// Has the daemon try a request. Returns `None` if the daemon doesn't support dry runs.
    async fn try_step(
        &self,
        journal: &Mutex<Journal>,
        step: DryRunStep,
        is_read: bool,
    ) -> Result<Option<Bytes>, Error> {
        let mut journal = journal.lock().await;
        if journal.coverage == Coverage::Unsupported {
            return Ok(None);
        }
        let (client, body) = (self.without_dry_run(), Some(journal.wrap(&step)?));
        let (head, reply) =
            (client.exchange(Method::POST, DryRunRequest::ROUTE, body, None)).await?;
        if head.status.is_success() {
            journal.changes.extend((!is_read).then_some(step));
            return Ok(Some(reply));
        }
        let error = self.rejection(&step.path, &head, &reply);
        if error.is_unsupported() && !head.headers.contains_key(DryRunRequest::HEADER) {
            journal.coverage = Coverage::Unsupported;
            return Ok(None);
        }
        Err(error)
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
        credentials: Option<HeaderValue>,
    ) -> Result<(Parts, Bytes), Error> {
        let responded = timeout(RESPONSE_TIMEOUT, async {
            let response = self.send(method, path, body, credentials).await?;
            let (head, body) = response.into_parts();
            Ok((head, self.collect_body(body).await?))
        });
        let timed_out = |_| Error::Timeout(self.socket.clone(), RESPONSE_TIMEOUT);
        responded.await.map_err(timed_out)?
    }

    fn rejection(&self, path: &str, head: &Parts, response: &[u8]) -> Error {
        if head.status == StatusCode::NOT_FOUND && path.starts_with("/waxseal/") {
            // Docker Engine uses its own error format, and a daemon uses a problem document.
            let body: ErrorBody = serde_json::from_slice(response).unwrap_or_default();
            if body.problem.detail == NO_ROUTE {
                return Error::MissingRoute(without_query(path));
            } else if body.message == NO_ROUTE {
                return Error::PlainEngine(self.socket.clone());
            }
        }
        decode_error_response(head, response)
    }

    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
        credentials: Option<HeaderValue>,
    ) -> Result<http::Response<Incoming>, Error> {
        let mut request = Request::builder().method(method).uri(path);
        if body.is_some() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        if let Some(credentials) = credentials {
            request = request.header(REGISTRY_AUTH, credentials);
        }
        let body = Full::new(body.unwrap_or_default());
        let body = StreamingBody::new(body.map_err(|never| match never {}));
        self.send_request(request, path, body).await
    }

    pub(crate) async fn send_request(
        &self,
        request: http::request::Builder,
        path: &str,
        body: StreamingBody,
    ) -> Result<http::Response<Incoming>, Error> {
        if self.is_dry_run() && !request.method_ref().is_some_and(Method::is_safe) {
            let text = format!("a dry run can't send a stream to or from {path}");
            return Err(Error::InvalidRequest(text));
        }
        let stream = match timeout(CONNECT_TIMEOUT, self.connect()).await {
            Ok(stream) => stream?,
            Err(_) => return Err(Error::Timeout(self.socket.clone(), CONNECT_TIMEOUT)),
        };
        let request = request.header(header::HOST, "waxseal").body(body);
        let request = request.map_err(|error| {
            Error::InvalidRequest(format!("cannot build the request for {path}: {error}"))
        })?;
        http1::send_once(stream, request)
            .await
            .map_err(|error| self.disconnected(error))
    }

    async fn connect(&self) -> Result<Box<dyn Stream>, Error> {
        match &self.socket {
            Socket::Unix(path) => match UnixStream::connect(path).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => Err(Error::Connect(self.socket.clone(), error)),
            },
            Socket::Tcp(address) => {
                let stream = tls::connect(address, self.tls_dir.as_deref()).await?;
                Ok(Box::new(stream))
            }
        }
    }

    pub(crate) async fn collect_body(&self, body: Incoming) -> Result<Bytes, Error> {
        let body = http1::read_body(body, MAX_RESPONSE_BYTES).await;
        body.map_err(|error| self.disconnected(error))
    }

    fn disconnected(&self, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        Error::Disconnected(self.socket.clone(), error.into())
    }
}

/// Returns the next chunk of a streamed response, or `None` at the end.
pub async fn next_body_chunk(
    body: &mut Incoming,
    what: &'static str,
) -> Result<Option<Bytes>, Error> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Error::StreamInterrupted(what, error))?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

pub(crate) fn json<B: Serialize + ?Sized>(body: &B) -> Result<Bytes, Error> {
    let body = serde_json::to_vec(body)
        .map_err(|error| Error::InvalidRequest(format!("cannot encode the request: {error}")))?;
    Ok(body.into())
}

pub(crate) fn without_query(path: &str) -> String {
    path.split_once('?').map_or(path, |it| it.0).to_owned()
}

fn decode_error_response(head: &Parts, response: &[u8]) -> Error {
    let body: ErrorBody = serde_json::from_slice(response).unwrap_or_default();
    let message = if body.message.is_empty() {
        body.problem.detail
    } else {
        body.message
    };
    let header = head.headers.get(UnknownValue::HINT_HEADER);
    let (message, hint) = match header.and_then(|value| value.to_str().ok()) {
        Some(hint) => (format!("{message}; {hint}"), Some(hint.to_owned())),
        None => (message, body.problem.hint),
    };
    Error::Rejected {
        status: head.status,
        reason: reason::from_response(&head.headers, &message),
        message,
        hint,
    }
}

/// Percent-encodes a name or ID as a single path segment.
pub fn segment(text: &str) -> String {
    let mut path = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                path.push(char::from(byte));
            }
            _ => path.push_str(&format!("%{byte:02X}")),
        }
    }
    path
}

/// Builds the `filters` query parameter. Multiple values for a key are alternatives.
pub fn filters(filters: &[(&str, &[&str])]) -> String {
    let map: serde_json::Map<_, _> = filters
        .iter()
        .map(|(key, values)| ((*key).to_owned(), (*values).into()))
        .collect();
    format!(
        "filters={}",
        segment(&serde_json::Value::Object(map).to_string())
    )
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn head(status: StatusCode) -> Parts {
        let response = http::Response::builder().status(status).body(());
        response.unwrap().into_parts().0
    }

    #[tokio::test]
    async fn a_failed_read_says_that_an_earlier_change_took_effect() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sock");
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        let daemon = async {
            for status in [503, 200, 503] {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
                let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let client = Client::new(Socket::at(&path));
        let read = async || client.get::<()>("/swarm").await.unwrap_err();
        let command = async {
            assert_matches!(read().await, Error::Rejected { .. });
            client.leave_swarm().await.unwrap();
            assert_matches!(read().await, Error::AfterChange(_));
        };
        tokio::join!(daemon, command);
    }

    #[test]
    fn names_are_escaped_in_paths() {
        assert_eq!(segment("a-b_c.d"), "a-b_c.d");
        assert_eq!(segment("../nodes?x=1 ü"), "..%2Fnodes%3Fx%3D1%20%C3%BC");
    }

    #[test]
    fn a_missing_route_is_told_from_a_missing_object_and_from_an_engine() {
        let client = Client::new(Socket::at("/unused"));
        let error = |path, body: &str| {
            client.rejection(path, &head(StatusCode::NOT_FOUND), body.as_bytes())
        };
        let (path, from_engine) = ("/waxseal/v1/new?a=b", r#"{"message":"page not found"}"#);
        assert_matches!(error(path, from_engine), Error::PlainEngine(_));
        assert_matches!(error("/nodes/x/y", from_engine), Error::Rejected { .. });
        let no_object = error(path, r#"{"detail":"user homepage not found"}"#);
        assert_matches!(no_object, Error::Rejected { .. });
        let no_route = error(path, r#"{"detail":"page not found"}"#);
        assert_matches!(no_route, Error::MissingRoute(path) if path == "/waxseal/v1/new");
    }

    #[test]
    fn filters_are_one_parameter() {
        assert_eq!(
            filters(&[("name", &["a", "b"])]),
            "filters=%7B%22name%22%3A%5B%22a%22%2C%22b%22%5D%7D"
        );
    }

    #[test]
    fn problem_documents_and_engine_errors_look_the_same() {
        let engine = decode_error_response(
            &head(StatusCode::NOT_FOUND),
            br#"{"message":"node x not found"}"#,
        );
        let problem = decode_error_response(
            &head(StatusCode::NOT_FOUND),
            br#"{"title":"t","detail":"node x not found"}"#,
        );
        assert!(engine.to_string().ends_with("node x not found"));
        assert_eq!(engine.to_string(), problem.to_string());
        assert!(
            decode_error_response(&head(StatusCode::NOT_FOUND), b"<html>")
                .to_string()
                .contains("404")
        );
    }
}
