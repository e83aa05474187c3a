//! The server: accept loop, version prefix, headers, limits.

mod connection;
pub(crate) mod connection_limit;
mod hangup;
mod http2;
pub(crate) mod listen;
pub(crate) mod path;
mod repoll;
mod request_body;
mod request_line;
pub(crate) mod service;

use std::{future::Future, path::PathBuf, pin::pin, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use rustix::{
    io::Errno,
    process::{Resource, getrlimit},
};
use tokio::task::JoinSet;
use tracing::{debug, warn};

pub use self::service::EngineService;
use self::{
    connection::ConnectionServer,
    connection_limit::ConnectionLimit,
    listen::{Accepted, Listener},
    service::ApiBackend,
};
use crate::{
    access::{Guard, peer::Peer},
    cluster::Cluster,
    docker::{distribution, events, lists, logs, networks, nodes, payloads, swarm, system, tasks},
    engine::CombinedApi,
    http::{
        openapi,
        routes::Routes,
        state::{Api, ApiState},
        swarm_api::{SwarmApi, fallback, node_start::NodeStart},
    },
    services,
    waxseal::{
        addresses, certificates, health, join_tokens, managers, rejoin, renew, root_ca, status,
        unlock,
    },
};

/// Maximum concurrent connections per listener. Each listener has its own limit, so that its clients
/// can't lock out the others.
const MAX_CONNECTIONS: usize = 2048;
/// The same limit for each restricted socket and for the user API.
const MAX_RESTRICTED_CONNECTIONS: usize = 1024;
/// A connection that is forwarded to the engine needs this many file descriptors.
const FILES_PER_CONNECTION: u64 = 4;
/// Grace period for in-flight requests at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry delay after accepting a connection fails, such as when out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An Engine API server backed by a [`Cluster`].
pub struct Server {
    api: ApiState,
    pub(crate) guard: Arc<Guard>,
    backend: Arc<ApiBackend>,
    whole: Option<Arc<CombinedApi>>,
    /// The total number of connections, across all listeners, that the file descriptor limit
    /// allows.
    pub(crate) max_connections: usize,
}

impl Server {
    /// Builds the routes without starting to serve.
    pub fn new(cluster: Cluster) -> Server {
        let (router, operations) = routes().into_parts();
        let start = cluster.node.settled().map(NodeStart::new);
        let api = Arc::new(Api::new(cluster, || openapi_document().to_string().into()));
        let router = router
            .fallback(fallback::fallback)
            .method_not_allowed_fallback(fallback::fallback)
            .with_state(Arc::clone(&api));
        Server {
            guard: Arc::new(Guard::new(Arc::clone(&api), &operations)),
            api,
            backend: Arc::new(ApiBackend {
                swarm: SwarmApi::new(router, start),
                combined: None,
            }),
            whole: None,
            max_connections: affordable_connections(getrlimit(Resource::Nofile).current),
        }
    }

    /// Serves the full API by forwarding non-swarm requests to the Docker Engine at `socket`. The
    /// engine's API version is saved in `version_file`, so that it's known at the next start.
    #[must_use]
    pub fn with_engine(mut self, socket: PathBuf, version_file: PathBuf) -> Server {
        let swarm = self.backend.swarm.clone();
        let whole = Arc::new(CombinedApi::new(swarm.clone(), socket, version_file));
        let combined = Some(whole.router());
        self.backend = Arc::new(ApiBackend { swarm, combined });
        self.whole = Some(whole);
        self
    }

    /// Returns the API as a service, for in-process calls made as user `uid`.
    pub fn service(&self, uid: Option<u32>) -> EngineService {
        self.service_for(Peer::unix(uid, None))
    }

    pub(crate) fn service_for(&self, peer: Peer) -> EngineService {
        self.connection_server().service(Arc::new(peer))
    }

    /// Sends denials and sensitive requests to the audit log until the server stops.
    async fn send_notes(&self) {
        self.guard.notes.run(&self.api, self.api.stopped()).await;
    }

    /// Converts cluster changes into events until the server stops. [`Server::serve`] calls this
    /// automatically.
    pub fn follow_changes(&self) -> impl Future<Output = ()> + Send + use<> {
        let api = Arc::clone(&self.api);
        async move {
            let follow = pin!(api.hub.follow(&*api.store));
            futures::future::select(pin!(api.stopped()), follow).await;
        }
    }

    async fn follow_engine(&self) {
        if let Some(whole) = &self.whole {
            let stopped = pin!(self.api.stopped());
            futures::future::select(stopped, pin!(whole.follow_engine())).await;
        }
    }

    /// Serves on all `listeners` until `shutdown` completes, then gives in-flight requests 5 s to
    /// finish.
    pub async fn serve(&self, listeners: Vec<Listener>, shutdown: impl Future<Output = ()>) {
        let stop = async {
            shutdown.await;
            self.api.stop();
        };
        tokio::join!(stop, self.serve_until_stopped(listeners));
    }

    /// The future is boxed so that the server is compiled in this crate, not in every caller's.
    fn serve_until_stopped(&self, listeners: Vec<Listener>) -> BoxFuture<'_, ()> {
        Box::pin(self.accept_and_drain(listeners))
    }

    async fn accept_and_drain(&self, listeners: Vec<Listener>) {
        let wanted = |listener: &Listener| {
            if listener.is_for_administrators() {
                MAX_CONNECTIONS
            } else {
                MAX_RESTRICTED_CONNECTIONS
            }
        };
        let total = listeners.iter().map(wanted).sum();
        let affordable = self.max_connections.min(total);
        // Use separate tasks. The caller may be on the main thread, which every change and every
        // new connection would otherwise have to wake.
        let following = JoinSet::from_iter([self.follow_changes()]);
        let accepting: JoinSet<_> = listeners
            .into_iter()
            .map(|listener| {
                let limit = ConnectionLimit::new((wanted(&listener) * affordable).div_ceil(total));
                accept(self.connection_server(), listener, Arc::new(limit))
            })
            .collect();
        let (connections, _, (), ()) = tokio::join!(
            accepting.join_all(),
            following.join_all(),
            self.follow_engine(),
            self.send_notes()
        );
        let drain = futures::future::join_all(
            connections
                .into_iter()
                .map(async |mut set| while set.join_next().await.is_some() {}),
        );
        if tokio::time::timeout(DRAIN_TIMEOUT, drain).await.is_err() {
            debug!("closing the API connections that are still open after {DRAIN_TIMEOUT:?}");
        }
    }

    fn connection_server(&self) -> ConnectionServer {
        ConnectionServer {
            api: Arc::clone(&self.api),
            guard: Arc::clone(&self.guard),
            backend: Arc::clone(&self.backend),
        }
    }
}

