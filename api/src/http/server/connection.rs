//! Serves the requests on a single connection, and any traffic after an upgrade.

use std::{
    io,
    os::unix::net::UnixStream as StdUnixStream,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, join},
    net::UnixStream,
    time::timeout,
};
use tracing::{debug, warn};

use crate::{
    access::{Guard, peer::Peer},
    cluster::NodeControl,
    http::{
        respond::Streamed,
        server::{
            connection_limit::Slot,
            hangup::{self, CurrentResponse, ResponseKind},
            http2,
            listen::VerifiedConnection,
            repoll::repoll,
            request_line::{EscapedFlag, EscapedLine},
            service::{ApiBackend, EngineService},
        },
        socket::{
            raw_response::{self, RawHandoffReceiver, Traffic},
            splice,
            tunnel::{EngineEnd, tunnel},
            unix,
            upgrade::AfterUpgrade,
        },
        state::ApiState,
    },
};

/// Maximum size of a request head, which is also hyper's read and write buffer size. `docker build`
/// sends the credentials for all registries in its headers.
const MAX_HEAD_BYTES: usize = 256 << 10;
/// Timeout for a request head on an idle connection, the same as Docker Engine's.
const HEAD_TIMEOUT: Duration = Duration::from_mins(5);
/// Maximum interval between client certificate expiration checks, since the clock can change.
const MAX_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between those checks, used just before expiration.
const MIN_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for forwarding an upgraded connection's remaining input after a disconnect.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);

/// The two directions of a connection. They are boxed so that hyper's HTTP/1 and HTTP/2 servers are
/// compiled once for both Unix sockets and TLS.
type Halves = (
    Box<dyn AsyncRead + Send + Unpin>,
    Box<dyn AsyncWrite + Send + Unpin>,
);

#[derive(Clone)]
pub(crate) struct ConnectionServer {
    pub(crate) api: ApiState,
    pub(crate) guard: Arc<Guard>,
    pub(crate) backend: Arc<ApiBackend>,
}

impl ConnectionServer {
    pub(super) fn service(&self, peer: Arc<Peer>) -> EngineService {
        EngineService::new(Arc::clone(&self.guard), Arc::clone(&self.backend), peer)
    }

    /// Serves a local client on a Unix socket.
    pub(crate) async fn serve_unix(self, stream: UnixStream, peer: Peer, slot: Slot) {
        let gone = pin!(hangup::unix_closed(&stream));
        match stream.into_std().and_then(unix::split) {
            Ok((reader, writer)) => {
                let socket = Some(writer.socket());
                let current = CurrentResponse::default();
                let halves: Halves = (Box::new(reader), Box::new(slot.track_writes(writer)));
                let served = pin!(self.serve(halves, socket, peer, &slot, gone, current));
                repoll(served).await;
            }
            Err(error) => warn!(%error, "failed to serve an API connection"),
        }
    }

    /// Serves a TLS client for as long as its certificate is valid.
    pub(crate) async fn serve_verified(self, connection: VerifiedConnection, slot: Slot) {
        let node = Arc::clone(&self.api.node);
        let VerifiedConnection {
            stream,
            peer,
            not_after,
        } = connection;
        let current = CurrentResponse::default();
        let gone = pin!(hangup::tcp_closed(stream.get_ref().0, current.clone()));
        let (reader, writer) = tokio::io::split(stream);
        let halves: Halves = (Box::new(reader), Box::new(slot.track_writes(writer)));
        tokio::select! {
            () = self.serve(halves, None, peer, &slot, gone, current) => {}
            () = expiry(&*node, not_after) => {
                debug!("closing an API connection because the client certificate expired");
            }
        }
    }

    /// Serves a connection until it closes, `gone` completes, it loses its slot, or the client
    /// loses access to a stream. `socket` is the client's socket if it is a Unix socket.
    async fn serve(
        self,
        halves: Halves,
        socket: Option<Arc<StdUnixStream>>,
        peer: Peer,
        slot: &Slot,
        gone: Pin<&mut (dyn Future<Output = ()> + Send)>,
        current: CurrentResponse,
    ) {
        let peer = Arc::new(peer);
        let service = self.service(Arc::clone(&peer));
        tokio::select! {
            biased;
            () = self.serve_requests(halves, socket, service, slot, gone, current) => {}
            () = slot.closed() => {}
            () = peer.lost_access(&self.api) => {
                debug!("closing an API connection because the client's access changed");
            }
        }
    }

