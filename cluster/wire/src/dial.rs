//! Client connections to a manager.
//!
//! A connection doesn't reconnect automatically. Its owner is notified when it closes, and decides
//! when to reconnect and to which manager.

mod error;
mod first_byte;

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::future::BoxFuture;
use http::{
    Request, Response, Uri,
    uri::{Authority, PathAndQuery, Scheme},
};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::time;
use tokio_rustls::TlsConnector;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::body::Body;
use waxseal_ca::{
    Clock, LiveTls, NodeIdentity, PublicKeyDigest, TlsOptions, TrustBundle,
    node::reclaim::ChannelBinding,
};
use waxseal_net::{connect_tcp, host_and_port};

pub use self::error::{DialError, Unreachable};
use self::first_byte::FirstByte;
use crate::{
    limits,
    swarmkit::{
        ca_client::CaClient, dispatcher_client::DispatcherClient,
        log_broker_client::LogBrokerClient, node_ca_client::NodeCaClient,
        resource_allocator_client::ResourceAllocatorClient,
    },
    tls::{
        binding::channel_binding,
        sealing::{Sealing, Side},
    },
    waxseal::{
        control_client::ControlClient, engines_client::EnginesClient, hello_client::HelloClient,
        identities_client::IdentitiesClient, machines_client::MachinesClient,
        raft_client::RaftClient, reclaim_client::ReclaimClient, root_path_client::RootPathClient,
    },
};

/// The purpose of a connection, which determines how the manager is verified.
pub enum Credentials<'a> {
    /// Fetch the root without verifying the manager. The caller checks the root against the digest
    /// in the join token.
    FetchRoot,
    /// Request a first certificate. Verifies the manager but presents no client certificate.
    Join {
        /// The root certificates, already fetched and checked.
        trust: &'a Arc<TrustBundle>,
        /// The clock used to check the validity period of the manager's certificate.
        clock: &'a Arc<dyn Clock>,
    },
    /// Connect as a member. Verifies the manager and presents the node's current certificate.
    Member(&'a Arc<LiveTls>),
}

/// A connection to one manager. Clones share the connection.
#[derive(Clone)]
pub struct ManagerChannel {
    requests: http2::SendRequest<Body>,
    authority: Authority,
    server: Option<Arc<(NodeIdentity, PublicKeyDigest)>>,
    binding: Option<ChannelBinding>,
    closed: CancellationToken,
    sealing: Arc<Sealing>,
    peer: SocketAddr,
    _driver: Arc<AbortOnDropHandle<()>>,
}

