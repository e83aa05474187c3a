//! Reads secrets from outside stores, and keeps them current while this manager is the leader.
//!
//! `waxseal_cluster::sources` decides what a value changes. Nothing here holds a lock while it waits
//! for a store, so a slow store delays only its own secrets.

mod acme;
mod clock;
mod job;
mod passes;
mod refresh;
mod schedule;
mod stores;

use std::time::Duration;

use waxseal_cluster::{State, objects::SecretKeys};
use zeroize::Zeroizing;

pub(crate) use self::refresh::{Eraser, Refresher};
pub(crate) use self::stores::Stores;
pub use self::stores::check_vault_source;
use crate::{
    context::{Core, component},
    runner::StepError,
};

/// Timeout for storing the first keys, which takes one write to the Raft log.
const KEYS_TIMEOUT: Duration = Duration::from_secs(5);

/// Generates the keys for sealed files and logins if the cluster has reached their feature level.
/// The leader retries after a failure.
pub(crate) async fn create_keys_if_due(core: &Core) -> Result<(), StepError> {
    if !core.read(State::needs_secret_keys) {
        return Ok(());
    }
    let what = "the sealing and login keys";
    let mut secret = Zeroizing::new([0; 32]);
    let keys = getrandom::fill(&mut *secret).ok();
    let keys = keys.and_then(|()| SecretKeys::generate(&secret, core.clock.now()).ok());
    let op = keys.ok_or(StepError::Random(what))?.into_op();
    let proposing = core.propose(component("sources"), op);
    let proposed = tokio::time::timeout(KEYS_TIMEOUT, proposing).await;
    proposed.or(Err(StepError::Timeout(what)))??;
    Ok(())
}
