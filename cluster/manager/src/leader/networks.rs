//! The leader's loop that enables overlay networks once all managers support them, and rotates
//! their keys.

use std::{sync::Arc, time::Duration};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    NETWORKS_LEVEL, State,
    objects::{NetworkKey, NetworkKeys, StartNetworks, command::Op},
    plan::{is_key_rotation_due, key_rotation, new_ingress},
    random_id,
};

use crate::{context::Core, error::ProposeError};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before retrying a failed command.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Networks {
    pub(crate) core: Arc<Core>,
    /// Notified when the cluster object or a node changes.
    pub(crate) due: Arc<Notify>,
    /// Canceled when this manager loses leadership.
    pub(crate) stopped: CancellationToken,
}

impl Networks {
    /// Runs until this manager loses leadership.
    pub(crate) async fn run(self) {
        let keep = async {
            loop {
                let pause = match self.settle().await {
                    Ok(()) => CHECK_INTERVAL,
                    Err(error) => {
                        tracing::debug!(%error, "failed to update the network keys; retrying");
                        RETRY_INTERVAL
                    }
                };
                tokio::select! {
                    () = self.due.notified() => {}
                    () = tokio::time::sleep(pause) => {}
                }
            }
        };
        self.stopped.run_until_cancelled(keep).await;
    }

    async fn settle(&self) -> Result<(), ProposeError> {
        let now = self.core.clock.now();
        let due = self.core.read(|state| due(state, now));
        let op = match due {
            Due::Nothing => return Ok(()),
            Due::Start => start_networks(),
            Due::Rotation => {
                let keys = random_keys::<2>();
                keys.and_then(|keys| self.core.read(|state| key_rotation(state, keys)))
            }
        };
        let Some(op) = op else {
            tracing::error!("failed to get random bytes for the network keys");
            return Ok(());
        };
        self.core.propose_as("networks", op).await.map(drop)
    }
}

enum Due {
    Nothing,
    Start,
    Rotation,
}

fn due(state: &State, now: time::OffsetDateTime) -> Due {
    let can_start = state.cluster().is_some_and(|cluster| {
        cluster.network_keys.is_none() && cluster.feature_level >= NETWORKS_LEVEL
    });
    if can_start {
        Due::Start
    } else if is_key_rotation_due(state, now) {
        Due::Rotation
    } else {
        Due::Nothing
    }
}

/// Builds the command that enables networks. Returns `None` if random bytes aren't available.
fn start_networks() -> Option<Op> {
    let keys = random_keys::<6>()?;
    let mut start = [0; 4];
    getrandom::fill(&mut start).ok()?;
    // Start at a random Lamport time, so that it differs from the times in any cluster that an
    // engine was in before. Rotations use the Unix time in seconds, which is larger.
    let first = 1 + u64::from(u32::from_le_bytes(start) >> 2);
    let keys = keys.into_iter().zip(first..);
    let mut keys = keys.map(|(key, lamport_time)| NetworkKey { key, lamport_time });
    Some(Op::StartNetworks(StartNetworks {
        ingress: Some(new_ingress(random_id(getrandom::fill).ok()?)),
        keys: Some(NetworkKeys {
            gossip: keys.by_ref().take(3).collect(),
            ipsec: keys.collect(),
            ..NetworkKeys::default()
        }),
    }))
}

/// Returns `None` if random bytes aren't available.
fn random_keys<const COUNT: usize>() -> Option<[Vec<u8>; COUNT]> {
    let mut keys = [const { Vec::new() }; COUNT];
    for key in &mut keys {
        key.resize(16, 0);
        getrandom::fill(key).ok()?;
    }
    Some(keys)
}
