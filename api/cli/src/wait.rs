//! Waits for a change to take effect. Every polling loop uses [`Wait::until`], which handles failed
//! requests, deadlines, progress output, and Ctrl-C.

use std::{future::pending, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use waxseal_cluster::exact_duration;

use crate::{
    failure::{Exit, Failure},
    flags::duration,
    output::{self, shown},
};

/// The default polling interval, the same as in the Docker CLI.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Without a timeout, how long requests can keep failing. It covers a restart of the daemon.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(2);
/// How long after the deadline a check can still finish.
const LAST_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// The message and exit code for Ctrl-C.
    static ON_INTERRUPT: watch::Sender<(String, Exit)>;
}

/// The flags of every command that waits.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct WaitFlags {
    /// Wait for the change to take effect (the default)
    #[arg(long, conflicts_with = "detach")]
    wait: bool,
    /// Exit immediately instead of waiting
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Maximum time to wait; a timeout doesn't cancel the change
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "detach")]
    pub(crate) timeout: Option<Duration>,
}

impl WaitFlags {
    /// For a command that doesn't wait by default, returns true if the flags ask it to.
    pub(crate) fn is_requested(self) -> bool {
        self.wait || self.timeout.is_some()
    }

    /// Adapts the help to a command that doesn't wait by default.
    pub(crate) fn optional(
        wait: &'static str,
        timeout: &'static str,
    ) -> impl FnMut(clap::Arg) -> clap::Arg {
        move |arg| match arg.get_id().as_str() {
            "wait" => arg.help(wait),
            "detach" => arg.help("Exit immediately instead of waiting (the default)"),
            "timeout" => arg.help(timeout),
            _ => arg,
        }
    }
}

/// Runs a command, and handles Ctrl-C once the command has begun to wait. Until then, the signal
/// keeps its default action, so that it also ends a prompt.
pub(crate) async fn interruptible(
    command: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let (sender, mut latest) = watch::channel((String::new(), Exit::Interrupted));
    let interrupted = async {
        if latest.changed().await.is_err() || tokio::signal::ctrl_c().await.is_err() {
            pending::<()>().await;
        }
        latest.borrow().clone()
    };
    tokio::select! {
        biased;
        (message, exit) = interrupted => {
            if !message.is_empty() {
                output::note(shown(&message));
            }
            Err(Failure::already_reported(exit))
        }
        outcome = ON_INTERRUPT.scope(sender, command) => outcome,
    }
}

/// One wait, with its settings and its progress.
#[derive(Debug)]
pub(crate) struct Wait {
    /// Completes the phrase "timed out waiting for".
    goal: String,
    /// Explains what continues in the background, and how to follow it.
    hint: Option<String>,
    timeout: Option<Duration>,
    interval: Duration,
    is_quiet: bool,
    /// The exit code after Ctrl-C.
    pub(crate) interrupt_exit: Exit,
    /// Replaces the exit code of a request that is still failing at the deadline.
    pub(crate) outage_exit: Option<Exit>,
    /// How long one check can take if there is no timeout.
    pub(crate) check_timeout: Duration,
    started: Instant,
    is_late: bool,
    /// The last progress report.
    state: String,
}

impl Wait {
    pub(crate) fn new(goal: impl Into<String>, timeout: Option<Duration>) -> Wait {
        Wait {
            goal: goal.into(),
            hint: None,
            timeout,
            interval: POLL_INTERVAL,
            is_quiet: false,
            interrupt_exit: Exit::Interrupted,
            outage_exit: None,
            check_timeout: OUTAGE_TIMEOUT,
            started: Instant::now(),
            is_late: false,
            state: String::new(),
        }
    }

