//! Rules for containers that don't match the statuses of their tasks.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, is_final,
    objects::{ContainerProblem, Node, NodeReport, Service, ServiceSpec, container_problem::Kind},
    plan::satisfies_all,
    service_name,
};

use super::{Inputs, Refine, finding, node_subject, subject};

/// The length of a container ID in `docker ps`.
const SHORT_ID_CHARS: usize = 12;

pub(super) fn check(inputs: &Inputs, state: Option<&State>, findings: &mut Vec<Finding>) {
    let Some(state) = state else {
        let own = inputs
            .own_report
            .containers
            .iter()
            .filter(|_| inputs.is_admin());
        findings.extend(
            own.filter_map(|problem| describe(problem, problem.kind(), &inputs.hostname))
                .map(|found| found.about(inputs.own_subject())),
        );
        return;
    };
    for node in state.nodes() {
        let problems = inputs.report(&node.id).map_or(&[][..], |it| &it.containers);
        if problems.len() == NodeReport::MAX_CONTAINERS {
            let name = state.node_label(node);
            let text = format!("node {name} may have more container problems than it can report");
            let found = finding(Code::CheckIncomplete, text)
                .severity(Severity::Warning)
                .about(node_subject(node));
            findings.push(found.fix("fix the reported problems, and check again"));
        }
        for problem in problems {
            let task = state
                .task(&problem.task_id)
                .filter(|task| task.node_id == node.id);
            let service = match task {
                Some(task) => state.service(&task.service_id),
                // A scale-down deletes the task, so only the node still knows the service.
                None => state
                    .service(&problem.service_id)
                    .filter(|service| may_have_run(node, service)),
            };
            let service = service.filter(|service| inputs.scope().sees::<Service>(state, service));
            let kind = match problem.kind() {
                // The state can be newer than the report.
                Kind::Renamed if task.is_none_or(|task| is_final(task)) => Kind::LeftRunning,
                kind => kind,
            };
            let Some(found) = describe(problem, kind, &state.node_label(node)) else {
                continue;
            };
            findings.extend(match service {
                Some(it) => Some(found.about(subject("service", &it.id, service_name(it)))),
                None => inputs.is_admin().then(|| found.about(node_subject(node))),
            });
        }
    }
}

/// Returns true if the node satisfies the service's current or previous constraints. This prevents
/// a node from attributing a container to a service that the node isn't allowed to run.
fn may_have_run(node: &Node, service: &Service) -> bool {
    let allows = |spec: &ServiceSpec| satisfies_all(&spec.task().placement().constraints, node);
    service
        .spec
        .iter()
        .chain(&service.previous_spec)
        .any(allows)
}

fn describe(problem: &ContainerProblem, kind: Kind, host: &str) -> Option<Finding> {
    let id: String = problem.container_id.chars().take(SHORT_ID_CHARS).collect();
    let task = &problem.task_name;
    let found = |code, text| {
        finding(
            code,
            format!("the container of task {task} on {host} {text}"),
        )
    };
    Some(match kind {
        Kind::Paused => found(Code::ContainerNotRunning, "is paused").fix(format!(
            "if a backup or docker commit is running, wait for it to finish; otherwise, \
             run docker unpause {id} on {host}, or ask an administrator to run it"
        )),
        Kind::Missing => found(
            Code::ContainerNotRunning,
            "has stopped, but the engine still reports the task as running",
        ),
        Kind::LeftRunning => found(
            Code::ContainerUnmanaged,
            "is still running although the task has ended",
        )
        .fix(format!(
            "if the container isn't already shutting down, run docker stop {id} on {host}"
        )),
        Kind::Renamed => found(
            Code::ContainerUnmanaged,
            "was renamed, so it would keep running alongside its replacement",
        )
        .fix(format!("run docker rename {id} {task} on {host}"))
        .severity(Severity::Warning),
        Kind::Unknown => return None,
    })
}
