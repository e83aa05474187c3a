//! Stops a task with its own signal and grace period.

use std::time::Duration;

use tokio::time;
use tracing::warn;
use waxseal_native::Exit;

use crate::tasks::native::{
    executor::{Execution, Found},
    task::RETRY_INTERVAL,
};

/// How long to wait past the grace period. SIGKILL has been sent by then, but a process that is
/// stuck in the kernel may never exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Grace period to assume if the task's spec is unavailable and its shim didn't record one.
const UNKNOWN_GRACE: Duration = Duration::from_mins(2);

impl Found {
    /// Stops the task if it's running, and waits until it exits or the stop timeout expires. Use
    /// this when the node's agent isn't running.
    pub async fn stop(&self, task_id: &str) {
        if let Found::Running(execution) = self {
            let stopping = stop_and_wait(&**execution, task_id);
            let stopped = time::timeout(stop_timeout(execution.grace()), stopping).await;
            if stopped.is_err() {
                warn!(
                    task = task_id,
                    "a task is still running after its grace period"
                );
            }
        }
    }
}

/// Returns how long to wait for a task to stop before treating it as stuck.
pub(super) fn stop_timeout(grace: Option<Duration>) -> Duration {
    grace.unwrap_or(UNKNOWN_GRACE).saturating_add(KILL_TIMEOUT)
}

/// Sends a stop request and waits for the task to exit. Retries until the shim accepts the request.
pub(super) async fn stop_and_wait(execution: &dyn Execution, task_id: &str) -> Exit {
    let asking = async {
        while let Err(error) = execution.stop().await {
            warn!(task = task_id, %error, "failed to stop a task, retrying");
            time::sleep(RETRY_INTERVAL).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        exit = execution.wait() => exit,
        exit = asking => exit,
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, io};

    use futures::future::BoxFuture;

    use super::*;

    /// A task that never exits, with its recorded grace period.
    struct Stuck(Option<Duration>);

    impl Execution for Stuck {
        fn pid(&self) -> u32 {
            0
        }

        fn wait(&self) -> BoxFuture<'_, Exit> {
            Box::pin(pending())
        }

        fn stop(&self) -> BoxFuture<'_, io::Result<()>> {
            Box::pin(async { Ok(()) })
        }

        fn grace(&self) -> Option<Duration> {
            self.0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_a_stuck_task_times_out_after_its_grace_period() {
        for (grace, seconds) in [(Some(Duration::from_hours(1)), 3610), (None, 130)] {
            let began = time::Instant::now();
            Found::Running(Box::new(Stuck(grace))).stop("task").await;
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
