//! `GET /metrics` over TCP, on a separate address as in dockerd.

use std::{future::pending, sync::Arc, time::Duration};

use http::{HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, task::JoinSet};
use tokio_util::task::AbortOnDropHandle;
use waxseal_api::{ConnectionLimit, Origin};

use super::{FindingsCache, page, text_format};
use crate::{
    daemon::Daemon,
    sockets::{SocketError, metrics_address::MetricsAddress, optional},
};

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
/// Maximum number of open connections.
const CONNECTIONS: usize = 32;
/// Timeout for an idle connection. Scrapers send a request at least once a minute.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// Maximum size of the request headers, which are normally only a few lines.
const MAX_HEAD_BYTES: usize = 16 << 10;
/// Delay after a failed accept, such as when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves metrics until the returned value is dropped, and follows reloads of the address.
///
/// # Errors
/// Returns [`SocketError::Metrics`] if another process has the initial address.
pub(crate) async fn serve(daemon: &Arc<Daemon>) -> Result<AbortOnDropHandle<()>, SocketError> {
    let mut live = daemon.context.config.live.clone();
    let mut address = live.borrow_and_update().metrics_addr.clone();
    let mut listener = None;
    if let Some(address) = address.clone() {
        let bound = optional::at_startup(address.listen().await);
        listener = bound.map_err(|source| SocketError::Metrics { address, source })?;
    }
    let daemon = Arc::clone(daemon);
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let changed = async { live.wait_for(|it| it.metrics_addr != address).await.is_ok() };
            tokio::select! {
                () = serve_on(&daemon, address.as_ref(), listener.take()) => {}
                true = changed => {}
            }
            address = live.borrow_and_update().metrics_addr.clone();
        }
    })))
}

/// Serves metrics on one address. Until that works, the daemon's status has a warning.
async fn serve_on(
    daemon: &Arc<Daemon>,
    address: Option<&MetricsAddress>,
    bound: Option<TcpListener>,
) {
    let last_error = &daemon.context.metrics_error;
    *last_error.lock() = None;
    let listener = match (address, bound) {
        (None, _) => return pending().await,
        (_, Some(listener)) => listener,
        (Some(address), None) => {
            let failure = format!("cannot serve metrics on {address}");
            optional::wait_for(|| address.listen(), &failure, last_error).await
        }
    };
    accept(listener, Arc::clone(daemon)).await;
}

async fn accept(listener: TcpListener, daemon: Arc<Daemon>) {
    let limit = ConnectionLimit::new(CONNECTIONS);
    let (mut connections, cache) = (JoinSet::new(), Arc::<FindingsCache>::default());
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, address)) => {
                let slot = limit.admit(Origin::Address(address.ip())).await;
                let (daemon, cache) = (Arc::clone(&daemon), Arc::clone(&cache));
                connections.spawn(async move {
                    let service = service_fn(|request: Request<Incoming>| {
                        let (daemon, cache, rejection) = (&daemon, &cache, slot.rejection());
                        let response = slot.track(async move {
                            metrics_response(daemon, cache, request.uri().path(), rejection).await
                        });
                        async { Ok::<_, !>(response.await) }
                    });
                    let (reader, writer) = stream.into_split();
                    let stream = tokio::io::join(reader, slot.track_writes(writer));
                    let connection = http1::Builder::new()
                        .timer(TokioTimer::new())
                        .header_read_timeout(IDLE_TIMEOUT)
                        .max_buf_size(MAX_HEAD_BYTES)
                        .keep_alive(slot.rejection().is_none())
                        .serve_connection(TokioIo::new(stream), service);
                    let ended = tokio::select! {
                        biased;
                        ended = connection => ended,
                        () = slot.closed() => Ok(()),
                    };
                    if let Err(error) = ended {
                        tracing::debug!(%error, "a metrics connection closed unexpectedly");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a metrics connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn metrics_response(
    daemon: &Arc<Daemon>,
    cache: &FindingsCache,
    path: &str,
    rejection: Option<String>,
) -> Response<String> {
    let (status, media_type, body) = match (path, rejection) {
        (_, Some(text)) => (StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, text + "\n"),
        ("/metrics", None) => (
            StatusCode::OK,
            text_format::CONTENT_TYPE,
            page(daemon, cache).await,
        ),
        _ => (
            StatusCode::NOT_FOUND,
            PLAIN_TEXT,
            "404 page not found\n".to_owned(),
        ),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
