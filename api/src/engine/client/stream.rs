//! A connection whose answer is read even if the engine does not take the whole request.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::AsyncWrite;

use crate::http::socket::{tunnel::is_closed, unix::UnixWriter};

/// The sending side of a connection to the engine.
///
/// An engine that refuses a request answers and closes, while more of the request is written. That writing
/// fails must not end the connection before the answer is read, so what the engine does not take is dropped.
pub(super) struct EngineWriter {
    pub(super) socket: UnixWriter,
    /// False for a connection that is upgraded: there, both sides may send without an end.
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
