//! A request body that the client can finish sending even if the handler doesn't read it.
//!
//! A client may still be sending when its request is rejected. It gets the response immediately,
//! and the rest of the body is read and discarded. If the connection were closed instead, the
//! client would see a write error before it read the response.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, header::EXPECT};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::{
    runtime::Handle,
    time::{Instant, timeout_at},
};

/// Maximum bytes to discard. By then, the client has had time to read the response.
const MAX_DROPPED_BYTES: usize = 256 << 20;
/// Timeout for discarding the rest of the body.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum pause between two chunks.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A body that discards its unread remainder when it is dropped.
#[derive(Debug)]
pub(crate) struct RequestBody {
    /// `None` once the body has been read to the end.
    body: Option<Incoming>,
    /// True if the client won't send the body until it gets `100 Continue`.
    is_awaited: bool,
}

impl RequestBody {
    pub(crate) fn wrap(request: Request<Incoming>) -> Request<RequestBody> {
        let is_awaited = request.headers().contains_key(EXPECT);
        request.map(|body| RequestBody {
            body: Some(body),
            is_awaited,
        })
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.is_awaited = false;
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        if frame.is_none() {
            self.body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let hint = self.body.as_ref().map(Body::size_hint);
        hint.unwrap_or_else(|| SizeHint::with_exact(0))
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if self.is_awaited || self.is_end_stream() {
            return;
        }
        // Without a runtime there is no connection either.
        if let (Some(body), Ok(runtime)) = (self.body.take(), Handle::try_current()) {
            runtime.spawn(discard(body));
        }
    }
}

/// Discards the rest of a body. If it exceeds the limits, the connection is closed.
async fn discard(mut body: Incoming) {
    let end = Instant::now() + TOTAL_TIMEOUT;
    let mut left = MAX_DROPPED_BYTES;
    loop {
        let until = end.min(Instant::now() + IDLE_TIMEOUT);
        let Ok(Some(Ok(frame))) = timeout_at(until, body.frame()).await else {
            return;
        };
        let length = frame.data_ref().map_or(0, Bytes::len);
        match left.checked_sub(length) {
            Some(rest) => left = rest,
            None => return,
        }
    }
}
