//! Checks an imported state as a whole, and finds out what Waxseal's leader would do with it.

use std::{collections::BTreeMap, net::Ipv4Addr};

use time::OffsetDateTime;
use waxseal_cluster::{
    Cidr, State, config_ids, counted, is_final, is_waxseal_node, network_name,
    objects::{
        Actor, Availability, ChangeTasks, Command, Network, NetworkAddress, NodeState, Service,
        Task, TaskState, command::Op, update_status,
    },
    observed_state,
    plan::{
        check_outgoing_task, is_attachment, is_current, is_host_image, is_wanted, orchestrate,
        schedule,
    },
    secret_ids, service_name, shell_word, task_name, timestamp, validate_service_spec,
};

use super::{
    Finding, Severity,
    findings::Findings,
    networks::{self, address_of, is_overlay, replace_fix, subnets, vxlan_ids},
    nodes, services,
    tasks::is_running,
};

/// Maximum number of planning rounds. Each makes up to 1,000 changes.
const MAX_ROUNDS: usize = 100;

/// Runs the leader's plans on a copy of the state, and reports the running tasks that they stop and
/// the services for which they start tasks. [`import`](super::import()) includes these findings.
pub fn planned_changes(state: &State, now: OffsetDateTime) -> Vec<Finding> {
    let mut findings = Findings::default();
    report_plans(state, now, &mut findings);
    findings.into_list()
}

pub(super) fn review(state: &State, now: OffsetDateTime, findings: &mut Findings) {
    check_subnets(state, findings);
    check_addresses(state, findings);
    for service in state.services() {
        check_service(state, service, findings);
    }
    for task in state.tasks().filter(|it| is_wanted(it) && !is_final(it)) {
        check_task(state, task, findings);
    }
    report_plans(state, now, findings);
}

fn check_subnets(state: &State, findings: &mut Findings) {
    let mut earlier: Vec<(&Network, Cidr, Ipv4Addr)> = Vec::new();
    let mut ids = BTreeMap::new();
    for network in state.networks().filter(|network| is_overlay(network)) {
        let mut block = |code, problem: &str| {
            let fix = replace_fix(network, "with another subnet");
            findings.block(code, &networks::label(network), problem, &fix);
        };
        let configs = subnets(network);
        let counts = [
            state.subnet_usage(network).len(),
            vxlan_ids(network).count(),
        ];
        let is_ipv6 = configs.iter().any(|ipam| ipam.subnet.contains(':'));
        if !is_ipv6 && (configs.is_empty() || counts != [configs.len(); 2]) {
            let problem = "each subnet needs a gateway, a VXLAN ID, and an address for tasks";
            block("network-incomplete", problem);
        }
        for id in vxlan_ids(network) {
            if let Some(other) = ids.insert(id, network_name(network)) {
                let problem = format!("network {other} also uses VXLAN ID {id}");
                block("address-conflict", &problem);
            }
        }
        for config in configs {
            let (Ok(net), Some(start)) =
                (config.subnet.parse::<Cidr>(), address_of(&config.subnet))
            else {
                continue;
            };
            let start = Ipv4Addr::from_bits(start);
            let overlaps = |(_, other, other_start): &&(_, Cidr, Ipv4Addr)| {
                net.contains((*other_start).into()) || other.contains(start.into())
            };
            if let Some((other, ..)) = earlier.iter().find(overlaps) {
                let problem = format!("subnet {net} overlaps with {}", networks::label(other));
                block("address-conflict", &problem);
            }
            earlier.push((network, net, start));
        }
    }
}

/// Reports addresses that two objects share. The fix applies to whichever is easier to replace.
fn check_addresses(state: &State, findings: &mut Findings) {
    let mut users: BTreeMap<(String, u32), String> = BTreeMap::new();
    let mut claim = |address: &NetworkAddress, user: String, fix: &str| {
        let key = (address.network_id.clone(), address.address);
        if let Some(other) = users.insert(key, user.clone()) {
            let address = Ipv4Addr::from_bits(address.address);
            let problem = format!("{other} also uses the address {address}");
            findings.block("address-conflict", &user, &problem, fix);
        }
    };
    for node in state.nodes() {
        let fix = "run `docker swarm leave` on the node, join it again, and remove its old record \
                   with `docker node rm`";
        for address in &node.addresses {
            claim(address, nodes::label(node), fix);
        }
    }
    for service in state.services() {
        for ip in &service.endpoint().virtual_ips {
            let address = address_of(&ip.addr).map(|address| NetworkAddress {
                network_id: ip.network_id.clone(),
                address,
            });
            if let Some(address) = address {
                let fix = "remove the service and create it again";
                claim(&address, services::label(service), fix);
            }
        }
    }
    for task in state.tasks().filter(|task| !is_final(task)) {
        let fix = match state.service(&task.service_id).filter(|_| is_wanted(task)) {
            Some(it) => format!(
                "run `docker service update --force {}`",
                shell_word(service_name(it))
            ),
            None if is_attachment(task) => "restart the container".to_owned(),
            None => "wait for the task to stop, or remove its node if that is down".to_owned(),
        };
        for address in &task.addresses {
            claim(address, label(task), &fix);
        }
    }
}

