//! Returns tasks to the nodes that have their volumes, before any other task is placed.

use std::collections::HashMap;

use time::{Duration, OffsetDateTime};

use super::{
    addresses::Addresses,
    assign_to,
    filter::{TaskRequirements, Unfit},
    load::{Fleet, Load},
    set_pending,
};
use crate::{
    State, is_final,
    objects::{
        Availability, Node, NodeState, Task, TaskState,
        nodes::{has_availability, is_member, node_state},
        tasks::{is_waiting, is_wanted},
    },
    observed_state,
    plan::{
        changes::Changes,
        homes::{preferred_nodes, volumes::data_volumes},
        orchestrator::stop_deadline,
        task::created_at,
        times::opt_date_time,
    },
};

/// How long a task waits for other tasks to stop on its node.
const HOME_TIMEOUT: Duration = Duration::seconds(30);
/// How long tasks wait for a node whose engine has stopped. A server can take minutes to reboot.
pub const ENGINE_TIMEOUT: Duration = Duration::minutes(5);

/// The status message of a task that is waiting for the node that has its volume.
const WAITING: &str = "waiting for the node that has the task's volume";

/// Returns the node that has a waiting task's data, if the task is waiting for that node's engine.
pub(in crate::plan) fn awaited_home<'a>(
    state: &'a State,
    task: &Task,
    now: OffsetDateTime,
) -> Option<&'a Node> {
    let id = preferred_nodes(task).next();
    let node = state.node(id.filter(|_| task.node_id.is_empty() && is_waiting(task))?)?;
    (has_availability(node, Availability::Active) && may_be_restarting(node, now))
        .then_some(&**node)
}

/// Returns true if a node's engine stopped recently. This includes a reboot, because the daemon
/// reports the stopped engine before it exits. A host that crashes or loses its network reports
/// nothing, so its tasks don't wait.
fn may_be_restarting(node: &Node, now: OffsetDateTime) -> bool {
    opt_date_time(node.engine_offline_since.as_ref())
        .is_some_and(|since| now - since < ENGINE_TIMEOUT)
}

/// Whether a task returns to, waits for, or leaves a node that has its data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Return,
    /// The node will soon be able to run the task.
    Wait,
    Leave,
}

/// The tasks that are assigned to a node and haven't terminated.
#[derive(Default)]
struct Occupants<'a> {
    by_slot: HashMap<(&'a str, u64), Vec<&'a Task>>,
    /// The tasks of removed services, by service name.
    removed: HashMap<&'a str, Vec<&'a Task>>,
    is_one_stopping: bool,
}

/// One run's decisions for the tasks that have a home.
pub(super) struct Returns<'a> {
    state: &'a State,
    now: OffsetDateTime,
    /// Each node's tasks, keyed by its index in `Fleet::loads`. Filled in on demand.
    occupants: HashMap<usize, Occupants<'a>>,
    /// The tasks that wait for a node, with the node's index.
    waiting: Vec<(&'a Task, usize)>,
}

