//! Notices that the engine is away, and reports its tasks as failed: nobody else would, as the node
//! itself is well.

use std::{mem, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use waxseal_ca::Clock;
use waxseal_cluster::{
    objects::{TaskState, TaskStatus},
    timestamp,
};

use crate::context::{GateContext, START_TIMEOUT};

/// Interval between checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Silence after which an engine is away: three heartbeats.
const TIMEOUT: Duration = Duration::from_secs(16);
/// Time between two checks from which on it was this process that did not run. A shorter pause leaves
/// the engine's session open, and enough of [`TIMEOUT`] for its next heartbeat.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(5);

/// Watches the engine. Never returns.
pub(crate) async fn watch(context: Arc<GateContext>, clock: Arc<dyn Clock>) {
    let mut checked = Instant::now();
    loop {
        sleep(INTERVAL).await;
        let now = Instant::now();
        if now - mem::replace(&mut checked, now) > PAUSE_THRESHOLD {
            // The engine could not be heard, and has to find the gate again as after a restart.
            *context.heard.lock() = now + START_TIMEOUT;
        }
        let silent_for = now.saturating_duration_since(*context.heard.lock());
        if context.node_id().is_empty() || silent_for < TIMEOUT {
            continue;
        }
        if context.status.borrow().description.is_some() {
            tracing::warn!("the Docker Engine of this host does not answer; its tasks have failed");
            context.disconnect();
        }
        context.statuses.fail_all(&TaskStatus {
            timestamp: Some(timestamp(clock.now())),
            state: TaskState::Failed.into(),
            message: "the Docker Engine of this node is away".to_owned(),
            err: "the Docker Engine does not answer".to_owned(),
            ..TaskStatus::default()
        });
    }
}
