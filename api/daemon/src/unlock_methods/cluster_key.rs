//! Reads the cluster's unlock key from the local state or from another manager.

use std::{sync::Arc, time::Duration};

use waxseal_agent::connect_with_certificate;
use waxseal_autolock::{
    UnlockKey,
    unlock::{key_change::UnlockState, unlock_key::ParseUnlockKeyError},
};
use waxseal_ca::{LiveTls, NodeCredentials, TrustBundle};
use waxseal_cluster::{State, Wiped};
use waxseal_wire::{ManagerChannel, engine_text, waxseal::UnlockKeyRequest};

/// Number of attempts to fetch the unlock key, since a leader change may be in progress.
const MAX_ROUNDS: u32 = 5;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Errors from fetching the unlock key. A new manager must not write any files without it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum FetchKeyError {
    #[error("failed to get the cluster's unlock key from any manager: {last}")]
    NoResponse {
        /// The error from the last manager that was tried.
        last: String,
    },
    #[error("the unlock key received from the managers is malformed")]
    Malformed,
}

/// Fetches the unlock key from the managers, using a manager certificate that isn't saved yet.
/// `tls` is left unchanged, because the node must not adopt that certificate until its keys are on
/// disk.
pub(crate) async fn fetch_unlock_key(
    managers: &[String],
    tls: &LiveTls,
    trust: &Arc<TrustBundle>,
    credentials: &Arc<NodeCredentials>,
) -> Result<UnlockState, FetchKeyError> {
    let mut last = "no managers are known".to_owned();
    for round in 0..MAX_ROUNDS {
        if round > 0 {
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
        for manager in managers {
            let asked = match connect_with_certificate(tls, trust, credentials, manager).await {
                Ok(channel) => ask(manager, &channel).await,
                Err(error) => Err(error.to_string()),
            };
            match asked {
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
    Err(FetchKeyError::NoResponse { last })
}

/// Requests the key and its epoch from one manager. The key is empty while autolock is off.
async fn ask(manager: &str, channel: &ManagerChannel) -> Result<(Wiped, u64), String> {
    let mut control = channel.control();
    let asking = control.unlock_key(UnlockKeyRequest {});
    let record = match tokio::time::timeout(CALL_TIMEOUT, asking).await {
        Ok(Ok(response)) => response.into_inner().unlock_key.unwrap_or_default(),
        Ok(Err(status)) => return Err(engine_text(&status)),
        Err(_) => return Err(format!("the manager at {manager} did not respond in time")),
    };
    let key = if record.key.is_empty() {
        Wiped::default()
    } else {
        let key = channel.sealing().open(record.key);
        key.map_err(|status| status.message().to_owned())?
    };
    Ok((key, record.epoch))
}

/// Parses an unlock key record. An empty key means that autolock is off.
fn unlock_state(key: &[u8], epoch: u64) -> Result<UnlockState, ParseUnlockKeyError> {
    let key = match key {
        [] => None,
        bytes => Some(UnlockKey::from_slice(bytes)?),
    };
    Ok(UnlockState { key, epoch })
}

/// Returns the unlock key from the cluster state. Returns `None` if there is no cluster or the key
/// is malformed, in which case nothing is rewritten.
pub(crate) fn cluster_unlock_state(state: &State) -> Option<UnlockState> {
    match &state.cluster()?.unlock_key {
        None => Some(UnlockState::default()),
        Some(record) => unlock_state(&record.key, record.epoch).ok(),
    }
}
