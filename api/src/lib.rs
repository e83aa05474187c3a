//! The swarm endpoints of the Docker Engine HTTP API, backed by a [`Cluster`].
//!
//! [`Server`] handles the transport, version prefix, and headers, and `access` authorizes every
//! request. Engine API requests are then routed to `docker` and `services`, and Waxseal's own to
//! `waxseal`. If the host has a Docker Engine, `engine` sees each authorized request first and
//! forwards those that aren't about the swarm. `json` converts request bodies to
//! `waxseal_cluster::objects`, and changes are sent to the daemon's [`Cluster`] as an `Op`.
//!
//! Each route module defines `routes()`, and `http::server` merges the results. `http::routes` also
//! passes their descriptions to `http::openapi`. Handlers are async functions that take
//! `State<ApiState>` and the extractors in `http::extract` (`Id`, `Params`, `Caller`, `ApiVersion`,
//! and `Json<T>`). Docker's routes fail with an `ApiError`, and Waxseal's with a `Problem`.

mod access;
mod cluster;
mod docker;
mod engine;
pub mod health;
mod http;
mod json;
mod services;
#[cfg(test)]
mod testing;
mod waxseal;

pub use self::http::server::connection_limit::{
    ConnectionLimit, Origin, Slot, TrackedBody, TrackedWriter,
};
pub use self::http::server::listen::Listener;
pub use self::http::server::{EngineService, Server, openapi_document};
pub use cluster::*;
pub use json::common::timestamp_text;
