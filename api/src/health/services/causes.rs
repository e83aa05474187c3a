//! Explains why a service is missing a task, and how to fix that.

use waxseal_api_types::findings::Finding;
use waxseal_cluster::{
    State,
    objects::{ExitHealth, Service, Task, TaskState, mount},
    plan::{
        Outcome, ShortfallCause, has_health_check, is_host_image, may_have_been_unhealthy,
        obstacle_on_available_nodes, outcome, task_error, was_interrupted,
    },
    service_name, shell_word, task_name,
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
        Ended, Failing, Finished, GaveUp, Restarting, Retrying, Stalled, Starting, Unscheduled,
        Unstable,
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
        Finished(task) if may_have_been_unhealthy(task) => (
            format!("a task has exited with 0{}", place(state, task)),
            repair(state, task, &name),
        ),
        Finished(_) => ("a task has exited with 0".into(), restart),
        Ended => (
            "its restart policy doesn't replace a task that has stopped".into(),
            restart,
        ),
        Unscheduled(task, obstacle) => {
            let explain = |it| obstacles::explain(inputs, state, service, it, task_error(task));
            let (mut reason, mut action) = explain(obstacle);
            let other = (obstacle.unavailable_node())
                .and_then(|_| obstacle_on_available_nodes(state, task));
            if let Some((other_reason, other_action)) = other.map(explain) {
                reason += &format!("; on the other nodes: {other_reason}");
                action += &format!("; to use the other nodes instead, {other_action}");
            }
            let place = place(state, task);
            (
                format!("a task can't be scheduled: {reason}{place}"),
                action,
            )
        }
        Failing(task) | GaveUp(task) | Restarting(task) | Retrying(task) | Unstable(task) => {
            rejected = rejected_value(state, task);
            let mut action = repair(state, task, &name);
            let event = match cause {
                _ if was_interrupted(task) => "was stopped from outside, such as by a reboot",
                GaveUp(_) => {
                    action += &format!(
                        "; the service has reached its restart policy's limit, so {restart}"
                    );
                    "failed"
                }
                Restarting(_) | Unstable(_) => "is running again, but it keeps failing",
                _ => "failed",
            };
            let (error, place) = (task_error(task), place(state, task));
            (format!("a task {event}: {error}{place}"), action)
        }
    };
    Explanation {
        reason,
        action,
        rejected,
    }
}

/// Names a task's node, if it has one.
fn place(state: &State, task: &Task) -> String {
    let node = state.node(&task.node_id);
    node.map_or_else(String::new, |node| {
        format!(" (on node {})", state.node_label(node))
    })
}

/// Returns what to do about a task that has failed. `name` is its service's name.
fn repair(state: &State, task: &Task, name: &str) -> String {
    let logs = format!("waxseal service logs {name}");
    let inspect = format!("docker inspect {} on that node", task_name(task));
    let (status, spec) = (task.status(), task.spec());
    let has_container = !is_host_image(&spec.container().image);
    // A stock engine doesn't report whether a container was unhealthy, or was stopped.
    let is_unexplained = has_container && status.exit_health() == ExitHealth::Unknown;
    let code = status.container().exit_code;
    let has_bind_mount =
        (spec.container().mounts.iter()).any(|it| it.r#type() == mount::Type::Bind);
    let mut steps = Vec::new();
    let mut step = |applies: bool, text: &str| steps.extend(applies.then(|| text.to_owned()));
    match outcome(task) {
        _ if was_interrupted(task) => {
            return "wait for the task's replacement; if it doesn't start, check its node"
                .to_owned();
        }
        Outcome::Unhealthy { .. } => {
            return format!(
                "find out why the health check fails (see {logs}, and the check's output in \
                 {inspect}); then correct the program or the check, or give a slow program a \
                 longer --health-start-period"
            );
        }
        Outcome::Completed => {
            step(
                is_unexplained,
                "if the service or its image has a health check, find out whether it fails, \
                 because this task's engine doesn't report it",
            );
            step(
                true,
                &format!("correct the service so that its program keeps running (see {logs})"),
            );
            step(
                task.endpoint().ports.is_empty() && !has_health_check(state, task),
                "if the program is meant to exit, create a job with --mode replicated-job instead",
            );
        }
        Outcome::Crashed | Outcome::Lost if code > 0 => {
            step(
                is_unexplained && code > 128,
                "if the container was unhealthy, correct the program or its health check; if the \
                 task's host or engine restarted, wait for a new task",
            );
            step(
                true,
                &format!("look for the cause in that error and in {logs}, and correct it"),
            );
            step(
                has_container && (code == KILLED || spec.resources().limits().memory_bytes > 0),
                &format!(
                    "if {inspect} shows OOMKilled, the program needs more memory than its host or \
                     the service's --limit-memory allows"
                ),
            );
        }
        _ => {
            let is_rejected = has_container && status.state() == TaskState::Rejected;
            step(true, "correct the cause of that error");
            step(
                is_rejected && has_bind_mount,
                "if a bind mount's source is missing, create it on that node, or correct the mount",
            );
            step(
                is_rejected,
                &format!(
                    "if the image is missing, check its name and tag, and run docker service \
                     update --image IMAGE {name} (for a private image, run docker login first, and \
                     add --with-registry-auth)"
                ),
            );
        }
    }
    steps.join("; ")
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
