//! Reads the cluster's unlock key from the local state or from another manager.

use std::{sync::Arc, time::Duration};

use waxseal_autolock::{ParseUnlockKeyError, UnlockKey, UnlockState};
use waxseal_ca::{Clock, LiveTls, NodeCredentials, TrustBundle};
use waxseal_cluster::{State, Wiped};
use waxseal_wire::{Credentials, ManagerChannel, engine_text, waxseal::UnlockKeyRequest};

/// Attempts to get the unlock key from the known managers, as the leader may be changing.
const MAX_ROUNDS: u32 = 5;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Reasons why a new manager has no unlock key, without which it must not write its first file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum FetchKeyError {
    /// No manager returned it.
    #[error(
        "no manager gave the cluster's unlock key: {last}; see that the managers have a leader"
    )]
    NoAnswer {
        /// The last manager's answer.
        last: String,
    },
    /// The key from a manager is malformed.
    #[error(
        "the unlock key that the managers gave is malformed; rotate it on a manager with `docker swarm unlock-key --rotate`"
    )]
    Malformed,
}

/// Asks managers for the unlock key, with a manager's certificate that is not on disk yet.
pub(crate) async fn fetch_unlock_key(
    managers: &[String],
    trust: &Arc<TrustBundle>,
    credentials: &Arc<NodeCredentials>,
    clock: &Arc<dyn Clock>,
) -> Result<UnlockState, FetchKeyError> {
    // The node's own TLS gets this certificate only once its keys are on disk.
    let tls = LiveTls::new(
        Arc::clone(trust),
        Some(Arc::clone(credentials)),
        Arc::clone(clock),
    );
    let mut last = "no manager is known".to_owned();
    for round in 0..MAX_ROUNDS {
        if round > 0 {
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
        for manager in managers {
            match ask(manager, &tls).await {
                Ok((key, epoch)) => {
                    return unlock_state(&key, epoch).map_err(|_| FetchKeyError::Malformed);
                }
                Err(error) => {
                    tracing::debug!(%manager, %error, "a manager did not return the unlock key");
                    last = error;
                }
            }
        }
    }
    Err(FetchKeyError::NoAnswer { last })
}

/// The bytes of the key, none while autolock is off, and its epoch.
async fn ask(manager: &str, tls: &Arc<LiveTls>) -> Result<(Wiped, u64), String> {
    let channel = ManagerChannel::dial(manager, Credentials::Member(tls))
        .await
        .map_err(|error| error.to_string())?;
    let mut control = channel.control();
    let asking = control.unlock_key(UnlockKeyRequest {});
    let record = match tokio::time::timeout(CALL_TIMEOUT, asking).await {
        Ok(Ok(answer)) => answer.into_inner().unlock_key.unwrap_or_default(),
        Ok(Err(status)) => return Err(engine_text(&status)),
        Err(_) => return Err(format!("the manager at {manager} did not answer in time")),
    };
    let key = match record.key.is_empty() {
        true => Wiped::default(),
        false => {
            let key = channel.sealing().open(record.key);
            key.map_err(|status| status.message().to_owned())?
        }
    };
    Ok((key, record.epoch))
}

/// The unlock key of a record; without bytes, autolock is off.
fn unlock_state(key: &[u8], epoch: u64) -> Result<UnlockState, ParseUnlockKeyError> {
    let key = match key {
        [] => None,
        bytes => Some(UnlockKey::from_slice(bytes)?),
    };
    Ok(UnlockState { key, epoch })
}

/// The unlock key in the cluster's state. Returns `None` without a cluster and for a malformed key;
/// then nothing is rewritten.
pub(crate) fn cluster_unlock_state(state: &State) -> Option<UnlockState> {
    match &state.cluster()?.unlock_key {
        None => Some(UnlockState::default()),
        Some(record) => unlock_state(&record.key, record.epoch).ok(),
    }
}
