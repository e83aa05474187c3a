//! The server: accept loop, version prefix, headers, limits.

mod connection;
mod hangup;
mod http2;
pub(crate) mod listen;
mod path;
mod repoll;
mod request_body;
mod request_line;

use std::{
    convert::Infallible,
    future::Future,
    path::PathBuf,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{body::Body, response::Response};
use futures::future::{Either, ready};
use http::Request;
use tokio::{sync::Semaphore, task::JoinSet};
use tower::Service;
use tracing::{debug, warn};

use self::{
    connection::ConnectionServer,
    listen::{Accepted, Listener},
};
use crate::{
    cluster::Cluster,
    docker::{distribution, events, lists, logs, networks, nodes, payloads, swarm, system, tasks},
    engine::{WholeApi, WholeRouter},
    http::{
        extract::Peer,
        openapi,
        routes::Routes,
        shared::{Api, Shared},
        swarm_api::{SwarmApi, fallback, node_start::NodeStart},
    },
    services,
    waxseal::{
        certificates, health, join_tokens, managers, reclaim, renew, root_ca, status, unlock,
    },
};

/// Connections served at once; more wait in the socket's backlog.
const MAX_CONNECTIONS: usize = 2048;
/// Time for running requests after the server was told to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before the next attempt after accepting a connection failed (out of descriptors).
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The Engine API over a [`Cluster`].
pub struct Server<C> {
    api: Shared<C>,
    service: EngineService,
    whole: Option<Arc<WholeApi>>,
}

impl<C: Cluster> Server<C> {
    /// Builds the routes; nothing runs yet.
    pub fn new(cluster: Arc<C>) -> Server<C> {
        let (router, operations) = routes::<C>().into_parts();
        let start = cluster.settled().map(NodeStart::new);
        let api = Arc::new(Api::new(cluster, openapi::render(&operations)));
        let router = router
            .fallback(fallback::fallback)
            .method_not_allowed_fallback(fallback::fallback)
            .with_state(Arc::clone(&api));
        Server {
            api,
            service: EngineService::new(Answers::Swarm(SwarmApi::new(router, start))),
            whole: None,
        }
    }

    /// Serves the whole API: the Docker Engine on this socket answers what is not the swarm's.
    /// The engine's API version is saved in `version_file`, so that it's known at the next start.
    #[must_use]
    pub fn with_engine(mut self, socket: PathBuf, version_file: PathBuf) -> Server<C> {
        if let Answers::Swarm(swarm) = self.service.answers {
            let whole = Arc::new(WholeApi::new(swarm, socket, version_file));
            self.service = EngineService::new(Answers::Whole(whole.router()));
            self.whole = Some(whole);
        }
        self
    }

    /// The whole API as a service, for calls within the process by the user `uid`.
    pub fn service(&self, uid: Option<u32>) -> EngineService {
        self.service.for_peer(uid.map(Peer::Uid))
    }

    /// Turns the cluster's changes into events until the server stops. [`Server::serve`] does this
    /// by itself.
    pub async fn follow_changes(&self) {
        let stopped = pin!(self.api.stopped());
        let follow = pin!(self.api.hub.follow(&*self.api.cluster));
        futures::future::select(stopped, follow).await;
    }

    async fn follow_engine(&self) {
        if let Some(whole) = &self.whole {
            let stopped = pin!(self.api.stopped());
            futures::future::select(stopped, pin!(whole.follow_engine())).await;
        }
    }

    /// Serves on all `listeners` until `shutdown` ends, then lets running
    /// requests finish for 5 s.
    pub async fn serve(&self, listeners: Vec<Listener>, shutdown: impl Future<Output = ()>) {
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        // Tasks of their own: the caller may be on the main thread, which each new connection would
        // have to wake.
        let accepting: JoinSet<_> = listeners
            .into_iter()
            .map(|listener| accept(self.connection_server(), listener, Arc::clone(&slots)))
            .collect();
        let drained = async {
            shutdown.await;
            self.api.stop();
        };
        let ((), connections, (), ()) = tokio::join!(
            drained,
            accepting.join_all(),
            self.follow_changes(),
            self.follow_engine()
        );
        let drain = futures::future::join_all(
            connections
                .into_iter()
                .map(async |mut set| while set.join_next().await.is_some() {}),
        );
        if tokio::time::timeout(DRAIN_TIMEOUT, drain).await.is_err() {
            debug!("api connections cut after {DRAIN_TIMEOUT:?}");
        }
    }

    fn connection_server(&self) -> ConnectionServer<C> {
        ConnectionServer {
            api: Arc::clone(&self.api),
            service: self.service.clone(),
        }
    }
}

/// Accepts connections until the server stops, and returns those still open.
async fn accept<C: Cluster>(
    server: ConnectionServer<C>,
    listener: Listener,
    slots: Arc<Semaphore>,
) -> JoinSet<()> {
    let mut connections = JoinSet::new();
    let mut stopped = pin!(server.api.stopped());
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = tokio::select! {
            biased;
            () = &mut stopped => return connections,
            accepted = listener.accept(&slots) => accepted,
        };
        match accepted {
            Ok(Accepted::Unix(stream, slot)) => {
                let peer = stream.peer_cred().ok().map(|peer| Peer::Uid(peer.uid()));
                let server = server.clone();
                connections.spawn(async move {
                    server.serve_unix(stream, peer).await;
                    drop(slot);
                });
            }
            Ok(Accepted::Tls(handshake)) => {
                let server = server.clone();
                let slots = Arc::clone(&slots);
                connections.spawn(async move {
                    if let Some(connection) = handshake.finish(slots).await {
                        server.serve_verified(connection).await;
                    }
                });
            }
            Err(error) => {
                warn!(%error, "cannot accept an api connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// All routes. Each module of this crate registers its own.
pub(crate) fn routes<C: Cluster>() -> Routes<C> {
    Routes::new()
        .merge(system::routes())
        .merge(events::routes())
        .merge(swarm::routes())
        .merge(nodes::routes())
        .merge(payloads::routes())
        .merge(services::routes())
        .merge(tasks::routes())
        .merge(logs::routes())
        .merge(networks::routes())
        .merge(lists::routes())
        .merge(distribution::routes())
        .merge(status::routes())
        .merge(health::routes())
        .merge(root_ca::routes())
        .merge(renew::routes())
        .merge(reclaim::routes())
        .merge(unlock::routes())
        .merge(managers::routes())
        .merge(certificates::routes())
        .merge(join_tokens::routes())
        .merge(crate::waxseal::networks::routes())
        .merge(crate::waxseal::contents::routes())
        .merge(crate::waxseal::engines::routes())
        .merge(crate::waxseal::backup::routes())
        .merge(openapi::routes())
}

/// The API as a tower service; cheap to clone.
#[derive(Clone)]
pub struct EngineService {
    answers: Answers,
    peer: Option<Peer>,
}

/// Who answers requests.
#[derive(Clone)]
pub(crate) enum Answers {
    /// The swarm's part of the API is all there is.
    Swarm(SwarmApi),
    /// The engine of this host has the rest.
    Whole(WholeRouter),
}

impl EngineService {
    pub(crate) fn new(answers: Answers) -> EngineService {
        EngineService {
            answers,
            peer: None,
        }
    }

    /// The same service for a known caller.
    pub(crate) fn for_peer(&self, peer: Option<Peer>) -> EngineService {
        let answers = self.answers.clone();
        EngineService { answers, peer }
    }

    /// Answers one request.
    pub fn answer<B>(&self, request: Request<B>) -> impl Future<Output = Response> + Send + use<B>
    where
        B: hyper::body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let mut request = request.map(Body::new);
        if let Some(peer) = self.peer {
            request.extensions_mut().insert(peer);
        }
        if let Some(response) = path::normalize(&mut request) {
            return Either::Left(ready(response));
        }
        Either::Right(match &self.answers {
            Answers::Swarm(swarm) => Either::Left(swarm.answer(request)),
            Answers::Whole(whole) => Either::Right(whole.answer(request)),
        })
    }
}

impl Service<Request<Body>> for EngineService {
    type Response = Response;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let answer = self.answer(request);
        Box::pin(async move { Ok(answer.await) })
    }
}
