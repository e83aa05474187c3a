//! Tracks each node's load: tasks, reservations, ports, and recent failures.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use time::{Duration, OffsetDateTime};

use crate::{
    State, is_final,
    objects::{
        GenericResource, Node, Resources, Task, TaskState,
        generic_resources::GenericResourcePool,
        tasks::{claims_resources, host_ports, is_wanted},
    },
    observed_state,
    plan::{
        outcome::{has_started, was_interrupted},
        task::{is_current, status_time},
    },
};

/// How long a task failure affects scheduling (swarmkit's value).
const FAILURE_WINDOW: Duration = Duration::minutes(5);
/// Number of recent task failures after which a node is avoided (swarmkit's value).
const FAILURE_LIMIT: u32 = 5;
/// How many failures a task that never ran counts as. Failures are counted in the task history,
/// which may keep only two of them, and those must be enough to avoid a broken node.
const START_FAILURE_WEIGHT: u32 = 3;

pub(super) struct Load<'a> {
    pub(super) node: &'a Node,
    /// Number of tasks that should be running on this node.
    pub(super) tasks: u32,
    tasks_by_service: BTreeMap<&'a str, u32>,
    failures_by_service: BTreeMap<&'a str, u32>,
    interruptions: BTreeMap<&'a str, Interruptions>,
    nano_cpus: i64,
    memory_bytes: i64,
    generic: GenericResourcePool<'a>,
    ports: BTreeSet<(i32, u32)>,
}

impl<'a> Load<'a> {
    pub(super) fn new(node: &'a Node) -> Load<'a> {
        Load {
            node,
            tasks: 0,
            tasks_by_service: BTreeMap::new(),
            failures_by_service: BTreeMap::new(),
            interruptions: BTreeMap::new(),
            nano_cpus: 0,
            memory_bytes: 0,
            generic: GenericResourcePool::from_node(node),
            ports: BTreeSet::new(),
        }
    }

    /// Returns the number of a service's tasks that should be running on this node.
    pub(super) fn tasks_of(&self, service_id: &str) -> u32 {
        self.tasks_by_service.get(service_id).copied().unwrap_or(0)
    }

    /// Returns the number of a service's recent failures on this node.
    pub(super) fn failures_of(&self, service_id: &str) -> u32 {
        self.failures_by_service
            .get(service_id)
            .copied()
            .unwrap_or(0)
    }

    /// Returns true if a service has failed here so often that any other node is better.
    pub(super) fn is_avoided(&self, service_id: &str) -> bool {
        self.failures_of(service_id) >= FAILURE_LIMIT
    }

    /// Returns true if the node has these resources free.
    pub(super) fn has_resources(&self, wanted: &Resources) -> bool {
        let total = self.node.description().resources();
        let fits = |wanted: i64, total: i64, used: i64| {
            wanted <= 0 || wanted <= total.saturating_sub(used)
        };
        self.generic.covers(&wanted.generic)
            && fits(wanted.nano_cpus, total.nano_cpus, self.nano_cpus)
            && fits(wanted.memory_bytes, total.memory_bytes, self.memory_bytes)
    }

    pub(super) fn has_port_conflict(&self, task: &Task) -> bool {
        host_ports(task).any(|port| self.ports.contains(&port))
    }

    /// Returns the generic resources that a task would get on this node.
    pub(super) fn pick(&self, wanted: &Resources) -> Vec<GenericResource> {
        self.generic.pick(&wanted.generic).unwrap_or_default()
    }

    /// Adds a live task to the node's load. `given` lists the task's generic resources.
    pub(super) fn add(&mut self, task: &'a Task, given: &[GenericResource]) {
        self.tasks += u32::from(is_wanted(task));
        self.occupy(task, given, is_wanted(task));
    }

    /// Keeps a place for a task that isn't assigned yet, or for an exited task's replacement.
    pub(super) fn hold(&mut self, task: &'a Task) {
        let given = self.pick(task.spec().resources().reservations());
        self.occupy(task, &given, true);
    }

    fn occupy(&mut self, task: &'a Task, given: &[GenericResource], is_counted: bool) {
        if is_counted {
            *self.tasks_by_service.entry(&task.service_id).or_default() += 1;
        }
        // A stopping task keeps its resources and ports until it has exited.
        let reserved = task.spec().resources().reservations();
        self.nano_cpus = self.nano_cpus.saturating_add(reserved.nano_cpus.max(0));
        self.memory_bytes = self
            .memory_bytes
            .saturating_add(reserved.memory_bytes.max(0));
        self.generic.take(given);
        self.ports.extend(host_ports(task));
    }

    fn add_ended(&mut self, task: &'a Task, now: OffsetDateTime) {
        let failed = matches!(
            observed_state(task),
            TaskState::Failed | TaskState::Rejected
        );
        let recent = status_time(task).is_some_and(|ended| now - ended <= FAILURE_WINDOW);
        if !failed || !recent {
            return;
        }
        let weight = if was_interrupted(task) {
            // One engine restart interrupts all of a node's replicas, so count only the slot with
            // the most interruptions.
            let slots = self.interruptions.entry(&task.service_id).or_default();
            let count = slots.by_slot.entry(task.slot).or_default();
            *count += 1;
            let is_highest = *count > slots.highest;
            slots.highest = slots.highest.max(*count);
            u32::from(is_highest)
        } else if has_started(task) {
            1
        } else {
            START_FAILURE_WEIGHT
        };
        *self
            .failures_by_service
            .entry(&task.service_id)
            .or_default() += weight;
    }
}

/// How often a service's tasks were recently interrupted on one node.
#[derive(Default)]
struct Interruptions {
    by_slot: BTreeMap<u64, u32>,
    highest: u32,
}

/// Returns the IDs of the services that affect where these tasks fit: their own, and those that
/// compete with them for resources or ports.
pub(super) fn relevant_services<'a>(
    state: &'a State,
    tasks: impl Iterator<Item = &'a Task>,
) -> BTreeSet<&'a str> {
    let (mut services, mut competes) = (BTreeSet::new(), false);
    for task in tasks {
        services.insert(task.service_id.as_str());
        competes |= claims_resources(task);
    }
    services.extend(state.task_index.claiming.keys().take_while(|_| competes));
    services
}

