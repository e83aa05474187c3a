//! Finds what keeps a task from getting a node. Findings and rollouts use this result instead of
//! the text in the task's status.

use time::OffsetDateTime;

use super::{
    addresses::Addresses,
    filter::{TaskRequirements, Unfit},
    load::{Load, host_ports},
};
use crate::{
    State, is_final,
    objects::{
        Availability, Node, NodeState, Service, Task, TaskState,
        nodes::{is_member, node_state},
        tasks::{is_job, is_wanted},
    },
    observed_state,
    plan::{Place, build_task},
};

/// What keeps a task from the node that comes closest to running it.
#[derive(Clone, Copy, Debug)]
pub enum Obstacle<'a> {
    /// No node satisfies the task's constraints.
    Constraints,
    /// The node lacks a feature, a plugin, or a network address. The task's status has the details.
    Unsupported,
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
    /// This node could run the task if it weren't drained.
    Drained(&'a Node),
    /// This node could run the task if it weren't paused.
    Paused(&'a Node),
    /// The task needs the host port or the resources of a task that it replaces. With `start-first`,
    /// that task keeps running.
    Predecessor,
    /// The task is waiting for other tasks of its job to complete.
    Queued,
    /// The task gets a node once another task has stopped, or once the node has reconnected.
    Transition,
}

impl Obstacle<'_> {
    /// Returns true if the obstacle goes away without help.
    pub fn is_temporary(self) -> bool {
        matches!(self, Obstacle::Queued | Obstacle::Transition)
    }

    /// A higher rank is closer to running the task.
    fn rank(self) -> u8 {
        match self {
            Obstacle::Constraints => 0,
            Obstacle::Unsupported => 1,
            // Many clusters keep their managers drained on purpose.
            Obstacle::Drained(node) if node.manager_status.is_some() => 2,
            Obstacle::Resources | Obstacle::MaxReplicas | Obstacle::HostPort { .. } => 3,
            Obstacle::Drained(_) | Obstacle::Paused(_) => 4,
            Obstacle::EngineOffline(_) | Obstacle::Down(_) => 5,
            Obstacle::Predecessor => 6,
            Obstacle::Queued => 7,
            Obstacle::Transition => 8,
        }
    }
}

/// Returns true if the scheduler has tried to assign a task, and has found no node.
pub(in crate::plan) fn lacks_node(task: &Task) -> bool {
    observed_state(task) < TaskState::Assigned && is_wanted(task) && !task.status().err.is_empty()
}

/// Returns what keeps a task that isn't assigned yet from getting a node.
pub(in crate::plan) fn obstacle<'a>(state: &'a State, task: &Task) -> Obstacle<'a> {
    let mut closest = Obstacle::Constraints;
    let Some(needs) = TaskRequirements::from_task(task, state) else {
        return closest;
    };
    let is_candidate = |node: &Node| {
        (task.node_id.is_empty() || task.node_id == node.id)
            && is_member(node)
            && needs.allows(node)
    };
    for node in state.nodes().filter(|node| is_candidate(node)) {
        let found = obstacle_on(state, task, &needs, node);
        if found.rank() > closest.rank() {
            closest = found;
        }
    }
    closest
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

fn obstacle_on<'a>(
    state: &'a State,
    task: &Task,
    needs: &TaskRequirements<'_>,
    node: &'a Node,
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
        load
    };
    let is_stopping = || assigned().any(|other| !is_wanted(other));
    // 1. Check whether the node could run the task if it had no others.
    let unfit = needs.unfit_if_available(&Load::new(node));
    match unfit {
        None | Some(Unfit::EngineOffline) => {}
        Some(Unfit::FormerNetwork) if is_stopping() => {}
        Some(Unfit::Resources) => return Obstacle::Resources,
        Some(_) => return Obstacle::Unsupported,
    }
    // 2. Check the tasks that are going to stay on the node.
    if let Some(reason) = needs.unfit_now(&load_of(&|_| true)) {
        let is_job = state.service(&task.service_id).is_some_and(|it| is_job(it));
        let makes_way = |other: &Task| {
            other.service_id == task.service_id && (is_job || other.slot == task.slot)
        };
        let is_shared =
            |other: &Task| host_ports(other).find(|it| host_ports(task).any(|own| own == *it));
        let mut holders = assigned().filter(|other| is_wanted(other));
        let holder = holders.find_map(|other| Some((is_shared(other)?.1, other)));
        let fits_later = needs
            .unfit_now(&load_of(&|other| !makes_way(other)))
            .is_none();
        return match (reason, holder) {
            _ if fits_later && is_job => Obstacle::Queued,
            _ if fits_later => Obstacle::Predecessor,
            (_, Some((port, holder))) => Obstacle::HostPort { port, holder },
            (Unfit::MaxReplicas, _) => Obstacle::MaxReplicas,
            _ => Obstacle::Resources,
        };
    }
    // 3. Check the node's state, and the addresses.
    let networks: Vec<_> = state.task_overlays(task).collect();
    match (node_state(node), node.spec().availability()) {
        (_, Availability::Drain) => Obstacle::Drained(node),
        (NodeState::Down, _) => Obstacle::Down(node),
        (_, Availability::Pause) => Obstacle::Paused(node),
        _ if unfit == Some(Unfit::EngineOffline) => Obstacle::EngineOffline(node),
        _ if Addresses::new(state).take(&networks, node).is_err() && !is_stopping() => {
            Obstacle::Unsupported
        }
        _ => Obstacle::Transition,
    }
}
