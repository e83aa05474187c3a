//! Finds what keeps a task from getting a node. Findings and rollouts use this result instead of
//! the text in the task's status.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use time::OffsetDateTime;

use super::{
    addresses::Addresses,
    engine_options::EngineOption,
    filter::{TaskRequirements, Unfit},
    holds::holders,
    load::{Load, relevant_services},
};
use crate::{
    State, is_final,
    objects::{
        Availability, Node, NodeState, Service, Task, TaskState,
        nodes::{is_member, node_state, takes_new_tasks},
        tasks::{host_ports, is_job, is_wanted},
    },
    observed_state,
    plan::{Place, build_task, task::created_at},
};

/// The reason that a task can't be scheduled on the node that best meets its requirements.
#[derive(Clone, Copy, Debug)]
pub enum Obstacle<'a> {
    /// No node satisfies the task's constraints.
    Constraints,
    /// The node lacks a feature, a plugin, or a network address. The task's status has the details.
    Unsupported,
    /// This node's Docker Engine would ignore this option.
    OldEngine(&'a Node, &'static EngineOption),
    /// This node's Docker Engine wouldn't encrypt one of the task's networks.
    Cleartext(&'a Node),
    /// This node runs a version of Waxseal from before the previous release.
    OldWorker(&'a Node),
    /// The node has too little CPU, memory, or generic resources left.
    Resources,
    /// The node already has as many of the service's tasks as the service allows.
    MaxReplicas,
    /// Another task publishes the same port on the node.
    HostPort {
        /// The port on the host.
        port: u32,
        /// The task that publishes it.
        holder: &'a Task,
    },
    /// This node could run the task if its Docker Engine were connected.
    EngineOffline(&'a Node),
    /// This node could run the task if it weren't down.
    Down(&'a Node),
    /// This node has the task's volume, and the node's engine stopped recently. The task could run
    /// on another node, but waits a limited time for the engine to return.
    AwaitedHome(&'a Node),
    /// This node could run the task if it weren't drained.
    Drained(&'a Node),
    /// This node could run the task if it weren't paused.
    Paused(&'a Node),
    /// The task needs the host port or the resources of a task that it replaces. With `start-first`,
    /// that task keeps running.
    Predecessor,
    /// The task is waiting for other tasks of jobs to complete.
    Queued,
    /// The task gets a node once another task has stopped, or once the node has reconnected.
    Transition,
}

impl<'a> Obstacle<'a> {
    /// Returns the node that could run the task if it were available.
    pub fn unavailable_node(self) -> Option<&'a Node> {
        use Obstacle::{Down, Drained, EngineOffline, Paused};
        match self {
            EngineOffline(node) | Down(node) | Drained(node) | Paused(node) => Some(node),
            _ => None,
        }
    }

    /// A higher rank is closer to running the task. Among unavailable nodes, that is the node that
    /// ran the service last, because it may have the service's data.
    fn rank(self, state: &State, task: &Task) -> (u8, Option<OffsetDateTime>) {
        let last_run = self.unavailable_node().and_then(|node| {
            let own = (state.tasks_of_node(&node.id))
                .filter(|other| other.service_id == task.service_id && other.id != task.id);
            own.map(|other| created_at(other)).max()
        });
        let rank = match self {
            Obstacle::Constraints => 0,
            Obstacle::Unsupported => 1,
            // Many clusters keep their managers drained on purpose.
            Obstacle::Drained(node) if node.manager_status.is_some() && last_run.is_none() => 2,
            Obstacle::OldEngine(..)
            | Obstacle::Cleartext(_)
            | Obstacle::OldWorker(_)
            | Obstacle::Resources
            | Obstacle::MaxReplicas
            | Obstacle::HostPort { .. } => 3,
            Obstacle::Drained(_)
            | Obstacle::Paused(_)
            | Obstacle::EngineOffline(_)
            | Obstacle::AwaitedHome(_)
            | Obstacle::Down(_) => 4,
            Obstacle::Predecessor => 5,
            Obstacle::Queued => 6,
            Obstacle::Transition => 7,
        };
        (rank, last_run)
    }
}

/// Returns true if the scheduler has tried to assign a task, and has found no node.
pub(in crate::plan) fn lacks_node(task: &Task) -> bool {
    observed_state(task) < TaskState::Assigned && is_wanted(task) && !task.status().err.is_empty()
}

/// Returns what keeps a task that isn't assigned yet from getting a node.
pub(in crate::plan) fn obstacle<'a>(state: &'a State, task: &Task) -> Obstacle<'a> {
    closest(state, task, |_| true).unwrap_or(Obstacle::Constraints)
}

/// Returns what keeps a task from the available nodes that satisfy its constraints, if there are any.
pub fn obstacle_on_available_nodes<'a>(state: &'a State, task: &Task) -> Option<Obstacle<'a>> {
    closest(state, task, takes_new_tasks).filter(|found| found.unavailable_node().is_none())
}

fn closest<'a>(state: &'a State, task: &Task, filter: fn(&Node) -> bool) -> Option<Obstacle<'a>> {
    let needs = TaskRequirements::from_task(task, state)?;
    let is_candidate = |node: &Node| {
        (task.node_id.is_empty() || task.node_id == node.id)
            && is_member(node)
            && filter(node)
            && needs.allows(node)
    };
    let nodes = state.nodes().filter(|node| is_candidate(node));
    let mut held: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
    for holder in holders(state, &relevant_services(state, [task].into_iter())) {
        held.entry(&holder.node_id).or_default().push(holder);
    }
    let found = nodes.map(|node| {
        let held = held.get(&*node.id).map_or(&[][..], Vec::as_slice);
        obstacle_on(state, task, &needs, node, held)
    });
    found.min_by_key(|found| Reverse(found.rank(state, task)))
}

