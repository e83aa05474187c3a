//! Connections to the engine that are kept for the next request.
//!
//! Only their sockets are kept: buffers would still hold the last request, with its registry
//! credentials.

use std::{os::unix::net::UnixStream, sync::Arc};

use parking_lot::Mutex;
use rustix::{
    io::Errno,
    net::{RecvFlags, recv},
};

/// Most connections that are kept.
const MAX_IDLE: usize = 8;

/// Sockets whose last answer was read to its end; clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct IdleSockets(Arc<Mutex<Vec<UnixStream>>>);

impl IdleSockets {
    pub(super) fn keep(&self, socket: UnixStream) {
        let mut sockets = self.0.lock();
        if sockets.len() < MAX_IDLE {
            sockets.push(socket);
        }
    }

    /// A socket that the engine has neither closed nor written to since.
    pub(super) fn take(&self) -> Option<UnixStream> {
        loop {
            let socket = self.0.lock().pop()?;
            if let Err(Errno::AGAIN) = recv(&socket, &mut [0_u8], RecvFlags::DONTWAIT) {
                return Some(socket);
            }
        }
    }
}
