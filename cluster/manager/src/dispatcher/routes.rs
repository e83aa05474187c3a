//! Decides when to record the routes that a node reports.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use waxseal_cluster::{RELEASE_0_6_LEVEL, State, objects::HostRoutes};

/// Number of changes that are recorded without delay.
const BURST: u32 = 8;
/// Interval between writes for a node whose routes keep changing, as on a host that creates a
/// bridge for each build.
const WRITE_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the routes to record, or `None` if the state already has them or can't store them yet.
pub(super) fn changed(state: &State, node_id: &str, reported: &HostRoutes) -> Option<HostRoutes> {
    let routes = reported.sanitized();
    (state.feature_level() >= RELEASE_0_6_LEVEL && state.node(node_id)?.routes != routes.routes)
        .then_some(routes)
}

/// Limits how often a session's routes are written. Holds the time at which a full burst is
/// available again.
#[derive(Debug, Default)]
pub(super) struct WriteLimit(Mutex<Option<Instant>>);

impl WriteLimit {
    /// Counts a write, unless it has to wait for a later heartbeat.
    pub(super) fn allows(&self, now: Instant) -> bool {
        let mut refilled = self.0.lock();
        let next = refilled.map_or(now, |at| at.max(now)) + WRITE_INTERVAL;
        let is_allowed = next <= now + WRITE_INTERVAL * BURST;
        if is_allowed {
            *refilled = Some(next);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_that_keep_changing_are_written_once_a_minute() {
        let (limit, start) = (WriteLimit::default(), Instant::now());
        let heartbeats = (0..200).step_by(5);
        let written = heartbeats.filter(|at| limit.allows(start + Duration::from_secs(*at)));
        assert_eq!(
            Vec::from_iter(written),
            [0, 5, 10, 15, 20, 25, 30, 35, 60, 120, 180]
        );
    }
}
