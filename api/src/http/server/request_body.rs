//! The body of a request, which the client may send to its end whether or not it is read.
//!
//! A refused client may still be sending. It gets its answer at once, and the rest of its body is
//! read and dropped: if the connection were closed instead, the client would see an error before it
//! has read the answer.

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

/// Most bytes to drop; a client that still sends then has had the time to read the answer.
const MAX_DROPPED_BYTES: usize = 256 << 20;
/// Time for the whole rest.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest pause between two parts.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A body whose rest is read and dropped when nobody reads it.
#[derive(Debug)]
pub(crate) struct RequestBody {
    /// `None` once it was read to its end.
    body: Option<Incoming>,
    /// True if the client waits until its body is read (`Expect: 100-continue`).
    is_awaited: bool,
}

impl RequestBody {
    /// `request` with such a body.
    pub(crate) fn of(request: Request<Incoming>) -> Request<RequestBody> {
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

/// Reads and drops the rest of a body, within these limits; the connection closes if more comes.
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
