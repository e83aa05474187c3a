//! Collects the task changes that a plan makes, and packs them into commands.
//!
//! Each service gets a *turn* in each plan, with its own limit on changes. A service with a long
//! backlog therefore can't use up another service's share.

use std::collections::BTreeMap;

use prost::Message;

use crate::{
    MAX_COMMAND_BYTES, State,
    objects::{
        ChangeTasks, GenericResource, Home, Task, TaskChange, TaskState, TaskStatus, TaskUpdate,
        task_change,
    },
    version_of,
};

/// Approximate limit on the number of task changes in an ordinary turn. The rest follow in the next
/// plan. Such a turn always fits in one command, so its changes take effect together.
pub const MAX_CHANGES: usize = 1_000;
/// Maximum size of a task in bytes. [`crate::State::check_task_size`] rejects larger specs.
pub const MAX_TASK_BYTES: usize = 1024 * 1024;

/// Size limit in bytes for an ordinary turn's new tasks and assigned generic resources. The last
/// item added may exceed it.
const MAX_BYTES: usize = 256 * 1024;
/// Limits for one command. An ordinary turn stays within them, even with the largest possible task.
const COMMAND_CHANGES: usize = 2 * MAX_CHANGES;
const COMMAND_BYTES: usize = MAX_BYTES + MAX_TASK_BYTES + 200 * MAX_CHANGES;
const _: () = assert!(COMMAND_BYTES + 8 * COMMAND_CHANGES < MAX_COMMAND_BYTES);

/// A turn may make one change per `TASKS_PER_CHANGE` tasks in the service.
const TASKS_PER_CHANGE: usize = 4;

/// Packs a plan's task changes into commands, which must be proposed in order. A service's turn is
/// split only if it doesn't fit in one command.
pub fn into_commands(state: &State, changes: Vec<TaskChange>) -> Vec<ChangeTasks> {
    let services = changes.iter().map(|change| match change.change.as_ref()? {
        task_change::Change::Create(task) => Some(&task.service_id),
        task_change::Change::Update(TaskUpdate { task_id, .. })
        | task_change::Change::Remove(task_id) => Some(&state.task(task_id)?.service_id),
    });
    let sizes = changes.iter().map(Message::encoded_len);
    let items: Vec<_> = services.zip(sizes).collect();
    let (mut lengths, mut count, mut bytes) = (Vec::new(), 0, 0);
    for turn in items.chunk_by(|one, other| one.0 == other.0) {
        let turn_bytes: usize = turn.iter().map(|(_, size)| size).sum();
        for (index, (_, size)) in turn.iter().enumerate() {
            let needed = if index == 0 {
                (turn.len(), turn_bytes)
            } else {
                (1, *size)
            };
            if count > 0 && (count + needed.0 > COMMAND_CHANGES || bytes + needed.1 > COMMAND_BYTES)
            {
                lengths.push(count);
                (count, bytes) = (0, 0);
            }
            (count, bytes) = (count + 1, bytes + size);
        }
    }
    lengths.extend((count > 0).then_some(count));
    let mut changes = changes.into_iter();
    let commands = lengths.into_iter().map(|length| ChangeTasks {
        changes: changes.by_ref().take(length).collect(),
    });
    commands.collect()
}

/// Lists the changes of several turns. Short turns come first, so that they don't wait for long ones.
pub(super) fn join_turns(turns: impl IntoIterator<Item = Changes>) -> Vec<TaskChange> {
    let mut turns = Vec::from_iter(turns);
    turns.sort_by_key(Changes::len);
    turns.into_iter().flat_map(Changes::into_list).collect()
}

/// A set of task changes, with at most one change per existing task.
#[derive(Debug, Default)]
pub(super) struct Changes {
    existing: BTreeMap<String, task_change::Change>,
    created: Vec<Task>,
    bytes: usize,
    /// The number of changes allowed in addition to [`MAX_CHANGES`].
    extra: usize,
}

