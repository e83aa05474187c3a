//! Rules for services: missing tasks, paused updates, and ports that the cluster needs.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, VARIABLES_LEVEL, counted, is_final,
    objects::{
        Service, Task, TaskState,
        port_config::{Protocol, PublishMode},
        service_spec::Mode,
        update_status,
    },
    observed_state,
    plan::{
        Shortfall, ShortfallCause, has_only_finished, is_current, is_job, is_wanted, shortfall,
        stalled_update, unplaceable, was_interrupted,
    },
    service_name, shell_word, variables,
    versions::{held_version, objects_of},
};
use waxseal_secrets::Kind;

use super::{Inputs, Refine, finding, secrets::roll_back, subject};

/// The port on which engines exchange network information.
const GOSSIP_PORT: u32 = 7946;
/// The loopback port on which an attached engine connects to its daemon.
const GATE_PORT: u32 = 237;
const DEFAULT_DATA_PATH_PORT: u32 = 4789;

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let reserved = cluster_ports(state);
    let services = state.services().filter(|service| !service.pending_delete);
    for service in services.filter(|service| inputs.scope().sees::<Service>(state, service)) {
        let name = service_name(service);
        let missing = match shortfall(state, service, inputs.now) {
            Some(shortfall) => Some(missing_tasks(state, service, shortfall)),
            None => {
                without_nodes(inputs, state, service).or_else(|| stalled(inputs, state, service))
            }
        };
        let found = missing
            .into_iter()
            .chain(paused_update(state, service))
            .chain(missing_variables(state, service))
            .chain(port_conflict(service, &reserved));
        findings.extend(found.map(|finding| finding.about(subject("service", &service.id, name))));
    }
}

/// Finds tasks that lack their variables because Docker or an earlier release created them and
/// ignored the service's labels.
fn missing_variables(state: &State, service: &Service) -> Option<Finding> {
    let has_labels = !variables::requested(service.spec.as_ref()?).is_empty();
    let mut tasks = state.tasks_of_service(&service.id);
    let lacks_them = |it: &Task| {
        it.variables.is_empty() && is_wanted(it) && !is_final(it) && is_current(service, it, None)
    };
    (has_labels && tasks.any(|task| lacks_them(task))).then(|| {
        let name = service_name(service);
        let text = format!(
            "the tasks of service {name} were created while its waxseal.env labels were ignored"
        );
        if let Some(problem) = service.spec.as_ref().and_then(variables::label_problem) {
            let text = format!("{text}, and its new tasks will be rejected: {problem}");
            return finding(Code::VariablesMissing, text);
        }
        let found = finding(Code::VariablesMissing, text);
        let found = found.run(&["service", "update", "--force", name]);
        match state.require_level(VARIABLES_LEVEL, "") {
            Ok(()) => found,
            Err(_) => found.fix(format!(
                "upgrade all managers, and then run waxseal service update --force {}",
                shell_word(name)
            )),
        }
    })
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
        ShortfallCause::Failing(task) if was_interrupted(task) => format!(
            "a task was stopped from outside, such as by a reboot: {}",
            error(task)
        ),
        ShortfallCause::Failing(task) => format!("a task failed: {}", error(task)),
    }
}

fn stalled(inputs: &Inputs, state: &State, service: &Service) -> Option<Finding> {
    let cause = stalled_update(state, service, inputs.now)?;
    let (name, reason) = (service_name(service), describe(cause));
    let text = format!("the update of service {name} is stalled because {reason}");
    Some(with_fix(
        finding(Code::ServiceUpdateStalled, text),
        state,
        service,
        cause,
    ))
}

fn missing_tasks(state: &State, service: &Service, shortfall: Shortfall) -> Finding {
    let cause = describe(shortfall.cause);
    let (code, noun) = if is_job(service) {
        (Code::JobFailing, "job")
    } else {
        (Code::ServiceBelowReplicas, "service")
    };
    let (name, available) = (service_name(service), shortfall.available);
    let desired = counted(shortfall.desired, "task");
    let text = format!("{noun} {name} has {available} of {desired}, and {cause}");
    let found = match shortfall.cause {
        ShortfallCause::Starting => finding(Code::ServiceStarting, text).in_progress(),
        ShortfallCause::Finished => finding(code, text).severity(Severity::Notice),
        ShortfallCause::Unstable(_) => {
            finding(Code::ServiceUnstable, format!("in {noun} {name}, {cause}"))
        }
        _ => finding(code, text),
    };
    with_fix(found, state, service, shortfall.cause)
}

