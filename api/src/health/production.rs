//! The items of the production checklist that the state can confirm. The rules for autolock,
//! backups, and unlock methods are stricter for production too.

use waxseal_api_types::{WarningCode as Code, findings::Finding};
use waxseal_cluster::{
    State, counted, escape_for_display, is_final, is_waxseal_node, network_name,
    objects::{Network, Node, Service, Task},
    plan::{LABEL_NATIVE_TASKS, PLUGIN_ROOTLESS, has_limitation, is_attachment, is_wanted},
    service_name, task_name,
    trust::unlock_key::name_or_id,
};
use waxseal_secrets::variables::plaintext_password;

use super::{Inputs, Refine, finding, node_subject, subject};

const MIN_MANAGERS: usize = 3;

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let managers = state.nodes().filter(|it| it.manager_status.is_some());
    let managers = managers.count();
    if managers < MIN_MANAGERS {
        let text = format!("the cluster has {}", counted(managers, "manager"));
        findings.push(finding(Code::TooFewManagers, text));
    }
    for node in state.nodes() {
        let name = name_or_id(node);
        let lacks_metrics = inputs.report(&node.id).is_some_and(|it| !it.serves_metrics);
        let found = [
            allows_root(node).then(|| {
                let text = format!("any service can run a program as root on the host of {name}");
                finding(Code::RootNativeTasks, text)
            }),
            lacks_metrics
                .then(|| finding(Code::MetricsOff, format!("node {name} serves no metrics"))),
            application_task(state, node),
        ];
        let found = found.into_iter().flatten();
        findings.extend(found.map(|it| it.about(node_subject(node))));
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

fn allows_root(node: &Node) -> bool {
    let engine = node.description.as_ref().and_then(|it| it.engine.as_ref());
    let policy = engine.and_then(|it| it.labels.get(LABEL_NATIVE_TASKS));
    is_waxseal_node(node)
        && !has_limitation(node, PLUGIN_ROOTLESS)
        && policy.is_none_or(|it| it == "any")
}

/// Global services, and services that choose their nodes by role, are meant to run on managers.
fn application_task(state: &State, node: &Node) -> Option<Finding> {
    node.manager_status.as_ref()?;
    let chooses_role = |task: &Task| {
        let placement = task.spec.as_ref().and_then(|it| it.placement.as_ref());
        let mut constraints = placement.into_iter().flat_map(|it| &it.constraints);
        constraints.any(|it| it.contains("node.role"))
    };
    let mut tasks = state.tasks_of_node(&node.id);
    let task = tasks.find(|it| {
        is_wanted(it) && !is_final(it) && !is_attachment(it) && it.slot != 0 && !chooses_role(it)
    })?;
    let text = format!("manager {} runs task {}", name_or_id(node), task_name(task));
    let found = finding(Code::TasksOnManager, text);
    Some(found.fix("add the constraint node.role==worker to the service, or drain the manager"))
}

fn plaintext_passwords(service: &Service) -> Option<Finding> {
    let container = service.spec.as_ref()?.task.as_ref()?.container.as_ref()?;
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
        && !driver.options.contains_key("encrypted")
        && !network.spec.as_ref()?.ingress;
    is_plain.then(|| {
        let name = network_name(network);
        let text = format!("network {name} doesn't encrypt traffic between hosts");
        finding(Code::UnencryptedNetwork, text).about(subject("network", &network.id, name))
    })
}