impl Changes {
    /// Starts a service's turn. Planning it means reading all nodes and all of the service's tasks,
    /// so its limit grows with their number. With a fixed limit, the total cost would be quadratic.
    pub(super) fn for_service(state: &State, service_id: &str) -> Changes {
        let tasks = state.task_index.by_service.count(service_id);
        let limit = state.nodes.len() + tasks / TASKS_PER_CHANGE;
        Changes {
            extra: limit.saturating_sub(MAX_CHANGES),
            ..Changes::default()
        }
    }

    /// Applies an ordinary turn's lower limit, for changes that must take effect together.
    pub(super) fn limit_to_one_command(&mut self) {
        self.extra = 0;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn len(&self) -> usize {
        self.existing.len() + self.created.len()
    }

    /// Returns true if the turn has space for more changes. The limits are soft, so the caller may
    /// then add an entire group of related changes.
    pub(super) fn has_capacity(&self) -> bool {
        self.len() < MAX_CHANGES + self.extra
            && self.bytes < MAX_BYTES + MAX_BYTES / MAX_CHANGES * self.extra
    }

    /// Raises a task's desired state. The desired state is never lowered.
    pub(super) fn want(&mut self, task: &Task, desired: TaskState) {
        if task.desired_state < desired as i32
            && let Some(update) = self.update(task)
        {
            let most = update.desired_state.unwrap_or(0).max(desired as i32);
            update.desired_state = Some(most);
        }
    }

    pub(super) fn set_status(&mut self, task: &Task, status: TaskStatus) {
        if let Some(update) = self.update(task) {
            update.status = Some(status);
        }
    }

    /// Assigns a task to a node, along with the given generic resources from that node.
    pub(super) fn assign(
        &mut self,
        task: &Task,
        node_id: &str,
        given: Vec<GenericResource>,
        status: TaskStatus,
    ) {
        let bytes: usize = given.iter().map(Message::encoded_len).sum();
        if let Some(update) = self.update(task) {
            update.node_id = Some(node_id.to_owned());
            update.status = Some(status);
            update.assigned_generic_resources = given;
            self.bytes += bytes;
        }
    }

    /// Saves the home of a task's slot in its service.
    pub(super) fn save_home(&mut self, task: &Task, home: Home) {
        let bytes = home.encoded_len();
        if let Some(update) = self.update(task) {
            update.saved_home = Some(Box::new(home));
            self.bytes += bytes;
        }
    }

    /// Deletes a task's record and discards any other changes to the task.
    pub(super) fn remove(&mut self, task: &Task) {
        let removal = task_change::Change::Remove(task.id.clone());
        self.existing.insert(task.id.clone(), removal);
    }

    /// Adds a new task. Tasks over [`MAX_TASK_BYTES`] are skipped, as they don't fit in a command.
    pub(super) fn create(&mut self, task: Task) {
        let bytes = task.encoded_len();
        if bytes <= MAX_TASK_BYTES {
            self.bytes += bytes;
            self.created.push(task);
        }
    }

    /// Returns the changes to existing tasks, followed by the new tasks.
    pub(super) fn into_list(self) -> Vec<TaskChange> {
        let created = self.created.into_iter().map(task_change::Change::Create);
        let mut existing = Vec::from_iter(self.existing.into_values());
        if existing.len() > COMMAND_CHANGES {
            // The dispatcher reads all of a node's tasks for each command that assigns it one.
            existing.sort_by_cached_key(|change| match change {
                task_change::Change::Update(update) => update.node_id.clone(),
                task_change::Change::Create(_) | task_change::Change::Remove(_) => None,
            });
        }
        (existing.into_iter().chain(created))
            .map(|change| TaskChange {
                change: Some(change),
            })
            .collect()
    }

    /// Returns a task's pending update, creating it if needed, or `None` if it is being removed.
    fn update(&mut self, task: &Task) -> Option<&mut TaskUpdate> {
        let change = self.existing.entry(task.id.clone()).or_insert_with(|| {
            task_change::Change::Update(TaskUpdate {
                task_id: task.id.clone(),
                expected_version: version_of(task.meta.as_ref()),
                ..TaskUpdate::default()
            })
        });
        match change {
            task_change::Change::Update(update) => Some(update),
            task_change::Change::Create(_) | task_change::Change::Remove(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task() -> Task {
        Task {
            id: "t".to_owned(),
            desired_state: TaskState::Running as i32,
            ..Task::default()
        }
    }

    #[test]
    fn a_desired_state_never_sinks_and_changes_merge() {
        let mut changes = Changes::default();
        changes.want(&task(), TaskState::Ready);
        changes.want(&task(), TaskState::Running);
        assert!(changes.existing.is_empty());
        changes.want(&task(), TaskState::Remove);
        changes.want(&task(), TaskState::Shutdown);
        changes.set_status(&task(), TaskStatus::default());
        let list = changes.into_list();
        let [change] = list.as_slice() else {
            panic!("{list:?}");
        };
        let Some(task_change::Change::Update(update)) = &change.change else {
            panic!("{change:?}");
        };
        assert_eq!(update.desired_state, Some(TaskState::Remove as i32));
        assert!(update.status.is_some());
    }

    #[test]
    fn a_plan_fits_into_a_command() {
        let mut changes = Changes::default();
        let with_env = |bytes| {
            let mut task = task();
            let spec = task.spec.get_or_insert_default();
            spec.container.get_or_insert_default().env = vec!["x".repeat(bytes)];
            task
        };
        changes.create(with_env(MAX_TASK_BYTES));
        assert!(changes.created.is_empty(), "no command could carry it");
        while changes.has_capacity() {
            changes.create(with_env(100_000));
        }
        changes.create(with_env(MAX_TASK_BYTES - 100));
        let changes = changes.into_list();
        assert_eq!(changes.len(), 4);
        let bytes = ChangeTasks { changes }.encoded_len();
        assert!(bytes < MAX_COMMAND_BYTES, "{bytes}");
    }

    proptest::proptest! {
        #![proptest_config(proptest::prelude::ProptestConfig::with_cases(20))]

        #[test]
        fn only_a_turn_that_exceeds_a_command_is_split(
            turns in proptest::collection::vec((1..3_000usize, 0..1_500usize), 0..5),
        ) {
            let mut changes = Changes::default();
            for (service, (count, bytes)) in turns.iter().enumerate() {
                for slot in 0..*count as u64 {
                    let (id, service_id) = ("x".repeat(*bytes), service.to_string());
                    changes.create(Task { id, service_id, slot, ..task() });
                }
            }
            let changes = changes.into_list();
            let commands = into_commands(&crate::testing::bootstrapped(), changes.clone());
            let mut ends = vec![0];
            for command in &commands {
                assert!((1..=COMMAND_CHANGES).contains(&command.changes.len()));
                assert!(command.encoded_len() < MAX_COMMAND_BYTES - 10_000);
                ends.push(ends[ends.len() - 1] + command.changes.len());
            }
            let mut start = 0;
            for (count, _) in turns {
                let bytes: usize = changes[start..][..count].iter().map(Message::encoded_len).sum();
                let is_split = ends.iter().any(|end| (start + 1..start + count).contains(end));
                assert_eq!(is_split, count > COMMAND_CHANGES || bytes > COMMAND_BYTES);
                start += count;
            }
            assert!(commands.into_iter().flat_map(|it| it.changes).eq(changes));
        }
    }

    #[test]
    fn a_turn_of_several_commands_is_ordered_by_node() {
        let mut changes = Changes::default();
        for number in 0..=COMMAND_CHANGES {
            let (id, node_id) = (number.to_string(), (number % 7).to_string());
            let task = Task { id, ..task() };
            changes.assign(&task, &node_id, Vec::new(), TaskStatus::default());
        }
        let nodes = changes.into_list().into_iter().map(|it| match it.change {
            Some(task_change::Change::Update(update)) => update.node_id,
            other => panic!("{other:?}"),
        });
        assert!(nodes.is_sorted());
    }

    #[test]
    fn a_removal_wins() {
        let mut changes = Changes::default();
        changes.want(&task(), TaskState::Remove);
        changes.remove(&task());
        changes.set_status(&task(), TaskStatus::default());
        let removal = task_change::Change::Remove("t".to_owned());
        assert_eq!(changes.into_list()[0].change, Some(removal));
    }
}