impl ManagerChannel {
    /// Connects to the manager at `address` (`host:port`), using the first of the host's addresses
    /// that responds.
    ///
    /// Returns once the manager has completed the handshake, accepted any client certificate, and
    /// responded over HTTP/2.
    ///
    /// # Errors
    /// Returns a [`DialError`] with the cause within 5 seconds.
    pub fn dial<'a>(
        address: &'a str,
        credentials: Credentials<'a>,
    ) -> BoxFuture<'a, Result<ManagerChannel, DialError>> {
        Box::pin(async move {
            let (config, name) = match credentials {
                Credentials::FetchRoot => (waxseal_ca::fetch_root_tls(), None),
                Credentials::Join { trust, clock } => (
                    waxseal_ca::join_tls(Arc::clone(trust), Arc::clone(clock)),
                    Some(waxseal_ca::CA_SERVER_NAME),
                ),
                Credentials::Member(live) => (
                    waxseal_ca::client_tls(live, TlsOptions::default()),
                    Some(waxseal_ca::MANAGER_SERVER_NAME),
                ),
            };
            let config =
                config.map_err(|error| DialError::new(address, Unreachable::Setup(error)))?;
            let connecting = connect(address, config, name);
            match time::timeout(limits::CONNECT_TIMEOUT, connecting).await {
                Ok(connected) => connected,
                Err(_) => Err(DialError::new(address, Unreachable::Timeout)),
            }
        })
    }

    /// Returns the manager address that responded.
    pub fn peer_address(&self) -> SocketAddr {
        self.peer
    }

    /// Completes when the connection closes.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// Returns true if the connection is closed.
    pub fn is_closed(&self) -> bool {
        self.closed.is_cancelled() || self.requests.is_closed()
    }

    /// Returns the identity in the manager's certificate, or `None` if it wasn't verified.
    pub fn server(&self) -> Option<&NodeIdentity> {
        self.server.as_deref().map(|(identity, _)| identity)
    }

    /// Returns the digest of the manager's key, or `None` if its certificate wasn't verified.
    pub fn server_key(&self) -> Option<&PublicKeyDigest> {
        self.server.as_deref().map(|(_, key)| key)
    }

    /// Returns the TLS exporter value, which ties a rejoining node's proof of identity to this
    /// connection. It is available on TLS 1.3 connections without a client certificate.
    pub fn binding(&self) -> Option<&ChannelBinding> {
        self.binding.as_ref()
    }

    /// Returns a client for `RootPath`, which links an earlier root to the current root.
    pub fn root_path(&self) -> RootPathClient<ManagerChannel> {
        RootPathClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns a client for `Reclaim`, which issues a new certificate on proof of the old key.
    pub fn reclaim(&self) -> ReclaimClient<ManagerChannel> {
        ReclaimClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns a client for `Machines`, which unlocks a manager after a restart.
    pub fn machines(&self) -> MachinesClient<ManagerChannel> {
        MachinesClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns a client for `Identities`, which signs certificates and tokens for tasks.
    pub fn identities(&self) -> IdentitiesClient<ManagerChannel> {
        IdentitiesClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns the keys that seal content for the manager at the other end.
    pub fn sealing(&self) -> &Sealing {
        &self.sealing
    }

    /// Returns a client for swarmkit's `CA`.
    pub fn ca(&self) -> CaClient<ManagerChannel> {
        CaClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns a client for swarmkit's `NodeCA`.
    pub fn node_ca(&self) -> NodeCaClient<ManagerChannel> {
        NodeCaClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns a client for swarmkit's `Dispatcher`.
    pub fn dispatcher(&self) -> DispatcherClient<ManagerChannel> {
        DispatcherClient::new(self.clone()).max_decoding_message_size(limits::CLIENT_MESSAGE_LIMIT)
    }

    /// Returns a client for swarmkit's `LogBroker`.
    pub fn log_broker(&self) -> LogBrokerClient<ManagerChannel> {
        LogBrokerClient::new(self.clone()).max_decoding_message_size(limits::CLIENT_MESSAGE_LIMIT)
    }

    /// Returns a client for swarmkit's `ResourceAllocator`, which attaches containers to networks.
    pub fn resource_allocator(&self) -> ResourceAllocatorClient<ManagerChannel> {
        ResourceAllocatorClient::new(self.clone())
            .max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns a client for `Engines`, which finds and adopts Docker Engines.
    pub fn engines(&self) -> EnginesClient<ManagerChannel> {
        EnginesClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns a client for `Raft`, which runs consensus between managers.
    pub fn raft(&self) -> RaftClient<ManagerChannel> {
        RaftClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }

    /// Returns a client for `Control`, which handles all other calls between managers.
    pub fn control(&self) -> ControlClient<ManagerChannel> {
        ControlClient::new(self.clone()).max_decoding_message_size(limits::CLIENT_MESSAGE_LIMIT)
    }

    /// Returns a client for `Hello`, which reports versions, features, and the manager's time.
    pub fn hello(&self) -> HelloClient<ManagerChannel> {
        HelloClient::new(self.clone()).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT)
    }
}

async fn connect(
    address: &str,
    config: Arc<ClientConfig>,
    name: Option<&'static str>,
) -> Result<ManagerChannel, DialError> {
    let failed = |cause| DialError::new(address, cause);
    let tcp = async {
        let (host, port) = host_and_port(address)?;
        connect_tcp(host, port).await
    };
    let tcp = tcp.await.map_err(|error| failed(Unreachable::tcp(error)))?;
    tcp.set_nodelay(true)
        .map_err(|error| failed(Unreachable::tcp(error)))?;
    let peer = tcp
        .peer_addr()
        .map_err(|error| failed(Unreachable::tcp(error)))?;
    let is_verified = name.is_some();
    let (name, authority) = match name {
        Some(name) => (server_name(name)?, Authority::from_static(name)),
        // Using an IP address as the server name omits SNI, as Docker Engine does for this call.
        None => (
            ServerName::IpAddress(peer.ip().into()),
            Authority::from_static("swarm"),
        ),
    };
    let tls = TlsConnector::from(config)
        .connect(name, tcp)
        .await
        .map_err(|error| failed(Unreachable::tls(error)))?;
    // Discard unsent data on close. Otherwise, the kernel keeps retransmitting abandoned requests,
    // and they can arrive after a partition heals, when newer requests have replaced them.
    let (tcp, _) = tls.get_ref();
    tcp.set_zero_linger()
        .map_err(|error| failed(Unreachable::tcp(error)))?;
    let server = match tls.get_ref().1.peer_certificates() {
        Some(chain @ [leaf, ..]) if is_verified => {
            let key = PublicKeyDigest::of_certificate_der(leaf).ok();
            waxseal_ca::peer_identity(chain).ok().zip(key).map(Arc::new)
        }
        _ => None,
    };
    let binding = if is_verified {
        channel_binding(tls.get_ref().1)
    } else {
        None
    };
    let sealing = Sealing::from_connection(tls.get_ref().1, Side::Client)
        .map_err(|error| failed(Unreachable::tls(io::Error::other(error))))?;
    let (stream, first_byte) = FirstByte::watch(tls);
    let (requests, connection) = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_header_list_size(limits::HEADER_LIST_LIMIT)
        .keep_alive_interval(Some(limits::KEEP_ALIVE_INTERVAL))
        .keep_alive_timeout(limits::KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(|error| failed(Unreachable::Protocol(Box::new(error))))?;
    let closed = CancellationToken::new();
    let ended = closed.clone().drop_guard();
    let driver = tokio::spawn(async move {
        let _ended = ended;
        if let Err(error) = connection.await {
            tracing::debug!(%error, "connection to a manager ended");
        }
    });
    let driver = Arc::new(AbortOnDropHandle::new(driver));
    // In TLS 1.3, the manager rejects a client certificate only after the handshake completes.
    match first_byte.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return Err(failed(Unreachable::tls(error))),
        Err(_) => {
            return Err(failed(Unreachable::tls(
                io::ErrorKind::UnexpectedEof.into(),
            )));
        }
    }
    Ok(ManagerChannel {
        requests,
        authority,
        server,
        binding,
        closed,
        sealing: Arc::new(sealing),
        peer,
        _driver: driver,
    })
}

/// Per-stream receive window in bytes. A large assignment set fits without window updates.
const STREAM_WINDOW: u32 = 1024 * 1024;
/// Per-connection receive window. It is many times the stream window, so that a node that stops
/// reading a relayed call doesn't block other calls.
const CONNECTION_WINDOW: u32 = limits::MANAGER_WINDOW;

fn server_name(name: &'static str) -> Result<ServerName<'static>, DialError> {
    ServerName::try_from(name).map_err(|error| {
        let error = io::Error::new(io::ErrorKind::InvalidInput, error);
        DialError::new(name, Unreachable::tls(error))
    })
}

impl tower::Service<Request<Body>> for ManagerChannel {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Incoming>, hyper::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.requests.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let mut parts = std::mem::take(request.uri_mut()).into_parts();
        parts.scheme = Some(Scheme::HTTPS);
        parts.authority = Some(self.authority.clone());
        parts
            .path_and_query
            .get_or_insert_with(|| PathAndQuery::from_static("/"));
        if let Ok(uri) = Uri::from_parts(parts) {
            *request.uri_mut() = uri;
        }
        let response = self.requests.send_request(request);
        // Keeps the connection open until the call has ended.
        let driver = Arc::clone(&self._driver);
        Box::pin(async move {
            let response = response.await;
            drop(driver);
            response
        })
    }
}