fn with_fix(found: Finding, state: &State, service: &Service, cause: ShortfallCause) -> Finding {
    use ShortfallCause::{
        Ended, Failing, Finished, Restarting, Stalled, Starting, Unscheduled, Unstable,
    };
    if let Failing(task) | Restarting(task) | Unstable(task) = cause
        && let Some((kind, name)) = rejected_value(state, task)
    {
        return roll_back(found, kind, name);
    }
    let name = shell_word(service_name(service));
    let action = match cause {
        Starting => "wait for the task to start".to_owned(),
        Stalled => "make sure that the task's node can pull the image, and that the health check \
                    can pass"
            .to_owned(),
        Unscheduled(_) => "add a node that can run the task, or change the service's constraints \
                           or reservations"
            .to_owned(),
        Ended | Finished => {
            format!("to restart all of its tasks, run waxseal service update --force {name}")
        }
        Failing(task) if was_interrupted(task) => {
            "wait for the task's replacement; if it doesn't start, check its node".to_owned()
        }
        Failing(task) | Restarting(task) if observed_state(task) == TaskState::Complete => format!(
            "correct the service so that its program keeps running (see waxseal service logs \
             {name}); if the program is meant to exit, create a job with --mode replicated-job \
             instead"
        ),
        Failing(task) | Restarting(task) | Unstable(task) if task.running_since.is_some() => {
            // Not every node records whether an outage sent the signal.
            let outage = match task.status().container().exit_code {
                ..=128 => "",
                _ => "if the task's host or engine restarted, wait for a new task; otherwise, ",
            };
            format!(
                "{outage}correct the error in waxseal service logs {name}, and update the service"
            )
        }
        Failing(_) | Restarting(_) | Unstable(_) => {
            "correct the cause of that error, and update the service".to_owned()
        }
    };
    found
        .fix(action)
        .inspect(&["service", "ps", service_name(service)])
}

/// Returns the secret or config whose current version the task has, if that version was rejected.
fn rejected_value<'a>(state: &'a State, task: &'a Task) -> Option<(Kind, &'a str)> {
    objects_of(task).find_map(|object| {
        let current = state.history(object)?.current()?;
        let name = state.payload_annotations(object)?.name.as_str();
        (current.is_rejected() && held_version(task, object.id) == current.number)
            .then_some((object.kind, name))
    })
}

fn error(task: &Task) -> &str {
    match task.status().err.as_str() {
        "" if observed_state(task) == TaskState::Complete => "its program exited with 0",
        "" => "the node gave no reason",
        error => error.trim_start_matches("task: "),
    }
}

fn without_nodes(inputs: &Inputs, state: &State, service: &Service) -> Option<Finding> {
    let is_global = matches!(service.spec().mode, Some(Mode::Global(_)));
    if !is_global || state.tasks_of_service(&service.id).any(|it| is_wanted(it)) {
        return None;
    }
    let reason = unplaceable(state, service, inputs.now)?;
    let text = format!("service {} has no tasks: {reason}", service_name(service));
    let found = finding(Code::ServiceWithoutNodes, text);
    Some(found.inspect(&["service", "inspect", service_name(service)]))
}

fn paused_update(state: &State, service: &Service) -> Option<Finding> {
    use update_status::State::{Paused, RollbackPaused};
    let status = service.update_status.as_ref()?;
    let name = service_name(service);
    let is_paused = matches!(status.state(), Paused | RollbackPaused);
    (is_paused && !has_only_finished(state, service)).then(|| {
        let text = format!("the update of service {name} is paused: {}", status.message);
        let word = shell_word(name);
        let next = if status.versions_only {
            format!(
                "correct or roll back the secret or config that changed, and run docker service \
                 update {word}"
            )
        } else if status.state() == Paused && service.previous_spec.is_some() {
            format!("correct the service and update it again, or roll it back with docker service rollback {word}")
        } else {
            // Undoing a rollback would restore the settings that failed in the first place.
            "correct the service and update it again".to_owned()
        };
        let found = finding(Code::ServiceUpdatePaused, text);
        let mut tasks = state.tasks_of_service(&service.id);
        match tasks.find_map(|task| rejected_value(state, task)) {
            Some((kind, name)) if status.versions_only => roll_back(found, kind, name),
            _ => found.fix(next).inspect(&["service", "ps", name]),
        }
    })
}

/// Returns the ports on which the nodes communicate with each other.
fn cluster_ports(state: &State) -> Vec<(Protocol, u32)> {
    let managers = state
        .nodes()
        .filter_map(|node| node.manager_status.as_ref());
    let managers = managers.filter_map(|status| status.addr.rsplit_once(':')?.1.parse().ok());
    let data_path = state
        .cluster()
        .map(|cluster| cluster.data_path_port)
        .filter(|port| *port != 0);
    let udp = [GOSSIP_PORT, data_path.unwrap_or(DEFAULT_DATA_PATH_PORT)];
    let tcp = managers
        .chain([GOSSIP_PORT, GATE_PORT])
        .map(|port| (Protocol::Tcp, port));
    tcp.chain(udp.map(|port| (Protocol::Udp, port))).collect()
}

/// The routing mesh redirects a published port on every node, even if a program is listening there.
fn port_conflict(service: &Service, reserved: &[(Protocol, u32)]) -> Option<Finding> {
    let port = service.endpoint().ports.iter().find(|port| {
        port.publish_mode() == PublishMode::Ingress
            && reserved.contains(&(port.protocol(), port.published_port))
    })?;
    let (name, port) = (service_name(service), port.published_port);
    let text = format!(
        "service {name} publishes port {port}, which can block new connections between nodes"
    );
    Some(finding(Code::ClusterPortPublished, text))
}
