//! The leader's loop that enables overlay networks once all managers support them, and rotates
//! their keys.

use std::{sync::Arc, time::Duration};

use waxseal_cluster::{
    Change, State,
    objects::{NetworkKey, NetworkKeys, StartNetworks, command::Op},
    plan::{is_key_rotation_due, key_rotation, new_ingress},
    random_id,
};

use crate::{
    context::Core,
    runner::{LeaderLoop, Pacing, StepError},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Networks(pub(crate) Arc<Core>);

impl LeaderLoop for Networks {
    const NAME: &'static str = "updating the overlay network keys";
    const PACING: Pacing = Pacing::retrying(Duration::from_secs(1), Duration::from_secs(4));

    fn is_affected_by(change: &Change) -> bool {
        matches!(change, Change::Cluster { .. } | Change::Node { .. })
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        let core = &self.0;
        let now = core.clock.now();
        let no_keys = StepError::Random("the network keys");
        let op = match core.read(|state| due(state, now)) {
            Due::Nothing => None,
            Due::Start => Some(start_networks().ok_or(no_keys)?),
            Due::Rotation => {
                let keys = random_keys::<2>().ok_or(no_keys)?;
                core.read(|state| key_rotation(state, keys))
            }
        };
        if let Some(op) = op {
            core.propose_as("networks", op).await?;
        }
        Ok(CHECK_INTERVAL)
    }
}

enum Due {
    Nothing,
    Start,
    Rotation,
}

fn due(state: &State, now: time::OffsetDateTime) -> Due {
    let can_start = state
        .cluster()
        .is_some_and(|cluster| cluster.network_keys.is_none());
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
