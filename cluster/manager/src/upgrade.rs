//! Raises the feature level of a cluster that last ran an older release.
//!
//! The level usually rises only when every manager supports it. Here a quorum is enough, because
//! the cluster can't accept changes until the level rises. An older manager that comes back later
//! stops at the new level.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use waxseal_cluster::{oldest_level, raise_level};
use waxseal_raft::{Failure, Lane};

use crate::{
    context::{Core, component},
    replica::Replica,
};

/// Timeout for connecting to a voter and getting its version.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps trying until the cluster has a supported level. This can take a long time, because a new
/// member has no state yet, and a state that is being given back to Docker can't change.
pub(crate) async fn raise_level_eventually(core: Arc<Core>, replica: Replica) {
    while core.read(|state| state.feature_level()) < oldest_level(core.feature_level) {
        raise_level_if_due(&core, &replica).await;
        sleep(RETRY_INTERVAL).await;
    }
}

/// Makes one attempt to raise the level. Stops this manager if an older one responds and the
/// supported managers aren't a quorum, because the older one could then become the leader.
pub(crate) async fn raise_level_if_due(core: &Core, replica: &Replica) {
    let own_level = core.feature_level;
    let is_due = || core.read(|state| state.needs_level_raise(own_level));
    if !is_due() {
        return;
    }
    let ask = async |voter| match replica.peers.channel(voter, Lane::Control).await {
        Ok(channel) => channel.check_version(own_level).await,
        Err(_) => Ok(false),
    };
    let voters = replica.with_quorum(|quorum| quorum.other_voters());
    let calls = voters
        .iter()
        .map(|voter| timeout(CALL_TIMEOUT, ask(*voter)));
    let responses = join_all(calls).await;
    let (mut supported, mut old) = (vec![replica.me.raft_id], None);
    for (voter, response) in voters.iter().zip(responses) {
        match response {
            Ok(Ok(true)) => supported.push(*voter),
            Ok(Err(manager)) => old = Some(manager),
            Ok(Ok(false)) | Err(_) => {}
        }
    }
    let Some(cluster) = core
        .read(|state| state.cluster().cloned())
        .filter(|_| is_due())
    else {
        return;
    };
    if replica.with_quorum(|quorum| quorum.is_reached(|voter| supported.contains(voter))) {
        let level = oldest_level(own_level);
        match core
            .propose(component("upgrade"), raise_level(&cluster, level))
            .await
        {
            Ok(_) => tracing::info!(level, "raised the cluster's feature level"),
            Err(error) => tracing::debug!(%error, "the feature level hasn't been raised yet"),
        }
    } else if let Some(manager) = old {
        replica.monitor.stop_for(Failure::OldManager(manager));
    }
}
