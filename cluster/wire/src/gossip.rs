//! Introduces Docker Engines to each other by proxying their initial gossip exchange.
//!
//! On its own, an engine tries only the addresses of its managers. Once another engine has
//! responded, the two communicate directly. The proxy sees only ciphertext.

use std::{io, net::IpAddr, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// Docker Engine's gossip port.
pub const GOSSIP_PORT: u16 = 7946;
/// Timeout for connecting to another engine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an exchange. Engines give up after 10 seconds.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum bytes in each direction. An exchange takes a few hundred bytes per node.
const MAX_BYTES: u64 = 8 * 1024 * 1024;
/// Maximum number of engines to try for each new engine.
pub const MAX_INTRODUCTIONS: usize = 5;

/// Connects to the first of these engines that responds. Returns `None` if none does.
pub async fn connect_engine(engines: impl IntoIterator<Item = IpAddr>) -> Option<TcpStream> {
    for address in engines.into_iter().take(MAX_INTRODUCTIONS) {
        let connecting = TcpStream::connect((address, GOSSIP_PORT));
        if let Ok(Ok(engine)) = timeout(CONNECT_TIMEOUT, connecting).await {
            return Some(engine);
        }
    }
    None
}

/// Proxies a new engine's gossip exchange to another engine.
///
/// # Errors
/// Fails if the exchange is interrupted or times out.
pub async fn introduce(newcomer: TcpStream, other: TcpStream) -> io::Result<()> {
    timeout(EXCHANGE_TIMEOUT, proxy_both_ways(newcomer, other)).await?
}

async fn proxy_both_ways(one: TcpStream, other: TcpStream) -> io::Result<()> {
    let (one_read, one_write) = one.into_split();
    let (other_read, other_write) = other.into_split();
    tokio::try_join!(copy(one_read, other_write), copy(other_read, one_write))?;
    Ok(())
}

async fn copy(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    tokio::io::copy(&mut from.take(MAX_BYTES), &mut to).await?;
    to.shutdown().await
}
