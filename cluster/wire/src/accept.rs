//! The server's listener, which handles TLS, HTTP/2, and the caller's identity.
//!
//! It owns connections from accept to close and enforces their limits. The services authorize each
//! call based on the [`Peer`] in the request.

pub(crate) mod body;
mod connection_limit;
pub(crate) mod envelope;
mod handshakes;
mod known_addresses;
mod preface;
mod registry;
mod relay;
#[cfg(test)]
mod relay_tests;
mod request;
#[cfg(test)]
mod tests;

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use hyper::server::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::pki_types::CertificateDer;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    sync::Semaphore,
    task::JoinHandle,
    time::{self, Instant},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::service::Routes;
use tracing::{debug, warn};
use waxseal_ca::{Clock, ListenerTls, Role};

use self::{
    connection_limit::{Bounds, ConnectionLimit, Slot},
    handshakes::Handshakes,
    preface::Prefaced,
    registry::Registration,
    request::{ConnectionService, ListenerContext, Quota, Resets},
};
pub use self::{
    registry::{Admit, Connections, Retain},
    relay::{CallerVerifier, LEADER_SERVICES, LeaderRoute, Relay, RelayClaim, RemoteLeader},
};
use crate::{
    limits,
    peer::Peer,
    tls::{
        binding::channel_binding,
        sealing::{Sealing, Side},
    },
};

/// Delay before retrying after `accept` runs out of file descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const ANONYMOUS: Bounds = Bounds {
    what: "connections without a certificate",
    total: limits::ANONYMOUS_CONNECTIONS,
    idle_per_group: limits::ANONYMOUS_IDLE_PER_ADDRESS,
    min_idle: limits::ANONYMOUS_IDLE_AFTER,
};

/// A listener's services and settings.
#[derive(Clone)]
pub struct Acceptor {
    /// The gRPC services to serve.
    pub routes: Routes,
    /// TLS settings for new connections. Their identity and trust roots can change while the
    /// listener is running.
    pub tls: ListenerTls,
    /// The clock used to detect that an open connection's certificate has expired.
    pub clock: Arc<dyn Clock>,
    /// The registry of member connections.
    pub connections: Connections,
    /// Relays calls to the leader.
    pub relay: Relay,
}

/// A running listener. Dropping it closes its connections immediately.
#[derive(Debug)]
pub struct Listening {
    address: SocketAddr,
    draining: CancellationToken,
    ended: CancellationToken,
    accepting: JoinHandle<()>,
    connections: TaskTracker,
}

impl Listening {
    /// Returns the listener's local address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting connections, gives calls in progress until `deadline` to finish, and closes
    /// the rest. Session streams never end on their own, so their service should end them first.
    pub async fn shutdown(mut self, deadline: Duration) {
        self.draining.cancel();
        // Only `drop` aborts this task.
        let _ = (&mut self.accepting).await;
        self.connections.close();
        if time::timeout(deadline, self.connections.wait())
            .await
            .is_err()
        {
            self.ended.cancel();
            self.connections.wait().await;
        }
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.ended.cancel();
        self.accepting.abort();
    }
}

/// Listens on an address, with a large backlog for bursts of connections. As in Docker Engine,
/// either unspecified address (`0.0.0.0` or `[::]`) means all of this host's addresses, or only its
/// IPv4 addresses if IPv6 is unavailable.
///
/// # Errors
/// Returns the OS error, for example if the address is already in use.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return listen_on(address);
    }
    let port = address.port();
    match listen_on(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port)) {
        Ok(listener) => Ok(listener),
        Err(error) => {
            let listener = listen_on(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port))?;
            warn!(port, %error, "cannot listen on IPv6; listening on IPv4 only");
            Ok(listener)
        }
    }
}

fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // Overrides the host's default (net.ipv6.bindv6only).
        rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    }
    // After a restart, the previous process's connections may still occupy the address.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(limits::LISTEN_BACKLOG)
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddr::new(ip.into(), address.port()),
        IpAddr::V6(_) => address,
    }
}

impl Acceptor {
    /// Starts serving connections from `listener`.
    ///
    /// # Errors
    /// Fails if the listener's local address can't be read.
    pub fn serve(self, listener: TcpListener) -> io::Result<Listening> {
        let address = listener.local_addr()?;
        let draining = CancellationToken::new();
        let ended = CancellationToken::new();
        let connections = TaskTracker::new();
        let context = ListenerContext {
            router: self.routes.prepare().into_axum_router(),
            clock: self.clock,
            connections: self.connections.clone(),
            relay: self.relay,
            relayed_anonymous: Arc::new(Semaphore::new(limits::RELAYED_ANONYMOUS_CALLS)),
        };
        let server = Arc::new(Server {
            context: Arc::new(context),
            tls: self.tls,
            handshakes: Handshakes::new(self.connections),
            anonymous: ConnectionLimit::new(ANONYMOUS),
            draining: draining.clone(),
            ended: ended.clone(),
            tasks: connections.clone(),
        });
        let accepting = tokio::spawn(server.accept(listener));
        Ok(Listening {
            address,
            draining,
            ended,
            accepting,
            connections,
        })
    }
}

