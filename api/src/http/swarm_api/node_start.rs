//! Delays requests while the node loads its state from disk.
//!
//! The socket starts serving before the state is loaded. Without this delay, a manager would report
//! to its first clients that it is a worker or not in a swarm.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// Time after server startup at which requests stop waiting for the node.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Paths that don't depend on node startup, or that report its progress.
const STARTUP_EXEMPT_PATHS: [&str; 4] = [
    "/_ping",
    "/version",
    "/waxseal/v1/healthz",
    "/waxseal/v1/status",
];

/// Tracks the local node's startup.
pub(crate) struct NodeStart {
    ended: CancellationToken,
    deadline: Instant,
}

impl NodeStart {
    /// `ended` is canceled when startup finishes, whether or not it succeeded.
    pub(crate) fn new(ended: CancellationToken) -> NodeStart {
        NodeStart {
            ended,
            deadline: Instant::now() + START_TIMEOUT,
        }
    }

    /// Returns a future to await if a request for the unversioned `path` must wait.
    pub(crate) fn wait(&self, path: &str) -> Option<impl Future<Output = ()> + Send + use<>> {
        if self.ended.is_cancelled() || STARTUP_EXEMPT_PATHS.contains(&path) {
            return None;
        }
        let ended = timeout_at(self.deadline, self.ended.clone().cancelled_owned());
        // Boxed, so that the futures of all later requests stay small.
        Some(Box::pin(async move {
            // After the deadline, let the route report the node's state.
            let _ = ended.await;
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_wait_for_the_start_but_probes_do_not() {
        let ended = CancellationToken::new();
        let start = NodeStart::new(ended.clone());
        assert!(start.wait("/_ping").is_none());
        assert!(start.wait("/waxseal/v1/healthz").is_none());
        let mut waiting = std::pin::pin!(start.wait("/services").unwrap());
        assert!(waiting.as_mut().now_or_never().is_none());
        ended.cancel();
        assert!(waiting.now_or_never().is_some());
        assert!(start.wait("/services").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_that_hangs_delays_requests_only_once() {
        let began = Instant::now();
        let start = NodeStart::new(CancellationToken::new());
        for _ in 0..3 {
            start.wait("/info").unwrap().await;
            assert_eq!(began.elapsed(), START_TIMEOUT);
        }
    }
}
