//! The swarm part of the Docker Engine HTTP API, over a [`Cluster`].
//!
//! A request enters through [`Server`] (transport, version prefix, headers) and is routed to a
//! module by subject: `docker` and `services` for the Engine API, `waxseal` for Waxseal's own
//! routes. With a Docker Engine on the same host, `engine` comes before them: it serves the whole
//! Engine API and passes on what is not the swarm's. `json` converts it to objects of
//! `waxseal_cluster::objects`, and it reaches the [`Cluster`], which the daemon provides, as an
//! `Op`.
//!
//! A route module has `pub(crate) fn routes() -> Routes`, merged in `http::server`; `http::routes`
//! also passes the descriptions to `http::openapi`. Handlers are `async fn` that take
//! `State<Shared>` and the extractors of `http::extract` (`Id`, `Params`, `Caller`, `ApiVersion`,
//! `Json<T>` for a body). Docker's routes return `Result<Response, ApiError>`, Waxseal's
//! `Result<Response, Problem>`.

mod cluster;
mod docker;
mod engine;
mod http;
mod json;
mod services;
#[cfg(test)]
mod testing;
mod waxseal;

pub use self::http::server::listen::Listener;
pub use self::http::server::{EngineService, Server, openapi_document};
pub use cluster::*;
