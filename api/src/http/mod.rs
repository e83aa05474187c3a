//! The transport: listeners, requests, responses, errors, and the table of routes with its OpenAPI
//! description.

pub(crate) mod bounded_stream;
pub(crate) mod commit;
pub(crate) mod connection;
pub(crate) mod error;
pub(crate) mod extract;
pub(crate) mod fallback;
pub(crate) mod filters;
pub(crate) mod hangup;
pub(crate) mod http2;
pub(crate) mod listen;
pub(crate) mod node_start;
pub(crate) mod openapi;
pub(crate) mod path;
pub(crate) mod raw_answer;
pub(crate) mod repoll;
pub(crate) mod request_body;
pub(crate) mod request_line;
pub(crate) mod respond;
pub(crate) mod routes;
pub(crate) mod schema;
pub(crate) mod server;
pub(crate) mod shared;
pub(crate) mod splice;
pub(crate) mod swarm_api;
pub(crate) mod tunnel;
pub(crate) mod unix;
pub(crate) mod upgrade;
pub(crate) mod version;
