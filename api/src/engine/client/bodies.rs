//! Engine request and response bodies, which control the lifetime of their connection.

use std::{
    os::unix::net::UnixStream,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker, ready},
};

use axum::body::Body;
use bytes::Bytes;
use hyper::{
    body::{Body as _, Frame, Incoming, SizeHint},
    client::conn::http1,
};
use tokio_util::task::AbortOnDropHandle;

use super::idle::IdleSockets;

/// The task that drives a request's connection. Dropping it closes the connection, which cancels
/// the request in the engine. `None` if the response body polls the connection instead.
pub(crate) type Connection = Option<Arc<AbortOnDropHandle<()>>>;

/// A future that performs a connection's I/O until it closes.
pub(super) type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Tracks whether a request body has been sent completely.
#[derive(Clone, Debug, Default)]
pub(super) struct Upload(Arc<AtomicBool>);

impl Upload {
    pub(super) fn watch(&self, body: Body) -> Body {
        if body.is_end_stream() {
            self.0.store(true, Ordering::Relaxed);
            return body;
        }
        let upload = self.clone();
        Body::new(WatchedBody { body, upload })
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// A request body that records when it has been read to the end.
struct WatchedBody {
    body: Body,
    upload: Upload,
}

impl hyper::body::Body for WatchedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() || self.body.is_end_stream() {
            self.upload.0.store(true, Ordering::Relaxed);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body and the connection that it is read from.
pub(super) struct EngineResponseBody {
    body: Incoming,
    /// True once `body` has been read to the end.
    has_ended: bool,
    /// `None` if a task drives the connection, or if the connection has closed.
    driver: Option<Driver>,
    /// Taken on drop.
    reuse: Option<Reuse>,
    _connection: Connection,
}

/// The state needed to reuse a connection after its response.
pub(super) struct Reuse {
    pub(super) sender: http1::SendRequest<Body>,
    pub(super) socket: Arc<UnixStream>,
    pub(super) idle: IdleSockets,
}

impl EngineResponseBody {
    pub(super) fn new(
        body: Incoming,
        driver: Option<Driver>,
        connection: Connection,
        reuse: Reuse,
    ) -> EngineResponseBody {
        EngineResponseBody {
            body,
            has_ended: false,
            driver,
            reuse: Some(reuse),
            _connection: connection,
        }
    }
}

impl Drop for EngineResponseBody {
    /// Keeps the connection if hyper would send another request on it. Otherwise closes it, which
    /// cancels the request in the engine.
    fn drop(&mut self) {
        let (Some(mut driver), Some(reuse)) = (self.driver.take(), self.reuse.take()) else {
            return;
        };
        let polled = driver
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        let is_idle = polled.is_pending()
            && reuse.sender.is_ready()
            && (self.has_ended || self.body.is_end_stream());
        drop(driver);
        if is_idle && let Some(socket) = Arc::into_inner(reuse.socket) {
            reuse.idle.keep(socket);
        }
    }
}

impl hyper::body::Body for EngineResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let mut frame = Pin::new(&mut self.body).poll_frame(cx);
        // Polling the body signaled demand for more data, so drive the connection.
        if frame.is_pending()
            && let Some(driver) = &mut self.driver
        {
            if driver.as_mut().poll(cx).is_ready() {
                self.driver = None;
            }
            frame = Pin::new(&mut self.body).poll_frame(cx);
        }
        self.has_ended = matches!(frame, Poll::Ready(None));
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
