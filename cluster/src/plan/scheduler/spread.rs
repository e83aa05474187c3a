//! Chooses among eligible nodes. Tasks are spread first across the values of the labels in the
//! placement preferences, and then across nodes.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use super::{constraint::label_value, load::Load};
use crate::objects::{Node, Placement};

/// Maximum number of placement preferences. Each adds a level to the tree of nodes.
const MAX_PREFERENCES: usize = 16;

/// A node's rank for a service's next task, where lower is better. Nodes are compared by failures,
/// then by this service's task count, then by total tasks, and finally by index in `Fleet::loads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_avoided: bool,
    tasks_of_service: u32,
    tasks: u32,
    failures: u32,
    position: usize,
}

impl Rank {
    fn from_load(load: &Load<'_>, position: usize, service_id: &str) -> Rank {
        Rank {
            is_avoided: load.is_avoided(service_id),
            tasks_of_service: load.tasks_of(service_id),
            tasks: load.tasks,
            failures: load.failures_of(service_id),
            position,
        }
    }
}

/// A tree of eligible nodes that branches on the placement preferences.
#[derive(Default)]
pub(super) struct Spread {
    /// Number of the service's tasks in this branch.
    tasks: u32,
    branches: BTreeMap<String, Spread>,
    nodes: BinaryHeap<Reverse<Rank>>,
}

impl Spread {
    /// Adds an eligible node. `descriptors` are the labels to spread over, outermost first, from
    /// [`descriptors`].
    pub(super) fn add(
        &mut self,
        load: &Load<'_>,
        position: usize,
        service_id: &str,
        descriptors: &[String],
    ) {
        let tasks = load.tasks_of(service_id);
        let mut branch = self;
        branch.tasks = branch.tasks.saturating_add(tasks);
        for descriptor in descriptors {
            let value = spread_value(load.node, descriptor).unwrap_or("").to_owned();
            branch = branch.branches.entry(value).or_default();
            branch.tasks = branch.tasks.saturating_add(tasks);
        }
        branch
            .nodes
            .push(Reverse(Rank::from_load(load, position, service_id)));
    }

    /// Places one task on the best node. Calls `take` with each node in rank order until it returns
    /// true. A node that `take` rejects is dropped from the tree.
    pub(super) fn place<'a>(
        &mut self,
        loads: &mut [Load<'a>],
        service_id: &str,
        take: &mut dyn FnMut(&mut Load<'a>, usize) -> bool,
    ) -> bool {
        while let Some(Reverse(rank)) = self.nodes.pop() {
            let load = &mut loads[rank.position];
            if take(load, rank.position) {
                let rank = Rank::from_load(load, rank.position, service_id);
                self.nodes.push(Reverse(rank));
                self.tasks = self.tasks.saturating_add(1);
                return true;
            }
        }
        while let Some(value) = self.emptiest_branch() {
            let branch = self.branches.get_mut(&value);
            if branch.is_some_and(|branch| branch.place(loads, service_id, take)) {
                self.tasks = self.tasks.saturating_add(1);
                return true;
            }
            self.branches.remove(&value);
        }
        false
    }

    fn emptiest_branch(&self) -> Option<String> {
        let emptiest = self.branches.iter().min_by_key(|(_, branch)| branch.tasks);
        emptiest.map(|(value, _)| value.clone())
    }
}

/// Returns the labels to spread a service across. As in swarmkit, other descriptors are ignored.
pub(super) fn descriptors(placement: &Placement) -> Vec<String> {
    let nobody = Node::default();
    placement
        .preferences
        .iter()
        .filter_map(|preference| preference.spread.as_ref())
        .map(|spread| spread.spread_descriptor.clone())
        .filter(|descriptor| spread_value(&nobody, descriptor).is_some())
        .take(MAX_PREFERENCES)
        .collect()
}

fn spread_value<'n>(node: &'n Node, descriptor: &str) -> Option<&'n str> {
    label_value(node, descriptor, &descriptor.to_ascii_lowercase())
}
