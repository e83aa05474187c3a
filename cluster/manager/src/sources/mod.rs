//! Reads secrets from outside stores, and keeps them current while this manager is the leader.
//!
//! `waxseal_cluster::sources` decides what a value changes. Nothing here holds a lock while it waits
//! for a store, so a slow store delays only its own secrets.

mod clock;
mod job;
mod passes;
mod refresh;
mod schedule;
mod stores;

use std::time::Duration;

use waxseal_cluster::{State, objects::SecretKeys};
use zeroize::Zeroizing;

pub use self::stores::check_vault_source;
pub(crate) use self::{
    refresh::{REQUEST_TIMEOUT, Refresher},
    stores::{Stores, drop_outdated_clients},
};
use crate::context::{Core, component};

/// Timeout for storing the first keys, which takes one write to the Raft log.
const KEYS_TIMEOUT: Duration = Duration::from_secs(5);

/// Generates the keys for sealed files and logins if the cluster has reached their feature level.
/// The leader's role loop retries after a failure.
pub(crate) async fn create_keys_if_due(core: &Core) {
    if !core.read(State::needs_secret_keys) {
        return;
    }
    let mut secret = Zeroizing::new([0; 32]);
    let keys = getrandom::fill(&mut *secret).ok();
    let Some(keys) = keys.and_then(|()| SecretKeys::generate(&secret, core.clock.now()).ok())
    else {
        return tracing::error!("failed to get random bytes for the sealing and login keys");
    };
    let proposing = core.propose(component("sources"), keys.into_op());
    if let Ok(Err(error)) = tokio::time::timeout(KEYS_TIMEOUT, proposing).await {
        tracing::debug!(%error, "failed to store the sealing and login keys; retrying");
    }
}
