//! Sockets that systemd holds and passes to the daemon (`-H fd://`). They survive daemon restarts,
//! so containers that mount them keep working.

use std::{
    io,
    os::unix::net::UnixListener as StdUnixListener,
    path::{Path, PathBuf},
};

use listenfd::ListenFd;
use rustix::io::{FdFlags, fcntl_setfd};
use tokio::net::UnixListener;

use super::SocketError;

/// A socket from systemd, with its path if it has one.
pub(crate) type Activated = (Option<PathBuf>, UnixListener);

/// Takes ownership of all sockets that systemd passed.
///
/// # Errors
/// Returns [`SocketError::NotActivated`] if a socket is required but none was passed, or
/// [`SocketError::Activated`] if one is not a Unix socket.
pub(crate) fn take(is_required: bool) -> Result<Vec<Activated>, SocketError> {
    let mut passed = ListenFd::from_env();
    if is_required && passed.len() == 0 {
        return Err(SocketError::NotActivated);
    }
    (0..passed.len())
        .filter_map(|index| passed.take_unix_listener(index).transpose())
        .map(|listener| {
            listener
                .and_then(prepare)
                .map_err(|source| SocketError::Activated { source })
        })
        .collect()
}

fn prepare(listener: StdUnixListener) -> io::Result<Activated> {
    // Tasks must not inherit the socket.
    fcntl_setfd(&listener, FdFlags::CLOEXEC)?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let path = address.as_pathname().map(Path::to_owned);
    Ok((path, UnixListener::from_std(listener)?))
}
