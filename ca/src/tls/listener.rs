//! Chooses the key exchange for each client of a listener.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};

use super::config::provider;

/// The server configurations for one listener. Build them once, and call [`ListenerTls::select`]
/// for every connection.
///
/// A client gets the first of these key exchanges that it supports:
///
/// 1. X25519MLKEM768, even if that takes another round trip
/// 2. X25519 or P-256, whichever the client lists first
/// 3. P-384
///
/// A rustls server always ranks P-384 above X25519 and P-256. P-384 is much slower, and most
/// clients need another round trip to send a key for it. A single configuration can avoid that only
/// by rejecting the clients that have no other group.
#[derive(Debug, Clone)]
pub struct ListenerTls {
    pub(super) all_groups: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

impl ListenerTls {
    /// Calls `build` once for each configuration, with the provider that it must use.
    ///
    /// # Errors
    /// Returns the first error from `build`.
    pub fn new<E>(
        build: impl Fn(Arc<CryptoProvider>) -> Result<ServerConfig, E>,
    ) -> Result<Self, E> {
        let all_groups = provider();
        let mut without_p384 = CryptoProvider::clone(&all_groups);
        without_p384
            .kx_groups
            .retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(Self {
            all_groups: Arc::new(build(all_groups)?),
            without_p384: Arc::new(build(Arc::new(without_p384))?),
        })
    }

    /// Returns the configuration for the client that sent `hello`.
    pub fn select(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        // The hybrid group doesn't count, because a TLS 1.2 client may list it but can't use it.
        // Both configurations prefer it.
        let is_fast =
            |group: &NamedGroup| matches!(group, NamedGroup::X25519 | NamedGroup::secp256r1);
        if hello.named_groups().unwrap_or_default().iter().any(is_fast) {
            Arc::clone(&self.without_p384)
        } else {
            Arc::clone(&self.all_groups)
        }
    }
}
