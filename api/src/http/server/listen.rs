//! API listeners: Unix sockets, and TCP with mutual TLS.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use tokio::{
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore, SetOnce, watch},
};
use tokio_rustls::{LazyConfigAcceptor, rustls::server::Acceptor, server::TlsStream};
use tracing::{debug, warn};
use waxseal_ca::{
    ListenerTls,
    x509::foreign_certificate::{ForeignCertificate, subject_and_serial},
};
use waxseal_cluster::objects::SocketCredential;

use super::connection_limit::{ConnectionLimit, Origin, Slot};
use crate::access::peer::Peer;

/// Maximum concurrent TLS handshakes per listener. Verified connections have a separate limit, so
/// clients without a certificate can't block them.
const MAX_HANDSHAKES: usize = 64;
/// Maximum concurrent handshakes per source, so that one source can't use them all.
const MAX_HANDSHAKES_PER_SOURCE: usize = 16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A socket that the API is served on.
pub enum Listener {
    /// Anyone who can open the socket is an administrator.
    Unix(UnixListener),
    /// Anyone who can open the socket has the credential's role.
    Restricted(UnixListener, SocketCredential),
    /// Clients need a certificate that the TLS configuration accepts.
    Tls(TlsListener),
}

/// A TCP listener with mutual TLS.
pub struct TlsListener {
    /// Empty until the host has the address.
    listener: Arc<SetOnce<TcpListener>>,
    clients: TlsClients,
    handshakes: Arc<Semaphore>,
    sources: Arc<Sources>,
}

/// The kind of client that a TLS listener serves, and the current configuration for it.
enum TlsClients {
    Administrators(watch::Receiver<ListenerTls>),
    Users(watch::Receiver<Option<ListenerTls>>),
}

/// The number of handshakes in progress per source. A source is an IPv4 address or an IPv6 /64,
/// which a single host often has to itself.
#[derive(Debug, Default)]
struct Sources(Mutex<HashMap<IpAddr, usize>>);

/// A permit for one handshake from a source.
#[derive(Debug)]
struct SourcePermit {
    sources: Arc<Sources>,
    source: IpAddr,
}

impl Sources {
    /// Reserves a handshake for the address. Returns `None` if its source is at the limit.
    fn acquire(self: &Arc<Self>, address: IpAddr) -> Option<SourcePermit> {
        let source = match address.to_canonical() {
            IpAddr::V6(address) => {
                let network = address.to_bits() & !u128::from(u64::MAX);
                IpAddr::V6(Ipv6Addr::from_bits(network))
            }
            address @ IpAddr::V4(_) => address,
        };
        let mut counts = self.0.lock();
        let count = counts.entry(source).or_default();
        if *count >= MAX_HANDSHAKES_PER_SOURCE {
            return None;
        }
        *count += 1;
        Some(SourcePermit {
            sources: Arc::clone(self),
            source,
        })
    }
}

impl Drop for SourcePermit {
    fn drop(&mut self) {
        let mut counts = self.sources.0.lock();
        if let Some(count) = counts.get_mut(&self.source) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.source);
            }
        }
    }
}

/// An accepted connection.
pub(crate) enum Accepted {
    /// Ready to be served.
    Unix(UnixStream, Peer, Origin),
    /// The client has not been verified yet.
    Tls(Handshake),
}

/// A TLS handshake in progress.
pub(crate) struct Handshake {
    stream: TcpStream,
    config: ListenerTls,
    is_user: bool,
    permits: (OwnedSemaphorePermit, SourcePermit),
}

/// A TLS connection with a verified client certificate.
pub(crate) struct VerifiedConnection {
    pub(crate) stream: TlsStream<TcpStream>,
    pub(crate) peer: Peer,
    /// When an administrator's certificate expires and the connection is closed. `None` for a user,
    /// whose certificate is checked with every request.
    pub(crate) not_after: Option<OffsetDateTime>,
}

impl Listener {
    /// Creates a TLS listener. `config` must require client certificates, because every client that
    /// it accepts has full access. Configuration changes apply to new connections.
    pub fn tls(listener: TcpListener, config: watch::Receiver<ListenerTls>) -> Listener {
        let listener = Arc::new(SetOnce::from(listener));
        Listener::with_tls(listener, TlsClients::Administrators(config))
    }

    /// Creates a listener for users. `config` must require certificates from the access CA.
    /// Connections are dropped while there is no configuration. `listener` can be set later.
    pub fn users(
        listener: Arc<SetOnce<TcpListener>>,
        config: watch::Receiver<Option<ListenerTls>>,
    ) -> Listener {
        Listener::with_tls(listener, TlsClients::Users(config))
    }

    /// Creates a listener whose clients all have the credential's role.
    pub fn restricted(listener: UnixListener, credential: SocketCredential) -> Listener {
        Listener::Restricted(listener, credential)
    }

    /// Returns true for the main socket and for `--tlscacert` clients.
    pub(crate) fn is_for_administrators(&self) -> bool {
        match self {
            Listener::Unix(_) => true,
            Listener::Restricted(..) => false,
            Listener::Tls(tls) => matches!(tls.clients, TlsClients::Administrators(_)),
        }
    }

