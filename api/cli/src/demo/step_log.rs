//! Runs the demo's steps, and prints each one with its result and duration.

use std::{future::Future, time::Duration};

use tokio::time::{Instant, timeout};

use crate::{
    failure::Failure,
    output::{self, shown},
    wait::Wait,
};

const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Shorter than a step's timeout, so that the error can name the condition that wasn't met.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct StepLog {
    began: Instant,
    number: u32,
    title: &'static str,
}

impl StepLog {
    pub(super) fn begin() -> StepLog {
        StepLog {
            began: Instant::now(),
            number: 0,
            title: "begin",
        }
    }

    /// Runs a step and prints its result. `command` is what you would type on a real host.
    pub(super) async fn step<T>(
        &mut self,
        title: &'static str,
        command: &str,
        work: impl Future<Output = Result<Outcome<T>, Failure>>,
    ) -> Result<T, Failure> {
        self.number += 1;
        self.title = title;
        output::line(format!("{:>2}. {title}", self.number))?;
        output::line(format!("      $ {command}"))?;
        let began = Instant::now();
        let outcome = timeout(STEP_TIMEOUT, work).await.map_err(|_| {
            Failure::refused(format!("timed out after {} s", STEP_TIMEOUT.as_secs()))
        })??;
        for line in outcome.lines.iter().filter(|line| !line.is_empty()) {
            output::line(format!("      {}", shown(line)))?;
        }
        output::line(format!("      done in {}", seconds(began.elapsed())))?;
        Ok(outcome.value)
    }

    /// Adds the current step's number and title to a failure.
    pub(super) fn failed(&self, failure: Failure) -> Failure {
        let message = format!("step {} ({}): {}", self.number, self.title, failure.message);
        Failure { message, ..failure }
    }

    pub(super) fn end(&self) -> Result<(), Failure> {
        output::line(format!(
            "Finished all {} steps in {}",
            self.number,
            seconds(self.began.elapsed())
        ))
    }
}

fn seconds(span: Duration) -> String {
    format!("{:.2} s", span.as_secs_f64())
}

/// A step's return value and the lines to print for it.
pub(super) struct Outcome<T> {
    value: T,
    lines: Vec<String>,
}

impl<T> Outcome<T> {
    pub(super) fn new(value: T, lines: impl IntoIterator<Item = String>) -> Outcome<T> {
        Outcome {
            value,
            lines: lines.into_iter().collect(),
        }
    }
}

impl Outcome<()> {
    pub(super) fn line(line: impl Into<String>) -> Outcome<()> {
        Outcome::new((), [line.into()])
    }
}

/// Calls `check` until it succeeds. `Ok(Err(_))` means "not yet" and describes the current state.
pub(super) async fn poll_until<T>(
    goal: &str,
    mut check: impl AsyncFnMut() -> Result<Result<T, String>, Failure>,
) -> Result<T, Failure> {
    let wait = Wait::new(goal, Some(POLL_TIMEOUT)).every(POLL_INTERVAL);
    wait.quiet(true)
        .until(async |wait| Ok(check().await?.map_err(|state| wait.note(state)).ok()))
        .await
}
