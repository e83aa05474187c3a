//! HTTP client for the host's Docker Engine.

mod bodies;
mod idle;
mod stream;

use std::{
    io, os::unix::net::UnixStream as StdUnixStream, path::PathBuf, pin::pin, sync::Arc,
    time::Duration,
};

use axum::body::Body;
use http::{HeaderValue, Request, Response, Version, header};
use hyper::{body::Body as _, client::conn::http1, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncWriteExt, Join, copy, join, sink},
    net::UnixStream,
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;

pub(super) use self::bodies::Connection;
use self::{
    bodies::{Driver, EngineResponseBody, Reuse, Upload},
    idle::IdleSockets,
    stream::EngineWriter,
};
use crate::http::{
    error::ApiError,
    socket::{
        tunnel::EngineEnd,
        unix::{self, UnixReader},
    },
};

/// How long to wait for a starting engine to open its socket. Once open, it queues requests.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between connection attempts while the engine is starting.
const CONNECT_INTERVAL: Duration = Duration::from_millis(50);
/// Bodies up to this size fit in a typical socket send buffer.
const SMALL_BODY_BYTES: u64 = 64 << 10;

/// Error for a request that got no response from the engine.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "this host's Docker Engine is not responding on unix://{}: {cause}; see \"systemctl status \
     docker\"",
    socket.display()
)]
pub(super) struct EngineUnreachable {
    socket: PathBuf,
    cause: String,
}

impl From<EngineUnreachable> for ApiError {
    fn from(error: EngineUnreachable) -> ApiError {
        ApiError::unavailable(error.to_string())
    }
}

/// The behavior of a request when the engine is not running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfDown {
    /// Wait long enough for the engine to start.
    Wait,
    /// Fail immediately.
    Fail,
}

/// A client for the socket of this host's Docker Engine.
#[derive(Clone, Debug)]
pub(super) struct EngineClient {
    socket: PathBuf,
    idle: IdleSockets,
}

impl EngineClient {
    pub(super) fn new(socket: PathBuf) -> EngineClient {
        EngineClient {
            socket,
            idle: IdleSockets::default(),
        }
    }

    /// Sends a request and returns the response as soon as its headers arrive.
    ///
    /// # Errors
    /// Returns [`EngineUnreachable`] if the engine is unreachable or closes the connection.
    pub(super) async fn send(
        &self,
        mut request: Request<Body>,
        if_down: IfDown,
    ) -> Result<(Response<Body>, Connection), EngineUnreachable> {
        let is_upgrade = request.headers().contains_key(header::UPGRADE);
        let socket = self.connect(if_down).await?;
        let length = request.body().size_hint().exact();
        if length.is_none_or(|length| length > SMALL_BODY_BYTES) {
            unix::enlarge_send_buffer(&socket);
        }
        let (reader, socket) =
            unix::split(socket).map_err(|error| self.unreachable_error(error))?;
        let shared = socket.socket();
        let writer = EngineWriter {
            socket,
            drops_rest: !is_upgrade,
        };
        let handshake = http1::Builder::new()
            .preserve_header_case(true)
            .handshake(TokioIo::new(join(reader, writer)));
        let (mut sender, connection) = handshake
            .await
            .map_err(|error| self.unreachable_error(error))?;
        let mut driver: Driver = Box::pin(async move {
            // The sender or the response body reports the same error.
            let _ = connection.with_upgrades().await;
        });
        *request.version_mut() = Version::HTTP_11;
        let host = request.headers_mut().entry(header::HOST);
        host.or_insert(HeaderValue::from_static("docker"));
        let upload = Upload::default();
        let request = request.map(|body| upload.watch(body));
        // Drive the connection from the caller's task, which also reads from the client. A separate
        // task would have to be woken for every chunk of a large image.
        let mut responding = pin!(sender.send_request(request));
        let (response, driver) = tokio::select! {
            biased;
            response = &mut responding => (response, Some(driver)),
            () = &mut driver => (responding.await, None),
        };
        // From here on, sending and receiving must not block each other.
        let (driver, connection) = match driver {
            Some(driver) if is_upgrade || !upload.is_complete() => {
                let task = AbortOnDropHandle::new(tokio::spawn(driver));
                (None, Some(Arc::new(task)))
            }
            driver => (driver, None),
        };
        let response = response.map_err(|error| self.unreachable_error(error))?;
        let reuse = Reuse {
            sender,
            socket: shared,
            idle: self.idle.clone(),
        };
        let response = response.map(|body| {
            Body::new(EngineResponseBody::new(
                body,
                driver,
                connection.clone(),
                reuse,
            ))
        });
        Ok((response, connection))
    }

    /// Sends an encoded request and returns the connection to read the response from.
    ///
    /// # Errors
    /// Returns [`EngineUnreachable`] if the engine is unreachable.
    pub(super) async fn ask(&self, request: &[u8]) -> Result<UnixStream, EngineUnreachable> {
        let socket = self.connect(IfDown::Wait).await?;
        let sent = async {
            let mut connection = UnixStream::from_std(socket)?;
            connection.write_all(request).await?;
            io::Result::Ok(connection)
        };
        sent.await.map_err(|error| self.unreachable_error(error))
    }

    /// Waits for the engine to exit, which is detected when an idle connection closes.
    pub(super) async fn wait_for_exit(&self) {
        let held = async {
            let mut connection = UnixStream::connect(&self.socket).await?;
            // Send a ping, because a connection that never sent a request delays the engine's
            // shutdown.
            let ping = b"HEAD /_ping HTTP/1.1\r\nHost: docker\r\n\r\n";
            connection.write_all(ping).await?;
            copy(&mut connection, &mut sink()).await
        };
        // An error also means that the engine is gone.
        let _ = held.await;
    }

    pub(super) async fn is_listening(&self) -> bool {
        UnixStream::connect(&self.socket).await.is_ok()
    }

    async fn connect(&self, if_down: IfDown) -> Result<StdUnixStream, EngineUnreachable> {
        match self.idle.take() {
            Some(socket) => Ok(socket),
            None => self.open(if_down).await,
        }
    }

    /// Opens a connection that hasn't carried a request yet.
    pub(super) async fn open(&self, if_down: IfDown) -> Result<StdUnixStream, EngineUnreachable> {
        let end = Instant::now() + START_TIMEOUT;
        loop {
            let error = match unix::connect(&self.socket) {
                Ok(stream) => return Ok(stream),
                Err(error) => error,
            };
            let is_off = matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            );
            if !is_off {
                return Err(self.unreachable_error(error));
            }
            if if_down == IfDown::Fail || Instant::now() >= end {
                return Err(self.unreachable_error("it is not running"));
            }
            tokio::time::sleep(CONNECT_INTERVAL).await;
        }
    }

    pub(super) fn unreachable_error(&self, cause: impl ToString) -> EngineUnreachable {
        EngineUnreachable {
            socket: self.socket.clone(),
            cause: cause.to_string(),
        }
    }
}

/// Takes over the connection after [`EngineClient::send`] returns `101 Switching Protocols`.
pub(super) async fn upgraded(upgrade: OnUpgrade) -> io::Result<EngineEnd> {
    let connection = upgrade.await.map_err(io::Error::other)?;
    let parts = connection
        .downcast::<TokioIo<Join<UnixReader, EngineWriter>>>()
        .map_err(|_| {
            io::Error::other("the upgraded connection is not a Docker Engine connection")
        })?;
    let (reader, writer) = parts.io.into_inner().into_inner();
    Ok(EngineEnd {
        received: parts.read_buf,
        reader,
        writer: writer.socket,
    })
}