/// Returns what would keep a new task of a service from getting a node.
pub fn service_obstacle<'a>(
    state: &'a State,
    service: &Service,
    now: OffsetDateTime,
) -> Option<Obstacle<'a>> {
    let cluster = state.cluster().map(AsRef::as_ref);
    let task = build_task(service, cluster, &Place::Slot(1), String::new(), now).ok()?;
    Some(obstacle(state, &task))
}

/// Returns true if a task's node can run another task with the same spec in the task's slot.
/// `overlaps` is true if both tasks must run at the same time.
pub(in crate::plan) fn fits_successor(state: &State, task: &Task, overlaps: bool) -> bool {
    let found = TaskRequirements::from_task(task, state).zip(state.node(&task.node_id));
    found.is_some_and(|(needs, node)| {
        let competes = task.spec().resources().reservations.is_some()
            || task.spec().placement().max_replicas > 0
            || host_ports(task).next().is_some();
        let has_space = || match obstacle_on(state, task, &needs, node, &[]) {
            Obstacle::Transition => true,
            Obstacle::Predecessor => !overlaps,
            _ => false,
        };
        needs.unfit(&Load::new(node)).is_none() && (!competes || has_space())
    })
}

/// `held` lists the exited tasks whose resources the node holds.
fn obstacle_on<'a>(
    state: &'a State,
    task: &Task,
    needs: &TaskRequirements<'_>,
    node: &'a Node,
    held: &[&'a Task],
) -> Obstacle<'a> {
    let assigned = || {
        let tasks = state.tasks_of_node(&node.id).map(|other| &**other);
        tasks.filter(|other| observed_state(other) >= TaskState::Assigned && !is_final(other))
    };
    let load_of = |keeps: &dyn Fn(&Task) -> bool| {
        let mut load = Load::new(node);
        for other in assigned().filter(|other| is_wanted(other) && keeps(other)) {
            load.add(other, &other.assigned_generic_resources);
        }
        for other in held.iter().copied().filter(|other| keeps(other)) {
            load.hold(other);
        }
        load
    };
    let stopping = || assigned().filter(|other| !is_wanted(other));
    // 1. Check whether the node could run the task if it had no others.
    let unfit = needs.unfit_if_available(&Load::new(node));
    match unfit {
        None | Some(Unfit::EngineOffline) => {}
        Some(Unfit::FormerNetwork) if stopping().next().is_some() => {}
        Some(Unfit::Resources) => return Obstacle::Resources,
        Some(Unfit::OldEngine) if let Some(option) = needs.option => {
            return Obstacle::OldEngine(node, option);
        }
        Some(Unfit::Cleartext) => return Obstacle::Cleartext(node),
        Some(Unfit::OldWorker) => return Obstacle::OldWorker(node),
        Some(_) => return Obstacle::Unsupported,
    }
    // 2. Check the tasks that are going to stay on the node.
    let is_job_task = |it: &Task| state.service(&it.service_id).is_some_and(|it| is_job(it));
    let makes_way = |other: &Task| {
        is_job_task(task) && is_job_task(other)
            || other.service_id == task.service_id && other.slot == task.slot
    };
    if let Some(reason) = needs.unfit_now(&load_of(&|other| !makes_way(other))) {
        let is_shared =
            |other: &Task| host_ports(other).find(|it| host_ports(task).any(|own| own == *it));
        let staying = assigned().filter(|other| is_wanted(other));
        let mut holders = (staying.chain(held.iter().copied())).filter(|other| !makes_way(other));
        let holder = holders.find_map(|other| Some((is_shared(other)?.1, other)));
        return match (reason, holder) {
            (_, Some((port, holder))) => Obstacle::HostPort { port, holder },
            (Unfit::MaxReplicas, _) => Obstacle::MaxReplicas,
            _ => Obstacle::Resources,
        };
    }
    // 3. Check the addresses, which a stopping task may be about to release.
    let networks: Vec<_> = state.task_overlays(task).collect();
    let shares_network = |other: &Task| {
        (state.task_overlays(other)).any(|it| networks.iter().any(|own| own.id == it.id))
    };
    if Addresses::new(state).take(&networks, node).is_err() && !stopping().any(shares_network) {
        return Obstacle::Unsupported;
    }
    // 4. Check the node's state, and the tasks that have to make way.
    match (node_state(node), node.spec().availability()) {
        (_, Availability::Drain) => Obstacle::Drained(node),
        (NodeState::Down, _) => Obstacle::Down(node),
        (_, Availability::Pause) => Obstacle::Paused(node),
        _ if unfit == Some(Unfit::EngineOffline) => Obstacle::EngineOffline(node),
        _ if needs.unfit_now(&load_of(&|_| true)).is_none() => Obstacle::Transition,
        _ if is_job_task(task) => Obstacle::Queued,
        _ if task.node_id.is_empty() && is_replacing_another_slot(state, task) => {
            Obstacle::Transition
        }
        _ => Obstacle::Predecessor,
    }
}

/// Returns true if two tasks of one slot have nodes, as with `start-first`. One of them is going to
/// stop, which makes room for the task.
fn is_replacing_another_slot(state: &State, task: &Task) -> bool {
    let mut slots = BTreeSet::new();
    let mut placed = (state.tasks_of_service(&task.service_id)).filter(|other| {
        is_wanted(other) && !is_final(other) && observed_state(other) >= TaskState::Assigned
    });
    placed.any(|other| !slots.insert(other.slot))
}
