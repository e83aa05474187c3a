//! Measures the time during which this manager was able to receive heartbeats.
//!
//! A paused process (SIGSTOP, a debugger, swapping, or a suspended host) receives no heartbeats
//! while the clock keeps running, and would wrongly mark its nodes as down. So a node's silence is
//! measured only while this process is running. After a pause, nodes get the same grace period as
//! after a leader change.

use std::{
    fs,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use waxseal_raft::ticks::next_tick;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A gap this long between checks means that the process was paused.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(2);
const LOGGED_PAUSE: Duration = Duration::from_secs(5);

/// A clock that only advances while this process is running.
#[derive(Debug)]
pub(crate) struct AwakeClock(Mutex<State>);

#[derive(Debug)]
struct State {
    attended: Duration,
    looked: Instant,
    /// The value of `attended` at the latest pause.
    paused_at: Option<Duration>,
}

impl AwakeClock {
    pub(crate) fn new(now: Instant) -> AwakeClock {
        AwakeClock(Mutex::new(State {
            attended: Duration::ZERO,
            looked: now,
            paused_at: None,
        }))
    }

    /// Returns how long this process has run since the clock was created, excluding pauses.
    pub(crate) fn now(&self) -> Duration {
        self.at(Instant::now())
    }

    /// Advances the clock. The first call after a pause detects it, before any node is marked down.
    fn at(&self, now: Instant) -> Duration {
        let mut state = self.0.lock();
        let passed = now.saturating_duration_since(state.looked);
        state.looked = state.looked.max(now);
        if passed <= PAUSE_THRESHOLD {
            state.attended += passed;
            return state.attended;
        }
        state.paused_at = Some(state.attended);
        // Make sure that times after the pause compare as later.
        state.attended += CHECK_INTERVAL;
        let attended = state.attended;
        drop(state);
        log_pause(passed);
        attended
    }

    /// Returns true if there has been a pause since `then`, a value from [`AwakeClock::now`].
    pub(crate) fn was_interrupted_since(&self, then: Duration) -> bool {
        let paused_at = self.0.lock().paused_at;
        paused_at.is_some_and(|paused_at| paused_at >= then)
    }

    /// Records that the host was suspended. [`Instant`] doesn't advance during suspend.
    fn record_suspend(&self, slept: Duration) {
        let mut state = self.0.lock();
        state.paused_at = Some(state.attended);
        drop(state);
        log_pause(slept);
    }

    /// Watches for pauses until `stopped` is canceled.
    pub(crate) async fn keep(&self, stopped: CancellationToken) {
        let keeping = async {
            let mut before = (uptime(), Instant::now());
            loop {
                next_tick(CHECK_INTERVAL).await;
                let now = (uptime(), Instant::now());
                self.at(now.1);
                if let (Some(then), Some(up)) = (before.0, now.0) {
                    let ran = now.1.saturating_duration_since(before.1);
                    let slept = up.saturating_sub(then).saturating_sub(ran);
                    if slept > PAUSE_THRESHOLD {
                        self.record_suspend(slept);
                    }
                }
                before = now;
            }
        };
        stopped.run_until_cancelled(keeping).await;
    }
}

fn log_pause(pause: Duration) {
    if pause < LOGGED_PAUSE {
        tracing::debug!(?pause, "this manager was paused briefly");
        return;
    }
    tracing::warn!(
        seconds = pause.as_secs(),
        "this manager was paused because its process was stopped or the host was suspended or \
         overloaded; nodes get extra time to reconnect"
    );
}

/// Returns the time since the host booted, including time spent suspended.
fn uptime() -> Option<Duration> {
    let text = fs::read_to_string("/proc/uptime").ok()?;
    let seconds = text.split_whitespace().next()?.parse().ok()?;
    Duration::try_from_secs_f64(seconds).ok()
}

pub(crate) fn signed(duration: Duration) -> ::time::Duration {
    ::time::Duration::try_from(duration).unwrap_or(::time::Duration::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_does_not_count_as_silence_of_nodes() {
        let begin = Instant::now();
        let after = |millis| begin + Duration::from_millis(millis);
        let awake_clock = AwakeClock::new(begin);
        let before = awake_clock.at(after(1_500));
        assert_eq!(before, Duration::from_millis(1_500));
        assert!(!awake_clock.was_interrupted_since(before));
        let woken = awake_clock.at(after(26_500));
        assert_eq!(woken, Duration::from_millis(2_000));
        assert!(awake_clock.was_interrupted_since(before));
        assert!(!awake_clock.was_interrupted_since(woken), "heard since");
        assert_eq!(awake_clock.at(after(27_500)), Duration::from_millis(3_000));
    }

    #[test]
    fn sleep_of_the_host_counts_as_a_pause() {
        let awake_clock = AwakeClock::new(Instant::now());
        let before = awake_clock.now();
        awake_clock.record_suspend(Duration::from_hours(1));
        assert!(awake_clock.was_interrupted_since(before));
        assert!(uptime().is_some_and(|uptime| !uptime.is_zero()));
    }
}
