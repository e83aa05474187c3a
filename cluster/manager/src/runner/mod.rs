//! Schedules the leader's control loops. Each loop decides what to do, and the runner decides when:
//! it handles wake-ups, pacing, retries, and cancellation, and reports persistent failures.

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use waxseal_cluster::{Backoff, Change, chain_text};
use waxseal_raft::MembershipError;

use crate::error::ProposeError;

/// How long a loop must fail before it is reported. Elections take much less time.
const PERSISTENT_AFTER: Duration = Duration::from_secs(30);

/// A control loop on the leader that has failed continuously for at least 30 seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailingLoop {
    /// What the loop does, such as "scheduling tasks".
    pub name: &'static str,
    /// The most recent error.
    pub error: String,
    /// Time since the first of the consecutive failures.
    pub failing_for: Duration,
}

/// Work that the leader repeats for as long as it is the leader.
pub(crate) trait LeaderLoop: Send + 'static {
    /// What the loop does, in an operator's words. It must fit into "the leader is not ...".
    const NAME: &'static str;
    const PACING: Pacing;

    /// Returns true if `change` should start a step early. This isn't called for the commands that
    /// [`crate::ChangeFeed::subscribe`] omits.
    fn is_affected_by(change: &Change) -> bool;

    /// Does the work that is due, and returns how long to wait if nothing changes.
    ///
    /// The future is dropped when leadership is lost, so the next leader must be able to resume
    /// from any `await`.
    fn step(&mut self) -> impl Future<Output = Result<Duration, StepError>> + Send;

    /// Returns the signal that starts a step early. Override this to wake the loop for events that
    /// aren't changes to the state.
    fn wake_signal(&self) -> Arc<Notify> {
        Arc::default()
    }

    /// Returns the part of the last step's duration that determines the pause after it.
    fn paced_time(&self, step_time: Duration) -> Duration {
        step_time
    }
}

/// The limits on when a loop's steps start.
pub(crate) struct Pacing {
    /// Delay before the first step.
    pub(crate) start_delay: Duration,
    /// Ratio of the pause after a step to that step's duration. Changes don't end the pause, so a
    /// flood of changes can't monopolize the CPU and the state lock.
    pub(crate) pause_factor: u32,
    pub(crate) min_pause: Duration,
    /// Keeps one stalled step from delaying later steps.
    pub(crate) max_pause: Duration,
    /// If true, the pause is part of the wait for the next step. Otherwise, it comes first.
    pub(crate) wait_includes_pause: bool,
    /// How long to wait after failed steps if nothing changes.
    pub(crate) retry: Backoff,
}

impl Pacing {
    /// Starts immediately, doesn't pause, and retries after delays from `first` to `max`.
    pub(crate) const fn retrying(first: Duration, max: Duration) -> Pacing {
        Pacing {
            start_delay: Duration::ZERO,
            pause_factor: 0,
            min_pause: Duration::ZERO,
            max_pause: Duration::ZERO,
            wait_includes_pause: false,
            retry: Backoff::new(first, max),
        }
    }

    /// Waits for `interval` before the first step and after a failure.
    pub(crate) const fn periodic(interval: Duration) -> Pacing {
        Pacing {
            start_delay: interval,
            ..Pacing::retrying(interval, interval)
        }
    }

    fn pause_after(&self, work: Duration) -> Duration {
        let pause = work.saturating_mul(self.pause_factor);
        pause.clamp(self.min_pause, self.max_pause)
    }
}

