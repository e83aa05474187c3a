//! The SPIFFE Workload API, served on one Unix socket for each task.
//!
//! The socket identifies the task: any process that can connect to it gets that task's identity.
//! Clients are untrusted, so everything that they can make the daemon hold or do is limited.
//!
//! This crate doesn't obtain or renew certificates. The node publishes them as [`Held`] values and
//! provides a [`TokenSigner`].

mod authority;
mod connection;
mod endpoint;
#[doc(hidden)]
pub mod fuzz;
mod grpc;
mod limits;
mod rate;
mod service;
#[cfg(test)]
mod tests;
mod tokens;

#[allow(clippy::all, unreachable_pub, reason = "generated code")]
mod proto {
    include!("../generated/workload.rs");
}

pub use authority::{AuthorityFilter, HeaderError};
pub use endpoint::{Endpoint, SOCKET_NAME};
pub use service::Held;
pub use tokens::{TokenError, TokenSigner};
