//! Indexes over the tasks, so that a plan reads only the tasks that it needs.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::objects::{
    Task,
    references::is_final,
    tasks::{claims_resources, is_waiting, is_wanted},
};

#[derive(Clone, Default)]
pub(crate) struct TaskIndex {
    /// Tasks without a node aren't included.
    pub(crate) by_node: TaskGroups,
    /// The network attachments of standalone containers have an empty key.
    pub(crate) by_service: TaskGroups,
    /// The tasks that are waiting for the scheduler, by service ID.
    pub(crate) waiting: TaskGroups,
    /// The tasks that have a node and claim some of its resources, by service ID. Includes tasks
    /// that have terminated.
    pub(crate) claiming: TaskGroups,
    /// The number of assigned tasks that should be running, by node ID.
    running: BTreeMap<String, u32>,
}

impl TaskIndex {
    /// Replaces the `old` record of a task with the `new` one.
    pub(crate) fn shift(&mut self, old: Option<&Arc<Task>>, new: Option<&Arc<Task>>) {
        let has_node = |task: &Task| !task.node_id.is_empty();
        self.by_node
            .shift(old, new, |task| has_node(task).then_some(&task.node_id));
        self.by_service
            .shift(old, new, |task| Some(&task.service_id));
        self.waiting.shift(old, new, |task| {
            is_waiting(task).then_some(&task.service_id)
        });
        self.claiming.shift(old, new, |task| {
            (has_node(task) && claims_resources(task)).then_some(&task.service_id)
        });
        let [from, to] = [old, new].map(|task| {
            let task = task.filter(|task| is_wanted(task) && !is_waiting(task) && !is_final(task));
            task.map(|task| &task.node_id)
        });
        if from == to {
            return;
        }
        if let Some(node_id) = from
            && let Some(count) = self.running.get_mut(node_id)
        {
            *count -= 1;
            if *count == 0 {
                self.running.remove(node_id);
            }
        }
        if let Some(node_id) = to {
            *self.running.entry(node_id.clone()).or_default() += 1;
        }
    }

    /// Returns the number of assigned tasks that should be running on a node.
    pub(crate) fn running_on(&self, node_id: &str) -> u32 {
        self.running.get(node_id).copied().unwrap_or(0)
    }
}

/// Tasks grouped by a key.
#[derive(Clone, Default)]
pub(crate) struct TaskGroups(BTreeMap<String, BTreeSet<ById>>);

impl TaskGroups {
    /// Returns the tasks with this key, ordered by ID.
    pub(crate) fn get<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        self.0.get(key).into_iter().flatten().map(|task| &task.0)
    }

    pub(crate) fn count(&self, key: &str) -> usize {
        self.0.get(key).map_or(0, BTreeSet::len)
    }

    /// Returns the keys that have tasks.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// `key` returns `None` for a task that doesn't belong in any group.
    fn shift(
        &mut self,
        old: Option<&Arc<Task>>,
        new: Option<&Arc<Task>>,
        key: impl Fn(&Task) -> Option<&String>,
    ) {
        let [from, to] = [old, new].map(|task| key(task?));
        if let Some((task, from)) = old.zip(from).filter(|_| from != to)
            && let Some(group) = self.0.get_mut(from)
        {
            group.remove(task.id.as_str());
            if group.is_empty() {
                self.0.remove(from);
            }
        }
        if let Some((task, to)) = new.zip(to) {
            let task = ById(Arc::clone(task));
            if let Some(group) = self.0.get_mut(to) {
                group.replace(task);
            } else {
                self.0.insert(to.clone(), BTreeSet::from([task]));
            }
        }
    }
}

/// A task that is compared by its ID.
#[derive(Clone)]
struct ById(Arc<Task>);

impl Borrow<str> for ById {
    fn borrow(&self) -> &str {
        &self.0.id
    }
}

impl Ord for ById {
    fn cmp(&self, other: &ById) -> Ordering {
        self.0.id.cmp(&other.0.id)
    }
}

impl PartialOrd for ById {
    fn partial_cmp(&self, other: &ById) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ById {
    fn eq(&self, other: &ById) -> bool {
        self.0.id == other.0.id
    }
}

impl Eq for ById {}

#[cfg(test)]
impl super::State {
    /// Compares the index with a scan of all tasks.
    pub(crate) fn assert_tasks_are_indexed(&self) {
        use crate::objects::{TaskState, references::observed_state};

        let check = |groups: &TaskGroups, key: fn(&Task) -> Option<&String>| {
            let mut expected: BTreeMap<&str, Vec<_>> = BTreeMap::new();
            for (key, task) in self.tasks().filter_map(|task| Some((key(task)?, task))) {
                expected.entry(key).or_default().push(Arc::as_ptr(task));
            }
            let group = |key| (key, groups.get(key).map(Arc::as_ptr).collect());
            assert_eq!(BTreeMap::from_iter(groups.keys().map(group)), expected);
        };
        let index = &self.task_index;
        check(&index.by_node, |it| {
            Some(&it.node_id).filter(|id| !id.is_empty())
        });
        check(&index.by_service, |it| Some(&it.service_id));
        check(&index.waiting, |it| {
            is_waiting(it).then_some(&it.service_id)
        });
        check(&index.claiming, |it| {
            (!it.node_id.is_empty() && claims_resources(it)).then_some(&it.service_id)
        });
        let mut running = BTreeMap::new();
        for task in self.tasks().filter(|task| is_wanted(task)) {
            if (TaskState::Assigned..=TaskState::Running).contains(&observed_state(task)) {
                *running.entry(task.node_id.clone()).or_default() += 1;
            }
        }
        assert_eq!(index.running, running);
    }
}
