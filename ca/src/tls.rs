//! rustls configurations whose certificate and trust bundle can change at run time.
//!
//! A configuration is built once and used for every connection. Its resolvers and verifiers read
//! the [`LiveTls`] on each handshake, so a renewal or a new root applies to the next handshake and
//! doesn't affect open connections. To cut off a peer immediately, the code that owns its
//! connections must close them.
//!
//! - The crypto provider is ring, with X25519MLKEM768 as the preferred key exchange. It is passed
//!   explicitly rather than set as a process-wide default. [`ListenerTls`] chooses among the other
//!   key exchanges.
//! - TLS 1.3 is the default, and TLS 1.2 is opt-in.
//! - Resumption is disabled on both sides because a resumed session skips the certificate check.
//! - Certificate validity, including for roots, is checked against the [`crate::Clock`].
//! - ALPN is offered but not required because Docker Engine stops sending it after its first
//!   renewal.

mod access;
mod config;
mod listener;
mod live;
mod verify;

pub use access::{ApiCredentialSource, ApiCredentials, user_api_tls};
pub use config::{
    ClientCertificates, TlsError, TlsOptions, client_tls, fetch_root_tls, join_tls, server_tls,
    signer_tls,
};
pub use listener::ListenerTls;
pub use live::{ClockTime, LiveTls, ManagerKeys};
pub use verify::describe_handshake_failure;
pub use waxseal_key_exchange::describe_unsupported;

#[cfg(test)]
mod tests;
