//! The HTTP transport: listeners, requests, responses, errors, and the route table with its OpenAPI
//! description.

pub(crate) mod bounded_stream;
pub(crate) mod commit;
pub(crate) mod error;
pub(crate) mod event_hub;
pub(crate) mod extract;
pub(crate) mod filters;
pub(crate) mod openapi;
pub(crate) mod pending_data;
pub(crate) mod respond;
pub(crate) mod routes;

pub(crate) mod sent_backups;
pub(crate) mod server;
pub(crate) mod socket;
pub(crate) mod state;
pub(crate) mod swarm_api;
pub(crate) mod version;

use http::HeaderValue;

/// The exact content type, without a charset, because clients compare the whole string.
pub(crate) const APPLICATION_JSON: HeaderValue = HeaderValue::from_static("application/json");
