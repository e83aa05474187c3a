//! Detects when the engine is offline and reports its tasks as failed. Nothing else would, because
//! the node itself is still healthy.

use std::{mem, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use waxseal_ca::Clock;
use waxseal_cluster::{
    objects::{TaskState, TaskStatus},
    plan::PLUGIN_ENGINE_OFFLINE,
    timestamp,
};

use crate::context::{GateContext, START_TIMEOUT};

const INTERVAL: Duration = Duration::from_secs(1);
/// The engine is considered offline after this much silence (three heartbeats).
const TIMEOUT: Duration = Duration::from_secs(16);
/// The engine gets no new tasks once its session has been closed for this many checks. A running
/// engine opens a new session sooner.
const CLOSED_CHECKS: u32 = 3;
/// Time for the engine of a stock manager to find the gate. It may have to restart its swarm
/// component first, which it tries only every 30 s.
pub(crate) const ARRIVAL_TIMEOUT: Duration = Duration::from_mins(5);
/// A longer interval between checks means that this process was suspended. After a shorter
/// suspension, the engine's next heartbeat still arrives within [`TIMEOUT`].
const PAUSE_THRESHOLD: Duration = Duration::from_secs(5);

/// Returns true if the engine has closed its session, and hasn't opened another.
pub(crate) fn is_closed(context: &GateContext) -> bool {
    let session = context.session.lock().clone();
    session.is_some_and(|session| session.closed.is_cancelled())
        && context.former_roots().is_empty()
}

/// Watches the engine. Never returns.
pub(crate) async fn watch(context: Arc<GateContext>, clock: Arc<dyn Clock>) {
    let (mut checked, mut is_first_check) = (Instant::now(), true);
    let mut closed_checks = 0;
    loop {
        sleep(INTERVAL).await;
        closed_checks = if is_closed(&context) {
            closed_checks + 1
        } else {
            0
        };
        // After a reboot, the engine stays offline until it opens its first session.
        if context.session.lock().is_some() {
            context.set_limitation(PLUGIN_ENGINE_OFFLINE, closed_checks >= CLOSED_CHECKS);
        }
        let now = Instant::now();
        if now - mem::replace(&mut checked, now) > PAUSE_THRESHOLD {
            // Heartbeats were missed during the pause, so let the engine reconnect as after a
            // restart.
            let mut heard = context.heard.lock();
            *heard = (*heard).max(now + START_TIMEOUT);
        }
        let is_starting =
            mem::take(&mut is_first_check) || context.cluster.borrow().assigned.is_none();
        if is_starting && !context.former_roots().is_empty() {
            // The engine can't move here until this node is running.
            *context.heard.lock() = now + ARRIVAL_TIMEOUT;
        }
        if context.release.lock().is_some() {
            // The engine is moving to a stock manager, so it stops calling the gate.
            *context.heard.lock() = now;
        }
        let silent_for = now.saturating_duration_since(*context.heard.lock());
        let is_lost = !context.node_id().is_empty() && silent_for >= TIMEOUT;
        // An engine that is joining has only been silent because it wasn't a member.
        let is_shown = is_lost && context.joining.lock().is_none();
        (context.status)
            .send_if_modified(|status| mem::replace(&mut status.is_lost, is_shown) != is_shown);
        if !is_lost {
            continue;
        }
        if context.status.borrow().description.is_some() {
            tracing::warn!(
                "this host's Docker Engine is not responding; marking its tasks as failed"
            );
            context.disconnect();
        }
        context.statuses.fail_all(&TaskStatus {
            timestamp: Some(timestamp(clock.now())),
            state: TaskState::Failed.into(),
            message: "this node's Docker Engine is offline".to_owned(),
            err: "the Docker Engine is not responding".to_owned(),
            ..TaskStatus::default()
        });
    }
}
