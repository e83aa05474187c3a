//! Relays calls of nodes from a manager that does not lead to the leader.
//!
//! A call is sent on as the same HTTP/2 request with its messages unchanged, in both directions and
//! as fast as the slower end reads. The caller's certificates are sent with it; the leader verifies
//! them and trusts nothing else that the relaying manager says of the caller's identity.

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
use waxseal_ca::{NodeIdentity, reclaim::ChannelBinding};

use super::{body::Bounded, envelope};
use crate::{dial::ManagerChannel, peer::Peer};

/// Path prefix of relayed calls, before their own path.
pub(super) const RELAY_PREFIX: &str = "/waxseal.v1.Relay/";
/// The services that only the leader serves.
pub const LEADER_SERVICES: [&str; 5] = [
    "waxseal.v1.Machines",
    "waxseal.v1.Reclaim",
    "docker.swarmkit.v1.NodeCA",
    "docker.swarmkit.v1.Dispatcher",
    "docker.swarmkit.v1.LogBroker",
];
/// The headers that services read; others are not relayed.
const HEADERS: [HeaderName; 6] = [
    header::CONTENT_TYPE,
    header::TE,
    HeaderName::from_static("grpc-timeout"),
    HeaderName::from_static("grpc-encoding"),
    HeaderName::from_static("grpc-accept-encoding"),
    HeaderName::from_static("waxseal-features"),
];

const NO_LEADER: &str = "the swarm does not have a leader; try again";
const LEADER_GONE: &str = "the leader of the swarm changed; try again";

/// Returns true if only the leader serves this path.
pub(super) fn is_for_leader(path: &str) -> bool {
    super::request::service_of(path).is_some_and(|name| LEADER_SERVICES.contains(&name))
}

/// The manager that serves the calls of nodes.
#[derive(Clone)]
pub enum LeaderRoute {
    /// This manager, which leads.
    Local,
    /// Another manager, to which calls are relayed.
    Remote(Arc<RemoteLeader>),
    /// No leader is known.
    Unknown,
}

/// The connection to the leader, valid while it leads.
pub struct RemoteLeader {
    /// The connection.
    pub channel: ManagerChannel,
    /// The cluster's incarnation, for the envelopes.
    pub incarnation: u64,
    /// Cancelled when the leader or the connection has changed, which ends relayed calls.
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

/// A relaying manager's statement about a caller. The certificates are not yet verified.
pub struct RelayClaim<'a> {
    /// The caller's certificates, leaf first; empty if it presented none.
    pub chain: &'a [CertificateDer<'static>],
    /// The cluster's incarnation as the relaying manager knows it.
    pub incarnation: u64,
}

/// Verifies the caller of a relayed call.
pub trait CallerVerifier: Send + Sync + 'static {
    /// Verifies that `relayer`, whose certificate is a manager's, is a manager now, and checks the
    /// caller's certificates as a handshake would. Returns the caller's identity, or `None` if it
    /// presented no certificate.
    ///
    /// # Errors
    /// The status with which the call is answered.
    fn verify(
        &self,
        relayer: &NodeIdentity,
        claim: &RelayClaim<'_>,
    ) -> Result<Option<NodeIdentity>, Status>;
}

/// Relays calls to the leader, and accepts calls relayed by others.
#[derive(Clone)]
pub struct Relay {
    /// The manager that serves calls now.
    pub route: watch::Receiver<LeaderRoute>,
    /// Verifies relayed calls.
    pub verifier: Arc<dyn CallerVerifier>,
}

impl Relay {
    /// Serves all calls locally and accepts no relayed ones.
    pub fn none() -> Relay {
        Relay {
            // Without a sender the value never changes.
            route: watch::channel(LeaderRoute::Local).1,
            verifier: Arc::new(NoRelay),
        }
    }

    /// Returns the route to the leader, and waits up to [`LEADER_TIMEOUT`](crate::limits::LEADER_TIMEOUT)
    /// until there is one.
    ///
    /// # Errors
    /// `Unavailable` if no leader is known, or if the call was already relayed and this manager
    /// does not lead.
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
            "this server accepts no relayed calls",
        ))
    }
}

/// A relayed call, as described by its envelope.
pub(super) struct Relayed {
    /// The call's own path.
    pub(super) path: String,
    pub(super) address: SocketAddr,
    pub(super) chain: Arc<[CertificateDer<'static>]>,
    /// The identity verified by this manager.
    pub(super) identity: Option<NodeIdentity>,
    /// The exporter value reported by the relaying manager.
    pub(super) binding: Option<ChannelBinding>,
}

impl Relayed {
    /// Opens the envelope of a call under [`RELAY_PREFIX`].
    ///
    /// # Errors
    /// `PermissionDenied` and the like: the call is refused.
    pub(super) fn open(
        relay: &Relay,
        relayer: &NodeIdentity,
        path: &str,
        sealed: Option<&http::HeaderValue>,
    ) -> Result<Relayed, Status> {
        // 1. Only services of the leader are relayed, and a relayed call is never relayed again.
        let path = path.strip_prefix(RELAY_PREFIX).unwrap_or_default();
        let path = format!("/{path}");
        if !is_for_leader(&path) {
            return Err(Status::permission_denied(
                "calls of this service are not relayed",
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

/// Relays a call. Answers `Unavailable` if the leader does not answer.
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
    let answer = leader.over.run_until_cancelled(channel.call(request)).await;
    let unavailable = match answer {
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
            Status::unavailable("the connection to the leader of the swarm ended; try again")
        }
        None => Status::unavailable(LEADER_GONE),
    };
    refused.get().cloned().unwrap_or(unavailable).into_http()
}

/// Builds the relayed request from the call.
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
    envelope::enclose(&mut headers, peer, leader.incarnation)?;
    let path = parts.uri.path().trim_start_matches('/');
    let mut request = Request::new(RecordingBody { body, refused });
    *request.method_mut() = Method::POST;
    *request.uri_mut() = format!("{RELAY_PREFIX}{path}")
        .parse()
        .map_err(|_| Status::invalid_argument("the path of the call is not valid"))?;
    *request.headers_mut() = headers;
    Ok(request)
}

/// A request body that records why it was refused; the leader only sees the stream break off.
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
            // Keeps the first status, which is the cause.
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

/// A response body that ends with `Unavailable` when it is cancelled or breaks off.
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
    type Error = std::convert::Infallible;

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
                    tracing::debug!(%error, "the connection of a relayed call was lost");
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
