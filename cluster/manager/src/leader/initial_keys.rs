//! The leader's loop that starts the audit log and creates the sealing and login keys, once the
//! cluster has reached their feature levels.

use std::{sync::Arc, time::Duration};

use waxseal_cluster::Change;
use waxseal_raft::ticks::until_tick;

use crate::{
    audit,
    context::Core,
    runner::{LeaderLoop, Pacing, StepError},
    sources,
};

/// A recovery can require new keys for the audit log without changing the cluster object.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct InitialKeys(pub(crate) Arc<Core>);

impl LeaderLoop for InitialKeys {
    const NAME: &'static str = "creating the audit log, sealing, and login keys";
    // Changes aren't audited until the log starts, so retries don't slow down.
    const PACING: Pacing = Pacing::retrying(CHECK_INTERVAL, CHECK_INTERVAL);

    fn is_affected_by(change: &Change) -> bool {
        matches!(change, Change::Cluster { .. })
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        // The log starts first, so that it records the creation of the other keys.
        let started = audit::start_if_due(&self.0).await;
        let created = sources::create_keys_if_due(&self.0).await;
        started.and(created).map(|()| until_tick(CHECK_INTERVAL))
    }
}
