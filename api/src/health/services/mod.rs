//! Rules for services: missing tasks, paused updates, and ports that the cluster needs.

mod causes;
mod obstacles;
mod options;

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, counted, is_final,
    objects::{
        Service, Task,
        port_config::{Protocol, PublishMode},
        service_spec::Mode,
        update_status,
    },
    plan::{
        Shortfall, ShortfallCause, has_only_finished, has_working_previous_spec,
        held_withdrawn_version, is_current, is_fully_updated, is_job, is_wanted,
        may_have_been_unhealthy, rollback_blocker, service_obstacle, shortfall, stalled_update,
        task_error, unplaceable, update_failure,
    },
    service_name, shell_word, variables,
};

use super::{
    Inputs, Refine, finding, secrets::roll_back, subject, urgency::STEP_TIME, volumes, watch,
};

/// The port on which engines exchange network information.
const GOSSIP_PORT: u32 = 7946;
/// The loopback port on which an attached engine connects to its daemon.
const GATE_PORT: u32 = 237;
const DEFAULT_DATA_PATH_PORT: u32 = 4789;

pub(super) fn check(inputs: &Inputs, state: &State, due: &[String], findings: &mut Vec<Finding>) {
    let reserved = cluster_ports(state);
    let services = watch::services(state, due);
    for service in services.filter(|service| inputs.scope().sees::<Service>(state, service)) {
        let name = service_name(service);
        let missing = match shortfall(state, service, inputs.now) {
            Some(shortfall) => oversized(state, service)
                .or_else(|| Some(missing_tasks(inputs, state, service, shortfall))),
            None => {
                without_nodes(inputs, state, service).or_else(|| stalled(inputs, state, service))
            }
        };
        let paused = paused_update(state, service, missing.is_none());
        let found = missing
            .into_iter()
            .chain(paused)
            .chain(missing_variables(state, service))
            .chain(volumes::left_behind(inputs, state, service))
            .chain(options::ignored(state, service))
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
        finding(Code::VariablesMissing, text).run(&["service", "update", "--force", name])
    })
}

/// Reports a service whose tasks are too large. Docker or an earlier release may have accepted it.
fn oversized(state: &State, service: &Service) -> Option<Finding> {
    let refusal = state.check_task_size(service.spec()).err()?;
    let text = format!(
        "service {} can't get new tasks: {refusal}",
        service_name(service)
    );
    let found = finding(Code::ServiceBelowReplicas, text);
    Some(found.fix("update the service with a smaller spec, or remove it"))
}

fn stalled(inputs: &Inputs, state: &State, service: &Service) -> Option<Finding> {
    let cause = stalled_update(state, service, inputs.now)?;
    let explanation = causes::explain(inputs, state, service, cause);
    let (name, reason) = (service_name(service), &explanation.reason);
    let text = format!("the update of service {name} is stalled because {reason}");
    Some(explanation.fix(finding(Code::ServiceUpdateStalled, text), service))
}

fn missing_tasks(
    inputs: &Inputs,
    state: &State,
    service: &Service,
    shortfall: Shortfall,
) -> Finding {
    let explanation = causes::explain(inputs, state, service, shortfall.cause);
    let (code, noun) = if is_job(service) {
        (Code::JobFailing, "job")
    } else {
        (Code::ServiceBelowReplicas, "service")
    };
    let (name, available, reason) = (
        service_name(service),
        shortfall.available,
        &explanation.reason,
    );
    let desired = counted(shortfall.desired, "task");
    let steadily = match shortfall.cause {
        ShortfallCause::Restarting(_) => " running steadily",
        _ => "",
    };
    let text = format!("{noun} {name} has {available} of {desired}{steadily}, and {reason}");
    let found = match shortfall.cause {
        ShortfallCause::Starting => finding(Code::ServiceStarting, text).in_progress(),
        ShortfallCause::Finished(task) if may_have_been_unhealthy(task) => {
            finding(code, text).severity(Severity::Warning)
        }
        ShortfallCause::Finished(_) => finding(code, text).severity(Severity::Notice),
        // A service without any task has an outage, however soon that ends.
        ShortfallCause::Retrying(task) if available > 0 || is_job(service) => {
            inputs.unless_overdue(task.status().applied_at, STEP_TIME, finding(code, text))
        }
        ShortfallCause::Unstable(_) => {
            finding(Code::ServiceUnstable, format!("in {noun} {name}, {reason}"))
        }
        _ => finding(code, text),
    };
    explanation.fix(found, service)
}

fn without_nodes(inputs: &Inputs, state: &State, service: &Service) -> Option<Finding> {
    let is_global = matches!(service.spec().mode, Some(Mode::Global(_)));
    if !is_global || state.tasks_of_service(&service.id).any(|it| is_wanted(it)) {
        return None;
    }
    let status = unplaceable(state, service, inputs.now)?;
    let obstacle = service_obstacle(state, service, inputs.now)?;
    let (reason, fix) = obstacles::explain(inputs, state, service, obstacle, &status);
    let text = format!("service {} has no tasks: {reason}", service_name(service));
    let mut found = finding(Code::ServiceWithoutNodes, text).fix(fix);
    if obstacle.unavailable_node().is_some() {
        found = found.severity(Severity::Warning);
    }
    Some(found.inspect(&["service", "inspect", service_name(service)]))
}

fn paused_update(state: &State, service: &Service, has_all_tasks: bool) -> Option<Finding> {
    use update_status::State::{Paused, RollbackPaused};
    let status = service.update_status.as_ref()?;
    let name = service_name(service);
    let is_paused = matches!(status.state(), Paused | RollbackPaused);
    (is_paused && !has_only_finished(state, service)).then(|| {
        let failure = update_failure(state, service);
        let reason = failure.map_or_else(
            || status.message.clone(),
            |task| format!("a new task failed: {}", task_error(task)),
        );
        let text = format!("the update of service {name} is paused: {reason}");
        let word = shell_word(name);
        let found = finding(Code::ServiceUpdatePaused, text);
        let resume = format!("docker service update {word}");
        if has_all_tasks && is_fully_updated(state, service) {
            return found.severity(Severity::Notice).fix(format!(
                "all of its tasks are updated and running; if the service works, end the update \
                 with {resume}, after which you can't roll it back"
            ));
        }
        // Undoing a rollback would restore the settings that failed in the first place. If a secret
        // or config was the cause, a rollback would undo an unrelated update.
        let can_roll_back = status.state() == Paused
            && !failure.is_some_and(|it| held_withdrawn_version(state, it))
            && has_working_previous_spec(state, service);
        let correct = "correct the service and update it again";
        // Resuming an update discards the previous spec, so it isn't offered along with a rollback.
        let next = match rollback_blocker(state, service) {
            _ if !can_roll_back => format!("{correct}; if the cause is already gone, run {resume}"),
            Some(refusal) => format!("{correct}, because it can't be rolled back: {refusal}"),
            None => format!("{correct}, or roll it back with docker service rollback {word}"),
        };
        match failure.and_then(|task| causes::rejected_value(state, task)) {
            Some((kind, name)) => roll_back(found, kind, name),
            None => found.fix(next).inspect(&["service", "ps", name]),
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
