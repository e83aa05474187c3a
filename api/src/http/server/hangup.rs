//! Detects clients that disconnect while they are being answered.
//!
//! A client may close its sending side and still read the answer (`nc -N`, `socat`), so that alone
//! means nothing. For a unix socket the system reports when the other side is closed completely.
//! Over TCP both cases look the same until something is sent. There it depends on the
//! [`AnswerKind`], as with Docker Engines.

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

/// Interval between checks of a client that has closed its sending side.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the rest of an answer to a TCP client that has closed its sending side.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between TCP keepalive probes of such a client.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Kinds of answers, by what it means that a TCP client closes its sending side.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum AnswerKind {
    /// The answer has [`HALF_CLOSED_TIMEOUT`] to end.
    #[default]
    Finite,
    /// Events or logs: the client is gone.
    Stream,
    /// `attach` or `exec`: the input has ended, and the output may take any time.
    Tunnel,
}

/// What a connection is being answered with.
#[derive(Clone, Debug, Default)]
pub(crate) struct CurrentAnswer(Arc<Mutex<AnswerKind>>);

impl CurrentAnswer {
    pub(crate) fn set(&self, kind: AnswerKind) {
        *self.0.lock() = kind;
    }

    fn get(&self) -> AnswerKind {
        *self.0.lock()
    }
}

/// Completes when the client has closed the connection.
pub(crate) fn unix_closed(stream: &UnixStream) -> impl Future<Output = ()> + Send + use<> {
    // Registered for this alone, it becomes ready only when the connection is closed completely.
    let watched = second_descriptor(stream, Interest::PRIORITY);
    pending_on_error(async { watched?.ready(Interest::PRIORITY).await.map(drop) })
}

/// Completes some time after the client has closed its sending side.
pub(crate) fn tcp_closed(
    stream: &TcpStream,
    current: CurrentAnswer,
) -> impl Future<Output = ()> + Send + use<> {
    let watched = second_descriptor(stream, Interest::READABLE);
    pending_on_error(async move {
        let watched = watched?;
        // Becomes ready when the client closes its sending side, not when there is data to read.
        watched.ready(Interest::PRIORITY).await.map(drop)?;
        // The host of a client that has closed completely answers a probe with a reset.
        sockopt::set_tcp_keepidle(&watched, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&watched, KEEPALIVE_INTERVAL)?;
        sockopt::set_socket_keepalive(&watched, true)?;
        let end = Instant::now() + HALF_CLOSED_TIMEOUT;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_gone = match current.get() {
                AnswerKind::Finite => Instant::now() >= end,
                AnswerKind::Stream => true,
                AnswerKind::Tunnel => getpeername(&watched).is_err(),
            };
            if is_gone {
                return Ok(());
            }
        }
    })
}

async fn pending_on_error(gone: impl Future<Output = io::Result<()>>) {
    if let Err(error) = gone.await {
        debug!(%error, "cannot detect when an api client disconnects");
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
        let current = CurrentAnswer::default();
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
        // A client that reads events or logs counts as gone at once.
        current.set(AnswerKind::Stream);
        timeout(2 * POLL_INTERVAL, tcp_closed(&near, current.clone()))
            .await
            .unwrap();
        // One that is attached to a container does not, until its host resets the connection.
        current.set(AnswerKind::Tunnel);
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
