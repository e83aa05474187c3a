//! Explains why a task has no node, and how to fix that without putting its data at risk.

use std::collections::BTreeSet;

use waxseal_cluster::{
    State, abridged,
    objects::{Node, Service, Task, mount, service_spec::Mode},
    plan::{ENGINE_TIMEOUT, Obstacle, parse_constraints},
    service_name, shell_word,
};

use crate::health::{Inputs, catalog::encryption_upgrade, volumes};

const MAX_NAMED_VALUES: usize = 5;

/// Returns the reason and the fix. `status` is the scheduler's message.
pub(super) fn explain(
    inputs: &Inputs,
    state: &State,
    service: &Service,
    obstacle: Obstacle<'_>,
    status: &str,
) -> (String, String) {
    let name = shell_word(service_name(service));
    let unavailable = |node: &Node, what: &str| {
        let (label, id) = (state.node_label(node), &node.id);
        (
            format!("node {label} could run it, but is {what}"),
            format!(
                "when {label} is ready for tasks, run waxseal node update --availability active {id}"
            ),
        )
    };
    // Another node doesn't help a global service, which needs a task on each node.
    let or_add_node = |fix: &str| match service.spec().mode {
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => fix.to_owned(),
        _ => format!(
            "{fix}; otherwise, add a node that can run the task{}",
            data_caution(inputs, state, service)
        ),
    };
    let quoted = |fix: &str| (status.to_owned(), or_add_node(fix));
    match obstacle {
        Obstacle::Drained(node) => unavailable(node, "drained"),
        Obstacle::Paused(node) => unavailable(node, "paused"),
        Obstacle::Down(node) => {
            let label = state.node_label(node);
            (
                format!("node {label} could run it, but is down"),
                format!("bring {label} back"),
            )
        }
        Obstacle::AwaitedHome(node) => {
            let (label, id) = (state.node_label(node), &node.id);
            (
                format!("node {label} has the task's volume, but its Docker Engine has stopped"),
                format!(
                    "start {label} or its engine; otherwise, the task moves to another node once the \
                     engine has been offline for {} minutes; to move it now, run waxseal node \
                     update --availability drain {id}, and activate the node again once it's back",
                    ENGINE_TIMEOUT.whole_minutes()
                ),
            )
        }
        Obstacle::EngineOffline(node) => {
            let label = state.node_label(node);
            (
                format!("node {label} could run it, but its Docker Engine isn't connected"),
                format!("run waxseal status on {label} to see why"),
            )
        }
        Obstacle::Constraints => constraints(inputs, state, service),
        Obstacle::Predecessor => (
            format!(
                "{status}; the old task keeps running, because the update order is start-first"
            ),
            or_add_node(&format!(
                "if you can accept a short interruption, run docker service update --update-order \
                 stop-first {name}"
            )),
        ),
        Obstacle::HostPort { port, holder } if holder.service_id == service.id => (
            format!("only one of its tasks can publish host port {port} on each node"),
            or_add_node("reduce the number of replicas"),
        ),
        Obstacle::HostPort { port, holder } => {
            let other = if inputs.scope().sees::<Task>(state, holder) {
                format!("service {}", holder.service_annotations().name)
            } else {
                "another service".to_owned()
            };
            (
                format!("{other} already publishes host port {port}"),
                or_add_node("publish a different port"),
            )
        }
        Obstacle::Resources => quoted(
            "check the service's --reserve-cpu and --reserve-memory, and lower them if they are more \
             than it needs",
        ),
        Obstacle::MaxReplicas => {
            quoted("reduce the number of replicas, or raise the service's --replicas-max-per-node")
        }
        Obstacle::OldEngine(node, option) => {
            let (label, what, since) = (state.node_label(node), option.name, option.since);
            (
                format!("the Docker Engine on {label} is too old, and would ignore {what}"),
                format!(
                    "upgrade Docker Engine on {label} to {since} or later, or remove {what} from \
                     the service"
                ),
            )
        }
        Obstacle::OldWorker(node) => {
            let label = state.node_label(node);
            (
                format!("the Waxseal daemon on {label} is too old to get new tasks"),
                format!("upgrade Waxseal on {label}"),
            )
        }
        Obstacle::Cleartext(node) => {
            let label = state.node_label(node);
            (
                format!("the Docker Engine on {label} is too old to encrypt the task's network"),
                encryption_upgrade(&label),
            )
        }
        Obstacle::Unsupported => quoted("correct the cause of that error"),
        Obstacle::Queued => {
            quoted("check whether another job's task is stuck, because this job is waiting for it")
        }
        Obstacle::Transition => (
            status.to_owned(),
            "check that the nodes are connected, and that their old tasks can stop".to_owned(),
        ),
    }
}

/// Names the constraint that no node satisfies, and the values that the nodes have instead.
fn constraints(inputs: &Inputs, state: &State, service: &Service) -> (String, String) {
    let (spec, name) = (service.spec().task(), shell_word(service_name(service)));
    let texts = &spec.placement().constraints;
    let parsed = parse_constraints(texts).unwrap_or_default();
    let unmet =
        (texts.iter().zip(&parsed)).find(|(_, it)| !state.nodes().any(|node| it.matches(node)));
    let (reason, wrong) = match unmet {
        Some((text, constraint)) => {
            let values = state.nodes().filter_map(|node| constraint.value_on(node));
            let values: BTreeSet<_> = values.filter(|value| !value.is_empty()).collect();
            let actual = match abridged(&Vec::from_iter(values), MAX_NAMED_VALUES) {
                values if values.is_empty() => format!("no node has {}", constraint.key()),
                values => format!("the nodes have: {values}"),
            };
            (
                format!("no node satisfies the constraint {text} ({actual})"),
                shell_word(text).to_string(),
            )
        }
        None => (
            format!(
                "no node satisfies all of the constraints {}",
                texts.join(", ")
            ),
            "OLD".to_owned(),
        ),
    };
    let caution = data_caution(inputs, state, service);
    let fix = format!(
        "if a constraint is wrong, run docker service update --constraint-rm {wrong} \
         --constraint-add NEW {name}; otherwise, label or add a node so that it matches{caution}"
    );
    (reason, fix)
}

/// Returns a warning to append to a fix that can move a service to another node. The volumes that
/// its tasks have already used are named by [`volumes::add_cautions`] instead.
fn data_caution(inputs: &Inputs, state: &State, service: &Service) -> &'static str {
    let mut mounts = service.spec().task().container().mounts.iter();
    if mounts.any(|it| matches!(it.r#type(), mount::Type::Volume | mount::Type::Bind))
        && volumes::at_risk(inputs, state, service).is_empty()
    {
        "; keep the service on the node that has its data, because volumes and bind mounts don't move"
    } else {
        ""
    }
}
