//! Connections that a handler uses after it has answered `101 Switching Protocols`.

use std::{fmt, sync::Arc};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;

/// What a connection is used for after its last answer; an extension of every request.
///
/// The handler gets the raw connection from `hyper::upgrade::on`. It must not use that before it has
/// answered, and leaves the work here. So the connection still counts as one of the server's, and
/// ends with its client, its certificate or the server.
#[derive(Clone, Default)]
pub(crate) struct AfterUpgrade(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl AfterUpgrade {
    /// Leaves `work` to the server.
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