/// All nodes and their loads, indexed by node ID.
pub(super) struct Fleet<'a> {
    pub(super) loads: Vec<Load<'a>>,
    index: HashMap<&'a str, usize>,
}

impl<'a> Fleet<'a> {
    /// Builds a fleet with the tasks of the [`relevant_services`]. Other tasks are only counted.
    pub(super) fn new(
        state: &'a State,
        services: &BTreeSet<&str>,
        now: OffsetDateTime,
    ) -> Fleet<'a> {
        let index = &state.task_index;
        let tasks = services.iter().flat_map(|id| index.by_service.get(id));
        let mut fleet = Fleet::with_tasks(state, tasks.map(AsRef::as_ref), now);
        for load in &mut fleet.loads {
            load.tasks = index.running_on(&load.node.id);
        }
        fleet
    }

    /// Builds a fleet whose loads include only the given tasks.
    pub(super) fn with_tasks(
        state: &'a State,
        tasks: impl Iterator<Item = &'a Task>,
        now: OffsetDateTime,
    ) -> Fleet<'a> {
        let mut loads: Vec<Load<'a>> = state.nodes().map(|node| Load::new(node)).collect();
        let index: HashMap<&str, usize> = loads
            .iter()
            .enumerate()
            .map(|(index, load)| (load.node.id.as_str(), index))
            .collect();
        for task in tasks {
            let Some(load) = index.get(task.node_id.as_str()).map(|at| &mut loads[*at]) else {
                continue;
            };
            if is_final(task) {
                // Failures with an earlier spec or a rolled-back file say nothing about the node.
                let service = state.service(&task.service_id);
                if service.is_some_and(|service| is_current(service, task, Some(load.node)))
                    && !crate::plan::versions::held_withdrawn_version(state, task)
                {
                    load.add_ended(task, now);
                }
            } else if observed_state(task) >= TaskState::Assigned {
                load.add(task, &task.assigned_generic_resources);
            }
        }
        Fleet { loads, index }
    }

    /// Returns a node's index in `loads`.
    pub(super) fn position(&self, node_id: &str) -> Option<usize> {
        self.index.get(node_id).copied()
    }
}

/// Checks that each waiting service sees the same loads as it would in a fleet of all tasks.
#[cfg(test)]
pub(in crate::plan) fn assert_fleets_are_complete(state: &State, now: OffsetDateTime) {
    let full = Fleet::with_tasks(state, state.tasks().map(AsRef::as_ref), now);
    let waiting = &state.task_index.waiting;
    for task in waiting.keys().filter_map(|id| waiting.get(id).next()) {
        let (id, wanted) = (&task.service_id, task.spec().resources().reservations());
        let facts = |load: &Load<'_>| {
            let counts = (load.tasks, load.tasks_of(id), load.failures_of(id));
            let fits = (load.has_resources(wanted), load.has_port_conflict(task));
            (counts, fits, load.pick(wanted))
        };
        let fleet = Fleet::new(state, &relevant_services(state, [&**task].into_iter()), now);
        assert!(
            fleet
                .loads
                .iter()
                .map(facts)
                .eq(full.loads.iter().map(facts))
        );
    }
}
