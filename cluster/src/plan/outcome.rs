//! Classifies what has happened to a task. Updates, rollouts, and findings all use this result.

use time::{Duration, OffsetDateTime};

use super::{
    task::{exited_on_its_own, running_since, status_time},
    times::clamped_duration,
};
use crate::{
    objects::{ExitHealth, HealthConfig, Task, TaskState, restart_policy::Condition},
    observed_state,
};

/// A program that ran for this long before it exited with 0 was probably a server.
pub(super) const SERVER_RUN_TIME: Duration = Duration::HOUR;
/// With a longer restart delay than the default, a program that exits with 0 runs periodically.
const DEFAULT_DELAY: Duration = Duration::seconds(5);
/// Added to twice the longest failed run, because even very short runs vary in length.
const RECOVERY_MARGIN: Duration = Duration::seconds(5);
/// The exit codes that Docker Engine records for a container that it couldn't start. On a stock
/// engine, only the text of the error distinguishes this from a crash.
const START_FAILURES: [i32; 3] = [126, 127, 128];

/// What has happened to a task, according to its status alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The task is starting or running.
    Live,
    /// The managers stopped the task, or gave up on its node.
    Stopped,
    /// The engine, the node, or the image failed, or someone stopped the container.
    Lost,
    /// The program exited with an error, or couldn't start because of its data.
    Crashed,
    /// The engine stopped the container because its health check failed.
    Unhealthy {
        /// True if the program then exited with 0.
        is_clean_exit: bool,
    },
    /// The program exited with 0.
    Completed,
}

/// Classifies a task.
pub fn outcome(task: &Task) -> Outcome {
    let code = task.status().container().exit_code;
    let is_known = task.running_since.is_some() || exit_health(task) != ExitHealth::Unknown;
    let has_run = is_known || !START_FAILURES.contains(&code);
    let is_unhealthy = exit_health(task) == ExitHealth::Unhealthy;
    match observed_state(task) {
        TaskState::Complete if is_unhealthy => Outcome::Unhealthy {
            is_clean_exit: true,
        },
        TaskState::Failed if is_unhealthy && code > 0 => Outcome::Unhealthy {
            is_clean_exit: false,
        },
        _ if exit_health(task) == ExitHealth::Stopped => Outcome::Lost,
        TaskState::Complete => Outcome::Completed,
        _ if exit_health(task) == ExitHealth::BadData => Outcome::Crashed,
        TaskState::Failed if code > 0 && has_run => Outcome::Crashed,
        TaskState::Failed | TaskState::Rejected => Outcome::Lost,
        state if state <= TaskState::Running => Outcome::Live,
        _ => Outcome::Stopped,
    }
}

/// Returns the error that ended a task, or that keeps it from starting.
pub fn task_error(task: &Task) -> &str {
    match (outcome(task), task.status().err.as_str()) {
        // The node explains the exit if the health check may have lacked the task's variables.
        (Outcome::Unhealthy { .. }, error) if error.is_empty() || task.variables.is_empty() => {
            "its container became unhealthy"
        }
        (_, "") if exited_with_0(task) => "its program exited with 0",
        (_, "") => "the node gave no reason",
        (_, error) => error.trim_start_matches("task: "),
    }
}

/// Returns true if a task was running until something outside it, such as a reboot, ended it.
pub fn was_interrupted(task: &Task) -> bool {
    outcome(task) == Outcome::Lost && task.running_since.is_some()
}

/// Returns true if a task's program may have run, even if it was never reported as running.
pub(super) fn has_started(task: &Task) -> bool {
    let has_run = match outcome(task) {
        Outcome::Live => observed_state(task) >= TaskState::Starting,
        Outcome::Crashed | Outcome::Unhealthy { .. } | Outcome::Completed => true,
        Outcome::Stopped | Outcome::Lost => task.running_since.is_some(),
    };
    has_run && !task.node_id.is_empty()
}

pub(super) fn exit_health(task: &Task) -> ExitHealth {
    task.status().exit_health()
}

/// Returns how long a task that has ended was running.
pub(super) fn run_time(task: &Task) -> Duration {
    run_time_until(task, status_time(task))
}

/// Returns how long a task had been running at `end`, or zero if it never ran.
pub(super) fn run_time_until(task: &Task, end: Option<OffsetDateTime>) -> Duration {
    let times = end.zip(running_since(task));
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

/// Returns how long the health check in a task's spec can take to fail, or zero if there is none.
pub(super) fn declared_check_time(task: &Task) -> Duration {
    let declared = task.spec().container().healthcheck.as_ref();
    declared.map_or(Duration::ZERO, HealthConfig::time_to_fail)
}

/// Returns true if a task has a health check, and its engine doesn't report whether that ended it.
pub fn may_have_been_unhealthy(task: &Task) -> bool {
    exit_health(task) == ExitHealth::Unknown && !declared_check_time(task).is_zero()
}

/// Unlike [`Outcome::Completed`], this includes a program that exited with 0 because its container
/// was stopped or became unhealthy.
pub(super) fn exited_with_0(task: &Task) -> bool {
    observed_state(task) == TaskState::Complete
}

/// Returns true if a task exited with 0, and its program wasn't meant to keep running.
pub(super) fn has_finished_work(task: &Task) -> bool {
    exited_with_0(task) && !has_failed(task)
}

/// An exit with 0 is a failure too if the program was meant to keep running. Many servers exit with
/// 0 when their engine stops them.
pub(super) fn has_failed(task: &Task) -> bool {
    let is_server = || {
        let is_long = run_time(task) >= SERVER_RUN_TIME;
        restart_delay(task).map_or(is_long, |delay| delay <= DEFAULT_DELAY)
            || !task.endpoint().ports.is_empty()
    };
    exited_on_its_own(task) && (outcome(task) != Outcome::Completed || is_server())
}

/// Returns how long a task must run to show that its replica has recovered from failures, given the
/// longest time that a failed task ran. If the failed tasks never passed their health check, passing
/// it once is enough.
pub(super) fn recovery_time(longest_run: Duration, has_health_check: bool) -> Duration {
    if longest_run.is_zero() && has_health_check {
        Duration::NANOSECOND
    } else {
        longest_run.saturating_mul(2) + RECOVERY_MARGIN
    }
}
