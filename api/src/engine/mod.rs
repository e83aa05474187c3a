//! The whole Docker Engine API on one socket: the swarm's part is answered here, all else by the
//! Docker Engine of this host.
//!
//! Paths that nobody here knows go to the engine, so that routes of newer engines work. A few
//! answers are merged: those of `system`, `events` and `networks`.

mod bodies;
mod client;
mod events;
mod facts;
mod idle;
mod json;
mod lines;
mod networks;
mod pass;
mod question;
mod raw;
mod stream;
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
    routing::{any, get, post},
};
use tower::Service;
use waxseal_cluster::plan::is_host_image;

use self::{client::EngineClient, facts::Facts, question::Sent};
use crate::http::{raw_answer::RawAnswer, swarm_api::SwarmApi};

/// First segments of the paths that belong to the swarm.
const SWARM_PATHS: [&str; 7] = [
    "configs", "nodes", "secrets", "services", "swarm", "tasks", "waxseal",
];

/// The swarm's part of the API, and the engine that answers the rest.
pub(crate) struct WholeApi {
    swarm: SwarmApi,
    engine: EngineClient,
    facts: Facts,
    /// True if the engine did not answer the last question of both sides in time.
    is_hung: Arc<AtomicBool>,
}

/// Decides who answers a request; cheap to clone.
#[derive(Clone)]
pub(crate) struct WholeRouter(Router);

impl WholeApi {
    /// `socket` is the engine's.
    pub(crate) fn new(swarm: SwarmApi, socket: PathBuf) -> WholeApi {
        WholeApi {
            facts: Facts::new(swarm.versions.clone()),
            engine: EngineClient::new(socket),
            is_hung: Arc::default(),
            swarm,
        }
    }

    /// Keeps up with changes of the engine for as long as it is polled.
    pub(crate) async fn follow_engine(&self) {
        self.facts.follow(&self.engine).await;
    }

    pub(crate) fn router(self: &Arc<WholeApi>) -> WholeRouter {
        let mut router = Router::new()
            .route("/_ping", get(system::ping))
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
            .route("/distribution/{*image}", get(distribution));
        for path in SWARM_PATHS {
            router = router
                .route(&format!("/{path}"), any(swarm))
                .route(&format!("/{path}/{{*rest}}"), any(swarm));
        }
        WholeRouter(
            router
                .fallback(engine)
                .method_not_allowed_fallback(engine)
                .with_state(Arc::clone(self)),
        )
    }
}

impl WholeRouter {
    pub(crate) fn answer(
        &self,
        mut request: Request,
    ) -> impl Future<Output = Response> + Send + use<> {
        Sent::keep(&mut request);
        let answer = self.0.clone().call(request);
        async move {
            match answer.await {
                Ok(answer) => answer,
                Err(never) => match never {},
            }
        }
    }
}

/// The swarm alone answers.
async fn swarm(State(api): State<Arc<WholeApi>>, request: Request) -> Response {
    api.swarm.answer(Sent::restore(request)).await
}

/// The engine alone answers.
async fn engine(State(api): State<Arc<WholeApi>>, request: Request) -> Response {
    let traffic = raw::traffic(&request);
    let request = Sent::restore(request);
    let answer = match request
        .extensions()
        .get::<RawAnswer>()
        .cloned()
        .zip(traffic)
    {
        Some((answer, traffic)) => api.pass_raw(request, answer, traffic).await,
        None => api.pass(request).await,
    };
    answer.into_response()
}

/// Only the image of native tasks is no registry's.
async fn distribution(
    State(api): State<Arc<WholeApi>>,
    Path(path): Path<String>,
    request: Request,
) -> Response {
    match path.strip_suffix("/json").is_some_and(is_host_image) {
        true => swarm(State(api), request).await,
        false => engine(State(api), request).await,
    }
}
