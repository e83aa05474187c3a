//! The items of the production checklist that the state can confirm. The rules for autolock,
//! backups, and unlock methods are stricter for production too.

use waxseal_api_types::{WarningCode as Code, findings::Finding};
use waxseal_cluster::{
    State, abridged, counted, escape_for_display, is_final, is_waxseal_node, network_name,
    objects::{NativePolicy, Network, Node, Service, Task},
    plan::{
        PLUGIN_ROOTLESS, breaks_native_policy, has_limitation, is_attachment, is_wanted,
        unplaceable,
    },
    service_name, shell_word, task_name,
};
use waxseal_secrets::variables::plaintext_password;

use super::{Inputs, Refine, finding, node_subject, subject, volumes};
use crate::json::volumes::describe;

const MIN_MANAGERS: usize = 3;
const MAX_NAMED_VOLUMES: usize = 3;
const ON_WORKERS: &str = "node.role==worker";

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let managers = state.nodes().filter(|node| node.manager_status.is_some());
    let managers = managers.count();
    if managers < MIN_MANAGERS {
        let text = format!("the cluster has {}", counted(managers, "manager"));
        findings.push(finding(Code::TooFewManagers, text));
    }
    for node in state.nodes() {
        let name = state.node_label(node);
        let lacks_metrics = inputs.report(&node.id).is_some_and(|report| {
            // A node that can't use its address reports the error itself.
            let mut codes = report.problems.iter().map(|it| Code::from_name(&it.code));
            !report.serves_metrics && !codes.any(|it| it == Code::MetricsOff)
        });
        let found = [
            allows_root(state, node).then(|| {
                let text = format!("any service can run a program as root on the host of {name}");
                finding(Code::RootNativeTasks, text)
            }),
            forbidden_task(state, node),
            lacks_metrics
                .then(|| finding(Code::MetricsOff, format!("node {name} serves no metrics"))),
            application_task(inputs, state, node),
        ];
        let found = found.into_iter().flatten();
        findings.extend(found.map(|finding| finding.about(node_subject(node))));
    }
    findings.extend(state.networks().filter_map(|it| unencrypted(it)));
    findings.extend(state.services().filter_map(|it| plaintext_passwords(it)));
}

/// A node without the state can't confirm the checklist, so it must not appear to pass.
pub(super) fn unchecked(inputs: &Inputs) -> Option<Finding> {
    inputs.request.production.then(|| {
        let name = &inputs.hostname;
        let text =
            format!("{name} isn't a running manager, so it can't check the production checklist");
        finding(Code::CheckIncomplete, text)
            .run(&["doctor", "--production"])
            .fix("run waxseal doctor --production on a running manager")
    })
}

fn allows_root(state: &State, node: &Node) -> bool {
    is_waxseal_node(node)
        && !has_limitation(node, PLUGIN_ROOTLESS)
        && state.native_policy(node) == NativePolicy::Any
}

/// A stricter policy doesn't stop the tasks that are already running.
fn forbidden_task(state: &State, node: &Node) -> Option<Finding> {
    let mut tasks = state.tasks_of_node(&node.id);
    let task = tasks.find(|task| !is_final(task) && breaks_native_policy(state, task, node))?;
    let (task, node) = (task_name(task), state.node_label(node));
    let text = format!("native task {task} still runs on {node}, but it isn't allowed to restart");
    Some(finding(Code::RootNativeTasks, text).fix(
        "remove its service, or give the service a --user other than root and set native-tasks to \
         nonroot",
    ))
}

/// Global services, and services that choose their nodes by role, are meant to run on managers.
fn application_task(inputs: &Inputs, state: &State, node: &Node) -> Option<Finding> {
    node.manager_status.as_ref()?;
    let chooses_role = |task: &Task| {
        let mut constraints = task.spec().placement().constraints.iter();
        constraints.any(|constraint| constraint.contains("node.role"))
    };
    let mut tasks = state.tasks_of_node(&node.id);
    let task = tasks.find(|it| {
        is_wanted(it) && !is_final(it) && !is_attachment(it) && it.slot != 0 && !chooses_role(it)
    })?;
    let text = format!(
        "manager {} runs task {}",
        state.node_label(node),
        task_name(task)
    );
    // Ask the scheduler, because the constraint must not leave the service without a node.
    let mut moved = Service::clone(state.service(&task.service_id)?);
    let template = moved.spec.as_mut()?.task.as_mut()?;
    let placement = template.placement.get_or_insert_default();
    placement.constraints.push(ON_WORKERS.to_owned());
    let name = shell_word(service_name(&moved));
    let mut fix = format!("run waxseal service update --constraint-add {ON_WORKERS} {name}");
    let mut data = volumes::at_risk(inputs, state, &moved);
    data.retain(|it| (state.node(&it.node_id)).is_some_and(|node| node.manager_status.is_some()));
    if !data.is_empty() {
        let data = Vec::from_iter(data.iter().map(|it| describe(state, it)));
        fix = format!(
            "scale service {name} to 0, and copy {} to a worker, because a volume stays behind when \
             its task moves; then keep the service on the workers that have its data, such as with \
             waxseal service update --constraint-add node.id==WORKER_ID {name}, and scale it up",
            abridged(&data, MAX_NAMED_VOLUMES)
        );
    }
    if unplaceable(state, &moved, inputs.now).is_some() {
        fix = format!(
            "add a worker that can run this service first (waxseal swarm join-token worker); only \
             then, {fix}"
        );
    }
    Some(finding(Code::TasksOnManager, text).fix(fix))
}

fn plaintext_passwords(service: &Service) -> Option<Finding> {
    let container = service.spec().task().container();
    let names = container.env.iter().filter_map(|it| plaintext_password(it));
    let names: Vec<_> = names.map(|it| escape_for_display(it, &[])).collect();
    (!names.is_empty()).then(|| {
        let (name, names) = (service_name(service), names.join(", "));
        let text = format!(
            "anyone who can inspect service {name} can read these variables, which look like \
             credentials: {names}"
        );
        finding(Code::PlaintextPassword, text).about(subject("service", &service.id, name))
    })
}

fn unencrypted(network: &Network) -> Option<Finding> {
    let driver = network.driver_state.as_ref()?;
    let is_plain = driver.name == "overlay"
        && !network.requests_encryption()
        && !network.spec.as_ref()?.ingress;
    is_plain.then(|| {
        let name = network_name(network);
        let text = format!("network {name} doesn't encrypt traffic between hosts");
        finding(Code::UnencryptedNetwork, text).about(subject("network", &network.id, name))
    })
}
