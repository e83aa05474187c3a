//! The rule for tasks that keep using an old identity certificate.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, date_time,
    objects::{Availability, Service, Task, TaskState},
    observed_state,
    plan::{RestartBlocker, is_wanted, restart_blocker},
    service_name, shell_word, task_name,
};

use super::{Inputs, Refine, finding, subject, time, watch};

pub(super) fn check(inputs: &Inputs, state: &State, due: &[String], findings: &mut Vec<Finding>) {
    let services = watch::services(state, due);
    findings.extend(services.filter_map(|service| unread(inputs, state, service)));
}

/// Reports the task whose certificate expires first, among those that won't be replaced in time.
fn unread(inputs: &Inputs, state: &State, service: &Service) -> Option<Finding> {
    let stale = state.tasks_of_service(&service.id).filter_map(|task| {
        let expiry = date_time(task.status().stale_identity_expiry.as_ref()?)?;
        let blocker = restart_blocker(state, task);
        let is_running = is_wanted(task) && observed_state(task) == TaskState::Running;
        (is_running && (blocker.is_some() || expiry <= inputs.now))
            .then_some((expiry, task, blocker))
    });
    let (expiry, task, blocker) = stale.min_by_key(|(expiry, ..)| *expiry)?;
    let (verb, severity) = if expiry <= inputs.now {
        ("expired", Severity::Critical)
    } else {
        ("expires", Severity::Warning)
    };
    let reason = blocker.map_or_else(
        || "hasn't been replaced yet".to_owned(),
        |blocker| format!("can't be replaced automatically, because {blocker}"),
    );
    let text = format!(
        "task {} hasn't read its renewed certificate, and the one that it read {verb} at {}; the \
         task {reason}",
        task_name(task),
        time(expiry)
    );
    let name = service_name(service);
    let found = finding(Code::IdentityUnread, text).severity(severity);
    let found = found.about(subject("service", &service.id, name));
    Some(with_fix(found, state, task, name, blocker))
}

fn with_fix(
    found: Finding,
    state: &State,
    task: &Task,
    service: &str,
    blocker: Option<RestartBlocker>,
) -> Finding {
    let node = state.node(&task.node_id);
    let is_paused = node.is_some_and(|node| node.spec().availability() == Availability::Pause);
    match blocker {
        Some(RestartBlocker::Node) if is_paused => {
            found.run(&["node", "update", "--availability", "active", &task.node_id])
        }
        Some(RestartBlocker::Overlap) => found.fix(format!(
            "run docker service update --update-order stop-first {}",
            shell_word(service)
        )),
        _ => {
            let found = found.run(&["service", "update", "--force", service]);
            let effect = match blocker {
                Some(RestartBlocker::Job) => "which runs the job again",
                _ => "which may move tasks to other nodes",
            };
            let fix = format!(
                "{}, {effect}; to avoid this in the future, make the program reload its \
                 certificate, such as with the label waxseal.secrets.signal=HUP",
                found.fix
            );
            found.fix(fix)
        }
    }
}
