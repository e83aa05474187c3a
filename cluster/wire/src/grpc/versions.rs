//! Detects managers that are too old to share a cluster with this version.

use std::net::SocketAddr;

use waxseal_cluster::{PREVIOUS_RELEASE, oldest_level};

use crate::{
    ManagerChannel, peer_text,
    waxseal::{HelloRequest, HelloResponse},
};

/// A manager that runs a version from before the previous release.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the manager at {address} runs Waxseal {version}, but this version can share a cluster only \
     with {PREVIOUS_RELEASE} or later"
)]
pub struct OldManager {
    address: SocketAddr,
    version: String,
}

impl ManagerChannel {
    /// Asks for the manager's version. Returns false if the manager doesn't respond.
    ///
    /// # Errors
    /// Returns [`OldManager`] if a binary with `own_level` can't work with that manager.
    pub async fn check_version(&self, own_level: u32) -> Result<bool, OldManager> {
        match self.hello().greet(HelloRequest::default()).await {
            Ok(hello) => self.check_hello(hello.get_ref(), own_level).map(|()| true),
            Err(_) => Ok(false),
        }
    }

    /// Like [`Self::check_version`], for a response that the caller already has.
    ///
    /// # Errors
    /// Returns [`OldManager`] if a binary with `own_level` can't work with the manager.
    pub fn check_hello(&self, hello: &HelloResponse, own_level: u32) -> Result<(), OldManager> {
        if hello.feature_level >= oldest_level(own_level) {
            return Ok(());
        }
        Err(OldManager {
            address: self.peer_address(),
            version: peer_text(&hello.version),
        })
    }
}
