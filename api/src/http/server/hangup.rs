//! Detects clients that disconnect while a response is in progress.
//!
//! A client may half-close its connection and still read the response (`nc -N`, `socat`), so a
//! half-close is not a disconnect. For a Unix socket, the kernel reports when the peer has fully
//! closed. Over TCP, the two cases look the same until something is sent, so the behavior depends
//! on the [`ResponseKind`], as it does in Docker Engine.

use std::{io, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rustix::net::{getpeername, sockopt};
use tokio::{
    io::Interest,
    net::{TcpStream, UnixStream},
    time::Instant,
};
use tracing::debug;

use crate::http::socket::unix::second_descriptor;

/// Interval between checks on a half-closed client.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time allowed for finishing a response to a half-closed TCP client.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between TCP keepalive probes to a half-closed client.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The kind of response, which determines how a TCP half-close is handled.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum ResponseKind {
    /// The response must finish within [`HALF_CLOSED_TIMEOUT`].
    #[default]
    Finite,
    /// Events or logs. A half-close is treated as a disconnect.
    Stream,
    /// `attach` or `exec`. A half-close ends the input, and the output may continue indefinitely.
    Tunnel,
}

/// The kind of response that a connection is currently sending.
#[derive(Clone, Debug, Default)]
pub(crate) struct CurrentResponse(Arc<Mutex<ResponseKind>>);

impl CurrentResponse {
    pub(crate) fn set(&self, kind: ResponseKind) {
        *self.0.lock() = kind;
    }

    fn get(&self) -> ResponseKind {
        *self.0.lock()
    }
}

/// Completes when the client has closed the connection.
pub(crate) fn unix_closed(stream: &UnixStream) -> impl Future<Output = ()> + Send + use<> {
    // With only `PRIORITY` interest, the socket becomes ready only when it is fully closed.
    let watched = second_descriptor(stream, Interest::PRIORITY);
    pending_on_error(async { watched?.ready(Interest::PRIORITY).await.map(drop) })
}

/// Completes once a half-closed client is considered disconnected.
pub(crate) fn tcp_closed(
    stream: &TcpStream,
    current: CurrentResponse,
) -> impl Future<Output = ()> + Send + use<> {
    let watched = second_descriptor(stream, Interest::READABLE);
    pending_on_error(async move {
        let watched = watched?;
        // This becomes ready on a half-close, but not when there is data to read.
        watched.ready(Interest::PRIORITY).await.map(drop)?;
        // If the client has fully closed, its host responds to a probe with a reset.
        sockopt::set_tcp_keepidle(&watched, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&watched, KEEPALIVE_INTERVAL)?;
        sockopt::set_socket_keepalive(&watched, true)?;
        let end = Instant::now() + HALF_CLOSED_TIMEOUT;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_gone = match current.get() {
                ResponseKind::Finite => Instant::now() >= end,
                ResponseKind::Stream => true,
                ResponseKind::Tunnel => getpeername(&watched).is_err(),
            };
            if is_gone {
                return Ok(());
            }
        }
    })
}

async fn pending_on_error(gone: impl Future<Output = io::Result<()>>) {
    if let Err(error) = gone.await {
        debug!(%error, "can't monitor an API client for disconnects");
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;

    use tokio::{io::AsyncWriteExt, net::TcpListener, time::timeout};

    use super::*;

    const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

    #[tokio::test]
    async fn a_half_closed_client_does_not_count_as_gone() {
        let (near, far) = std::os::unix::net::UnixStream::pair().unwrap();
        near.set_nonblocking(true).unwrap();
        let near = UnixStream::from_std(near).unwrap();
        let mut gone = std::pin::pin!(unix_closed(&near));
        io::Write::write_all(&mut &far, b"request").unwrap();
        far.shutdown(Shutdown::Write).unwrap();
        assert!(timeout(SHORT_TIMEOUT, gone.as_mut()).await.is_err());
        drop(far);
        timeout(Duration::from_secs(5), gone).await.unwrap();
    }

    #[tokio::test]
    async fn over_tcp_a_half_closed_client_has_time_to_read_its_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut far = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (near, _) = listener.accept().await.unwrap();
        let current = CurrentResponse::default();
        let mut gone = std::pin::pin!(tcp_closed(&near, current.clone()));
        far.write_all(b"request").await.unwrap();
        assert!(timeout(SHORT_TIMEOUT, gone.as_mut()).await.is_err());
        drop(far);
        assert!(timeout(SHORT_TIMEOUT, gone.as_mut()).await.is_err());
        tokio::time::pause();
        assert!(
            timeout(HALF_CLOSED_TIMEOUT / 2, gone.as_mut())
                .await
                .is_err()
        );
        timeout(HALF_CLOSED_TIMEOUT, gone).await.unwrap();
        // A client that is reading events or logs is considered gone immediately.
        current.set(ResponseKind::Stream);
        timeout(2 * POLL_INTERVAL, tcp_closed(&near, current.clone()))
            .await
            .unwrap();
        // A client attached to a container is not gone until its host resets the connection.
        current.set(ResponseKind::Tunnel);
        let mut gone = std::pin::pin!(tcp_closed(&near, current));
        assert!(
            timeout(2 * HALF_CLOSED_TIMEOUT, gone.as_mut())
                .await
                .is_err()
        );
        tokio::time::resume();
        near.try_write(b"output").unwrap();
        timeout(5 * POLL_INTERVAL, gone).await.unwrap();
    }
}
