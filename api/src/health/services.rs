//! Rules for services: missing tasks and paused updates.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, counted,
    objects::{Service, Task, TaskState, service_spec::Mode, update_status},
    observed_state,
    plan::{Shortfall, ShortfallCause, is_job, is_wanted, shortfall, stalled_update, unplaceable},
    service_name, shell_word,
};

use super::{Inputs, Refine, finding, subject};

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let services = state.services().filter(|it| !it.pending_delete);
    for service in services.filter(|it| inputs.scope().sees::<Service>(state, it)) {
        let name = service_name(service);
        let missing = match shortfall(state, service, inputs.now) {
            Some(shortfall) => Some(missing_tasks(service, shortfall)),
            None => {
                without_nodes(inputs, state, service).or_else(|| stalled(inputs, state, service))
            }
        };
        let found = missing.into_iter().chain(paused_update(service));
        findings.extend(found.map(|it| it.about(subject("service", &service.id, name))));
    }
}

fn describe(cause: ShortfallCause) -> String {
    match cause {
        ShortfallCause::Finished => "a task has exited with 0".to_owned(),
        ShortfallCause::Starting => "a task is starting".to_owned(),
        ShortfallCause::Stalled => "a task is taking too long to start".to_owned(),
        ShortfallCause::Unscheduled(task) => format!("a task can't be scheduled: {}", error(task)),
        ShortfallCause::Ended => {
            "its restart policy doesn't replace a task that has stopped".to_owned()
        }
        ShortfallCause::Restarting(task) | ShortfallCause::Unstable(task) => format!(
            "a task is running again, but it keeps failing: {}",
            error(task)
        ),
        ShortfallCause::Failing(task) => format!("a task failed: {}", error(task)),
    }
}

fn stalled(inputs: &Inputs, state: &State, service: &Service) -> Option<Finding> {
    let cause = describe(stalled_update(state, service, inputs.now)?);
    let name = service_name(service);
    let text = format!("the update of service {name} is stalled because {cause}");
    Some(finding(Code::ServiceUpdateStalled, text).run(&["service", "ps", name]))
}

fn missing_tasks(service: &Service, shortfall: Shortfall) -> Finding {
    let cause = describe(shortfall.cause);
    let (code, noun) = if is_job(service) {
        (Code::JobFailing, "job")
    } else {
        (Code::ServiceBelowReplicas, "service")
    };
    let (name, available) = (service_name(service), shortfall.available);
    let desired = counted(shortfall.desired, "task");
    let text = format!("{noun} {name} has {available} of {desired}, and {cause}");
    let found = |code| finding(code, text).run(&["service", "ps", name]);
    match shortfall.cause {
        ShortfallCause::Starting => found(Code::ServiceStarting).in_progress(),
        ShortfallCause::Finished => found(code).severity(Severity::Notice),
        ShortfallCause::Ended => found(code).fix(format!(
            "run waxseal service ps {0}; to restart all of its tasks, run waxseal service update \
             --force {0}",
            shell_word(name)
        )),
        ShortfallCause::Unstable(_) => {
            finding(Code::ServiceUnstable, format!("in {noun} {name}, {cause}"))
                .run(&["service", "ps", name])
        }
        ShortfallCause::Failing(task) | ShortfallCause::Restarting(task)
            if task.running_since.is_some() =>
        {
            let found = found(code);
            let fix = format!(
                "{}, and read waxseal service logs {}",
                found.fix,
                shell_word(name)
            );
            found.fix(fix)
        }
        _ => found(code),
    }
}

fn error(task: &Task) -> &str {
    match task.status.as_ref().map_or("", |it| &it.err) {
        "" if observed_state(task) == TaskState::Complete => "its program exited with 0",
        "" => "the node gave no reason",
        error => error.trim_start_matches("task: "),
    }
}

fn without_nodes(inputs: &Inputs, state: &State, service: &Service) -> Option<Finding> {
    let is_global = matches!(service.spec.as_ref()?.mode, Some(Mode::Global(_)));
    if !is_global || state.tasks_of_service(&service.id).any(|it| is_wanted(it)) {
        return None;
    }
    let reason = unplaceable(state, service, inputs.now)?;
    let text = format!("service {} has no tasks: {reason}", service_name(service));
    Some(finding(Code::ServiceWithoutNodes, text).run(&["service", "ps", service_name(service)]))
}

fn paused_update(service: &Service) -> Option<Finding> {
    use update_status::State::{Paused, RollbackPaused};
    let status = service.update_status.as_ref()?;
    let name = service_name(service);
    matches!(status.state(), Paused | RollbackPaused).then(|| {
        let text = format!("the update of service {name} is paused: {}", status.message);
        let word = shell_word(name);
        let mut fix = format!(
            "run waxseal service ps {word} to see the cause; then update the service again"
        );
        // Undoing a rollback would restore the settings that failed in the first place.
        if status.state() == Paused && service.previous_spec.is_some() {
            fix += &format!(", or roll it back with docker service rollback {word}");
        }
        let found = finding(Code::ServiceUpdatePaused, text);
        found.run(&["service", "ps", name]).fix(fix)
    })
}
