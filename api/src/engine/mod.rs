//! Serves the full Docker Engine API on one socket. Waxseal handles the swarm routes, and the
//! host's Docker Engine handles everything else.
//!
//! Unknown paths are forwarded to the engine, so that routes added by newer engines work. The
//! `system`, `events`, and `networks` modules merge responses from both sides.

mod client;
mod events;
mod facts;
mod grpc;
mod json;
pub(crate) mod lines;
mod negotiation;
mod networks;
mod pass;
mod raw;
mod request_head;
mod system;
#[cfg(test)]
mod tests;

use std::{
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

use axum::{
    Router,
    extract::{Path, Request, State},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use futures::{FutureExt, future::BoxFuture};
use http::Method;
use tower::Service;
use waxseal_cluster::plan::is_host_image;

use self::{
    client::EngineClient, facts::EngineInfoCache, negotiation::Negotiation,
    request_head::OriginalRequest,
};
use crate::http::{socket::raw_response::RawHandoff, swarm_api::SwarmApi, version::unversioned};

/// First path segments that the swarm handles.
const SWARM_PATHS: [&str; 7] = [
    "configs", "nodes", "secrets", "services", "swarm", "tasks", "waxseal",
];

/// First path segments that the swarm, the engine, or both may handle.
const SHARED_PATHS: [&str; 5] = ["distribution", "events", "info", "networks", "version"];

/// The swarm API combined with the engine that handles all other requests.
pub(crate) struct CombinedApi {
    swarm: SwarmApi,
    engine: EngineClient,
    facts: Arc<EngineInfoCache>,
    /// True if the engine timed out on the last request that went to both it and the swarm.
    is_hung: Arc<AtomicBool>,
}

/// Routes each request to the swarm, the engine, or both. Cheap to clone.
#[derive(Clone)]
pub(crate) struct CombinedRouter {
    api: Arc<CombinedApi>,
    routes: Router,
}

impl CombinedApi {
    /// `socket` is the engine's socket, and `version_file` stores the engine's API version.
    pub(crate) fn new(swarm: SwarmApi, socket: PathBuf, version_file: PathBuf) -> CombinedApi {
        let versions = Negotiation::new(swarm.versions.clone(), version_file);
        CombinedApi {
            facts: Arc::new(EngineInfoCache::new(versions)),
            engine: EngineClient::new(socket),
            is_hung: Arc::default(),
            swarm,
        }
    }

    /// Tracks engine restarts and upgrades. Never returns.
    pub(crate) async fn follow_engine(&self) {
        self.facts.follow(&self.engine).await;
    }

    pub(crate) fn router(self: &Arc<CombinedApi>) -> CombinedRouter {
        let routes = Router::new()
            .route("/version", get(system::version))
            .route("/info", get(system::info))
            .route("/events", get(events::events))
            .route("/networks", get(networks::list))
            .route("/networks/", get(networks::list))
            .route("/networks/create", post(networks::create))
            .route("/networks/prune", post(networks::prune))
            .route(
                "/networks/{id}",
                get(networks::inspect).delete(networks::remove),
            )
            .route("/distribution/{*image}", get(distribution))
            .fallback(engine)
            .method_not_allowed_fallback(engine)
            .with_state(Arc::clone(self));
        CombinedRouter {
            api: Arc::clone(self),
            routes,
        }
    }

    async fn forward_to_engine(&self, mut request: Request) -> Response {
        if grpc::is_grpc(&request) {
            // Boxed, so that the futures of other requests stay small.
            return Box::pin(self.pass_grpc(request)).await.into_response();
        }
        let raw = raw::traffic(&request)
            .and_then(|traffic| Some((request.extensions_mut().remove::<RawHandoff>()?, traffic)));
        let response = match raw {
            Some((response, traffic)) => self.pass_raw(request, response, traffic).await,
            None => self.pass(request).await,
        };
        response.into_response()
    }
}

impl CombinedRouter {
    /// Routes a request. Most requests are routed by their first path segment, which avoids the
    /// copies that [`OriginalRequest`] and the router make.
    pub(crate) fn respond(&self, mut request: Request) -> BoxFuture<'static, Response> {
        let api = Arc::clone(&self.api);
        let path = unversioned(request.uri().path());
        let first = path.split('/').nth(1).unwrap_or_default();
        if path == "/_ping" && matches!(*request.method(), Method::GET | Method::HEAD) {
            async move { api.ping(request).await }.boxed()
        } else if SWARM_PATHS.contains(&first) {
            api.swarm.respond(request).boxed()
        } else if SHARED_PATHS.contains(&first) {
            OriginalRequest::keep(&mut request);
            let response = self.routes.clone().call(request);
            response.map(|Ok(response)| response).boxed()
        } else {
            async move { api.forward_to_engine(request).await }.boxed()
        }
    }
}

async fn engine(State(api): State<Arc<CombinedApi>>, request: Request) -> Response {
    api.forward_to_engine(OriginalRequest::restore(request))
        .await
}

/// Sends image lookups to the engine, except for the `host` image of native tasks.
async fn distribution(
    State(api): State<Arc<CombinedApi>>,
    Path(path): Path<String>,
    request: Request,
) -> Response {
    if path.strip_suffix("/json").is_some_and(is_host_image) {
        api.swarm.respond(OriginalRequest::restore(request)).await
    } else {
        engine(State(api), request).await
    }
}
