//! Connections that a handler keeps using after it responds with `101 Switching Protocols`.

use std::{fmt, sync::Arc};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;

/// The work to run on a connection after its last response. Every request has this extension.
///
/// The handler gets the raw connection from `hyper::upgrade::on`, but can't use it until it has
/// responded, so it stores the work here. The server therefore still tracks the connection, and
/// closes it when the client disconnects, the certificate expires, or the server stops.
#[derive(Clone, Default)]
pub(crate) struct AfterUpgrade(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl AfterUpgrade {
    /// Hands `work` to the server.
    pub(crate) fn set(&self, work: impl Future<Output = ()> + Send + 'static) {
        *self.0.lock() = Some(work.boxed());
    }

    pub(crate) fn take(&self) -> Option<BoxFuture<'static, ()>> {
        self.0.lock().take()
    }
}

impl fmt::Debug for AfterUpgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AfterUpgrade { .. }")
    }
}
