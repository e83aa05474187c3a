//! Classifies what has happened to a task. Updates, rollouts, and findings all use this result.

use time::Duration;

use super::{
    task::status_time,
    times::{clamped_duration, opt_date_time},
};
use crate::{
    objects::{ExitHealth, Task, TaskState, restart_policy::Condition},
    observed_state,
};

/// A program that ran for this long before it exited with 0 was probably a server.
pub(super) const SERVER_RUN_TIME: Duration = Duration::HOUR;
/// With a longer restart delay than the default, a program that exits with 0 runs periodically.
const DEFAULT_DELAY: Duration = Duration::seconds(5);
/// The exit codes that Docker Engine records for a container that it couldn't start. A stock
/// engine reports nothing else that distinguishes this from a crash.
const START_FAILURES: [i32; 3] = [126, 127, 128];

/// What has happened to a task, according to its status alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The task is starting or running.
    Live,
    /// The managers stopped the task, or gave up on its node.
    Stopped,
    /// The engine, the node, or the image failed, or someone stopped the container.
    Lost,
    /// The program exited with an error, was killed because it was unhealthy, or couldn't start
    /// because of its data.
    Crashed,
    /// The engine stopped an unhealthy container, whose program then exited with 0.
    Unhealthy,
    Completed,
}

pub(super) fn outcome(task: &Task) -> Outcome {
    let code = task.status().container().exit_code;
    let is_known = task.running_since.is_some() || exit_health(task) != ExitHealth::Unknown;
    let has_started = is_known || !START_FAILURES.contains(&code);
    match observed_state(task) {
        TaskState::Complete if exit_health(task) == ExitHealth::Unhealthy => Outcome::Unhealthy,
        _ if exit_health(task) == ExitHealth::Stopped => Outcome::Lost,
        TaskState::Complete => Outcome::Completed,
        _ if exit_health(task) == ExitHealth::BadData => Outcome::Crashed,
        TaskState::Failed if code > 0 && has_started => Outcome::Crashed,
        TaskState::Failed | TaskState::Rejected => Outcome::Lost,
        state if state <= TaskState::Running => Outcome::Live,
        _ => Outcome::Stopped,
    }
}

/// Returns true if a task was running until something outside it, such as a reboot, ended it.
pub fn was_interrupted(task: &Task) -> bool {
    outcome(task) == Outcome::Lost && task.running_since.is_some()
}

pub(super) fn exit_health(task: &Task) -> ExitHealth {
    task.status().exit_health()
}

/// Returns how long a task that has ended was running.
pub(super) fn run_time(task: &Task) -> Duration {
    let times = status_time(task).zip(opt_date_time(task.running_since.as_ref()));
    times.map_or(Duration::ZERO, |(end, start)| end - start)
}

/// Returns the delay before a task that exited with 0 is restarted, if it is.
pub(super) fn restart_delay(task: &Task) -> Option<Duration> {
    let Some(policy) = &task.spec().restart else {
        return Some(Duration::ZERO);
    };
    let delay = policy
        .delay
        .as_ref()
        .map_or(Duration::ZERO, clamped_duration);
    (policy.condition() == Condition::Any).then_some(delay)
}

/// An exit with 0 is a failure too if the program was meant to keep running. Many servers exit with
/// 0 when their engine stops them.
pub(super) fn has_failed(task: &Task) -> bool {
    let health = task.status().exit_health();
    match (observed_state(task), restart_delay(task)) {
        (TaskState::Failed | TaskState::Rejected, _) => true,
        (TaskState::Complete, delay) => {
            matches!(health, ExitHealth::Unhealthy | ExitHealth::Stopped)
                || delay.map_or(run_time(task) >= SERVER_RUN_TIME, |duration| {
                    duration <= DEFAULT_DELAY
                })
                || !task.endpoint().ports.is_empty()
        }
        _ => false,
    }
}
