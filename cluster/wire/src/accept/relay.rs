//! Relays node calls from a follower to the leader.
//!
//! A call is forwarded as the same HTTP/2 request, with its messages unchanged and with
//! backpressure in both directions. The caller's certificates are attached. The leader verifies
//! them itself and trusts no other claim from the relaying manager about the caller's identity.

use std::{
    fmt,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use axum::body::Body as AxumBody;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, Method, Request, Response, header};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tower::Service;
use waxseal_ca::{NodeIdentity, node::reclaim::ChannelBinding};

use super::{body::Bounded, envelope};
use crate::{dial::ManagerChannel, peer::Peer};

/// Prefix added to the original path of a relayed call.
pub(super) const RELAY_PREFIX: &str = "/waxseal.v1.Relay/";
/// The services that only the leader serves.
pub const LEADER_SERVICES: [&str; 6] = [
    "waxseal.v1.Identities",
    "waxseal.v1.Machines",
    "waxseal.v1.Reclaim",
    "docker.swarmkit.v1.NodeCA",
    "docker.swarmkit.v1.Dispatcher",
    "docker.swarmkit.v1.LogBroker",
];
/// The headers that services read. Other headers are not relayed.
const HEADERS: [HeaderName; 7] = [
    header::CONTENT_TYPE,
    header::TE,
    HeaderName::from_static("grpc-timeout"),
    HeaderName::from_static("grpc-encoding"),
    HeaderName::from_static("grpc-accept-encoding"),
    HeaderName::from_static("waxseal-features"),
    HeaderName::from_static("waxseal-time"),
];

const NO_LEADER: &str = "the manager can't find a leader; try again";
const LEADER_GONE: &str = "the swarm leader changed; try again";

/// Returns true if only the leader serves this path.
pub(super) fn is_for_leader(path: &str) -> bool {
    super::request::service_of(path).is_some_and(|name| LEADER_SERVICES.contains(&name))
}

/// Identifies the manager that serves node calls.
#[derive(Clone)]
pub enum LeaderRoute {
    /// This manager is the leader.
    Local,
    /// Another manager is the leader, and calls are relayed to it.
    Remote(Arc<RemoteLeader>),
    /// No leader is known.
    Unknown,
}

/// The connection to the leader, valid for as long as that manager is the leader.
pub struct RemoteLeader {
    /// The channel to the leader.
    pub channel: ManagerChannel,
    /// The cluster incarnation to put in envelopes.
    pub incarnation: u64,
    /// Canceled when the leader or the connection changes, which ends all relayed calls.
    pub over: CancellationToken,
}

impl fmt::Debug for LeaderRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LeaderRoute::Local => "Local",
            LeaderRoute::Remote(_) => "Remote",
            LeaderRoute::Unknown => "Unknown",
        })
    }
}

/// A relaying manager's claim about a caller. The certificates haven't been verified yet.
pub struct RelayClaim<'a> {
    /// The caller's certificates, leaf first. Empty if it presented none.
    pub chain: &'a [CertificateDer<'static>],
    /// The relaying manager's view of the cluster incarnation.
    pub incarnation: u64,
}

/// Verifies the caller of a relayed call.
pub trait CallerVerifier: Send + Sync + 'static {
    /// Verifies that `relayer`, which has a manager certificate, is still a manager, and checks the
    /// caller's certificates as a handshake would. Returns the caller's identity, or `None` if it
    /// presented no certificate.
    ///
    /// # Errors
    /// Returns the status to send to the caller.
    fn verify(
        &self,
        relayer: &NodeIdentity,
        claim: &RelayClaim<'_>,
    ) -> Result<Option<NodeIdentity>, Status>;
}

/// Relays calls to the leader, and accepts calls relayed by other managers.
#[derive(Clone)]
pub struct Relay {
    /// The current route to the leader.
    pub route: watch::Receiver<LeaderRoute>,
    /// Verifies relayed calls.
    pub verifier: Arc<dyn CallerVerifier>,
}

impl Relay {
    /// Creates a relay that serves all calls locally and rejects relayed calls.
    pub fn none() -> Relay {
        Relay {
            // With the sender dropped, the value never changes.
            route: watch::channel(LeaderRoute::Local).1,
            verifier: Arc::new(NoRelay),
        }
    }

    /// Returns the route to the leader, waiting up to
    /// [`LEADER_TIMEOUT`](crate::limits::LEADER_TIMEOUT) for one.
    ///
    /// # Errors
    /// Returns `Unavailable` if no leader is known, or if the call was already relayed and this
    /// manager is not the leader.
    pub(super) async fn route(&self, was_relayed: bool) -> Result<LeaderRoute, Status> {
        let is_known = |route: &LeaderRoute| match route {
            LeaderRoute::Local => true,
            LeaderRoute::Remote(_) => !was_relayed,
            LeaderRoute::Unknown => false,
        };
        {
            let route = self.route.borrow();
            if is_known(&route) {
                return Ok(route.clone());
            }
        }
        let mut route = self.route.clone();
        let waiting = route.wait_for(is_known);
        match tokio::time::timeout(crate::limits::LEADER_TIMEOUT, waiting).await {
            Ok(Ok(route)) => Ok(route.clone()),
            _ => Err(Status::unavailable(NO_LEADER)),
        }
    }
}

struct NoRelay;

impl CallerVerifier for NoRelay {
    fn verify(
        &self,
        _relayer: &NodeIdentity,
        _claim: &RelayClaim<'_>,
    ) -> Result<Option<NodeIdentity>, Status> {
        Err(Status::permission_denied(
            "this server does not accept relayed calls",
        ))
    }
}

