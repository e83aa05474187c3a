//! A proxy in front of a manager that can stop forwarding, as when a network silently drops a
//! connection.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// Forwards connections to a port.
#[derive(Debug)]
pub(crate) struct Proxy {
    address: SocketAddr,
    silenced: watch::Sender<u32>,
}

impl Proxy {
    pub(crate) async fn to(port: u16) -> Proxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (silenced, silent) = watch::channel(0);
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let mut silent = silent.clone();
                silent.mark_unchanged();
                tokio::spawn(async move {
                    let far = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
                    let Ok(mut far) = far else { return };
                    tokio::select! {
                        _ = copy_bidirectional(&mut near, &mut far) => {}
                        // Stop forwarding data, but keep the connection open.
                        _ = silent.changed() => std::future::pending().await,
                    }
                });
            }
        });
        Proxy { address, silenced }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops forwarding on all open connections. New connections still work.
    pub(crate) fn fall_silent(&self) {
        self.silenced.send_modify(|count| *count += 1);
    }
}
