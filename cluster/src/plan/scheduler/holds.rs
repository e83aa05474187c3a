//! Holds an exited task's resources, host ports, and addresses during its restart delay. Otherwise,
//! another service's waiting tasks would take them, and the replica couldn't recover.

use std::collections::BTreeSet;

use super::{addresses::Addresses, load::Fleet};
use crate::{State, objects::Task, plan::orchestrator::restarting_tasks};

/// Returns the exited tasks in these services that hold a place on a node for their replacements.
pub(super) fn holders<'a>(state: &'a State, services: &BTreeSet<&str>) -> Vec<&'a Task> {
    let services = services.iter().filter_map(|id| state.service(id));
    let competing = services.filter(|service| {
        let spec = service.spec().task();
        spec.resources().reservations.is_some()
            || spec.placement().max_replicas > 0
            || !service.endpoint().ports.is_empty()
    });
    competing
        .flat_map(|it| restarting_tasks(state, it))
        .collect()
}

pub(super) fn hold_resources<'a>(
    state: &'a State,
    services: &BTreeSet<&str>,
    fleet: &mut Fleet<'a>,
) {
    for task in holders(state, services) {
        if let Some(position) = fleet.position(&task.node_id) {
            fleet.loads[position].hold(task);
        }
    }
}

/// Holds addresses in the networks that the waiting tasks in `groups` could exhaust.
pub(super) fn hold_addresses<'a>(
    state: &'a State,
    groups: &[Vec<&'a Task>],
    addresses: &mut Addresses<'a>,
) {
    // A task needs at most two addresses: its own, and its node's.
    let demand = 2 * groups.iter().map(Vec::len).sum::<usize>();
    let firsts = groups.iter().filter_map(|tasks| tasks.first());
    let scarce: BTreeSet<&str> = (firsts.flat_map(|task| state.task_overlays(task)))
        .map(|network| network.id.as_str())
        .filter(|id| state.address_book.free(id) as usize <= demand)
        .collect();
    if scarce.is_empty() {
        return;
    }
    let users = state.services().filter(|service| {
        let mut networks = state.overlays(service.spec().task(), &service.endpoint().ports);
        networks.any(|network| scarce.contains(network.id.as_str()))
    });
    for task in users.flat_map(|it| restarting_tasks(state, it)) {
        let mut networks = addresses.networks_of(task);
        networks.retain(|network| scarce.contains(network.id.as_str()));
        if let Some(node) = state.node(&task.node_id) {
            addresses.hold(&networks, node);
        }
    }
}
