//! A proxy in front of a manager that can stop forwarding, as when a network silently drops a
//! connection.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::{JoinHandle, JoinSet},
};
use tokio_util::sync::CancellationToken;

/// Forwards connections to a port.
#[derive(Debug)]
pub(crate) struct Proxy {
    address: SocketAddr,
    silenced: watch::Sender<u32>,
    closing: CancellationToken,
    accepting: JoinHandle<()>,
}

impl Proxy {
    pub(crate) async fn to(port: u16) -> Proxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (silenced, silent) = watch::channel(0);
        let closing = CancellationToken::new();
        let closed = closing.clone();
        let accepting = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Some(Ok((mut near, _))) = closed.run_until_cancelled(listener.accept()).await
            {
                let mut silent = silent.clone();
                silent.mark_unchanged();
                connections.spawn(async move {
                    let far = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
                    let Ok(mut far) = far else { return };
                    tokio::select! {
                        _ = copy_bidirectional(&mut near, &mut far) => {}
                        // Stop forwarding data, but keep the connection open.
                        _ = silent.changed() => std::future::pending().await,
                    }
                });
            }
            connections.shutdown().await;
        });
        Proxy {
            address,
            silenced,
            closing,
            accepting,
        }
    }

    /// Closes the port and all connections.
    pub(crate) async fn close(self) {
        self.closing.cancel();
        self.accepting.await.unwrap();
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops forwarding on all open connections. New connections still work.
    pub(crate) fn fall_silent(&self) {
        self.silenced.send_modify(|count| *count += 1);
    }
}