    /// Sets the advice that is shown after a timeout or Ctrl-C.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Wait {
        self.hint = Some(hint.into());
        self
    }

    pub(crate) fn every(self, interval: Duration) -> Wait {
        Wait { interval, ..self }
    }

    /// Hides the progress and the failed requests.
    pub(crate) fn quiet(self, is_quiet: bool) -> Wait {
        Wait { is_quiet, ..self }
    }

    /// Calls `check` until it returns a value, or fails with an error that can't heal.
    pub(crate) async fn until<T>(
        mut self,
        check: impl AsyncFnMut(&mut Wait) -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let Some(hint) = self.hint.clone() else {
            return self.poll(check).await;
        };
        // The demo handles signals itself, so it has no such scope.
        let on_interrupt = |message, exit| {
            let _ = ON_INTERRUPT.try_with(|sender| sender.send_replace((message, exit)));
        };
        on_interrupt(format!("stopped waiting; {hint}"), self.interrupt_exit);
        let outcome = self.poll(check).await;
        on_interrupt(String::new(), Exit::Interrupted);
        outcome
    }

    /// Returns true during the last check, which can then explain the timeout itself.
    pub(crate) fn is_late(&self) -> bool {
        self.is_late
    }

    /// Moves the deadline to `timeout` from now, for a wait that ends only if it stalls.
    pub(crate) fn extend(&mut self, timeout: Duration) {
        (self.started, self.timeout, self.is_late) = (Instant::now(), Some(timeout), false);
    }

    /// Reports progress on standard error, unless it is unchanged.
    pub(crate) fn note(&mut self, state: impl AsRef<str>) {
        if self.update(state.as_ref()) {
            output::note(&self.state);
        }
    }

    /// Reports progress on standard output, unless it is unchanged.
    pub(crate) fn line(&mut self, state: impl AsRef<str>) -> Result<(), Failure> {
        if self.update(state.as_ref()) {
            output::line(&self.state)?;
        }
        Ok(())
    }

    /// Returns true if the state needs to be printed.
    fn update(&mut self, state: &str) -> bool {
        let previous = std::mem::replace(&mut self.state, shown(state));
        previous != self.state && !self.is_quiet
    }

    async fn poll<T>(
        &mut self,
        mut check: impl AsyncFnMut(&mut Wait) -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let mut failing_since = None;
        loop {
            let left = self.timeout.unwrap_or(Duration::MAX);
            let left = left.saturating_sub(self.started.elapsed());
            self.is_late = left.is_zero();
            let limit = self.timeout.map_or(self.check_timeout, |_| {
                left.saturating_add(LAST_CHECK_TIMEOUT)
            });
            let checked = timeout(limit, check(self)).await;
            match checked {
                Ok(Ok(Some(value))) => return Ok(value),
                Ok(Ok(None)) if self.is_late => return Err(self.timed_out(None)),
                Ok(Ok(None)) => failing_since = None,
                Ok(Err(failure)) if !failure.is_transient => return Err(failure),
                Ok(Err(failure)) => {
                    if failing_since.is_none() && !self.is_quiet && !self.is_late {
                        output::note(format!("{}; still waiting", shown(&failure.message)));
                    }
                    let failing = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if self.is_late || self.timeout.is_none() && failing >= OUTAGE_TIMEOUT {
                        return Err(self.timed_out(Some(failure)));
                    }
                }
                Err(_) => {
                    let failure = Failure::new(Exit::Unreachable, "the daemon didn't respond");
                    return Err(self.timed_out(Some(failure)));
                }
            }
            sleep(self.interval).await;
        }
    }

    fn timed_out(&self, cause: Option<Failure>) -> Failure {
        let limit = exact_duration(self.timeout.unwrap_or(OUTAGE_TIMEOUT));
        let mut message = format!("timed out after {limit} waiting for {}", self.goal);
        let reason = cause
            .as_ref()
            .map_or(&self.state, |failure| &failure.message);
        if !reason.is_empty() {
            message += &format!(": {reason}");
        }
        let exit = cause.map_or(Exit::Refused, |failure| {
            self.outage_exit.unwrap_or(failure.exit)
        });
        Failure {
            hint: self.hint.clone(),
            ..Failure::new(exit, message)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns the failure, and the whole seconds that the wait took.
    async fn failure_of(
        timeout: Option<Duration>,
        check: impl AsyncFnMut(&mut Wait) -> Result<Option<()>, Failure>,
    ) -> (Failure, u64) {
        let started = Instant::now();
        let outcome = Wait::new("keys", timeout).quiet(true).until(check).await;
        (outcome.unwrap_err(), started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_includes_the_last_progress() {
        let (failure, seconds) = failure_of(Some(MINUTE), async |wait| {
            wait.note("w1, w2");
            Ok(None)
        })
        .await;
        assert_eq!(
            failure.message,
            "timed out after 1m waiting for keys: w1, w2"
        );
        assert_eq!((failure.exit, seconds), (Exit::Refused, 60));
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_ends_the_wait_at_its_deadline_or_after_two_minutes() {
        for (timeout, expected) in [(None, 120), (Some(MINUTE), 60), (Some(5 * MINUTE), 300)] {
            let outage = async |_: &mut Wait| Err(Failure::new(Exit::Locked, "locked").transient());
            let (failure, seconds) = failure_of(timeout, outage).await;
            assert_eq!((failure.exit, seconds), (Exit::Locked, expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_request_does_not_outlast_the_deadline() {
        let (failure, seconds) = failure_of(Some(MINUTE), async |_| pending().await).await;
        assert_eq!((failure.exit, seconds), (Exit::Unreachable, 65));
        let (failure, seconds) = failure_of(None, async |_| pending().await).await;
        assert_eq!((failure.exit, seconds), (Exit::Unreachable, 120));
    }

    #[tokio::test(start_paused = true)]
    async fn progress_can_move_the_deadline() {
        let started = Instant::now();
        let (_, seconds) = failure_of(Some(MINUTE), async |wait| {
            if started.elapsed() <= 2 * MINUTE {
                wait.extend(MINUTE);
            }
            Ok(None)
        })
        .await;
        assert!((179..=180).contains(&seconds), "{seconds}");
    }
}