/// A relayed call, as described by its envelope.
pub(super) struct Relayed {
    /// The call's original path.
    pub(super) path: String,
    pub(super) address: SocketAddr,
    pub(super) chain: Arc<[CertificateDer<'static>]>,
    /// The caller's identity, as verified by this manager.
    pub(super) identity: Option<NodeIdentity>,
    /// The TLS exporter value of the caller's connection, as reported by the relaying manager.
    pub(super) binding: Option<ChannelBinding>,
}

impl Relayed {
    /// Decodes and verifies the envelope of a call under [`RELAY_PREFIX`].
    ///
    /// # Errors
    /// Returns the status to reject the call with, such as `PermissionDenied`.
    pub(super) fn open(
        relay: &Relay,
        relayer: &NodeIdentity,
        path: &str,
        sealed: Option<&http::HeaderValue>,
    ) -> Result<Relayed, Status> {
        // 1. Only leader services are relayed, and a relayed call is never relayed again.
        let path = path.strip_prefix(RELAY_PREFIX).unwrap_or_default();
        let path = format!("/{path}");
        if !is_for_leader(&path) {
            return Err(Status::permission_denied(
                "calls to this service cannot be relayed",
            ));
        }
        // 2. The caller is identified by its own certificates.
        let opened = sealed.ok_or(envelope::EnvelopeError::Malformed)?;
        let opened = envelope::open(opened)?;
        let claim = RelayClaim {
            chain: &opened.chain,
            incarnation: opened.incarnation,
        };
        let identity = relay.verifier.verify(relayer, &claim)?;
        Ok(Relayed {
            path,
            address: opened.address,
            chain: opened.chain.into(),
            identity,
            binding: opened.binding,
        })
    }
}

/// Relays a call to the leader. Responds with `Unavailable` if the leader doesn't respond.
pub(super) async fn forward(
    leader: &RemoteLeader,
    peer: &Peer,
    request: Request<Bounded<Incoming>>,
) -> Response<AxumBody> {
    let refused = Arc::new(OnceLock::new());
    let request = match relay_request(leader, peer, request, Arc::clone(&refused)) {
        Ok(request) => request.map(tonic::body::Body::new),
        Err(status) => return status.into_http(),
    };
    let mut channel = leader.channel.clone();
    let reply = leader.over.run_until_cancelled(channel.call(request)).await;
    let unavailable = match reply {
        Some(Ok(response)) => {
            return response.map(|body| {
                AxumBody::new(CancellableBody {
                    _channel: Some(channel),
                    ..CancellableBody::new(body, leader.over.clone(), LEADER_GONE)
                })
            });
        }
        Some(Err(error)) => {
            tracing::debug!(%error, "a relayed call failed");
            Status::unavailable("lost the connection to the swarm leader; try again")
        }
        None => Status::unavailable(LEADER_GONE),
    };
    refused.get().cloned().unwrap_or(unavailable).into_http()
}

fn relay_request(
    leader: &RemoteLeader,
    peer: &Peer,
    request: Request<Bounded<Incoming>>,
    refused: Arc<OnceLock<Status>>,
) -> Result<Request<RecordingBody>, Status> {
    let (parts, body) = request.into_parts();
    let mut headers = HeaderMap::with_capacity(HEADERS.len() + 1);
    for name in HEADERS {
        if let Some(value) = parts.headers.get(&name) {
            headers.insert(name, value.clone());
        }
    }
    envelope::add_envelope(&mut headers, peer, leader.incarnation)?;
    let path = parts.uri.path().trim_start_matches('/');
    let mut request = Request::new(RecordingBody { body, refused });
    *request.method_mut() = Method::POST;
    *request.uri_mut() = format!("{RELAY_PREFIX}{path}")
        .parse()
        .map_err(|_| Status::invalid_argument("the request path is invalid"))?;
    *request.headers_mut() = headers;
    Ok(request)
}

/// A request body that records why it was rejected, because the leader sees only a broken stream.
struct RecordingBody {
    body: Bounded<Incoming>,
    refused: Arc<OnceLock<Status>>,
}

impl Body for RecordingBody {
    type Data = Bytes;
    type Error = tonic::codegen::StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Err(error))) = &frame
            && let Some(status) = error.downcast_ref::<Status>()
        {
            // Keep the first status, which is the root cause.
            let _ = self.refused.set(status.clone());
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that ends with `Unavailable` if it is canceled or interrupted.
pub(super) struct CancellableBody<B> {
    body: B,
    over: Pin<Box<WaitForCancellationFutureOwned>>,
    reason: &'static str,
    ended: bool,
    /// Keeps the connection open until the call has ended.
    _channel: Option<ManagerChannel>,
}

impl<B> CancellableBody<B> {
    pub(super) fn new(
        body: B,
        over: CancellationToken,
        reason: &'static str,
    ) -> CancellableBody<B> {
        CancellableBody {
            body,
            over: Box::pin(over.cancelled_owned()),
            reason,
            ended: false,
            _channel: None,
        }
    }
}

impl<B> Body for CancellableBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: fmt::Display,
{
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let reason = match self.over.as_mut().poll(cx) {
            Poll::Ready(()) => self.reason,
            Poll::Pending => match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => return Poll::Ready(Some(Ok(frame))),
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Err(error))) => {
                    tracing::debug!(%error, "lost the connection for a relayed call");
                    LEADER_GONE
                }
            },
        };
        self.ended = true;
        let mut trailers = HeaderMap::new();
        match Status::unavailable(reason).add_header(&mut trailers) {
            Ok(()) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
            Err(_) => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