struct Server {
    context: Arc<ListenerContext>,
    tls: ListenerTls,
    handshakes: Handshakes,
    /// Connections from callers that are not members.
    anonymous: Arc<ConnectionLimit>,
    draining: CancellationToken,
    ended: CancellationToken,
    tasks: TaskTracker,
}

/// The HTTP/2 stream, boxed because it moves from one future to the next.
type Stream = Box<Prefaced<TlsStream<TcpStream>>>;

struct Established {
    stream: Stream,
    peer: Arc<Peer>,
}

impl Server {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Some(accepted) = self.draining.run_until_cancelled(listener.accept()).await else {
                return;
            };
            match accepted {
                Ok((stream, address)) => {
                    let address = canonical(address);
                    let Some(slot) = self.handshakes.try_acquire(address.ip(), Instant::now())
                    else {
                        continue;
                    };
                    // Futures are boxed here and below, because a future that drives another stores
                    // it twice, and a task is always as large as its largest state.
                    let connection = Box::pin(Arc::clone(&self).connection(stream, address, slot));
                    let ended = self.ended.clone();
                    self.tasks.spawn(async move {
                        ended.run_until_cancelled(connection).await;
                    });
                }
                Err(error) => {
                    // Most errors affect only one connection. The delay avoids a busy loop on
                    // persistent errors.
                    warn!(%error, "failed to accept a connection");
                    time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Serves one connection until it closes.
    async fn connection(self: Arc<Self>, stream: TcpStream, address: SocketAddr, slot: Arc<Slot>) {
        let handshake = Box::pin(self.handshake(stream, address));
        let handshake = time::timeout(limits::HANDSHAKE_TIMEOUT, handshake);
        let established = slot.closed.run_until_cancelled(handshake).await;
        let Established { stream, peer } = match established {
            Some(Ok(Ok(established))) => established,
            Some(Ok(Err(error))) => {
                debug!(%address, %error, "handshake failed");
                return;
            }
            Some(Err(_)) => {
                debug!(%address, "handshake timed out");
                return;
            }
            None => {
                debug!(%address, "handshake evicted by newer connections");
                return;
            }
        };
        let registration = peer
            .identity
            .as_ref()
            .and_then(|identity| self.context.connections.register(identity, address));
        match registration {
            Some(registration) => {
                drop(slot);
                Box::pin(self.serve_member(stream, peer, registration)).await;
            }
            None => Box::pin(self.serve_anonymous(stream, peer, slot)).await,
        }
    }

    async fn handshake(&self, stream: TcpStream, address: SocketAddr) -> io::Result<Established> {
        // Otherwise, small calls stall on delayed ACKs.
        stream.set_nodelay(true)?;
        // Until it sends something, a caller costs only a file descriptor.
        time::timeout(limits::FIRST_BYTE_TIMEOUT, stream.peek(&mut [0])).await??;
        let began = self.context.clock.now();
        let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        let config = self.tls.select(&hello.client_hello());
        let stream = hello.into_stream(config).await?;
        let chain: Arc<[CertificateDer<'static>]> = stream
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default()
            .iter()
            .map(|certificate| certificate.clone().into_owned())
            .collect();
        let binding = if chain.is_empty() {
            channel_binding(stream.get_ref().1)
        } else {
            None
        };
        let identity = if chain.is_empty() {
            None
        } else {
            let identity = waxseal_ca::peer_identity(&chain)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            Some(identity.accepted_at(began))
        };
        let is_manager = identity
            .as_ref()
            .is_some_and(|identity| identity.role == Role::Manager);
        let sealing = if is_manager {
            let sealing = Sealing::from_connection(stream.get_ref().1, Side::Server);
            Some(Arc::new(sealing.map_err(io::Error::other)?))
        } else {
            None
        };
        let stream = Box::new(Prefaced::read(stream).await?);
        Ok(Established {
            stream,
            peer: Arc::new(Peer {
                address,
                identity,
                chain,
                relayed_by: None,
                binding,
                sealing,
            }),
        })
    }

    async fn serve_member(&self, stream: Stream, peer: Arc<Peer>, registration: Registration) {
        let quota = Quota::Member(Arc::clone(&registration.budget));
        let draining = registration.draining.as_ref();
        self.serve(stream, peer, quota, &registration.closed, draining)
            .await;
        drop(registration);
    }

    /// Serves a caller that has no certificate or is no longer a member, so that the services can
    /// explain the rejection. The caller keeps its handshake slot while waiting for a connection
    /// slot.
    async fn serve_anonymous(&self, stream: Stream, peer: Arc<Peer>, waiting_slot: Arc<Slot>) {
        let address = peer.address;
        let turn = self.anonymous.acquire(address.ip());
        let turn = time::timeout(limits::HANDSHAKE_TIMEOUT, turn);
        let Some(Ok(slot)) = waiting_slot.closed.run_until_cancelled(turn).await else {
            debug!(%address, "too many connections without a certificate");
            return;
        };
        drop(waiting_slot);
        let quota = Quota::Anonymous(Arc::clone(&slot));
        tokio::select! {
            () = self.serve(stream, peer, quota, &slot.closed, None) => {}
            () = slot.idle_too_long() => debug!(%address, "closing idle connection"),
            () = time::sleep(limits::ANONYMOUS_CONNECTION_TIMEOUT) => {}
        }
    }

    /// Serves HTTP/2 until the peer disconnects, `closed` is canceled, or the listener stops. Stops
    /// accepting new calls once `calls_end` is canceled.
    async fn serve(
        &self,
        stream: Stream,
        peer: Arc<Peer>,
        quota: Quota,
        closed: &CancellationToken,
        calls_end: Option<&CancellationToken>,
    ) {
        let address = peer.address;
        let caller = Caller::from_peer(&peer, &quota);
        let resets = Resets::new();
        let service = ConnectionService {
            calls_end: calls_end.cloned(),
            context: Arc::clone(&self.context),
            peer,
            resets: Arc::clone(&resets),
            quota,
        };
        let service = hyper::service::service_fn(move |request| {
            // The box is freed when the response begins.
            Box::pin(service.clone().respond(request))
        });
        // Streams run in their own tasks, which end with the connection.
        let streams = StreamTasks {
            ended: CancellationToken::new(),
            tasks: self.tasks.clone(),
        };
        let _end_streams = streams.ended.clone().drop_guard();
        let connection =
            http2_builder(streams.clone(), caller).serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection);
        let mut draining = false;
        let outcome = loop {
            tokio::select! {
                outcome = connection.as_mut() => break outcome,
                () = closed.cancelled() => break Ok(()),
                () = resets.exceeded.cancelled(), if !draining => {
                    warn!(%address, "closing connection after too many stream resets");
                    draining = true;
                    connection.as_mut().graceful_shutdown();
                }
                () = calls_end.unwrap_or(&self.draining).cancelled(), if !draining => {
                    draining = true;
                    connection.as_mut().graceful_shutdown();
                }
                () = self.draining.cancelled(), if !draining => {
                    draining = true;
                    connection.as_mut().graceful_shutdown();
                }
            }
        };
        resets.stop();
        if let Err(error) = outcome {
            debug!(%address, %error, "connection ended");
        }
    }
}

/// The kind of caller, which determines the connection's HTTP/2 limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    Anonymous,
    Node,
    /// Managers also make calls on behalf of their API clients and the nodes that they relay.
    Manager,
}

impl Caller {
    fn from_peer(peer: &Peer, quota: &Quota) -> Caller {
        let role = peer.identity.as_ref().map(|identity| identity.role);
        match (quota, role) {
            (Quota::Member(_), Some(Role::Manager)) => Caller::Manager,
            (Quota::Member(_), _) => Caller::Node,
            _ => Caller::Anonymous,
        }
    }
}

fn http2_builder(streams: StreamTasks, caller: Caller) -> http2::Builder<StreamTasks> {
    let mut builder = http2::Builder::new(streams);
    builder
        .timer(TokioTimer::new())
        // gRPC doesn't need the Date header, and each new value would grow the HPACK table.
        .auto_date_header(false)
        .max_header_list_size(limits::HEADER_LIST_LIMIT)
        .max_concurrent_streams(limits::STREAMS_PER_NODE)
        .max_pending_accept_reset_streams(limits::RESETS_PER_WINDOW as usize)
        .max_local_error_reset_streams(limits::RESETS_PER_WINDOW as usize)
        .keep_alive_interval(limits::KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(limits::KEEP_ALIVE_TIMEOUT);
    match caller {
        Caller::Node => {
            builder
                .initial_connection_window_size(limits::NODE_WINDOW)
                .initial_stream_window_size(limits::NODE_STREAM_WINDOW);
        }
        Caller::Anonymous => {
            builder
                .max_concurrent_streams(limits::ANONYMOUS_STREAMS)
                .initial_connection_window_size(limits::ANONYMOUS_WINDOW)
                .initial_stream_window_size(limits::ANONYMOUS_WINDOW);
        }
        Caller::Manager => {
            builder
                .max_header_list_size(limits::MANAGER_HEADER_LIST_LIMIT)
                .max_concurrent_streams(limits::RELAYED_STREAMS)
                .max_pending_accept_reset_streams(limits::RELAYED_STREAMS as usize)
                .max_local_error_reset_streams(limits::RELAYED_STREAMS as usize)
                .initial_connection_window_size(limits::MANAGER_WINDOW)
                .initial_stream_window_size(limits::MANAGER_STREAM_WINDOW);
        }
    }
    builder
}

/// Runs a connection's streams and cancels them when the connection closes.
#[derive(Clone)]
struct StreamTasks {
    ended: CancellationToken,
    tasks: TaskTracker,
}

impl<F> hyper::rt::Executor<F> for StreamTasks
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, stream: F) {
        let ended = self.ended.clone();
        let stream = Box::pin(stream);
        self.tasks.spawn(async move {
            ended.run_until_cancelled(stream).await;
        });
    }
}
