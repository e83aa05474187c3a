//! HTTP/2 connections, which Docker Engine 29.2 and later accept on the API socket.
//!
//! Waxseal terminates these connections itself and routes every request like an HTTP/1 request.
//! Forwarding the whole connection would let cluster requests reach the engine.

use std::{io::Cursor, pin::pin, time::Duration};

use http::{HeaderValue, Request, Uri, header};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tracing::debug;

use crate::http::{
    server::{connection_limit::Slot, service::EngineService},
    socket::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES},
};

/// The first bytes that an HTTP/2 client sends (RFC 9113, 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Maximum number of concurrent requests per connection, the same as in Docker Engine.
const MAX_STREAMS: u32 = 250;
/// Maximum size of a request's headers, as for HTTP/1.
const MAX_HEADER_BYTES: u32 = 256 << 10;
/// Interval between pings to a silent client, and the timeout for its reply.
const KEEP_ALIVE: Duration = Duration::from_mins(5);

/// Reads enough to detect HTTP/2. Returns the result and a reader for the complete input.
pub(crate) async fn detect<R: AsyncRead + Unpin>(mut reader: R) -> (bool, impl AsyncRead + Unpin) {
    let mut start = vec![0; PREFACE.len()];
    let mut length = 0;
    while length < PREFACE.len() && PREFACE.starts_with(&start[..length]) {
        match reader.read(&mut start[length..]).await {
            // The HTTP/1 server handles the end of the input.
            Ok(0) | Err(_) => break,
            Ok(read) => length += read,
        }
    }
    start.truncate(length);
    (start == PREFACE, Cursor::new(start).chain(reader))
}

/// Serves a connection until it closes. After `stopped`, only in-flight requests are finished.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    service: EngineService,
    slot: &Slot,
    stopped: impl Future<Output = ()>,
) {
    let respond = move |mut request: Request<Incoming>| {
        move_authority_to_host(&mut request);
        let response = service.respond_on(slot, request);
        async move { Ok::<_, !>(response.await) }
    };
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_connection(TokioIo::new(stream), service_fn(respond));
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        ended = &mut connection => ended,
        () = stopped => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        debug!(%error, "API connection closed unexpectedly");
    }
}

/// Gives the request the target and the `Host` header that it would have in HTTP/1.
fn move_authority_to_host<B>(request: &mut Request<B>) {
    let target = std::mem::take(request.uri_mut()).into_parts();
    if let Some(Ok(host)) = target
        .authority
        .map(|host| HeaderValue::try_from(host.as_str()))
    {
        request.headers_mut().insert(header::HOST, host);
    }
    *request.uri_mut() = target.path_and_query.map(Uri::from).unwrap_or_default();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn detection_loses_no_input() {
        let http2 = [&PREFACE[..], b"frames"].concat();
        let http1 = b"POST /containers/create HTTP/1.1\r\n\r\n";
        for (sent, expected) in [(&http2[..], true), (http1, false), (b"PRI *", false)] {
            for split in 0..sent.len() {
                let (first, second) = sent.split_at(split);
                let (is_http2, mut input) = detect(first.chain(second)).await;
                let mut received = Vec::new();
                input.read_to_end(&mut received).await.unwrap();
                assert_eq!((is_http2, &received[..]), (expected, sent));
            }
        }
    }
}