    async fn serve_requests(
        &self,
        (reader, writer): Halves,
        socket: Option<Arc<StdUnixStream>>,
        service: EngineService,
        slot: &Slot,
        mut gone: Pin<&mut (dyn Future<Output = ()> + Send)>,
        current: CurrentResponse,
    ) {
        let detected = tokio::select! {
            biased;
            detected = timeout(HEAD_TIMEOUT, http2::detect(reader)) => detected,
            () = self.api.stopped() => return,
        };
        let Ok((is_http2, reader)) = detected else {
            return;
        };
        if is_http2 {
            // Boxed, so that this large future doesn't take up memory in HTTP/1 connections.
            let served = http2::serve(join(reader, writer), service, slot, self.api.stopped());
            return Box::pin(served).await;
        }
        let after_upgrade = AfterUpgrade::new(socket.clone());
        let escaped = EscapedFlag::default();
        let stream = join(EscapedLine::new(reader, escaped.clone()), writer);
        let (raw_response, mut raw_responses) = raw_response::channel();
        let respond = |mut request: Request<Incoming>| {
            request.extensions_mut().insert(after_upgrade.clone());
            request.extensions_mut().insert(raw_response.clone());
            let reply = service.respond_on(slot, request);
            let (current, closes) = (current.clone(), escaped.get() || slot.rejection().is_some());
            async move {
                let mut response = reply.await;
                current.set(response_kind(&response));
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    slot.hand_over();
                } else if closes {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(header::CONNECTION, close);
                }
                Ok::<_, !>(response)
            }
        };
        let mut connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(MAX_HEAD_BYTES)
            // A client may half-close the connection and wait for the response.
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service_fn(respond))
            .with_upgrades();
        let raw = tokio::select! {
            // Serve requests that arrived before the disconnect if they finish immediately.
            biased;
            raw = until_raw(&mut connection, &mut raw_responses) => raw,
            () = &mut gone => {
                debug!("an API client disconnected before the response was sent");
                return;
            }
            () = self.api.stopped() => {
                Pin::new(&mut connection).graceful_shutdown();
                until_raw(&mut connection, &mut raw_responses).await
            }
        };
        slot.hand_over();
        if let Some(work) = after_upgrade.take() {
            tokio::select! {
                _ = with_last_bytes(work, gone) => {}
                () = self.api.stopped() => {}
            }
        } else if let Some((raw, rest)) = raw.zip(connection.into_parts()) {
            current.set(ResponseKind::Tunnel);
            let (reader, writer) = rest.io.into_inner().into_inner();
            let client = join(rest.read_buf[..].chain(reader), writer);
            if let Err(error) = pass_raw(raw, client, socket, gone).await {
                debug!(%error, "a forwarded response ended unexpectedly");
            }
        }
    }
}

/// Hands the rest of a client's connection over to `source`.
async fn pass_raw(
    (traffic, source): (Traffic, UnixStream),
    client: impl AsyncRead + AsyncWrite,
    socket: Option<Arc<StdUnixStream>>,
    gone: impl Future<Output = ()>,
) -> io::Result<()> {
    let source = source.into_std()?;
    match (traffic, socket) {
        (Traffic::Download, Some(socket)) => {
            // Do this only for downloads. On an interactive stream, it would make Ctrl-C slow.
            unix::enlarge_send_buffer(&socket);
            tokio::select! {
                passed = splice::start(Arc::new(source), socket)? => passed,
                () = gone => Ok(()),
            }
        }
        (_, socket) => with_last_bytes(tunnel(client, socket, EngineEnd::new(source)?), gone)
            .await
            .unwrap_or(Ok(())),
    }
}

