//! A task's socket, and the loop that accepts its connections.

use std::{
    fs::{self, File, Permissions},
    io,
    os::{fd::AsRawFd, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{
    net::UnixListener,
    sync::{Semaphore, watch},
    time::sleep,
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, warn};
use waxseal_ca::Clock;

use crate::{
    connection, limits,
    rate::Rate,
    service::{Held, Service},
    tokens::TokenSigner,
};

/// The socket's file name in a task's identity directory.
pub const SOCKET_NAME: &str = "api.sock";
const TEMPORARY_NAME: &str = ".api.sock.new";

/// Delay before retrying after `accept` runs out of file descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The Workload API of one task.
///
/// Dropping it closes the listener and ends open calls with `Unavailable`, which clients retry. The
/// socket file stays in place, because some clients give up if it is missing.
#[derive(Debug)]
#[must_use = "the endpoint stops when it is dropped"]
pub struct Endpoint {
    _stop: DropGuard,
    streams: Weak<()>,
}

impl Endpoint {
    /// Creates [`SOCKET_NAME`] in `directory` and serves the latest value of `held` on it. An
    /// existing socket is replaced atomically. Any user who can reach the directory can connect.
    ///
    /// # Errors
    /// Returns the OS error if the socket can't be created.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn serve(
        directory: &Path,
        held: watch::Receiver<Held>,
        tokens: Arc<dyn TokenSigner>,
        clock: Arc<dyn Clock>,
    ) -> io::Result<Endpoint> {
        let listener = bind(directory)?;
        let stopped = CancellationToken::new();
        let service = Arc::new(Service::new(held, tokens, clock, stopped.clone()));
        let stop = stopped.clone().drop_guard();
        let streams = Arc::downgrade(&service.streams);
        tokio::spawn(async move {
            tokio::select! {
                () = stopped.cancelled() => {}
                () = accept(listener, service) => {}
            }
        });
        Ok(Endpoint {
            _stop: stop,
            streams,
        })
    }

    /// Returns true if a client is waiting for updates on a stream.
    pub fn has_streams(&self) -> bool {
        self.streams.strong_count() > 1
    }
}

fn bind(directory: &Path) -> io::Result<UnixListener> {
    // A socket address holds only 107 bytes, so refer to the directory by its descriptor.
    let directory = File::open(directory)?;
    let short = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    let temporary = short.join(TEMPORARY_NAME);
    // A crash can leave this file behind. If it can't be removed, binding reports the failure.
    let _ = fs::remove_file(&temporary);
    let listener = UnixListener::bind(&temporary)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o666))?;
    fs::rename(&temporary, short.join(SOCKET_NAME))?;
    Ok(listener)
}

async fn accept(listener: UnixListener, service: Arc<Service>) {
    let slots = Arc::new(Semaphore::new(limits::CONNECTIONS));
    let interval = Duration::from_secs(1) / limits::INPUT_PER_SECOND;
    let input = Arc::new(Rate::new(interval, limits::INPUT_PER_SECOND));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let delay = match listener.accept().await {
            Ok((stream, _)) => {
                let serving = connection::serve(stream, Arc::clone(&service), Arc::clone(&input));
                // The box keeps the task from storing this large future twice.
                let serving = Box::pin(serving);
                tokio::spawn(async move {
                    if let Err(error) = serving.await {
                        debug!(%error, "Workload API connection ended");
                    }
                    drop(slot);
                });
                input.charge(limits::INPUT_PER_CONNECTION)
            }
            Err(error) => {
                warn!(%error, "failed to accept a Workload API connection");
                ACCEPT_RETRY_DELAY
            }
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }
}