/// Leaves a quarter of the file descriptors for the Raft log, the nodes, and the tasks.
fn affordable_connections(open_files: Option<u64>) -> usize {
    let connections = open_files.map(|files| (files - files / 4) / FILES_PER_CONNECTION);
    connections.map_or(usize::MAX, |count| count.try_into().unwrap_or(usize::MAX))
}

/// Accepts connections until the server stops, and returns those still open.
async fn accept(
    server: ConnectionServer,
    listener: Listener,
    limit: Arc<ConnectionLimit>,
) -> JoinSet<()> {
    let mut connections = JoinSet::new();
    let mut stopped = pin!(server.api.stopped());
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = tokio::select! {
            biased;
            () = &mut stopped => return connections,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok(Accepted::Unix(stream, peer, origin)) => {
                let slot = limit.admit(origin).await;
                connections.spawn(server.clone().serve_unix(stream, peer, slot));
            }
            Ok(Accepted::Tls(handshake)) => {
                let (server, limit) = (server.clone(), Arc::clone(&limit));
                connections.spawn(async move {
                    if let Some((connection, slot)) = handshake.finish(&limit).await {
                        server.serve_verified(connection, slot).await;
                    }
                });
            }
            Err(error) => {
                warn!(%error, "failed to accept an API connection");
                if matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::MFILE | Errno::NFILE)
                ) {
                    limit.close_idle();
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// The OpenAPI document that a daemon serves at `/waxseal/v1/openapi.json`.
pub fn openapi_document() -> serde_json::Value {
    openapi::build(&routes().into_parts().1)
}

/// Collects the routes from every module.
pub(crate) fn routes() -> Routes {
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
        .merge(crate::waxseal::findings::routes())
        .merge(root_ca::routes())
        .merge(renew::routes())
        .merge(addresses::routes())
        .merge(rejoin::routes())
        .merge(unlock::routes())
        .merge(managers::routes())
        .merge(certificates::routes())
        .merge(join_tokens::routes())
        .merge(crate::waxseal::users::routes())
        .merge(crate::waxseal::native_tasks::routes())
        .merge(crate::waxseal::networks::routes())
        .merge(crate::waxseal::versions::routes())
        .merge(crate::waxseal::sources::routes())
        .merge(crate::waxseal::identity::routes())
        .merge(crate::waxseal::stacks::routes())
        .merge(crate::waxseal::engines::routes())
        .merge(crate::waxseal::audit::routes())
        .merge(crate::waxseal::keys::routes())
        .merge(crate::waxseal::backup::routes())
        .merge(crate::waxseal::takeover::routes())
        .merge(crate::access::dry_run::routes())
        .merge(openapi::routes())
}