/// Runs `work` with a grace period after `gone`, since the client's last bytes may be in flight.
async fn with_last_bytes<T>(
    work: impl Future<Output = T>,
    gone: impl Future<Output = ()>,
) -> Option<T> {
    let mut work = pin!(work);
    tokio::select! {
        done = &mut work => Some(done),
        () = gone => timeout(LAST_BYTES_TIMEOUT, work).await.ok(),
    }
}

/// Drives a connection until it closes or is handed to another socket, which is returned.
async fn until_raw(
    connection: impl Future<Output = hyper::Result<()>>,
    raw_responses: &mut RawHandoffReceiver,
) -> Option<(Traffic, UnixStream)> {
    tokio::select! {
        biased;
        ended = connection => {
            if let Err(error) = ended {
                debug!(%error, "API connection closed unexpectedly");
            }
            None
        }
        source = raw_responses.recv() => source,
    }
}

fn response_kind<B>(response: &Response<B>) -> ResponseKind {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        ResponseKind::Tunnel
    } else if response.extensions().get::<Streamed>().is_some() {
        ResponseKind::Stream
    } else {
        ResponseKind::Finite
    }
}

/// Waits until the cluster's clock reaches `not_after`, even if the clock is adjusted.
async fn expiry(node: &dyn NodeControl, not_after: Option<time::OffsetDateTime>) {
    let Some(not_after) = not_after else {
        return std::future::pending().await;
    };
    loop {
        let left = not_after - node.now();
        if left.is_negative() {
            return;
        }
        let left = Duration::try_from(left).unwrap_or(MAX_EXPIRY_CHECK_INTERVAL);
        tokio::time::sleep(left.clamp(MIN_EXPIRY_CHECK_INTERVAL, MAX_EXPIRY_CHECK_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use axum::{
        Router,
        body::Body,
        extract::{Extension, Request},
        response::Response,
        routing::post,
    };
    use bytes::Bytes;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::{
        ConnectionLimit, Origin,
        http::{state::Api, swarm_api::SwarmApi},
        testing::FakeCluster,
    };

    /// Upgrades the connection, reads the client's input until EOF, and echoes it.
    async fn echo(
        Extension(after_upgrade): Extension<AfterUpgrade>,
        mut request: Request,
    ) -> Response {
        let upgrade = hyper::upgrade::on(&mut request);
        after_upgrade.set(async {
            let mut stream = TokioIo::new(upgrade.await.unwrap());
            let mut sent = Vec::new();
            stream.read_to_end(&mut sent).await.unwrap();
            stream.write_all(&sent).await.unwrap();
        });
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response
    }

    #[tokio::test]
    async fn a_handler_can_take_the_connection_over() {
        let api = Arc::new(Api::new(FakeCluster::inactive().into(), Bytes::new));
        let routes = SwarmApi::new(Router::new().route("/echo", post(echo)), None);
        for stops in [false, true] {
            let (near, mut far) = UnixStream::pair().unwrap();
            let server = ConnectionServer {
                api: Arc::clone(&api),
                guard: Arc::new(Guard::new(Arc::clone(&api), &[])),
                backend: Arc::new(ApiBackend {
                    swarm: routes.clone(),
                    combined: None,
                }),
            };
            let stop = Arc::clone(&server.api);
            let slot = ConnectionLimit::new(1).admit(Origin::Unknown).await;
            let served = tokio::spawn(server.serve_unix(near, Peer::unix(None, None), slot));
            let head =
                "POST /echo HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
            far.write_all(head.as_bytes()).await.unwrap();
            far.write_all(b"first, ").await.unwrap();
            let mut response = [0; 12];
            far.read_exact(&mut response).await.unwrap();
            assert_eq!(&response, b"HTTP/1.1 101");
            let mut rest = String::new();
            if stops {
                stop.stop();
                far.read_to_string(&mut rest).await.unwrap();
                assert!(rest.ends_with("\r\n\r\n"), "{rest}");
            } else {
                far.write_all(b"last").await.unwrap();
                far.shutdown().await.unwrap();
                far.read_to_string(&mut rest).await.unwrap();
                assert!(rest.ends_with("\r\n\r\nfirst, last"), "{rest}");
            }
            served.await.unwrap();
        }
    }
}