fn check_service(state: &State, service: &Service, findings: &mut Findings) {
    let (name, label) = (service_name(service), services::label(service));
    let spec = service.spec();
    let Some(container) = &spec.task().container else {
        return;
    };
    // Waxseal workers keep running native tasks after a swarm is given back.
    let is_native = |task: &Task| {
        is_running(task)
            && state
                .node(&task.node_id)
                .is_some_and(|node| is_waxseal_node(node))
    };
    let mut tasks = state.tasks_of_service(&service.id);
    if is_host_image(&container.image) && !tasks.any(|task| is_native(task)) {
        let problem = "Waxseal would run the image named `host` as a process outside a container";
        let fix = format!(
            "give the image another name and run `docker service update --image NEW {}`, or \
             remove the service",
            shell_word(name)
        );
        findings.block("host-image", &label, problem, &fix);
    } else if let Err(refusal) =
        validate_service_spec(spec).and_then(|()| state.check_task_size(spec))
    {
        let problem = format!("Waxseal will reject updates that keep this setting: {refusal}");
        let fix = "change the setting in the service's next update";
        findings.notice("service-spec", &label, &problem, fix);
    }
    let allocated = service.endpoint();
    let lacks_address = services::networks_with_virtual_ip(service)
        .filter(|id| state.network(id).is_some_and(|network| is_overlay(network)))
        .any(|id| allocated.virtual_ips.iter().all(|ip| ip.network_id != id));
    if lacks_address || allocated.ports.len() < spec.endpoint().ports.len() {
        let problem = "Docker hasn't allocated the service's virtual IPs or published ports";
        let fix = format!(
            "after the move, run `docker service update --force {}`",
            shell_word(name)
        );
        findings.notice("service-unallocated", &label, problem, &fix);
    }
}

fn check_task(state: &State, task: &Task, findings: &mut Findings) {
    let Some(spec) = task.spec.as_deref() else {
        return;
    };
    let service = state.service(&task.service_id);
    let label = service.map_or_else(|| label(task), |service| services::label(service));
    if secret_ids(spec).any(|id| state.secret(id).is_none())
        || config_ids(spec).any(|id| state.config(id).is_none())
    {
        let problem = "a task refers to a secret or config that was removed";
        findings.notice("missing-reference", &label, problem, "");
    }
    // A service without a container is already reported.
    if observed_state(task) < TaskState::Assigned || (spec.container.is_none() && service.is_some())
    {
        return;
    }
    // An engine stops any task that is missing from its assignments.
    if let Err(fault) = check_outgoing_task(&state.task_for_node(task)) {
        let problem = format!("Waxseal can't send a task to its node: {fault}");
        let fix = "correct this with `docker service update`, and wait for the update to finish";
        let severity = Severity::blocker_if(is_running(task));
        findings.add(severity, "task-invalid", &label, &problem, fix);
    }
}

fn report_plans(state: &State, now: OffsetDateTime, findings: &mut Findings) {
    let planned = run_plans(state.clone(), now);
    for task in state.tasks().filter(|task| is_running(task)) {
        let is_stopped = planned.task(&task.id).is_none_or(|task| !is_running(task));
        let service = planned.service(&task.service_id);
        let node = state.node(&task.node_id).map(|node| &**node);
        let availability = node.map(|node| node.spec().availability());
        // An update replaces a few tasks at a time, so the plans haven't reached all of them.
        let is_updated = availability != Some(Availability::Pause)
            && service
                .is_some_and(|service| is_updating(service) && !is_current(service, task, node));
        let state = node.map(|node| node.status().state());
        let problem = if is_updated {
            "the task will be replaced by an unfinished update of its service"
        } else if !is_stopped {
            continue;
        } else if node.is_none() || state == Some(NodeState::Down) {
            "the task will be replaced, because its node is down or was removed"
        } else {
            "the task will be stopped, because its service no longer needs it on this node"
        };
        findings.add(
            Severity::Replaced,
            "task-replaced",
            &label(task),
            problem,
            "",
        );
    }
    for service in planned.services().filter(|service| !is_updating(service)) {
        let tasks = planned.tasks_of_service(&service.id);
        let new = tasks.filter(|task| state.task(&task.id).is_none()).count();
        if new > 0 {
            let problem = format!("Waxseal will start {}", counted(new, "new task"));
            findings.notice("tasks-started", &services::label(service), &problem, "");
        }
    }
}

/// Applies the plans until they have nothing left to do without hearing from the nodes.
fn run_plans(mut state: State, now: OffsetDateTime) -> State {
    let mut created = 0_u64;
    let mut ids = || {
        created += 1;
        format!("planned-{created}")
    };
    let apply = |state: &mut State, op| {
        let applied = state.apply(Command::new(Actor::default(), timestamp(now), op));
        applied.is_ok_and(|applied| !applied.changes.is_empty())
    };
    for _ in 0..MAX_ROUNDS {
        let planned = orchestrate(&state, now, &mut ids);
        let changes = planned.changes;
        let mut has_changed = apply(&mut state, Op::ChangeTasks(ChangeTasks { changes }));
        for update in planned.service_updates {
            has_changed |= apply(&mut state, update);
        }
        let changes = schedule(&state, now);
        has_changed |= apply(&mut state, Op::ChangeTasks(ChangeTasks { changes }));
        if !has_changed {
            break;
        }
    }
    state
}

fn is_updating(service: &Service) -> bool {
    use update_status::State::{RollbackStarted, Updating};
    let status = service.update_status.as_ref();
    status.is_some_and(|status| matches!(status.state(), Updating | RollbackStarted))
}

pub(super) fn label(task: &Task) -> String {
    match &task.spec().attachment {
        Some(attachment) => format!("container {}", attachment.container_id),
        None => format!("task {}", task_name(task)),
    }
}