    fn with_tls(listener: Arc<SetOnce<TcpListener>>, clients: TlsClients) -> Listener {
        Listener::Tls(TlsListener {
            listener,
            clients,
            handshakes: Arc::new(Semaphore::new(MAX_HANDSHAKES)),
            sources: Arc::default(),
        })
    }

    /// Waits for the next connection.
    pub(crate) async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Listener::Unix(listener) | Listener::Restricted(listener, _) => {
                let (stream, _) = listener.accept().await?;
                let client = stream.peer_cred().ok();
                let (uid, pid) = (client.map(|it| it.uid()), client.and_then(|it| it.pid()));
                // The ID is 0 for a process outside the daemon's PID namespace.
                let pid = pid.filter(|pid| *pid != 0);
                let origin = pid.map_or(Origin::Unknown, Origin::Process);
                let credential = match self {
                    Listener::Restricted(_, credential) => Some(credential.clone()),
                    _ => None,
                };
                Ok(Accepted::Unix(stream, Peer::unix(uid, credential), origin))
            }
            Listener::Tls(tls) => {
                let permit = Arc::clone(&tls.handshakes).acquire_owned().await;
                let permit = permit.map_err(io::Error::other)?;
                let (stream, source, config) = loop {
                    let (stream, address) = tls.listener.wait().await.accept().await?;
                    let config = match &tls.clients {
                        TlsClients::Administrators(config) => Some(config.borrow().clone()),
                        TlsClients::Users(config) => config.borrow().clone(),
                    };
                    // Drop the connection if its source has too many handshakes in progress.
                    if let Some((source, config)) = tls.sources.acquire(address.ip()).zip(config) {
                        break (stream, source, config);
                    }
                };
                Ok(Accepted::Tls(Handshake {
                    stream,
                    config,
                    is_user: !self.is_for_administrators(),
                    permits: (permit, source),
                }))
            }
        }
    }
}

impl Handshake {
    /// Finishes the handshake. Returns `None` if the client is rejected or too slow. Only a
    /// verified client counts toward `limit` or can evict another connection.
    pub(crate) async fn finish(
        self,
        limit: &ConnectionLimit,
    ) -> Option<(VerifiedConnection, Slot)> {
        let address = self.stream.peer_addr().ok();
        if let Err(error) = self.stream.set_nodelay(true) {
            debug!(%error, "failed to set TCP_NODELAY on an API connection");
        }
        let handshake = async {
            let hello = LazyConfigAcceptor::new(Acceptor::default(), self.stream).await?;
            let config = self.config.select(&hello.client_hello());
            hello.into_stream(config).await
        };
        let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => stream,
            // This kind means a TLS error. A health check that only connects causes another one.
            Ok(Err(error)) if self.is_user && error.kind() == io::ErrorKind::InvalidData => {
                warn!(?address, %error, "rejected a connection to the user API");
                return None;
            }
            Ok(Err(error)) => {
                debug!(?address, %error, "TLS handshake with an API client failed");
                return None;
            }
            Err(_) => {
                debug!(?address, "TLS handshake with an API client timed out");
                return None;
            }
        };
        let certificates = stream.get_ref().1.peer_certificates();
        // The configuration requires a certificate. Never serve a client without one.
        let certificate = certificates.and_then(|chain| chain.first())?;
        let address = address.map(|address| address.ip());
        let (peer, not_after, origin) = if self.is_user {
            let (user_id, serial) = subject_and_serial(certificate)?;
            let origin = Origin::User(user_id.clone());
            (
                Peer::user(user_id, serial.as_bytes().to_vec(), address),
                None,
                origin,
            )
        } else {
            let digest = *Sha256::digest(certificate).first_chunk()?;
            let not_after = ForeignCertificate::read(certificate)?.not_after;
            let origin = address.map_or(Origin::Unknown, Origin::Address);
            (
                Peer::admin_certificate(digest, address),
                Some(not_after),
                origin,
            )
        };
        let slot = limit.admit(origin).await;
        drop(self.permits);
        Some((
            VerifiedConnection {
                stream,
                peer,
                not_after,
            },
            slot,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_source_cannot_take_all_handshakes() {
        let sources = Arc::new(Sources::default());
        let one: IpAddr = "192.0.2.1".parse().unwrap();
        let mut places: Vec<_> = (0..MAX_HANDSHAKES_PER_SOURCE)
            .map(|_| sources.acquire(one).unwrap())
            .collect();
        assert!(sources.acquire(one).is_none());
        // The same host as an IPv4-mapped IPv6 address.
        assert!(
            sources
                .acquire("::ffff:192.0.2.1".parse().unwrap())
                .is_none()
        );
        let other = sources.acquire("192.0.2.2".parse().unwrap());
        assert!(other.is_some());
        places.pop();
        assert!(sources.acquire(one).is_some());
        drop((places, other));
        assert!(sources.0.lock().is_empty());
    }

    #[test]
    fn an_ipv6_network_of_64_bits_is_one_source() {
        let sources = Arc::new(Sources::default());
        let places: Vec<_> = (0..=MAX_HANDSHAKES_PER_SOURCE)
            .map(|last| sources.acquire(format!("2001:db8::{last:x}").parse().unwrap()))
            .collect();
        assert_eq!(places.iter().flatten().count(), MAX_HANDSHAKES_PER_SOURCE);
        assert!(
            sources
                .acquire("2001:db8:0:1::1".parse().unwrap())
                .is_some()
        );
    }
}
