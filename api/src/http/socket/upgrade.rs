//! Connections that a handler keeps using after it responds with `101 Switching Protocols`.

use std::{fmt, os::unix::net::UnixStream, sync::Arc};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;

/// The work to run on a connection after its last response. Every request has this extension.
///
/// The handler gets the raw connection from `hyper::upgrade::on`, but can't use it until it has
/// responded, so it stores the work here. The server therefore still tracks the connection, and
/// closes it when the client disconnects, the certificate expires, or the server stops.
#[derive(Clone)]
pub(crate) struct AfterUpgrade {
    work: Arc<Mutex<Option<BoxFuture<'static, ()>>>>,
    /// The client's socket, if it is a Unix socket.
    pub(crate) socket: Option<Arc<UnixStream>>,
}

impl AfterUpgrade {
    pub(crate) fn new(socket: Option<Arc<UnixStream>>) -> AfterUpgrade {
        let work = Arc::default();
        AfterUpgrade { work, socket }
    }

    /// Hands `work` to the server.
    pub(crate) fn set(&self, work: impl Future<Output = ()> + Send + 'static) {
        *self.work.lock() = Some(work.boxed());
    }

    pub(crate) fn take(&self) -> Option<BoxFuture<'static, ()>> {
        self.work.lock().take()
    }
}

impl fmt::Debug for AfterUpgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AfterUpgrade { .. }")
    }
}
