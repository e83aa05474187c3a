//! Optional TCP listeners, which wait until the host has their address.

use std::{io, time::Duration};

use parking_lot::Mutex;
use tokio::net::TcpListener;

/// Interval between attempts to listen, such as while a VPN interface is down.
const LISTEN_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the result of the attempt to listen at startup. Returns `None` if the listener has to
/// wait.
///
/// # Errors
/// Fails if another process has the port, because clients would reach that process instead.
pub(crate) fn at_startup(attempt: io::Result<TcpListener>) -> io::Result<Option<TcpListener>> {
    match attempt {
        Err(error) if stops_startup(&error) => Err(error),
        attempt => Ok(attempt.ok()),
    }
}

fn stops_startup(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

/// Repeats `listen` until it succeeds. Until then, `problem` holds the error message, prefixed with
/// `failure`.
pub(crate) async fn wait_for<F: Future<Output = io::Result<TcpListener>>>(
    listen: impl Fn() -> F,
    failure: &str,
    problem: &Mutex<Option<String>>,
) -> TcpListener {
    loop {
        let error = match listen().await {
            Ok(listener) => {
                *problem.lock() = None;
                return listener;
            }
            Err(error) if stops_startup(&error) => {
                format!("{failure}, so a daemon restart would fail: {error}")
            }
            Err(error) => format!("{failure} yet: {error}"),
        };
        if problem.lock().replace(error.clone()).as_ref() != Some(&error) {
            tracing::error!("{error}");
        }
        tokio::time::sleep(LISTEN_INTERVAL).await;
    }
}