impl<'a> Returns<'a> {
    pub(super) fn new(state: &'a State, now: OffsetDateTime) -> Returns<'a> {
        Returns {
            state,
            now,
            occupants: HashMap::new(),
            waiting: Vec::new(),
        }
    }

    /// Assigns a group's tasks to their homes. Only the tasks that need another node stay in the
    /// group.
    pub(super) fn place(
        &mut self,
        tasks: &mut Vec<&'a Task>,
        fleet: &mut Fleet<'a>,
        addresses: &mut Addresses<'a>,
        changes: &mut Changes,
    ) {
        tasks.retain(|&task| {
            let Some(position) = self.busy_own_node(task, fleet) else {
                return true;
            };
            if changes.has_capacity() {
                set_pending(task, WAITING, "", self.now, changes);
            }
            self.waiting.push((task, position));
            false
        });
        let first = (tasks.iter().copied()).find(|task| preferred_nodes(task).next().is_some());
        let Some(needs) = first.and_then(|task| TaskRequirements::from_task(task, self.state))
        else {
            return;
        };
        tasks.retain(|&task| {
            let is_free = task.node_id.is_empty();
            let homes = preferred_nodes(task).filter(|id| is_free || *id == task.node_id);
            for id in homes {
                let Some(position) = fleet.position(id) else {
                    continue;
                };
                let load = &mut fleet.loads[position];
                match self.choose(task, &needs, load, position) {
                    Choice::Leave => continue,
                    // A task that can't move gets the usual reason for its wait.
                    Choice::Wait if !is_free => continue,
                    _ if !changes.has_capacity() => {}
                    // Don't report this as an error, because Docker's progress bars would print it.
                    Choice::Wait => set_pending(task, WAITING, "", self.now, changes),
                    Choice::Return => {
                        let networks = addresses.networks_of(task);
                        if addresses.take(&networks, load.node).is_err() {
                            continue;
                        }
                        assign_to(task, load, self.now, changes);
                        return false;
                    }
                }
                self.waiting.push((task, position));
                return false;
            }
            true
        });
    }

    /// Holds the resources of the waiting tasks. This comes last, because their predecessors may
    /// still have the same resources, and the sum would keep other tasks from returning.
    pub(super) fn finish(self, fleet: &mut Fleet<'a>) {
        for (task, position) in self.waiting {
            fleet.loads[position].hold(task);
        }
    }

    /// For a task that is pinned to a node, returns that node's index while a removed service with
    /// the same name may still be writing to the task's volumes.
    fn busy_own_node(&mut self, task: &Task, fleet: &Fleet<'a>) -> Option<usize> {
        let position = fleet.position(&task.node_id)?;
        data_volumes(task).next()?;
        let (state, now) = (self.state, self.now);
        let occupants = self.occupants.entry(position);
        let occupants = occupants.or_insert_with(|| Occupants::from_node(state, &task.node_id));
        let mut removed = occupants
            .removed
            .get(&*task.service_annotations().name)?
            .iter();
        let is_stopping = removed.any(|old| stop_deadline(old).is_some_and(|end| now < end));
        is_stopping.then_some(position)
    }

    fn choose(
        &mut self,
        task: &'a Task,
        needs: &TaskRequirements<'_>,
        load: &Load<'a>,
        position: usize,
    ) -> Choice {
        let (state, now, node) = (self.state, self.now, load.node);
        let is_available = is_member(node) && has_availability(node, Availability::Active);
        if !is_available || !needs.allows(node) || load.is_avoided(&task.service_id) {
            return Choice::Leave;
        }
        if may_be_restarting(node, now) {
            return Choice::Wait;
        }
        if node_state(node) == NodeState::Down {
            return Choice::Leave;
        }
        // A node that has just returned needs time to report that its old tasks have stopped.
        let changed_at = opt_date_time(node.meta().updated_at.as_ref());
        let is_starting = now - created_at(task) < ENGINE_TIMEOUT + HOME_TIMEOUT
            && changed_at.is_some_and(|at| now - at < HOME_TIMEOUT);
        let is_new = is_starting || now - created_at(task) < HOME_TIMEOUT;
        let occupants = self.occupants.entry(position);
        let occupants = occupants.or_insert_with(|| Occupants::from_node(state, &node.id));
        let old = occupants.by_slot.get(&(&*task.service_id, task.slot));
        let removed = occupants.removed.get(&*task.service_annotations().name);
        let old: Vec<&Task> = old.into_iter().chain(removed).flatten().copied().collect();
        // Two tasks must not write to one volume. A prepared task starts once the old one stops.
        let is_prepared = task.desired_state() < TaskState::Running;
        let stops_first = |old: &&Task| {
            if is_wanted(old) {
                is_prepared
            } else {
                is_starting || stop_deadline(old).is_some_and(|deadline| now < deadline)
            }
        };
        if !old.iter().all(stops_first) {
            return Choice::Leave;
        }
        // A node is neither ready nor down while it reconnects, such as to a new leader.
        let is_ready = node_state(node) == NodeState::Ready;
        match needs.unfit_if_available(load) {
            None if is_ready && (is_prepared || old.is_empty()) => Choice::Return,
            None => Choice::Wait,
            Some(
                Unfit::Resources | Unfit::HostPort | Unfit::MaxReplicas | Unfit::FormerNetwork,
            ) if !old.is_empty() || is_new && occupants.is_one_stopping => Choice::Wait,
            Some(_) => Choice::Leave,
        }
    }
}

impl<'a> Occupants<'a> {
    fn from_node(state: &'a State, node_id: &str) -> Occupants<'a> {
        let mut occupants = Occupants::default();
        for task in state.tasks_of_node(node_id) {
            if observed_state(task) >= TaskState::Assigned && !is_final(task) {
                occupants.is_one_stopping |= !is_wanted(task);
                let tasks = if state.service(&task.service_id).is_some() {
                    occupants
                        .by_slot
                        .entry((&task.service_id, task.slot))
                        .or_default()
                } else {
                    occupants
                        .removed
                        .entry(&task.service_annotations().name)
                        .or_default()
                };
                tasks.push(task);
            }
        }
        occupants
    }
}
