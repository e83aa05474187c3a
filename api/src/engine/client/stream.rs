//! Lets the response be read even if the engine doesn't accept the entire request.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::AsyncWrite;

use crate::http::socket::{tunnel::is_closed, unix::UnixWriter};

/// The write half of a connection to the engine.
///
/// An engine that rejects a request responds and closes while the request is still being written.
/// The write error must not end the connection before the response is read, so the remaining data
/// is discarded.
pub(super) struct EngineWriter {
    pub(super) socket: UnixWriter,
    /// False for an upgraded connection, where both sides may keep sending indefinitely.
    pub(super) drops_rest: bool,
}

impl EngineWriter {
    fn written(&self, length: usize, result: io::Result<usize>) -> io::Result<usize> {
        match result {
            Err(error) if self.drops_rest && is_closed(&error) => Ok(length),
            result => result,
        }
    }
}

impl AsyncWrite for EngineWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.socket).poll_write(cx, data));
        Poll::Ready(self.written(data.len(), result))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, parts));
        let length = parts.iter().map(|part| part.len()).sum();
        Poll::Ready(self.written(length, result))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
