//! Explains why a service is missing a task, and how to fix that.

use waxseal_api_types::findings::Finding;
use waxseal_cluster::{
    State,
    objects::{ExitHealth, Service, Task},
    plan::{Outcome, ShortfallCause, has_health_check, outcome, task_error, was_interrupted},
    service_name, shell_word,
    versions::{held_version, objects_of},
};
use waxseal_secrets::Kind;

use super::obstacles;
use crate::health::{Inputs, Refine, secrets::roll_back};

/// The exit code of a program that was killed with SIGKILL.
const KILLED: i32 = 137;

pub(super) struct Explanation<'a> {
    /// A clause such as "a task failed: non-zero exit (1)".
    pub(super) reason: String,
    action: String,
    /// The secret or config to roll back, which takes precedence over the action.
    rejected: Option<(Kind, &'a str)>,
}

impl Explanation<'_> {
    /// Adds the fix to a finding about the service.
    pub(super) fn fix(self, found: Finding, service: &Service) -> Finding {
        match self.rejected {
            Some((kind, name)) => roll_back(found, kind, name),
            None => (found.fix(self.action)).inspect(&["service", "ps", service_name(service)]),
        }
    }
}

pub(super) fn explain<'a>(
    inputs: &Inputs,
    state: &'a State,
    service: &Service,
    cause: ShortfallCause<'a>,
) -> Explanation<'a> {
    use ShortfallCause::{
        Ended, Failing, Finished, Restarting, Stalled, Starting, Unscheduled, Unstable,
    };
    let name = shell_word(service_name(service));
    let restart = format!("to restart all of its tasks, run waxseal service update --force {name}");
    let mut rejected = None;
    let (reason, action) = match cause {
        Starting => (
            "a task is starting".into(),
            "wait for the task to start".into(),
        ),
        Stalled => (
            "a task is taking too long to start".into(),
            "make sure that the task's node can pull the image, and that the health check can pass"
                .into(),
        ),
        Finished => ("a task has exited with 0".into(), restart),
        Ended => (
            "its restart policy doesn't replace a task that has stopped".into(),
            restart,
        ),
        Unscheduled(task, obstacle) => {
            let (reason, action) =
                obstacles::explain(inputs, state, service, obstacle, task_error(task));
            (format!("a task can't be scheduled: {reason}"), action)
        }
        Failing(task) | Restarting(task) | Unstable(task) => {
            rejected = rejected_value(state, task);
            let event = match cause {
                Failing(_) if was_interrupted(task) => {
                    "was stopped from outside, such as by a reboot"
                }
                Failing(_) => "failed",
                _ => "is running again, but it keeps failing",
            };
            (
                format!("a task {event}: {}", task_error(task)),
                repair(state, task, &name),
            )
        }
    };
    Explanation {
        reason,
        action,
        rejected,
    }
}

/// Returns what to do about a task that has failed. `name` is its service's name.
fn repair(state: &State, task: &Task, name: &str) -> String {
    let logs = format!("waxseal service logs {name}");
    let (status, spec) = (task.status(), task.spec());
    // A stock engine doesn't report whether a container was unhealthy, or was stopped.
    let is_unexplained = status.exit_health() == ExitHealth::Unknown;
    let code = status.container().exit_code;
    match outcome(task) {
        _ if was_interrupted(task) => {
            "wait for the task's replacement; if it doesn't start, check its node".to_owned()
        }
        Outcome::Unhealthy { .. } => format!(
            "find out why the health check fails (see {logs}, and the check's output in docker \
             inspect for the container); then correct the program or the check, or give a slow \
             program a longer --health-start-period"
        ),
        Outcome::Completed if is_unexplained && has_health_check(state, task) => format!(
            "check whether the health check fails, because this task's engine doesn't report that; \
             otherwise, correct the service so that its program keeps running (see {logs})"
        ),
        Outcome::Completed if task.endpoint().ports.is_empty() => format!(
            "correct the service so that its program keeps running (see {logs}); if the program is \
             meant to exit, create a job with --mode replicated-job instead"
        ),
        Outcome::Completed => {
            format!("correct the service so that its program keeps running (see {logs})")
        }
        Outcome::Crashed if code == KILLED && spec.resources().limits().memory_bytes > 0 => {
            format!(
                "the program was killed, so check whether it needs more memory than the service's \
             --limit-memory allows; otherwise, correct the error in {logs}"
            )
        }
        Outcome::Crashed if code > 128 && is_unexplained => format!(
            "if the task's host or engine restarted, wait for a new task; otherwise, correct the \
             error in {logs}, and update the service"
        ),
        Outcome::Crashed if code > 0 => {
            format!("correct the error in {logs}, and update the service")
        }
        _ => "correct the cause of that error, and update the service".to_owned(),
    }
}

/// Returns the secret or config whose current version the task has, if that version was rejected.
pub(super) fn rejected_value<'a>(state: &'a State, task: &'a Task) -> Option<(Kind, &'a str)> {
    objects_of(task).find_map(|object| {
        let current = state.history(object)?.current()?;
        let name = state.payload_annotations(object)?.name.as_str();
        (current.is_rejected() && held_version(task, object.id) == current.number)
            .then_some((object.kind, name))
    })
}
