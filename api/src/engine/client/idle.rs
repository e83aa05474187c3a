//! A pool of idle engine connections.
//!
//! Only the sockets are kept, because the buffers would still hold the last request, including its
//! registry credentials.

use std::{os::unix::net::UnixStream, sync::Arc};

use parking_lot::Mutex;
use rustix::{
    io::Errno,
    net::{RecvFlags, recv},
};

const MAX_IDLE: usize = 8;

/// Sockets whose last response was read completely. Clones share the same pool.
#[derive(Clone, Debug, Default)]
pub(super) struct IdleSockets(Arc<Mutex<Vec<UnixStream>>>);

impl IdleSockets {
    pub(super) fn keep(&self, socket: UnixStream) {
        let mut sockets = self.0.lock();
        if sockets.len() < MAX_IDLE {
            sockets.push(socket);
        }
    }

    /// Takes a socket that the engine hasn't closed or written to while it was idle.
    pub(super) fn take(&self) -> Option<UnixStream> {
        loop {
            let socket = self.0.lock().pop()?;
            if let Err(Errno::AGAIN) = recv(&socket, &mut [0_u8], RecvFlags::DONTWAIT) {
                return Some(socket);
            }
        }
    }
}
