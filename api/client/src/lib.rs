//! A client for a Waxseal daemon's API, over a unix socket or mutual TLS.
//!
//! It sends requests and reports failures as [`Error`] values, with their fixes. Printing them, and
//! choosing an exit code, is up to the caller. The request and response types are in
//! `waxseal_api_types`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod advice;
mod audit;
mod client;
mod dry_run;
mod error;
mod reason;
mod request;
mod routes;
mod socket;
mod tls;
mod updates;

pub use audit::RemovedNodes;
pub use client::{Client, StreamingBody, filters, next_body_chunk, segment};
pub use dry_run::Coverage;
pub use error::Error;
pub use reason::without_rpc_prefix;
pub use request::Request;
pub use routes::PayloadKind;
pub use socket::{AddressError, DEFAULT_SOCKET, Socket, TcpAddress};
pub use updates::EditableService;