/// The reason why a step must be tried again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error("failed to get random bytes for {0}")]
    Random(&'static str),
    #[error("the managers did not store {0} in time")]
    Timeout(&'static str),
}

impl StepError {
    /// Returns true if an election or a concurrent change can cause this error in a healthy
    /// cluster.
    fn is_routine(&self) -> bool {
        use ProposeError::{NoLeader, Refused, Unknown};
        matches!(
            self,
            StepError::Propose(NoLeader | Unknown | Refused(_))
                | StepError::Membership(MembershipError::NotLeader | MembershipError::Stopped)
        )
    }
}

/// Runs the loops for one term of leadership.
pub(crate) struct Runner {
    loops: Vec<Arc<LoopState>>,
    tasks: TaskTracker,
    /// Canceled when this manager loses leadership.
    stopped: CancellationToken,
}

struct LoopState {
    name: &'static str,
    is_affected_by: fn(&Change) -> bool,
    due: Arc<Notify>,
    /// `None` if the last step succeeded.
    failure: Mutex<Option<Failure>>,
}

/// Consecutive failed steps.
struct Failure {
    since: Instant,
    last_error: String,
    is_logged_as_persistent: bool,
}

impl Runner {
    pub(crate) fn new(tasks: TaskTracker, stopped: CancellationToken) -> Runner {
        Runner {
            loops: Vec::new(),
            tasks,
            stopped,
        }
    }

    /// Runs a loop until leadership is lost.
    pub(crate) fn start<L: LeaderLoop>(&mut self, control_loop: L) {
        let state = Arc::new(LoopState {
            name: L::NAME,
            is_affected_by: L::is_affected_by,
            due: control_loop.wake_signal(),
            failure: Mutex::default(),
        });
        self.loops.push(Arc::clone(&state));
        self.spawn(run(control_loop, state));
    }

    /// Runs a task that has its own schedule until leadership is lost.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stopped = self.stopped.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = stopped.cancelled() => {}
                () = task => {}
            }
        });
    }

    /// Wakes the loops that `change` affects.
    pub(crate) fn wake_for(&self, change: &Change) {
        let affected = self.loops.iter().filter(|it| (it.is_affected_by)(change));
        affected.for_each(|it| it.due.notify_one());
    }

    /// Wakes every loop, because changes were missed.
    pub(crate) fn wake_all(&self) {
        self.loops.iter().for_each(|state| state.due.notify_one());
    }

    pub(crate) fn failing_loops(&self) -> Vec<FailingLoop> {
        let failing = self.loops.iter().filter_map(|state| {
            state.failure.lock().as_ref().map(|failure| FailingLoop {
                name: state.name,
                error: failure.last_error.clone(),
                failing_for: failure.since.elapsed(),
            })
        });
        failing
            .filter(|failing_loop| failing_loop.failing_for >= PERSISTENT_AFTER)
            .collect()
    }
}

async fn run<L: LeaderLoop>(mut control_loop: L, state: Arc<LoopState>) {
    let pacing = L::PACING;
    let mut retry = pacing.retry;
    if !pacing.start_delay.is_zero() {
        sleep(pacing.start_delay).await;
    }
    loop {
        let begin = Instant::now();
        let wait = match control_loop.step().await {
            Ok(wait) => {
                state.record_success();
                retry.reset();
                wait
            }
            Err(StepError::Propose(ProposeError::Stopped)) => return,
            Err(error) => {
                state.record_failure(&error);
                retry.advance()
            }
        };
        let pause = pacing.pause_after(control_loop.paced_time(begin.elapsed()));
        let pause_end = Instant::now() + pause;
        let wait = if pacing.wait_includes_pause {
            wait.max(pause)
        } else {
            wait.saturating_add(pause)
        };
        // The pause needs its own timer only after a change.
        if timeout(wait, state.due.notified()).await.is_ok() && Instant::now() < pause_end {
            sleep_until(pause_end).await;
            // The next step also handles the changes that arrived during the pause.
            state.due.notified().now_or_never();
        }
    }
}

impl LoopState {
    fn record_success(&self) {
        let failure = self.failure.lock().take();
        if failure.is_some_and(|failure| failure.since.elapsed() >= PERSISTENT_AFTER) {
            tracing::info!("the leader is {} again", self.name);
        }
    }

    /// Warns about the first failure unless it is routine, and once more if the failures persist.
    fn record_failure(&self, cause: &StepError) {
        let (name, error) = (self.name, chain_text(cause));
        let mut failure = self.failure.lock();
        let is_first = failure.is_none();
        let failure = failure.get_or_insert_with(|| Failure {
            since: Instant::now(),
            last_error: String::new(),
            is_logged_as_persistent: false,
        });
        let elapsed = failure.since.elapsed();
        if elapsed >= PERSISTENT_AFTER && !failure.is_logged_as_persistent {
            failure.is_logged_as_persistent = true;
            let seconds = elapsed.as_secs();
            tracing::warn!(%error, "{name} has been failing for {seconds} s; still retrying");
        } else if is_first && !cause.is_routine() {
            tracing::warn!(%error, "{name} failed; retrying");
        } else {
            tracing::debug!(%error, "{name} failed; retrying");
        }
        failure.last_error = error;
    }
}
